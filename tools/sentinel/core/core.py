"""The sentinel state machine: `step`, `tick` and `run_request` each return `Outputs`.

This module dispatches inputs and determines the order of decisions. It has no clock, I/O or source
of randomness of its own. See `messages.py` for the order in which outputs must be executed.
"""

from collections.abc import Callable
from typing import Final

from ....slots.randomness import RandomGenerator
from . import failover, failure, hello, info, links, messages, scripts
from .state import Primary, SentinelState
from .turn import SentinelTurn

#: The maximum interval between ticks.
MAX_TICK_INTERVAL_MS: Final = 1_000
#: If a tick is later than this, the process was suspended or starved of CPU and couldn't read
#: replies.
_STALL_THRESHOLD_MS: Final = 200


class SentinelCore:
    """The state and decision logic of one sentinel."""

    def __init__(self, state: SentinelState, rng: RandomGenerator, now: int) -> None:
        self.state = state
        #: When `tick` should be called next.
        self.next_tick_at = now
        self._rng = rng
        self._last_turn_at = now
        #: Reused for the next step, unless the previous step raised an exception.
        self._reusable_turn: SentinelTurn | None = None

    def start(self, now: int) -> messages.Outputs:
        """Announce the monitored primaries and persist this sentinel's ID. Call this once."""
        turn = self._start_turn(now)
        turn.request_config_save()
        for primary in self.state.primaries.values():
            turn.emit_instance_event(
                messages.LogLevel.WARNING, "+monitor", primary, f"quorum {primary.quorum}"
            )
        return self._finish_turn(turn)

    def tick(self, now: int) -> messages.Outputs:
        """Run all periodic work that is due."""
        turn = self._start_turn(now)
        self.next_tick_at = now + MAX_TICK_INTERVAL_MS
        self._exit_tilt_if_due(turn)
        for primary, instance in self.state.instances():
            links.run_periodic_tasks(turn, instance)
            if self.state.tilt_since is None and instance is not primary:
                failure.check_subjectively_down(turn, instance)
            turn.mark_for_evaluation(primary)
        scripts.on_tick(turn)
        return self._finish_turn(turn)

    def step(self, event: messages.Input, now: int) -> messages.Outputs:
        """Process an input event."""
        turn = self._start_turn(now)
        if isinstance(event, messages.ReplyReceived):
            self._on_reply(turn, event)
        else:
            _INPUT_HANDLERS[type(event)](turn, event)
        return self._finish_turn(turn)

    def run_request[ResultT](
        self, run: Callable[[SentinelTurn], ResultT], now: int
    ) -> tuple[ResultT, messages.Outputs]:
        """Run a client's request in a turn, and return its result and the outputs."""
        turn = self._start_turn(now)
        result = run(turn)
        return result, self._finish_turn(turn)

    # --- internals --------------------------------------------------------------------------------

    def _start_turn(self, now: int) -> SentinelTurn:
        late_ms = now - max(self._last_turn_at, self.next_tick_at)
        self._last_turn_at = now
        turn = self._reusable_turn
        self._reusable_turn = None
        if turn is None:
            turn = SentinelTurn(self.state, self._rng, now)
        turn.now = now
        if late_ms > _STALL_THRESHOLD_MS:
            for link in {id(each.link): each.link for _, each in self.state.instances()}.values():
                failure.exclude_stall_from_timers(link, late_ms)
            self._enter_tilt(turn, late_ms)
        return turn

    def _enter_tilt(self, turn: SentinelTurn, late_ms: int) -> None:
        """Enter TILT mode after a long stall: keep monitoring, but don't act on stale state."""
        if late_ms > self.state.timings.tilt_trigger:
            self.state.tilt_since = turn.now
            turn.emit_event(messages.LogLevel.WARNING, "+tilt", "#tilt mode entered")

    def _exit_tilt_if_due(self, turn: SentinelTurn) -> None:
        since = self.state.tilt_since
        period = self.state.timings.tilt_period
        if since is not None and turn.now - since >= period:
            self.state.tilt_since = None
            turn.emit_event(messages.LogLevel.WARNING, "-tilt", "#tilt mode exited")
        elif since is not None:
            turn.schedule_tick(since + period)

    def _on_reply(self, turn: SentinelTurn, event: messages.ReplyReceived) -> None:
        link = self.state.link_by_connection_id.get(event.connection)
        if link is None or link is not event.instance.link:
            return
        if event.connection == link.command_connection_id:
            link.pending_command_count = max(0, link.pending_command_count - 1)
        _REPLY_HANDLERS.get(event.command_kind, _ignore_reply)(turn, event)

    def _finish_turn(self, turn: SentinelTurn) -> messages.Outputs:
        while marked_primaries := turn.take_primaries_to_evaluate():
            for primary in marked_primaries:
                if self.state.tilt_since is None and not turn.must_crash:
                    _evaluate_primary(turn, primary)
        if turn.must_save_config:
            # There may be new instances to connect to.
            turn.schedule_tick(turn.now + 1)
        if turn.next_tick_at is not None:
            self.next_tick_at = min(self.next_tick_at, turn.next_tick_at)
        outputs = turn.take_outputs()
        self._reusable_turn = turn
        return outputs


def _evaluate_primary(turn: SentinelTurn, primary: Primary) -> None:
    """Run failure detection and advance any failover for a primary."""
    if turn.state.primaries.get(primary.name) is not primary:
        return
    was_down = primary.sdown_since is not None
    failure.check_subjectively_down(turn, primary)
    if primary.sdown_since is not None and not was_down:
        failure.ask_peers_if_down(turn, primary, immediately=True)
        for replica in primary.replicas.values():
            # Replica selection needs current replication offsets.
            links.request_info(turn, replica)
    failure.check_objectively_down(turn, primary)
    failover.start_if_needed(turn, primary)
    failover.advance(turn, primary)
    failure.ask_peers_if_down(turn, primary)


def _ignore_reply(turn: SentinelTurn, event: messages.ReplyReceived) -> None:
    """Ignore a reply. The next INFO shows whether the command succeeded."""


def _on_host_resolved(turn: SentinelTurn, event: messages.HostResolved) -> None:
    turn.state.ip_by_hostname[event.host.lower()] = event.ip


_REPLY_HANDLERS: Final[
    dict[messages.CommandKind, Callable[[SentinelTurn, messages.ReplyReceived], None]]
] = {
    messages.CommandKind.PING: links.on_pong,
    messages.CommandKind.INFO: info.on_info,
    messages.CommandKind.IS_MASTER_DOWN: failure.on_is_master_down_reply,
    messages.CommandKind.SUBSCRIBE: links.on_subscribed,
    messages.CommandKind.PROMOTE: failover.on_promotion_reply,
}
_INPUT_HANDLERS: Final[dict[type, Callable[..., None]]] = {
    messages.ConnectionOpened: links.on_connection_opened,
    messages.ConnectionClosed: links.on_connection_closed,
    messages.HelloReceived: hello.on_hello,
    messages.HostResolved: _on_host_resolved,
    messages.ScriptStarted: scripts.on_script_started,
    messages.ScriptEnded: scripts.on_script_ended,
}
