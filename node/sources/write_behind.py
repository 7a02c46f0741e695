"""Write-behind: the queue of changes that haven't been saved to the database yet.

Each slot has a queue, which consists of a sorted set of changed keys, ordered by the time of their
first unsaved change, and a hash of their values. Both are ordinary keys in that slot, so they are
replicated, persisted and migrated with it. The slot's owner can always find them, and a change is
queued if and only if it was applied.

* Only client commands on a primary add to the queue. Expiration, eviction, loads and the
  replication stream never do. FLUSHALL empties the queue.
* A worker fetches the changes that are old enough, writes them, and acknowledges them. Keys that
  changed again in the meantime stay queued. The database may therefore receive a change twice, but
  none is lost.
* Each change is versioned with its timestamp, so that the database can reject changes older than
  its row. Suppose a primary saves a change and crashes before replicating it. Its successor finds
  the previous change in the queue and writes it again, but with its old version. Workers receive a
  single version per batch, the highest, so a batch never mixes changes from both nodes.
* A rejected change is retried later and doesn't block others. Until then, its time in the queue is
  set to the future.
* A missing key with an unsaved change is restored from the queue, because the database still has
  the old row.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cache
from typing import Any, Final

import hiredis
from attrs import define

from ...slots.hashing import SLOT_COUNT, hash_tag_for_slot, key_slot
from ..core import ZSetValue
from ..data.database import Database
from ..dispatch.context import NodeContext
from ..dispatch.gate import Gate
from ..dispatch.session import ClientKind, Session
from ..errors import WRONG_TYPE, CommandError
from .loads import SourceLoads
from .patterns import KeyPattern, combine_patterns
from .write_through import WILL_RETRY_ERROR_SUFFIX, SaveConfirmations

_UNSAVED_CHANGES_MAX: Final = 1_000_000
_QUEUE_FULL_ERROR: Final = CommandError(
    b"TRYAGAIN the database is a million changes behind; SOURCE STUCK lists the changes that it "
    b"rejects"
)
#: The maximum number of rejected changes for which the reason is kept.
_REJECTION_REASONS_MAX: Final = 10_000
_QUEUE_SCAN_INTERVAL_MS: Final = 10_000
#: The TTL of a value restored from the queue.
_RESTORED_VALUE_TTL_MS: Final = 60_000

#: A queued value starts with its version in microseconds and the originating node's mark.
_VERSION_END_OFFSET, _NODE_TAG_END_OFFSET = 16, 24


def _accept_every_key(key: bytes) -> bool:
    """Accept every key.

    This default for `WriteBehindTarget.accepts_key` leaves the check to the worker.
    """
    return True


@define(eq=False)
class WriteBehindTarget:
    """Keys whose changes are written to a database."""

    pattern: KeyPattern
    #: Returns whether a matching key can correspond to a row. Writes to other keys are rejected.
    accepts_key: Callable[[bytes], bool] = _accept_every_key
    #: How long clients wait for their changes to be saved, or 0 if they don't wait.
    save_timeout_ms: int = 0


@cache
def _queue_keys_by_slot() -> Sequence[tuple[bytes, bytes]]:
    """Return the names of the queue key and the values key for every slot."""
    tags = map(hash_tag_for_slot, range(SLOT_COUNT))
    return [(b"unsaved:{%b}" % tag, b"unsaved:{%b}:values" % tag) for tag in tags]


class WriteBehindQueue:
    """A node's queues of unsaved changes."""

    def __init__(
        self, context: NodeContext, gate: Gate, loads: SourceLoads, confirmations: SaveConfirmations
    ) -> None:
        self._context = context
        self._gate = gate
        self._source_loads = loads
        self._save_confirmations = confirmations
        self.targets: dict[str, WriteBehindTarget] = {}
        self._combined_pattern = combine_patterns(())
        self._reply_parser = hiredis.Reader()
        #: The approximate number of queued changes.
        self._queued_change_count = 0
        #: The reason why the database rejected a change, by key.
        self._rejection_reasons: dict[bytes, bytes] = {}
        #: The last change's version, and the mark that identifies changes made on this node.
        self._last_change_version, self._own_node_tag = 0, b""
        #: Keys for which a worker holds another node's change, and whether they changed since.
        self._changed_since_inherited_by_key: dict[bytes, bool] = {}
        #: The slots with changes, longest-waiting first, and the time of the next scan for queues
        #: inherited from other nodes.
        self._slots_with_changes: dict[int, None] = {}
        self._next_scan_at_ms = 0

    def declare_target(
        self,
        text: str,
        wait_ms: int | None = None,
        accepts_key: Callable[[bytes], bool] = _accept_every_key,
    ) -> WriteBehindTarget:
        """Queue changes to keys that match a pattern. Raise ValueError if it is invalid.

        With `wait_ms`, clients that modify these keys wait until the change is saved.
        """
        target = self.targets.get(text)
        needs_hooks = target is None or bool(wait_ms and not target.save_timeout_ms)
        if target is None:
            if not self.targets:
                _queue_keys_by_slot()
                self._own_node_tag = b"%08x" % self._context.rng.getrandbits(32)
                self._source_loads.restore_unsaved_value = self._restore_unsaved_value
            target = self.targets[text] = WriteBehindTarget(KeyPattern(text), accepts_key)
            self._combined_pattern = combine_patterns(
                each.pattern for each in self.targets.values()
            )
        if wait_ms is not None:
            target.save_timeout_ms = wait_ms
        if needs_hooks:
            self._source_loads.on_sources_changed()
        return target

    def keys_to_save(self, session: Session, keys: Iterable[bytes]) -> list[bytes]:
        """Return the keys that must be written to a database when this client changes them."""
        found = [key for key in keys if self._combined_pattern.fullmatch(key) is not None]
        return found if found and _is_regular_client(session) else []

    def validate_and_get_save_timeout(self, keys: list[bytes], *, is_deleting: bool) -> int:
        """Reject changes that can never be saved, and return how long the client should wait.

        Keys that don't require a database write are removed from `keys`.
        """
        wait_ms = 0
        for key in [*keys]:
            targets = [each for each in self.targets.values() if each.pattern.match_wildcards(key)]
            if any(each.accepts_key(key) for each in targets):
                wait_ms = max(wait_ms, *(each.save_timeout_ms for each in targets))
            elif is_deleting:
                keys.remove(key)
            else:
                raise CommandError(
                    b"ERR no row can have the key '%b': the source of %b doesn't accept it"
                    % (key, targets[0].pattern.text.encode())
                )
        if self._queued_change_count >= _UNSAVED_CHANGES_MAX:
            raise _QUEUE_FULL_ERROR
        return wait_ms

    # --- the queue -------------------------------------------------------------------------------

    def enqueue_changes(self, session: Session, keys: Iterable[bytes]) -> dict[bytes, bytes]:
        """Queue changed keys and return the payload for each."""
        return {
            key: each for key in keys if (each := self._enqueue_change(session, key)) is not None
        }

    def _enqueue_change(self, session: Session, key: bytes) -> bytes | None:
        """Queue a key's current value and return its payload."""
        value = session.db.lookup_no_touch(key)
        if not isinstance(value, bytes | bytearray | None):
            return None  # Sources only support strings.
        slot = key_slot(key)
        queue, values = _queue_keys_by_slot()[slot]
        self._slots_with_changes[slot] = None
        now_ms = self._context.clock.now_ms
        payload = b"" if value is None else b"=" + value
        # LT keeps the time of the first change, but cancels the retry delay of a rejected one.
        self._queued_change_count += self._run_and_propagate(
            session, b"ZADD", queue, b"LT", b"%d" % now_ms, key
        )
        # Clock skew within a shard is smaller than a failover takes, so versions keep increasing.
        self._last_change_version = max(self._last_change_version + 1, now_ms * 1000)
        entry = b"%016d%b%b" % (self._last_change_version, self._own_node_tag, payload)
        self._run_and_propagate(session, b"HSET", values, key, entry)
        if key in self._changed_since_inherited_by_key:
            self._changed_since_inherited_by_key[key] = True
        self._save_confirmations.wake_workers(key)
        return payload

    def _run_command(self, session: Session, *args: bytes) -> Any:
        """Run a command on a queue."""
        function = self._gate.commands_by_original_name[args[0]].function
        try:
            reply = function(session, [*args])
        except CommandError as failure:
            if failure is not WRONG_TYPE:
                raise
            # A client stored another type under this name, which would block all writes.
            session.db.delete(args[1])
            session.db.record_change(args[1], "g", b"del")
            self._context.keyspace.effects.propagate_before_current(0, (b"DEL", args[1]))
            reply = function(session, [*args])
        self._reply_parser.feed(reply)
        return self._reply_parser.gets()

    def _run_and_propagate(self, session: Session, *args: bytes) -> int:
        """Run a command that modifies a queue, and propagate it to replicas and the AOF."""
        reply = int(self._run_command(session, *args))
        self._context.keyspace.effects.propagate_before_current(0, args)
        return reply

    def _unsaved_payload(self, session: Session, key: bytes) -> bytes | None:
        """Return the payload of a key's unsaved change, or None if there is none."""
        entry = self._run_command(session, b"HGET", _queue_keys_by_slot()[key_slot(key)][1], key)
        return None if entry is None else bytes(entry[_NODE_TAG_END_OFFSET:])

    def _restore_unsaved_value(self, session: Session, key: bytes) -> bool:
        """Return whether a missing key has an unsaved change, restoring any value it has."""
        if self._combined_pattern.fullmatch(key) is None or not _is_regular_client(session):
            return False
        payload = self._unsaved_payload(session, key)
        if payload:
            expire_at_ms = self._context.clock.now_ms + _RESTORED_VALUE_TTL_MS
            session.db.set(key, payload[1:])
            session.db.expire_at(key, expire_at_ms)
            session.db.record_change(key, "$", b"loaded")
            args = (b"SET", key, payload[1:], b"PXAT", b"%d" % expire_at_ms)
            self._context.keyspace.effects.propagate_before_current(0, args)
        return payload is not None

    # --- for workers -----------------------------------------------------------------------------

    def due_changes(
        self, session: Session, pattern: KeyPattern, age_ms: int, count: int
    ) -> tuple[int, Sequence[tuple[bytes, bytes]]]:
        """Return a version, and up to `count` keys and payloads at least `age_ms` old."""
        latest = b"%d" % (self._context.clock.now_ms - age_ms)
        found: list[tuple[bytes, bytes]] = []
        for slot, queue, values in self._non_empty_queues(session.db):
            keys = self._run_command(session, b"ZRANGEBYSCORE", queue, b"-inf", latest)
            keys = [key for key in keys if pattern.match_wildcards(key)][: count - len(found)]
            entries = self._run_command(session, b"HMGET", values, *keys) if keys else ()
            for key, entry in zip(keys, entries, strict=True):
                if entry is not None and (
                    not found or _node_tag_of_change(entry) == _node_tag_of_change(found[0][1])
                ):
                    found.append((key, entry))
                    self._changed_since_inherited_by_key.pop(key, None)
                    if _node_tag_of_change(entry) != self._own_node_tag:
                        self._changed_since_inherited_by_key[key] = False
                    self._slots_with_changes[slot] = self._slots_with_changes.pop(slot)
            if len(found) == count:
                break
        version = max((_change_version_of(entry) for _, entry in found), default=0)
        return version, [(key, entry[_NODE_TAG_END_OFFSET:]) for key, entry in found]

    def _non_empty_queues(self, database: Database) -> Iterator[tuple[int, bytes, bytes]]:
        """Yield this node's slots that have unsaved changes, with their queue keys."""
        if database.is_replica:
            return
        self._scan_for_inherited_queues(database)
        for slot in [*self._slots_with_changes]:
            queue, values = _queue_keys_by_slot()[slot]
            if self._gate.serves_whole_slot(slot) and database.contains_even_if_expired(queue):
                yield slot, queue, values
            else:
                del self._slots_with_changes[slot]

    def _scan_for_inherited_queues(self, database: Database) -> None:
        """Periodically scan for queues inherited through a failover or slot migration."""
        now_ms = self._context.clock.unfrozen_now_ms
        if now_ms >= self._next_scan_at_ms:
            self._next_scan_at_ms = now_ms + _QUEUE_SCAN_INTERVAL_MS
            self._queued_change_count = 0
            for slot, (queue, _) in enumerate(_queue_keys_by_slot()):
                if database.contains_even_if_expired(queue):
                    self._slots_with_changes.setdefault(slot)
                    value = database.lookup_no_touch(queue)
                    self._queued_change_count += value.size if isinstance(value, ZSetValue) else 0

    def mark_saved(self, session: Session, changes: Iterable[tuple[bytes, bytes, int]]) -> None:
        """Dequeue saved changes and set the given TTLs on their keys."""
        database = session.db
        for key, payload, ttl_ms in changes:
            if self._changed_since_inherited_by_key.pop(key, False):
                # Even if the new value is equal, the database may have rejected the old version.
                continue
            is_last = self._unsaved_payload(session, key) == payload
            self._save_confirmations.on_saved(key, payload, is_last=is_last)
            if not is_last:
                continue
            self._dequeue(session, key)
            if database.is_unexpired(key) and database.expiry(key) is None:
                expire_at_ms = self._context.clock.now_ms + ttl_ms
                self._run_and_propagate(session, b"PEXPIREAT", key, b"%d" % expire_at_ms)

    def _dequeue(self, session: Session, key: bytes) -> int:
        """Remove a change from its queue and return whether it was there."""
        queue, values = _queue_keys_by_slot()[key_slot(key)]
        self._rejection_reasons.pop(key, None)
        self._changed_since_inherited_by_key.pop(key, None)
        self._run_and_propagate(session, b"HDEL", values, key)
        was_there = self._run_and_propagate(session, b"ZREM", queue, key)
        self._queued_change_count = max(0, self._queued_change_count - was_there)
        return was_there

    def postpone_rejected(
        self, session: Session, keys: Iterable[bytes], pause_ms: int, reason: bytes
    ) -> None:
        """Delay the next attempt to save changes that the database rejected."""
        score = b"%d" % (self._context.clock.now_ms + pause_ms)
        for key in keys:
            self._run_and_propagate(
                session, b"ZADD", _queue_keys_by_slot()[key_slot(key)][0], b"XX", score, key
            )
            if (
                len(self._rejection_reasons) < _REJECTION_REASONS_MAX
                or key in self._rejection_reasons
            ):
                self._rejection_reasons[key] = reason
            self._save_confirmations.fail_waiting_clients(
                key, b"the database rejected the change: " + reason + WILL_RETRY_ERROR_SUFFIX
            )

    # --- for operators ----------------------------------------------------------------------------

    def rejected_changes(
        self, session: Session, count: int
    ) -> Iterator[tuple[bytes, bytes, bytes]]:
        """Yield the key, value and reason for up to `count` rejected changes."""
        after = b"(%d" % self._context.clock.now_ms
        for _, queue, _ in self._non_empty_queues(session.db):
            keys = self._run_command(session, b"ZRANGEBYSCORE", queue, after, b"+inf")[:count]
            for key in keys:
                yield (
                    key,
                    self._unsaved_payload(session, key) or b"",
                    self._rejection_reasons.get(key, b""),
                )
            count -= len(keys)
            if not count:
                return

    def discard(self, session: Session, keys: Iterable[bytes]) -> int:
        """Discard unsaved changes and return how many there were."""
        discarded = 0
        for key in keys:
            self._save_confirmations.fail_waiting_clients(key, b"the change was discarded")
            discarded += self._dequeue(session, key)
        return discarded

    def stats(self) -> Sequence[tuple[str, int]]:
        """Return the number of unsaved changes, and how many of them were rejected."""
        if not self.targets:
            return ()
        database, now_ms = self._context.keyspace.database(0), self._context.clock.now_ms
        total = due = 0
        for _, name, _ in self._non_empty_queues(database):
            queue = database.lookup_no_touch(name)
            if isinstance(queue, ZSetValue):
                total += queue.size
                due += _count_not_postponed(now_ms, queue)
        return ("source_unsaved_changes", total), ("source_refused_changes", total - due)


def _change_version_of(entry: bytes) -> int:
    """Return a change's version, or 0 if a client wrote something else to the queue."""
    digits = entry[:_VERSION_END_OFFSET]
    return int(digits) if digits.isdigit() else 0


def _node_tag_of_change(entry: bytes) -> bytes:
    return entry[_VERSION_END_OFFSET:_NODE_TAG_END_OFFSET]


def _count_not_postponed(now_ms: int, queue: ZSetValue) -> int:
    """Return the number of queued changes that aren't postponed."""

    def time_of(rank: int) -> int:
        ((_, time_ms),) = queue.pairs(rank, rank + 1)
        return int(time_ms)

    return bisect_right(range(queue.size), now_ms, key=time_of)


def write_behind_info_fields(unsaved: WriteBehindQueue) -> Sequence[tuple[str, int]]:
    """Return the INFO stats fields for a node that writes changes to a database."""
    return unsaved.stats()


def _is_regular_client(session: Session) -> bool:
    """Return whether a command comes from a local client, not from replication or a file."""
    return (
        bool(session.id)
        and not session.db.index
        and not session.db.is_replica
        and session.kind not in (ClientKind.MASTER, ClientKind.REPLICA)
    )
