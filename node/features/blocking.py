"""Clients blocked on keys: BLPOP, BZPOPMIN, XREAD BLOCK and similar commands.

A blocking command first tries to complete. If it can't, it registers a `Waiter` with its keys and a
retry callback, and its session is parked. `BlockedClients` consumes effects, and marks a key as
*ready* when a command changes it. After that command (or its enclosing transaction or script), the
waiters on ready keys retry in FIFO order, at most once per round each, until there is nothing left
to consume.

A successful retry counts as a separate command: it has effects, is propagated in its non-blocking
form, and may make more keys ready. While clients are paused, keys remain ready and are served when
the pause ends.
"""

from collections import OrderedDict
from collections.abc import Callable, Sequence
from typing import Final

from ..data.effects import ConsumerInterest, EffectBatch
from ..data.timers import NEVER_MS
from ..dispatch.checks import CheckStep
from ..dispatch.clients import Clients
from ..dispatch.context import NodeContext
from ..dispatch.gate import Gate
from ..dispatch.holds import RequestHolds
from ..dispatch.session import Session, Wait
from ..errors import (
    TIMEOUT_NEGATIVE,
    TIMEOUT_NOT_A_FLOAT,
    TIMEOUT_NOT_AN_INTEGER,
    TIMEOUT_OUT_OF_RANGE,
    CommandError,
)
from ..values.numbers import INTEGER_MAXIMUM, parse_integer, parse_long_double

#: Retries the command when `key` is ready; returns the reply, or None if there is still nothing.
RetryCallback = Callable[[bytes], bytes | None]
DbKey = tuple[int, bytes]

_MILLISECONDS_PER_SECOND: Final = 1000
#: A timeout in seconds with at most this many digits can't overflow, even in milliseconds.
_SAFE_TIMEOUT_DIGITS_MAX: Final = 9
_LONG_DOUBLE_MANTISSA_BITS: Final = 64
#: With a larger binary exponent, any number is out of range or practically zero.
_TIMEOUT_BINARY_EXPONENT_MAX: Final = 256
#: Checks that are repeated, because their result may have changed during the wait.
_CHECKS_REPEATED_AFTER_WAIT: Final = (
    CheckStep.RIGHTS,
    CheckStep.MEMORY,
    CheckStep.DISK,
    CheckStep.REPLICATION,
)


def parse_seconds_timeout_as_ms(text: bytes, now_ms: int) -> int:
    """Parse a timeout in seconds, which may have a fraction; 0 means no timeout.

    Fractions of milliseconds are rounded up, so that a tiny timeout doesn't become 0. Redis
    computes in the `long double` of x86, where 0.001 times 1000 is exactly 1; so does this
    function.
    """
    if text.isdigit() and len(text) <= _SAFE_TIMEOUT_DIGITS_MAX:
        return int(text) * _MILLISECONDS_PER_SECOND
    seconds = parse_long_double(text)
    if seconds is None:
        raise TIMEOUT_NOT_A_FLOAT
    mantissa, exponent = seconds.mantissa, seconds.exponent
    if seconds.is_infinite or (mantissa and exponent > _TIMEOUT_BINARY_EXPONENT_MAX):
        raise TIMEOUT_NEGATIVE if mantissa < 0 else TIMEOUT_OUT_OF_RANGE
    product = abs(mantissa) * _MILLISECONDS_PER_SECOND
    excess = product.bit_length() - _LONG_DOUBLE_MANTISSA_BITS
    if excess > 0:
        rounded, rest = divmod(product, 1 << excess)
        half = 1 << (excess - 1)
        rounded += rest > half or (rest == half and rounded & 1)
        product, exponent = rounded, exponent + excess
    if mantissa < 0:
        product = -product
    timeout_ms = product << exponent if exponent >= 0 else -(-product >> -exponent)
    if timeout_ms < 0:
        raise TIMEOUT_NEGATIVE
    if timeout_ms > INTEGER_MAXIMUM - now_ms:
        raise TIMEOUT_OUT_OF_RANGE
    return timeout_ms


def parse_milliseconds_timeout(text: bytes, now_ms: int) -> int:
    """Parse a timeout in whole milliseconds."""
    timeout_ms = parse_integer(text)
    if timeout_ms is None:
        raise TIMEOUT_NOT_AN_INTEGER
    if timeout_ms < 0:
        raise TIMEOUT_NEGATIVE
    if timeout_ms > INTEGER_MAXIMUM - now_ms:
        raise TIMEOUT_OUT_OF_RANGE
    return timeout_ms


