"""The requests that the cache sends by itself, to find out whether a shard is down.

A *check* is an ordinary request to a shard that is believed to work. A *probe* tests a shard that
has failed, and `failed_shards.py` repeats it until it succeeds. Neither changes the application's
keys.
"""

import contextlib
import functools
import itertools
from collections.abc import Awaitable, Callable, Collection, Sequence
from typing import Final

from attrs import define, field

from ....node.cluster_client.channel import Command, Reply
from ....node.cluster_client.topology import Topology
from ....slots.address import Address
from ....slots.hashing import hash_tag, key_slot
from ..errors import CacheError, NotReplicatedError
from .event_loops import TaskSpawner
from .failed_shards import PRIMARY, FailedShards, Probe
from .link_pool import LinkPool
from .links import ServerLink
from .replica_acks import ReplicaAcks
from .tracking import KeyWatches

#: With this many arbitrary keys per shard, each shard almost certainly owns one.
_SAMPLE_KEYS_PER_SHARD: Final = 10
_WAIT_PROBE_LINK_NAME: Final = "probes replicas"


@define(eq=False)
class Probes:
    """Starts the outages of one server or cluster, and tests whether they have ended."""

    _tasks: TaskSpawner
    _topology: Topology
    _links: LinkPool
    _failed_shards: FailedShards
    _key_watches: KeyWatches
    _replica_acks: ReplicaAcks
    _key_prefix: str
    #: Sends an ordinary request.
    _call: Callable[[bytes, Command], Awaitable[object]]
    #: Sends commands on a named link, even if the key's shard has failed.
    _send_probe: Callable[
        [bytes, Sequence[Command], str], Awaitable[tuple[ServerLink, list[Reply]]]
    ]
    _shards_being_checked: set[Address | None] = field(factory=set, init=False)

    def fail_shard(
        self, key: bytes, unreachable: Collection[Address] = (), details: str = ""
    ) -> None:
        """Mark a key's shard as failed, along with the shards of the `unreachable` primaries."""
        if self._links.is_closed or self._failed_shards.has_failed(key):
            return
        is_first = not self._failed_shards.outages
        probe = functools.partial(self._probe_primary, key)
        self._failed_shards.start_outage(key, PRIMARY, probe, details)
        # The shard no longer reports changes to local copies, or the end of other processes' loads.
        self._key_watches.notify_changed(None)
        if is_first:
            # If the whole cluster is unreachable, callers shouldn't wait once per shard.
            for number in range(
                _SAMPLE_KEYS_PER_SHARD * len(self._topology.first_slot_per_primary)
            ):
                other = f"{self._key_prefix}{number}".encode()
                if self._failed_shards.shard_of(other) in unreachable:
                    self.fail_shard(other)
                self.check_in_background(other)

    def check_in_background(self, key: bytes, first: Probe | None = None) -> None:
        """Send a request that marks a key's shard as failed if it times out, after `first`."""

        async def check() -> None:
            with contextlib.suppress(CacheError):
                if first is not None:
                    await first()
                await self._call(key, ["PTTL", key])
            self._shards_being_checked.remove(shard)

        shard = self._failed_shards.shard_of(key)
        if not self._links.is_closed and shard not in self._shards_being_checked:
            self._shards_being_checked.add(shard)
            self._tasks.start_soon(check)

    def _probe_key(self, key: bytes) -> bytes:
        """Return an unused key in the same slot as `key`."""
        tagged = b"%b{%b}" % (self._key_prefix.encode(), hash_tag(key))
        slot = key_slot(key)
        return tagged if key_slot(tagged) == slot else key_for_slot(slot, self._key_prefix)

    async def _probe_primary(self, key: bytes) -> None:
        # Include a write, since a server may only block those, as after CLIENT PAUSE WRITE.
        commands: list[Command] = [["DEL", self._probe_key(key)], ["PTTL", key]]
        await self._send_probe(key, commands, "")

    async def probe_replicas(self, key: bytes, count: int) -> None:
        """Raise UnavailableError unless `count` replicas of a key's shard acknowledge a write."""
        # WAIT only covers the changes that were made on its own connection.
        write: Command = ["SET", self._probe_key(key), "", "PX", 1]
        link, _ = await self._send_probe(key, [write], _WAIT_PROBE_LINK_NAME)
        if await self._replica_acks.wait(link, count) < count:
            raise NotReplicatedError


@functools.cache
def key_for_slot(slot: int, prefix: str) -> bytes:
    """Return a key that hashes to a slot."""
    keys = (f"{prefix}{number}".encode() for number in itertools.count())
    return next(key for key in keys if key_slot(key) == slot)
