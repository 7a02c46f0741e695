"""Tracks which shards have failed, and probes them in the background until they recover.

Callers are never used as probes, so only the calls that detect an outage wait for it. A standalone
server counts as one shard. The probes are tasks of the cache's event loop, and end with it.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

import anyio
import anyio.lowlevel

from ....node.cluster_client.channel import Reply
from ....node.cluster_client.topology import Topology
from ....slots.address import Address
from ....slots.hashing import key_slot
from ..errors import LOG, CacheError, UnavailableError
from .event_loops import TaskFunction, TaskSpawner
from .links import has_error

PROBE_INTERVAL_S: Final = 0.2
#: A loop that only runs during calls, as with `run_until_complete()`, would never finish a probe.
#: After each of its pauses, callers therefore keep it running for this long.
_PROBE_TIME_AFTER_PAUSE_S: Final = 0.05
#: What most requests need from a shard. Its quorums fail and recover independently.
PRIMARY: Final = "primary"
#: Raises UnavailableError while the outage lasts.
Probe = Callable[[], Awaitable[object]]


class FailedShards:
    """The current outages of one server or cluster."""

    def __init__(self, tasks: TaskSpawner, topology: Topology, poll_slot_map: TaskFunction) -> None:
        self._tasks = tasks
        self._topology = topology
        self._poll_slot_map = poll_slot_map
        #: For each shard and the part of it that has failed, an event for the end of the outage.
        self.outages: dict[tuple[Address | None, str], anyio.Event] = {}
        self._loop_ran_at = 0.0
        self._callers_wait_until = 0.0

    def shard_of(self, key: bytes) -> Address | None:
        """Return a key's primary, even if it's unreachable, or None without a slot map."""
        return next(iter(self._topology.nodes_of_slot(key_slot(key))), None)

    def has_failed(self, key: bytes, part: str = PRIMARY) -> bool:
        """Return whether a part of a key's shard has failed."""
        return bool(self.outages) and (self.shard_of(key), part) in self.outages

    def has_outage_spread(self, replies: list[Reply]) -> bool:
        """Return whether a shard that has already failed has taken the whole cluster down."""
        return (
            bool(self.outages)
            and any(part == PRIMARY for _, part in self.outages)
            and has_error(replies, "CLUSTERDOWN")
        )

    async def raise_if_failed(self, key: bytes, part: str = PRIMARY, shield: bool = False) -> None:
        """Raise UnavailableError if a part of a key's shard has failed."""
        if not self.has_failed(key, part):
            return
        ended = self.outages[self.shard_of(key), part]
        self._detect_loop_pause()
        with anyio.CancelScope(shield=shield):
            # Without a checkpoint, a caller that retries in a loop would starve the probe.
            await anyio.lowlevel.checkpoint()
            if (wait_s := self._callers_wait_until - anyio.current_time()) > 0:
                with anyio.move_on_after(wait_s):
                    await ended.wait()
        if self.has_failed(key, part):
            raise UnavailableError(f"{self._describe(key, part)} is unavailable; try again later")

    def _detect_loop_pause(self) -> None:
        now = anyio.current_time()
        if now - self._loop_ran_at > 1.5 * PROBE_INTERVAL_S:
            self._callers_wait_until = now + _PROBE_TIME_AFTER_PAUSE_S
        self._loop_ran_at = now

    async def wait_for_recovery(self, key: bytes) -> None:
        """Wait while a key's primary has failed."""
        while ended := self.outages.get((self.shard_of(key), PRIMARY)):
            await ended.wait()

    def start_outage(self, key: bytes, part: str, probe: Probe, details: str = "") -> None:
        """Mark a part of a key's shard as failed, until `probe` succeeds or the key moves."""
        if not self.has_failed(key, part):
            shard = self.shard_of(key)
            LOG.warning(
                "%s did not respond in time, and is bypassed%s", self._describe(key, part), details
            )
            self.outages[shard, part] = anyio.Event()
            self._loop_ran_at = anyio.current_time()
            self._tasks.start_soon(self._watch_outage, shard, key, part, probe)

    def _describe(self, key: bytes, part: str) -> str:
        server = "the cache server at {}:{}".format(
            *(self.shard_of(key) or self._topology.owner(None))
        )
        return server if part == PRIMARY else f"the {part} of {server}"

    async def _watch_outage(
        self, shard: Address | None, key: bytes, part: str, probe: Probe
    ) -> None:
        async def watch_for_failover() -> None:
            # A frozen primary keeps the probe waiting, and never redirects it to its successor.
            while self.shard_of(key) == shard:
                self._detect_loop_pause()
                tasks.start_soon(self._poll_slot_map)
                await anyio.sleep(PROBE_INTERVAL_S)
            tasks.cancel_scope.cancel()

        # The failed call may end `asyncio.run()`, which warns about tasks that never started.
        await anyio.sleep(PROBE_INTERVAL_S / 10)
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(watch_for_failover)
            # Any other error, such as a wrong password, is a response that callers must see.
            with suppress(CacheError):
                while True:
                    with suppress(UnavailableError):
                        await probe()
                        break
                    await anyio.sleep(PROBE_INTERVAL_S)
            tasks.cancel_scope.cancel()
        self.outages.pop((shard, part)).set()
        LOG.info("%s is responding again", self._describe(key, part))
