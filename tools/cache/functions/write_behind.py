"""Write-behind: changes are queued on the servers, and written to the database in batches.

A change is queued before `set` returns, and only removed once the database has stored it. One
process writes at a time, and another takes over if it dies. A change that the database rejects
stays queued and is retried with exponential backoff, without blocking other changes.

A queue consists of a sorted set of IDs, scored by the time of their first unsaved change, and a
hash of their values. Both are in the same slot as the cached keys, so that a script can update them
atomically, and so that they are replicated and migrated together. As a result, the keys of a
write-behind function are spread over only 16 slots.
"""

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, Final

import msgspec
from attrs import define, field, frozen

from ....node.platforms.clocks import monotonic
from ....slots.hashing import key_slot
from ..coordination.locks import hold_lock, run_once_per_interval
from ..errors import LOG, QueueFullError
from ..storage.cache_state import CacheState
from ..storage.entries import ABSENT
from .values import Codec

#: Takes a mapping of arguments to new values, where None means deleted.
DatabaseWriter = Callable[[Any], Awaitable[None]]

_QUEUE_PARTITIONS: Final = 16
_SCRIPT_PRELUDE: Final = (
    "local time = redis.call('TIME'); local now = time[1] * 1000 + time[2] / 1000\n"
)
#: Queues a change and deletes the cached value, which also revokes the lease of any running load.
_ENQUEUE_SCRIPT: Final = (
    _SCRIPT_PRELUDE
    + """
if not redis.call('ZSCORE', KEYS[2], ARGV[1]) then
  if redis.call('ZCARD', KEYS[2]) >= tonumber(ARGV[3]) then return 0 end
  redis.call('ZADD', KEYS[2], now, ARGV[1])
end
redis.call('HSET', KEYS[3], ARGV[1], ARGV[2])
redis.call('DEL', KEYS[1])
return 1
"""
)
#: Returns the changes that are due, as a flat list of IDs and values.
_DUE_CHANGES_SCRIPT: Final = (
    _SCRIPT_PRELUDE
    + """
local found = {}
for _, id in ipairs(redis.call('ZRANGEBYSCORE', KEYS[1], '-inf', now - ARGV[1])) do
  found[#found + 1] = id
  found[#found + 1] = redis.call('HGET', KEYS[2], id)
end
return found
"""
)
#: Removes saved changes from the queue, unless they have been changed again in the meantime.
_REMOVE_SAVED_SCRIPT: Final = """
for i = 1, #ARGV, 2 do
  if redis.call('HGET', KEYS[2], ARGV[i]) == ARGV[i + 1] then
    redis.call('HDEL', KEYS[2], ARGV[i])
    redis.call('ZREM', KEYS[1], ARGV[i])
  end
end
"""
_DELETION_MARKER_PAYLOAD: Final = b""
_FLUSH_LOCK_LEASE_MS: Final = 10_000
#: The maximum number of failed writes per flush. It's enough to isolate a bad change by bisecting a
#: large batch, but avoids hammering a database that is down.
_FAILURES_PER_FLUSH_MAX: Final = 12
_BACKOFF_MAX_S: Final = 600.0


@frozen
class _QueuedChange:
    """An unsaved change, as stored in the queue."""

    hash_tag: bytes
    id: bytes
    payload: bytes


