"""Postpone requests during CLIENT PAUSE, key migration and slot handover.

A postponed request is put at the front of its client's backlog. When the hold ends, the request is
checked again and then executed or redirected.

* Clients can be paused for several reasons at the same time. Each pause has its own end time, and
  the strictest mode applies.
* A migrating key exists on this node and possibly on the target, so all requests for it wait until
  it exists on only one of them. This applies in all databases, because MOVE and COPY work across
  databases.
* While slots change owners, reads also wait, because this node's data may already be stale.
* While this node may have a successor, all requests for data wait.
"""

from collections.abc import Callable, Collection, Iterable, Set
from enum import IntEnum
from itertools import count
from operator import attrgetter
from typing import Final

from ...slots.hashing import key_slot
from ..data.timers import NEVER_MS
from ..resp.encoder import NO_REPLY
from .clients import Clients
from .context import NodeContext
from .gate import Gate
from .registry import Command, Flag, Trait
from .session import ClientKind, Session, Wait
from .transaction import effective_flags, effective_requests

#: The end time of a pause that lasts until it's explicitly resumed.
FOREVER_MS: Final = 1 << 60


class PauseMode(IntEnum):
    """Which requests must wait."""

    WRITE = 1
    ALL = 2


class RequestHolds:
    """Everything that postpones requests on one node."""

    def __init__(self, context: NodeContext, clients: Clients, gate: Gate) -> None:
        self._clock = context.clock
        self._clients = clients
        self._gate = gate
        #: reason -> (mode, end in Unix milliseconds)
        self._pauses: dict[str, tuple[PauseMode, int]] = {}
        self._locked_keys: set[bytes] = set()
        #: The slots that are being handed over to another node.
        self._held_slots: frozenset[int] = frozenset()
        #: The migrating slots from which no key may move yet, and those of them whose missing keys
        #: can be neither served nor redirected.
        self._unsettled_slots: frozenset[int] = frozenset()
        self._slots_without_ask: frozenset[int] = frozenset()
        self._holds_data_requests = False
        self._is_cluster = context.config.cluster_enabled
        self._is_expiry_suspended = False
        #: The waiting sessions and their requests.
        self._waiting_requests: dict[Session, tuple[Command, list[bytes]]] = {}
        self._tickets = count(1)
        #: Called when a hold may have ended.
        self.on_change: Callable[[], object] = bool
        self._timers = context.timers
        self._pause_timer = context.timers.add("pauses", self._end_pauses, self._pauses_end_ms)

    @property
    def is_active(self) -> bool:
        """Whether any request may have to wait."""
        return bool(self._pauses or self._holds_keys or self._holds_data_requests)

    @property
    def _holds_keys(self) -> bool:
        return bool(self._locked_keys or self._held_slots or self._unsettled_slots)

    def _update_gate_and_waiters(self) -> None:
        """Update the gate and the waiting clients after a change."""
        # Routing would reject the requests for a released slot, and redirect those for a moved key.
        self._gate.postpones_before_checks = self._holds_data_requests or (
            self._holds_keys and self._is_cluster
        )
        slots = self._held_slots.union(self._unsettled_slots, map(key_slot, self._locked_keys))
        affects_all_slots = self._pauses or self._holds_data_requests
        self._gate.set_postpone_check(
            self._postpone_if_needed if self.is_active else None,
            None if affects_all_slots else slots,
        )
        self.on_change()
        for session in sorted(self._waiting_requests, key=attrgetter("hold_ticket")):
            if not self.must_wait(session, *self._waiting_requests[session]):
                self._clients.unpark(session, NO_REPLY)

    # --- pauses ------------------------------------------------------------------------------

    def strictest_pause_mode(self) -> PauseMode | None:
        """Return the strictest active pause mode, or None."""
        now_ms = self._clock.unfrozen_now_ms
        modes = [mode for mode, until_ms in self._pauses.values() if until_ms > now_ms]
        return max(modes, default=None)

    def longest_pause(self) -> tuple[str, PauseMode, int] | None:
        """Return the reason, mode and end time of the pause that ends last, or None."""
        now_ms = self._clock.unfrozen_now_ms
        pauses = [(until, name, mode) for name, (mode, until) in self._pauses.items()]
        until_ms, reason, mode = max(pauses, default=(0, "", PauseMode.WRITE))
        return (reason, mode, until_ms) if until_ms > now_ms else None

    def is_paused_for(self, reasons: Collection[str]) -> bool:
        """Return whether a pause is active for any of these reasons."""
        now_ms = self._clock.unfrozen_now_ms
        return any(
            until_ms > now_ms and reason in reasons
            for reason, (_, until_ms) in self._pauses.items()
        )

    def pause(self, reason: str, mode: PauseMode, until_ms: int) -> None:
        """Pause clients. An existing pause for `reason` can only become longer or stricter."""
        old = self._pauses.get(reason)
        if old is not None:
            mode = max(mode, old[0])
            until_ms = max(until_ms, old[1])
        self._pauses[reason] = (mode, until_ms)
        self._pause_timer.update()
        # Expiration and eviction are also writes, so suspend them.
        self._clock.set_clients_paused(True)
        self._update_gate_and_waiters()

    def resume(self, reason: str) -> None:
        """End the pause for a reason."""
        self._pauses.pop(reason, None)
        self._end_pauses(pause_ended=True)
        self._pause_timer.update()

    def _pauses_end_ms(self) -> int:
        if not self._pauses:
            return NEVER_MS
        return self._timers.from_unfrozen_ms(max(until_ms for _, until_ms in self._pauses.values()))

    def _end_pauses(self, *, pause_ended: bool = False) -> None:
        """Resume the clients once no pause is active."""
        if (self._pauses or pause_ended) and self.strictest_pause_mode() is None:
            self._pauses.clear()
            self._clock.set_clients_paused(self._is_expiry_suspended)
            self._update_gate_and_waiters()

    def suspend_expiry_and_eviction(self, is_suspended: bool) -> None:
        """Suspend or resume expiration and eviction, without postponing any requests."""
        self._is_expiry_suspended = is_suspended
        self._clock.set_clients_paused(is_suspended or bool(self._pauses))

    # --- keys and slots ----------------------------------------------------------------------

    @property
    def are_keys_locked(self) -> bool:
        """Whether any keys are being sent to another node."""
        return bool(self._locked_keys)

    def lock_keys(self, keys: Iterable[bytes]) -> None:
        """Postpone all requests for these keys, none of which may be locked already."""
        self._locked_keys.update(keys)
        self._update_gate_and_waiters()

    def unlock_keys(self, keys: Iterable[bytes]) -> None:
        """Unlock keys, and resume the clients that waited for them."""
        self._locked_keys.difference_update(keys)
        self._update_gate_and_waiters()

    def is_slot_held(self, slot: int) -> bool:
        """Return whether a slot is being handed over."""
        return slot in self._held_slots

    def hold_slots(self, slots: Iterable[int]) -> None:
        """Postpone all requests for these slots."""
        self._held_slots = self._held_slots.union(slots)
        self._update_gate_and_waiters()

    def release_slots(self, slots: Iterable[int]) -> None:
        """Resume the requests for these slots."""
        self._held_slots = self._held_slots.difference(slots)
        self._update_gate_and_waiters()

    def hold_unsettled_slots(self, slots: Set[int], *, holds_missing_keys: Set[int]) -> None:
        """Postpone MIGRATE in exactly these slots, and in some also requests for missing keys."""
        if (slots, holds_missing_keys) != (self._unsettled_slots, self._slots_without_ask):
            self._unsettled_slots = frozenset(slots)
            self._slots_without_ask = frozenset(holds_missing_keys)
            self._update_gate_and_waiters()

    def hold_data_requests(self, is_held: bool) -> None:
        """Postpone or resume all requests for data, including any that would be rejected now."""
        if is_held != self._holds_data_requests:
            self._holds_data_requests = is_held
            self._update_gate_and_waiters()

    # --- the gate's callback ----------------------------------------------------------------------

    def _postpone_if_needed(self, session: Session, command: Command, args: list[bytes]) -> bool:
        """Return whether a request must wait, and park its session if so."""
        if session.kind in (ClientKind.REPLICA, ClientKind.MASTER):
            return False
        if not self.must_wait(session, command, args):
            return False
        session.request_backlog.insert(0, args)
        # A request keeps its place until it runs, or one long pipeline could use up every lease.
        session.hold_ticket = session.hold_ticket or next(self._tickets)
        self._waiting_requests[session] = (command, args)
        wait = Wait(lambda: self._remove_waiter(session))
        self._clients.park(session, wait)
        return True

    def _remove_waiter(self, session: Session) -> None:
        self._waiting_requests.pop(session, None)

    def must_wait(self, session: Session, command: Command, args: list[bytes]) -> bool:
        """Return whether a request has to be postponed."""
        if self._holds_data_requests and any(
            each.accesses_data or each.key_finder is not None or Flag.WRITE in each.flags
            for each, _ in effective_requests(session, command, args)
        ):
            return True
        return self._is_paused(session, command) or self._uses_locked_key_or_held_slot(
            session, command, args
        )

    def _is_paused(self, session: Session, command: Command) -> bool:
        mode = self.strictest_pause_mode()
        return mode is PauseMode.ALL or (
            mode is PauseMode.WRITE
            and bool(effective_flags(session, command) & (Flag.WRITE | Flag.MAY_REPLICATE))
        )

    def _uses_locked_key_or_held_slot(
        self, session: Session, command: Command, args: list[bytes]
    ) -> bool:
        """Return whether the request may use a locked key or a held slot."""
        if not self._holds_keys:
            return False
        for each, request_args in effective_requests(session, command, args):
            is_keyless_write = each.key_finder is None and Flag.WRITE in each.flags
            may_use_any_key = is_keyless_write or Flag.TOUCHES_ARBITRARY_KEYS in each.flags
            # A query over all shards would miss the locked keys if it waited until they are gone.
            is_query = each.key_finder is None and Flag.READONLY in each.flags
            if may_use_any_key and (self._held_slots or (self._locked_keys and not is_query)):
                return True
            for key in () if each.key_finder is None else each.key_finder(request_args):
                if key in self._locked_keys or (slot := key_slot(key)) in self._held_slots:
                    return True
                if slot in self._unsettled_slots and Trait.MIGRATES_KEYS in each.traits:
                    return True
                if slot in self._slots_without_ask and not session.db.is_unexpired(key):
                    return True
        return False
