"""Checks that no part of a node has work that its timer doesn't cover."""

from clustrio.node.data.timers import NEVER_MS
from clustrio.node.machine import Machine

#: Converting between the two clocks can be off by a millisecond each time.
_ROUNDING_MS = 2
#: These timers round a Unix time up to a tick, so a small difference can move them by a whole tick.
_TIMERS_ROUNDED_TO_TICKS = ("expiry", "field_expiry")


def _observable_state(machine: Machine) -> tuple[object, ...]:
    return (
        machine.keyspace.effects.dirty,
        machine.replication.offset,
        machine.persistence.aof_bytes,
        machine.persistence.pending_fsyncs,
        machine.clock.are_clients_paused,
        len(machine.clients.sessions_to_process),
        len(machine.chores.awake_chores),
    )


def check_timers(machine: Machine) -> None:
    """Raise AssertionError if a timer is set too late, or if one that isn't set has work to do."""
    timers = machine.timers
    if timers.is_suspended():
        return
    if machine.clock.has_earlier_expiry:
        machine.update_expiry_timers()
    timers.update_if_clock_has_jumped()
    for timer in timers.all:
        needed_ms = max(timer.compute_due_ms(), machine.clock.monotonic_ms)
        if timer.name in _TIMERS_ROUNDED_TO_TICKS:
            needed_ms += timers.tick_ms
        assert timers.next_due_ms <= timer.due_ms, f"the node would sleep through '{timer.name}'"
        assert timer.due_ms <= needed_ms + _ROUNDING_MS, (
            f"the timer '{timer.name}' is {timer.due_ms - needed_ms} ms late, so a call of its "
            "`update` is missing"
        )
        if timer.due_ms == NEVER_MS:
            before = _observable_state(machine)
            timer.run()
            assert _observable_state(machine) == before, f"the idle timer '{timer.name}' had work"
