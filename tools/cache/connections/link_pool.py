"""The links to the nodes of one server or cluster, which are opened on demand.

A node has one link for ordinary commands, whose name is empty, and one for each other purpose.
"""

from collections import defaultdict
from typing import Final

import anyio
from attrs import define, evolve, field

from ....slots.address import Address
from ..errors import CacheError
from .direct_reads import DirectConnections
from .event_loops import TaskSpawner
from .links import PING_REPLY_CHECKS_MAX, ConnectionSettings, ServerLink
from .tracking import KeyWatches

#: This link sends READONLY, which makes a replica serve reads that it would otherwise redirect.
REPLICA_READ_LINK_NAME: Final = "reads replicas"
#: Subscriptions need their own link, since servers disconnect subscribers that read large values
#: slowly.
SUBSCRIBE_LINK_NAME: Final = "listens"
_BACKED_OFF_PING_CHECKS_MAX: Final = 4 * PING_REPLY_CHECKS_MAX


@define
class _PoolEntry:
    """The successive links to one node for one purpose."""

    #: The latest link that has completed its handshake. It may have been closed since.
    link: ServerLink | None = None
    connect_lock: anyio.Lock = field(factory=anyio.Lock)
    #: For the next link.
    max_ping_checks: int = PING_REPLY_CHECKS_MAX


class LinkPool:
    """Opens, runs and closes links."""

    def __init__(
        self,
        tasks: TaskSpawner,
        settings: ConnectionSettings,
        timeout_s: float,
        watches: KeyWatches,
    ) -> None:
        self._tasks = tasks
        self._settings = settings
        self._timeout_s = timeout_s
        self._key_watches = watches
        #: Keyed by address and link name.
        self._entries = defaultdict[tuple[Address, str], _PoolEntry](_PoolEntry)
        self.is_closed = False

    async def get_or_open(self, address: Address, name: str = "") -> ServerLink:
        """Return an open link. Raise LinkLostError or CacheError if it can't be opened."""
        entry = self._entries[address, name]
        if entry.link is not None and entry.link.is_open:
            return entry.link
        async with entry.connect_lock:
            if entry.link is None or not entry.link.is_open:
                entry.link = await self._open(entry, address, name)
            return entry.link

    async def _open(self, entry: _PoolEntry, address: Address, name: str) -> ServerLink:
        link = await ServerLink.connect(
            address, self._settings, self._key_watches, entry.max_ping_checks
        )
        try:
            self.raise_if_closed()
            self._tasks.start_soon(self._run_link, entry, link)
            channel = self._key_watches.pubsub_channel if name == SUBSCRIBE_LINK_NAME else None
            await link.handshake(evolve(self._settings, pubsub_channel=channel))
            if name == REPLICA_READ_LINK_NAME:
                await link.call(["READONLY"])
            self.raise_if_closed()
        except BaseException:
            link.close()
            raise
        if not name:
            link.allow_direct_reads(self._settings, self._timeout_s)
        return link

    async def _run_link(self, entry: _PoolEntry, link: ServerLink) -> None:
        try:
            await link.run()
        finally:
            # Back off the ping timeout, or a busy server might never get enough time to respond.
            longer = min(2 * entry.max_ping_checks, _BACKED_OFF_PING_CHECKS_MAX)
            entry.max_ping_checks = longer if link.has_ping_timed_out else PING_REPLY_CHECKS_MAX
            # Invalidation messages may have been lost with the connection. A probe's failed
            # handshake, however, must not drop the local copies of other shards.
            if link.has_completed_handshake:
                self._key_watches.notify_changed(None)

    def direct_connections(self, address: Address) -> DirectConnections | None:
        """Return a node's connections for direct reads, if any. Safe to call from any thread."""
        entry = self._entries.get((address, ""))
        link = None if entry is None else entry.link
        return None if link is None else link.direct_connections

    def raise_if_closed(self) -> None:
        """Raise CacheError after `close()`."""
        if self.is_closed:
            raise CacheError("the cache was closed")

    def _links(self) -> list[ServerLink]:
        return [entry.link for entry in self._entries.values() if entry.link is not None]

    def close(self) -> None:
        """Close all links."""
        self.is_closed = True
        for link in self._links():
            link.close()

    def close_after_fork(self) -> None:
        """Close the direct connections that were inherited from the parent process."""
        for link in self._links():
            if link.direct_connections is not None:
                link.direct_connections.close_after_fork()

    def close_abandoned_sockets(self) -> None:
        """Close the sockets, whose tasks will never run again. anyio keeps those tasks alive."""
        for link in self._links():
            link.close_abandoned_socket()
