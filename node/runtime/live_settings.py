"""Apply CONFIG SET changes to the sockets, limits and log of a running server.

Each hook either applies the new value or returns an error message. On error, the configuration
restores the old value and calls the hook again.
"""

from collections.abc import Callable
from typing import Final

from ..config.syntax import encode_lossless
from ..machine import Machine
from ..platforms import polling, sockets
from .clients.dataplane import DataPlane
from .clients.listeners import (
    HTTP_CONNECTIONS_MAX,
    AdmissionCheck,
    CannotListenError,
    open_tcp_listeners,
)
from .system.config_files import DiskFiles, replace_file
from .system.log import RedisLog

#: Descriptors for purposes other than clients: listeners, files, pipes.
RESERVED_DESCRIPTORS: Final = 32
#: One link to each member, and one from it.
_BUS_LINKS_PER_MEMBER: Final = 2
#: The minimum number of unidentified links, so that nodes can meet even if descriptors are scarce.
_UNIDENTIFIED_BUS_LINKS_MIN: Final = 8
#: Each HTTP connection needs its own socket, one for the data plane, and links to other nodes.
_RESERVED_HTTP_DESCRIPTORS: Final = 4 * HTTP_CONNECTIONS_MAX


class ServerConfigFile:
    """The configuration file of the server."""

    def __init__(self, path: str) -> None:
        self.path: Final = path

    def read(self) -> str:
        """Return the contents, or an empty string if the file no longer exists."""
        try:
            return DiskFiles().read(self.path)
        except FileNotFoundError:
            return ""

    def replace(self, text: str) -> None:
        """Replace the contents atomically."""
        replace_file(self.path, encode_lossless(text))


class LiveSettings:
    """Applies changed directives to a running server."""

    def __init__(
        self,
        plane: DataPlane,
        log: RedisLog,
        listeners: list[sockets.Socket],
        admit: AdmissionCheck,
    ) -> None:
        self._plane = plane
        self._log = log
        self._config = plane.machine.config
        #: The open listeners; changed in place.
        self._listeners = listeners
        self._admission_check = admit
        #: The current addresses and port.
        self._bound_hosts_and_port = (self._config.bind, self._config.port)
        hooks: tuple[tuple[str, Callable[[], str | None]], ...] = (
            ("port", self._on_port_change),
            ("bind", self._on_bind_change),
            ("maxclients", self._raise_descriptor_limit),
            ("loglevel", self._set_log_level),
        )
        for name, hook in hooks:
            self._config.on_change(name, hook)

    def _on_port_change(self) -> str | None:
        _, bound_port = self._bound_hosts_and_port
        if self._config.cluster_enabled and self._config.port != bound_port:
            return (
                "the port of a running cluster node cannot be changed, because other nodes use it "
                "to reach the node"
            )
        if self._rebind():
            return None
        return "Unable to listen on this port. Check server logs."

    def _on_bind_change(self) -> str | None:
        return None if self._rebind() else "Failed to bind to specified addresses."

    def _rebind(self) -> bool:
        """Listen on the new addresses instead of the old ones."""
        requested = (self._config.bind, self._config.port)
        if requested == self._bound_hosts_and_port:
            return True
        # The old sockets are closed first, because a new one may use the same address.
        for listener in [each for each in self._listeners if not sockets.is_unix(each)]:
            self._plane.stop_listening(listener)
            self._listeners.remove(listener)
            listener.close()
        self._bound_hosts_and_port = ((), 0)
        if self._config.port:
            try:
                opened = open_tcp_listeners(self._config, self._config.port, self._log)
            except CannotListenError as failure:
                self._log.warning(str(failure))
                return False
            for listener in opened:
                self._listeners.append(listener)
                self._plane.listen(listener, self._admission_check)
        self._bound_hosts_and_port = requested
        return True

    def _raise_descriptor_limit(self) -> str | None:
        """Raise the descriptor limit for a new value of `maxclients`."""
        reserved = reserved_descriptors(self._plane.machine)
        possible = fit_clients_to_descriptor_limit(self._config.maxclients, reserved)
        if possible >= self._config.maxclients:
            return None
        return (
            "The operating system is not able to handle the specified number of clients, try with "
            f"{possible}"
        )

    def _set_log_level(self) -> None:
        self._log.level = self._config.loglevel


def reserved_descriptors(machine: Machine) -> int:
    """Return the number of descriptors reserved for purposes other than clients."""
    reserved = RESERVED_DESCRIPTORS
    if machine.config.http_port:
        reserved += _RESERVED_HTTP_DESCRIPTORS
    if machine.cluster is None:
        return reserved
    from .cluster.bus import UNIDENTIFIED_LINKS_MAX

    members = len(machine.cluster.core.view.nodes)
    return reserved + UNIDENTIFIED_LINKS_MAX + _BUS_LINKS_PER_MEMBER * members


def fit_clients_to_descriptor_limit(requested: int, reserved: int) -> int:
    """Try to raise the descriptor limit for `requested` clients, and return how many fit.

    If there are very few descriptors, clients get a quarter of them.
    """
    requested = min(requested, polling.SOCKETS_MAX - RESERVED_DESCRIPTORS)
    ceiling = sockets.raise_descriptor_limit(requested + reserved)
    return min(requested, max(1, ceiling // 4, ceiling - reserved))


def max_unidentified_bus_links(machine: Machine) -> int:
    """Return how many unidentified bus links fit in the remaining descriptors."""
    from .cluster.bus import UNIDENTIFIED_LINKS_MAX

    assert machine.cluster is not None
    requested = machine.config.maxclients + reserved_descriptors(machine)
    shortfall = requested - sockets.raise_descriptor_limit(requested)
    left = UNIDENTIFIED_LINKS_MAX - shortfall
    # A member's link starts out unidentified, and already has a descriptor reserved.
    members = len(machine.cluster.core.view.nodes)
    return min(UNIDENTIFIED_LINKS_MAX, max(left, _UNIDENTIFIED_BUS_LINKS_MIN, members))
