"""The server behind `pytest --clustrio` and a plain `clustrio run`, for suites that need Redis."""

import contextlib
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Final

from ...node.platforms import connecting
from .errors import PortInUseError
from .ports import HOST

if TYPE_CHECKING:
    from .cluster import LocalCluster
    from .server import Server

#: Set to the server's URL, so that `pytest --clustrio` in a child process, such as a pytest-xdist
#: worker, uses that server instead of starting another one on the same port.
RUN_URL_ENV_VAR: Final = "CLUSTRIO_RUN_URL"
#: Depending on the client, `localhost` resolves to either of these addresses.
_LOCALHOST_ADDRESSES: Final = (HOST, "::1")
_CONNECT_TIMEOUT_S: Final = 1.0


@contextlib.contextmanager
def suite_server(port: int, directives: Mapping[str, str]) -> Iterator[Server]:
    """Run a standalone server.

    Port 0 picks a free port. Raises PortInUseError if anything else listens on the port.
    """
    reject_port_in_use(port)
    from .server import Server

    with Server(port=port, options={"bind": f"{HOST} -::1", **directives}) as server:
        yield server


def set_following_frozen_time(servers: Server | LocalCluster, *, is_on: bool) -> None:
    """Choose whether the nodes in this process notice a frozen clock, until they restart."""
    from .threads import running_nodes

    for node in list(running_nodes):
        if node.directory.is_relative_to(servers.directory):
            node.run_now_or_on_resume(lambda server: server.set_following_frozen_time(is_on))


def reject_port_in_use(port: int) -> None:
    """Raise PortInUseError if a server listens on a port, because test suites would flush it."""
    if any(_is_listening(host, port) for host in _LOCALHOST_ADDRESSES):
        raise PortInUseError(port, f"port {port} is already in use")


def port_in_use_message(failure: PortInUseError, option: str) -> str:
    """Return the message for a port that is taken. `option` is the one that sets the port."""
    return (
        f"{failure}. Nothing was run, because tests could delete the data of the server on that "
        f"port. Stop that server, or pass '{option} 0' to use a free port if your tests read "
        "REDIS_URL."
    )


def _is_listening(host: str, port: int) -> bool:
    """Return whether a port accepts connections.

    Binding the port isn't a sufficient check: Docker can forward a port without binding it.
    """
    if not 0 < port < 1 << 16:
        return False
    try:
        connecting.connect(host, port, _CONNECT_TIMEOUT_S).close()
    except OSError:
        return False
    return True
