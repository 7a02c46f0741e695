"""Periodic tasks for replicas: pings, timeouts, limits."""

from typing import Final

from ..data.propagation import encode_command
from ..data.timers import NEVER_MS
from ..dispatch.context import NodeContext
from ..dispatch.holds import RequestHolds
from ..memory.output_limits import OutputLimits
from .primary import ConnectedReplica, ReplicaState, ReplicationInterface
from .sizing import StreamSizing

PING: Final = encode_command((b"PING",))
#: Carries a shard's slot record in the stream; see `cluster/record_stream.py`.
RECORD_COMMAND: Final = [b"CLUSTER", b"SYNCSLOTS", b"RECORD"]
_KEEPALIVE_INTERVAL_MS: Final = 1000
#: Pauses during which pings are suspended, because the offset must not change while a replica
#: catches up. CLIENT PAUSE isn't included: without pings, replicas would consider the primary lost.
_PAUSE_REASONS_WITHOUT_PINGS: Final = ("failover", "failover-command", "shutdown")


class ReplicationCron:
    """The periodic replication tasks of one node."""

    def __init__(
        self,
        context: NodeContext,
        holds: RequestHolds,
        output_limits: OutputLimits,
        sizing: StreamSizing,
        replication: ReplicationInterface,
    ) -> None:
        self._context = context
        self._request_holds = holds
        self._output_limits = output_limits
        self._sizing = sizing
        self._replication = replication
        #: These are monotonic times, so that pings continue if the system clock is set back.
        self._last_ping_ms = context.clock.monotonic_ms
        self._last_keepalive_ms = 0
        self.timer = context.timers.add("replica_pings", self._send_pings, self._next_ping_ms)

    def check(self) -> None:
        """Disconnect the replicas that have timed out, or exceed their output limit."""
        now_ms = self._context.clock.unfrozen_now_ms
        for replica in list(self._replication.replicas):
            self._enforce_replica_limits(replica, now_ms)

    def _next_ping_ms(self) -> int:
        replicas = self._replication.replicas
        timers = self._context.timers
        if not replicas:
            return NEVER_MS
        if not all(each.is_online for each in replicas):
            return timers.next_tick_ms()
        period_ms = self._context.config.repl_ping_replica_period * 1000
        return timers.next_tick_ms(not_before_ms=self._last_ping_ms + period_ms)

    def _send_pings(self) -> None:
        if self._replication.replicas:
            self._send_keepalives(self._context.clock.monotonic_ms)
            self._ping_replicas_if_due(self._context.clock.monotonic_ms)

    def _send_keepalives(self, now_ms: int) -> None:
        """Send keepalives to replicas that are waiting for a snapshot."""
        if now_ms - self._last_keepalive_ms < _KEEPALIVE_INTERVAL_MS:
            return
        self._last_keepalive_ms = now_ms
        for replica in self._replication.replicas:
            if replica.state in (ReplicaState.WAITS_FOR_SNAPSHOT, ReplicaState.WRITING_SNAPSHOT):
                replica.session.push(b"\n")

    def _ping_replicas_if_due(self, now_ms: int) -> None:
        config = self._context.config
        if now_ms - self._last_ping_ms < config.repl_ping_replica_period * 1000:
            return
        if self._replication.is_replica:
            self._last_ping_ms = now_ms  # A replica passes on the pings of its primary.
        elif not self._request_holds.is_paused_for(_PAUSE_REASONS_WITHOUT_PINGS):
            self._last_ping_ms = now_ms
            self._replication.append_to_stream(PING)

    def _enforce_replica_limits(self, replica: ConnectedReplica, now_ms: int) -> None:
        """Disconnect a replica that has timed out, or exceeds its output limit."""
        log = self._context.log
        silence_ms = replica.idle_ms(now_ms)
        has_timed_out = silence_ms > self._context.config.repl_timeout * 1000
        if self._context.timers.is_idle and not has_timed_out:
            return
        name = self._replication.replica_log_name(replica)
        replica.exempt_from_output_limit(self._sizing.exempt_bytes(replica.spilled_bytes))
        if replica.is_online and has_timed_out:
            if not replica.uses_legacy_sync:
                log.warning(f"Disconnecting timedout replica (streaming sync): {name}")
                replica.session.close(after_reply=False)
        elif self._output_limits.disconnect_if_exceeded(replica.session):
            replica.session.close(after_reply=False)
