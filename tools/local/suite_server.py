"""The server behind `pytest --clustrio` and a plain `clustrio run`, for suites that need Redis."""

import contextlib
from collections.abc import Iterator, Mapping
from typing import Final

from ...node.platforms import connecting
from .errors import PortInUseError
from .ports import HOST

#: Set to the server's URL, so that `pytest --clustrio` in a child process, such as a pytest-xdist
#: worker, uses that server instead of starting another one on the same port.
RUN_URL_ENV_VAR: Final = "CLUSTRIO_RUN_URL"
#: Depending on the client, `localhost` resolves to either of these addresses.
_LOCALHOST_ADDRESSES: Final = (HOST, "::1")
_CONNECT_TIMEOUT_S: Final = 1.0


@contextlib.contextmanager
def suite_server(
    port: int, *, is_cluster: bool, directives: Mapping[str, str], uses_threads: bool = False
) -> Iterator[dict[str, str]]:
    """Run a server or a cluster, and yield the environment variables that point to it.

    Port 0 picks a free port. Raises PortInUseError if anything else listens on the port.
    `uses_threads` runs the nodes of a cluster in this process.
    """
    reject_port_in_use(port)
    from .threads import running_nodes

    other_nodes = set(running_nodes)
    options = {"bind": f"{HOST} -::1", **directives}
    with contextlib.ExitStack() as stack:
        if is_cluster:
            from .cluster import PROCESSES_MODE, THREADS_MODE, LocalCluster
            from .internal_options import InternalOptions

            # Replicas would be of no use, because no node of this cluster ever fails.
            cluster = LocalCluster(
                replicas=0,
                mode=THREADS_MODE if uses_threads else PROCESSES_MODE,
                port=port or None,
                node_timeout_ms=15_000,
                options=options,
                _internal=InternalOptions(uses_relay=False),
            )
            url = stack.enter_context(cluster).url
        else:
            from .server import Server

            url = stack.enter_context(Server(port=port, options=options)).url
        # The suite was written for a Redis server, which doesn't notice a frozen clock.
        for node in running_nodes - other_nodes:
            node.run_in_thread(lambda server: server.ignore_frozen_time())
        yield {"REDIS_URL": url, RUN_URL_ENV_VAR: url}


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