@define(eq=False)
class WriteBehindQueue:
    """The write-behind queue of one function."""

    cache_state: CacheState
    name: str
    write_to_database: DatabaseWriter
    #: How long a change stays queued before it's written.
    delay_ms: int
    #: The maximum sizes of a batch and of the queue.
    batch_size: int
    max_pending: int
    #: The number of replicas that must acknowledge a change before `set` returns.
    required_replica_acks: int
    decode_id: Callable[[bytes], object]
    codec: Codec
    #: For each rejected change, the time of the next attempt and the delay after that.
    _backoff_by_id: dict[bytes, tuple[float, float]] = field(factory=dict)
    _failure_count: int = 0

    def key_in_queue_slot(self, name: str) -> bytes:
        """Return the key for a name, with a hash tag that puts it in the same slot as its queue."""
        key = name.encode()
        return b"%b:%b" % (self._partition_hash_tag(key_slot(key) % _QUEUE_PARTITIONS), key)

    async def enqueue_change(self, key: bytes, argument: object, value: object) -> None:
        """Add a change to the queue."""
        # The writer receives the decoded value, so a changed one would reach the database.
        payload = _DELETION_MARKER_PAYLOAD if value is ABSENT else self.codec.round_trip(value)[0]
        id = msgspec.msgpack.encode(argument)
        most = max(1, self.max_pending // _QUEUE_PARTITIONS)
        reply = await self.cache_state.store.write_and_invalidate_local(
            key,
            [
                "EVAL",
                _ENQUEUE_SCRIPT,
                3,
                key,
                *_queue_keys(_prefix_through_hash_tag(key)),
                id,
                payload,
                most,
            ],
            replicas=self.required_replica_acks,
        )
        if reply != 1:
            raise QueueFullError(
                f"the write-behind queue of {self.name!r} is full ({self.max_pending} changes)"
            )

    async def queued_value_or_load(
        self, key: bytes, argument: object, load: Callable[[], Awaitable[object]]
    ) -> object:
        """Return the queued value if there is one, and otherwise load it from the database."""
        _, values = _queue_keys(_prefix_through_hash_tag(key))
        id = msgspec.msgpack.encode(argument)
        found = await self.cache_state.store.call(values, ["HGET", values, id])
        if not isinstance(found, bytes):
            return await load()
        return ABSENT if found == _DELETION_MARKER_PAYLOAD else self.codec.decode(found)

    async def run(self) -> None:
        """Periodically write the changes that are due, while the cache is open."""
        write = partial(self.flush, self.delay_ms)
        await run_once_per_interval(self.cache_state, f"writing {self.name}", self.delay_ms, write)

    async def flush(self, age_ms: int = 0) -> None:
        """Write all changes that are at least `age_ms` old."""
        async with hold_lock(self.cache_state, f"writing {self.name}", _FLUSH_LOCK_LEASE_MS, None):
            now = monotonic()
            due = [
                change
                for part in range(_QUEUE_PARTITIONS)
                for change in await self._due_changes(self._partition_hash_tag(part), age_ms)
                if self._backoff_by_id.get(change.id, (0.0, 0.0))[0] <= now
            ]
            self._failure_count = 0
            for start in range(0, len(due), self.batch_size):
                await self._write_batch_to_database(due[start : start + self.batch_size])

    async def _due_changes(self, tag: bytes, age_ms: int) -> list[_QueuedChange]:
        queue = _queue_keys(tag)
        found = await self.cache_state.store.call(
            queue[0], ["EVAL", _DUE_CHANGES_SCRIPT, 2, *queue, age_ms]
        )
        assert isinstance(found, list)
        pairs = zip(found[::2], found[1::2], strict=True)
        return [
            _QueuedChange(tag, id, payload)
            for id, payload in pairs
            if isinstance(id, bytes) and isinstance(payload, bytes)
        ]

    async def _write_batch_to_database(self, changes: Sequence[_QueuedChange]) -> None:
        """Write a batch. If the database rejects it, split it in half and retry."""
        if self._failure_count >= _FAILURES_PER_FLUSH_MAX:
            return
        try:
            await self.write_to_database(
                {self.decode_id(each.id): self._decode_value(each) for each in changes}
            )
        except Exception as failure:
            self._failure_count += 1
            if len(changes) > 1:
                middle = len(changes) // 2
                await self._write_batch_to_database(changes[:middle])
                await self._write_batch_to_database(changes[middle:])
                return
            (change,) = changes
            _, pause_s = self._backoff_by_id.get(change.id, (0.0, self.delay_ms / 1000))
            self._backoff_by_id[change.id] = (
                monotonic() + pause_s,
                min(2 * pause_s, _BACKOFF_MAX_S),
            )
            LOG.warning(
                "%s: failed to write %r to the database: %r",
                self.name,
                self.decode_id(change.id),
                failure,
            )
            return
        for tag in {change.hash_tag for change in changes}:
            own = [change for change in changes if change.hash_tag == tag]
            args = [arg for change in own for arg in (change.id, change.payload)]
            await self.cache_state.store.call(
                tag, ["EVAL", _REMOVE_SAVED_SCRIPT, 2, *_queue_keys(tag), *args]
            )
            for change in own:
                self._backoff_by_id.pop(change.id, None)

    def _decode_value(self, change: _QueuedChange) -> object:
        return (
            None
            if change.payload == _DELETION_MARKER_PAYLOAD
            else self.codec.decode(change.payload)
        )

    def _partition_hash_tag(self, part: int) -> bytes:
        return self.cache_state.options.key(f"{{{self.name}/{part}}}")


def _prefix_through_hash_tag(key: bytes) -> bytes:
    return key[: key.index(b"}") + 1]


def _queue_keys(tag: bytes) -> tuple[bytes, bytes]:
    return tag + b":unsaved", tag + b":values"
