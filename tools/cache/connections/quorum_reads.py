"""Reads a key from several nodes of its shard.

Each node is asked directly, and again after any error, until enough of them have answered. A quorum
has its own outages, since the primary may work while too few replicas do.
"""

import contextlib
import functools
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

import anyio
from attrs import define

from ....node.cluster_client.channel import Command, Reply
from ....node.cluster_client.topology import Topology
from ....slots.address import Address
from ....slots.hashing import key_slot
from ..errors import CacheError, UnavailableError
from .failed_shards import FailedShards
from .link_pool import REPLICA_READ_LINK_NAME, LinkPool
from .links import LinkLostError, ServerLink, has_error
from .probes import Probes

_READ_QUORUM: Final = "read quorum"
_RETRY_DELAY_S: Final = 0.1
_SLOT_MAP_REFRESH_S: Final = 0.5


@define(eq=False)
class QuorumReads:
    """The quorum reads of one cluster."""

    _topology: Topology
    _links: LinkPool
    _failed_shards: FailedShards
    _probes: Probes
    _timeout_s: float
    #: Updates the slot map from a key's primary, or raises UnavailableError.
    _query_slot_map: Callable[[bytes], Awaitable[None]]
    #: Updates the slot map from a link, unless that breaks.
    _refresh_slot_map: Callable[[ServerLink], Awaitable[None]]

    async def read(self, key: bytes, count: int, commands: Sequence[Command]) -> list[list[Reply]]:
        """Return the first `count` answers from the key's shard, or raise UnavailableError."""
        await self._failed_shards.raise_if_failed(key, _READ_QUORUM)
        try:
            return await self._read_from_nodes(key, count, commands)
        except anyio.get_cancelled_exc_class():
            # Callers whose own deadline is shorter than the timeout would never detect an outage.
            check = functools.partial(self.read, key, count, [["PTTL", key]])
            self._probes.check_in_background(key, check)
            raise

    async def _read_from_nodes(
        self, key: bytes, count: int, commands: Sequence[Command]
    ) -> list[list[Reply]]:
        slot = key_slot(key)
        found = dict[ServerLink, list[Reply]]()
        if len(self._topology.nodes_of_slot(slot)) < count:
            await self._query_slot_map(key)
        if len(nodes := self._topology.nodes_of_slot(slot)) < count:
            raise UnavailableError(
                f"the read quorum is {count}, but the shard only has {len(nodes)} nodes"
            )

        async def query_new_replicas() -> None:
            """Also query replicas that have joined since the slot map was last refreshed."""
            asked = set(nodes)
            while True:
                await anyio.sleep(_SLOT_MAP_REFRESH_S)
                for link in list(found):
                    await self._refresh_slot_map(link)
                for address in set(self._topology.nodes_of_slot(slot)) - asked:
                    asked.add(address)
                    tasks.start_soon(ask, address)

        async def ask(address: Address) -> None:
            while True:
                # Ignore errors and retry, since the other nodes may be enough for the quorum.
                with contextlib.suppress(LinkLostError, CacheError):
                    link = await self._links.get_or_open(address, REPLICA_READ_LINK_NAME)
                    replies = await link.call(*commands)
                    if not has_error(replies, ""):
                        break
                    if self._failed_shards.has_outage_spread(replies):
                        tasks.cancel_scope.cancel()
                await anyio.sleep(_RETRY_DELAY_S)
            found[link] = replies
            if len(found) >= count:
                tasks.cancel_scope.cancel()

        with anyio.move_on_after(self._timeout_s):
            async with anyio.create_task_group() as tasks:
                for address in nodes:
                    tasks.start_soon(ask, address)
                tasks.start_soon(query_new_replicas)
        if len(found) < count:
            self._links.raise_if_closed()
            if all(link.address != self._failed_shards.shard_of(key) for link in found):
                self._probes.fail_shard(key)
            probe = functools.partial(self._read_from_nodes, key, count, [["PTTL", key]])
            self._failed_shards.start_outage(key, _READ_QUORUM, probe)
            raise UnavailableError(f"fewer than {count} nodes responded")
        return list(found.values())[:count]