class Waiter:
    """A session that is waiting for some keys."""

    __slots__ = (
        "db_keys",
        "is_write",
        "retries_every_tick",
        "retry_callback",
        "session",
        "wakes_on_delete",
    )

    def __init__(
        self,
        session: Session,
        db_keys: Sequence[DbKey],
        attempt: RetryCallback,
        is_write: bool,
        wakes_on_delete: bool,
        retries_every_tick: bool,
    ) -> None:
        self.session = session
        self.db_keys = db_keys
        self.retry_callback = attempt
        #: Whether the command modifies data, and therefore must not run on a replica or a paused
        #: node.
        self.is_write = is_write
        #: Whether to also retry when the key is deleted or changes type, which XREADGROUP reports
        #: as an error.
        self.wakes_on_delete = wakes_on_delete
        #: Whether to retry on every tick, because the result also depends on the time.
        self.retries_every_tick = retries_every_tick


class BlockedClients:
    """All waiting sessions of one node, by key."""

    wanted_effects: Final = ConsumerInterest(wants_only_watched_keys=True)

    def __init__(
        self, context: NodeContext, clients: Clients, gate: Gate, holds: RequestHolds
    ) -> None:
        self._context = context
        self._clients = clients
        self._gate = gate
        self._request_holds = holds
        #: Dicts serve as ordered sets, so waiters are served in order of arrival.
        self._waiters: dict[DbKey, dict[Waiter, None]] = {}
        self._ready_keys: OrderedDict[DbKey, None] = OrderedDict()
        self._is_serving_ready_keys = False
        #: The number of waiters that must be notified if their key is deleted.
        self._wake_on_delete_waiter_count = 0
        #: The number of waiters that retry on every tick.
        self._every_tick_waiter_count = 0
        self._ticker = context.timers.add_ticker(
            "blocked_clients",
            self._on_tick,
            lambda: self._every_tick_waiter_count or self._ready_keys,
        )

    def __len__(self) -> int:
        return len({waiter for waiters in self._waiters.values() for waiter in waiters})

    def waiters(self) -> list[Waiter]:
        """Return all waiters without duplicates, in FIFO order for each key."""
        return list(dict.fromkeys(w for waiters in self._waiters.values() for w in waiters))

    def count_blocking_keys(self, *, only_wakes_on_delete: bool = False) -> int:
        """Return the number of keys with waiters.

        If `only_wakes_on_delete` is true, only count waiters that are notified of deletions.
        """
        if not only_wakes_on_delete:
            return len(self._waiters)
        return sum(any(w.wakes_on_delete for w in waiters) for waiters in self._waiters.values())

    def block_on_keys(
        self,
        session: Session,
        keys: Sequence[bytes],
        timeout_ms: int,
        attempt: RetryCallback,
        timeout_reply: bytes,
        *,
        is_write: bool = True,
        wakes_on_delete: bool = False,
        retries_every_tick: bool = False,
    ) -> bytes:
        """Park a session until one of the keys is ready. A `timeout_ms` of 0 means no timeout.

        The blocking command must return the result. If the session can't block (in a transaction or
        script), the result is `timeout_reply`.
        """
        if not session.may_block:
            return timeout_reply
        index = session.db.index
        db_keys = list(dict.fromkeys((index, key) for key in keys))
        waiter = Waiter(session, db_keys, attempt, is_write, wakes_on_delete, retries_every_tick)
        if not self._waiters:
            self._context.keyspace.effects.add_consumer(self)
            self._gate.set_after_command_listener(self.serve_ready)
        self._wake_on_delete_waiter_count += wakes_on_delete
        if retries_every_tick:
            self._every_tick_waiter_count += 1
            self._ticker.update()
        for db_key in db_keys:
            self._waiters.setdefault(db_key, {})[waiter] = None
            self._context.keyspace.effects.adjust_key_watch_count(db_key[1], 1)
        deadline_ms = self._context.clock.now_ms + timeout_ms if timeout_ms else None
        return self._clients.park(
            session,
            Wait("blocked", deadline_ms, lambda: timeout_reply, lambda: self._remove(waiter)),
        )

    def _remove(self, waiter: Waiter) -> None:
        self._wake_on_delete_waiter_count -= waiter.wakes_on_delete
        self._every_tick_waiter_count -= waiter.retries_every_tick
        for db_key in waiter.db_keys:
            waiters = self._waiters.get(db_key)
            if waiters is None:
                continue
            if waiter in waiters:
                del waiters[waiter]
                self._context.keyspace.effects.adjust_key_watch_count(db_key[1], -1)
            if not waiters:
                del self._waiters[db_key]
        if not self._waiters:
            self._context.keyspace.effects.remove_consumer(self)
            self._gate.set_after_command_listener(None)
            self._ready_keys.clear()

    # --- becoming ready --------------------------------------------------------------------------

    def on_effects(self, batch: EffectBatch) -> None:
        """Mark changed keys with waiters as ready."""
        for db_key in batch.touched_keys:
            if db_key in self._waiters:
                self._ready_keys[db_key] = None
        if batch.flushed_databases:
            for db_key in self._waiters:
                if -1 in batch.flushed_databases or db_key[0] in batch.flushed_databases:
                    self._ready_keys[db_key] = None
        if self._ready_keys and self._ticker.due_ms == NEVER_MS:
            self._ticker.update()  # The change may not have been made by a client's command.

    def _on_tick(self) -> None:
        """Retry the waiters whose command depends on the time, and those of ready keys."""
        if self._every_tick_waiter_count:
            for db_key, waiters in self._waiters.items():
                if any(waiter.retries_every_tick for waiter in waiters):
                    self._ready_keys[db_key] = None
        self.serve_ready()

    def serve_ready(self) -> None:
        """Retry the waiters of ready keys; called after each command, and on every tick."""
        if not self._ready_keys or self._is_serving_ready_keys or self._request_holds.is_active:
            return  # The keys may be migrating to another node; retry on the next tick.
        self._is_serving_ready_keys = True
        # Update the clock, because keys may have expired during a slow command.
        self._context.clock.refresh_time()
        try:
            while self._ready_keys:
                db_key, _ = self._ready_keys.popitem(last=False)
                self._serve_key_waiters(db_key)
        finally:
            self._is_serving_ready_keys = False

    def _serve_key_waiters(self, db_key: DbKey) -> None:
        index, key = db_key
        database = self._context.keyspace.database(index)
        for waiter in list(self._waiters.get(db_key, ())):
            session = waiter.session
            if (
                session.current_wait is None
                or session.current_wait.reason != "blocked"
                or session.is_closing_now
            ):
                # The waiter is no longer waiting, or its client is being closed and would lose the
                # data.
                continue
            if not database.is_unexpired(key):
                if not self._wake_on_delete_waiter_count:
                    return
                if not waiter.wakes_on_delete:
                    continue
            messages_before_reply = len(session.outbox)
            reply = self._retry_command(waiter, index, key)
            if reply is not None:
                self._clients.unpark(session, reply, messages_before_reply)

    def _retry_command(self, waiter: Waiter, index: int, key: bytes) -> bytes | CommandError | None:
        """Retry a command, delivering its effects before its client is unblocked.

        The order matters, because effects are no longer recorded once the last client is unblocked.
        """
        session = waiter.session
        wait, gate = session.current_wait, self._gate
        assert wait is not None
        # Attribute the changes to the blocked client, not to the client that woke it.
        previous_session = gate.swap_running_session(session)
        effects = self._context.keyspace.effects
        dirty_before = effects.dirty
        started = self._context.timer_ns()
        try:
            self._repeat_gate_checks(session, wait)
            return waiter.retry_callback(key)
        except CommandError as failure:
            return failure
        finally:
            wait.command_run_time_ns += self._context.timer_ns() - started
            effects.finish_command(index, (), dirty_before)
            effects.deliver()
            session.last_write_offset = effects.replication_offset
            if gate.after_each_command is not None and wait.waiting_request is not None:
                gate.after_each_command(session, *wait.waiting_request)
            gate.swap_running_session(previous_session)

    def _repeat_gate_checks(self, session: Session, wait: Wait) -> None:
        """Repeat the checks in `_CHECKS_REPEATED_AFTER_WAIT`, and raise CommandError if one
        fails.
        """
        if wait.waiting_request is None:
            return
        gate, (command, args) = self._gate, wait.waiting_request
        try:
            gate.rerun_checks(_CHECKS_REPEATED_AFTER_WAIT, session, command, args)
        except CommandError:
            command.statistics.rejected += 1
            wait.waiting_request = None
            raise

    # --- forced unblocking ------------------------------------------------------------------------

    def unblock_all(self, reply: CommandError, *, only_writes: bool = False) -> None:
        """Unblock all clients, or only writers, after the node's role has changed."""
        for waiter in self.waiters():
            if waiter.is_write or not only_writes:
                self._clients.unpark(waiter.session, reply)
