"""Graceful shutdown: SHUTDOWN and signals wait for the replicas to catch up.

Writes are paused during the wait, to avoid acknowledging writes that would be lost with the node.
The wait is limited by `shutdown-timeout`, and the shutdown can be aborted until it ends.

With FAILOVER, a cluster primary then asks one of its replicas to take over, and exits as a replica.
Clients with paused writes are redirected, so they only notice a short delay. A replica in a durable
shard waits until its primary no longer depends on it.

    primary:  WAITING_FOR_MIGRATE --keys unlocked--> WAITING_FOR_REPLICAS --caught up--> exit
                                                      | demoted   ^ promoted
                                                      v           |
    replica:                                         NOT_PAUSED --permission, or time--> exit
"""

from collections.abc import Sequence
from enum import Enum, auto
from typing import Final, Protocol

from attrs import frozen

from ..dispatch.clients import Clients
from ..dispatch.context import NodeContext
from ..dispatch.holds import FOREVER_MS, PauseMode, RequestHolds
from ..dispatch.process import Process
from ..dispatch.session import Session, Wait
from ..errors import CommandError
from ..persistence.loading import LoadingState
from ..persistence.status import Persistence
from .primary import ConnectedReplica
from .readiness import eligible_successors
from .state import Replication

SHUTDOWN_FAILED_ERROR: Final = CommandError(b"ERR Errors trying to SHUTDOWN. Check logs.")
#: Shorter than a tick, because writes are blocked while a primary hands over.
_POLL_INTERVAL_MS: Final = 10
_PAUSE_REASON: Final = "shutdown"
#: How long a former primary keeps running to redirect its clients.
_REDIRECT_GRACE_PERIOD_MS: Final = 100
#: The maximum time that a durable shard member waits for its primary's permission to stop.
_STOP_PERMISSION_TIMEOUT_MS: Final = 2_000


@frozen
class ShutdownOptions:
    """The options of a shutdown."""

    #: Whether to save a final snapshot. If None, one is saved if there are save points.
    save: bool | None = None
    #: Exit even if the data can't be saved or the cluster needs this node.
    is_forced: bool = False
    #: Don't wait for replicas.
    skips_waiting_for_replicas: bool = False
    #: Fail if the cluster needs this node.
    fails_if_serving_slots: bool = False
    #: Let a replica take over first.
    with_failover: bool = False


class ClusterShutdownHooks(Protocol):
    """The cluster operations that a shutdown uses."""

    def owns_slots(self) -> bool:
        """Return whether this node owns any slots."""

    def set_stopping(self, *, is_stopping: bool) -> None:
        """Record that a shutdown has started or was canceled."""

    def may_stop(self) -> bool:
        """Return whether this node can stop without affecting the primary of a durable shard."""

    def hand_over(self, caught_up: Sequence[ConnectedReplica]) -> bool:
        """Advance the handover. Return False if there is no successor.

        `caught_up` lists the replicas that are fully caught up.
        """


class _WritePause(Enum):
    """Whether a shutdown has paused writes, and what it then waits for."""

    #: No shutdown is in progress, or this node is a replica.
    NOT_PAUSED = auto()
    #: A MIGRATE deletes its keys in spite of the pause, so the offset can still advance.
    WAITING_FOR_MIGRATE = auto()
    #: The offset that the replicas have to reach is final.
    WAITING_FOR_REPLICAS = auto()


class Shutdown:
    """The state of a graceful shutdown."""

    def __init__(
        self,
        context: NodeContext,
        clients: Clients,
        holds: RequestHolds,
        process: Process,
        loading: LoadingState,
        persistence: Persistence,
        replication: Replication,
    ) -> None:
        self._context = context
        self._clients = clients
        self._request_holds = holds
        self._process = process
        self._loading = loading
        self._persistence = persistence
        self._replication = replication
        #: When the node exits at the latest, or None if no shutdown is in progress.
        self._deadline_ms: int | None = None
        self._ticker = context.timers.add_ticker(
            "shutdown", self.advance, lambda: self.is_in_progress, interval_ms=_POLL_INTERVAL_MS
        )
        self._required_replica_offset = 0
        self._options = ShutdownOptions()
        self._write_pause = _WritePause.NOT_PAUSED
        #: Until when a former primary keeps running to redirect its clients.
        self._redirect_grace_deadline_ms = 0
        #: Until when a replica waits for its primary's permission to stop.
        self._stop_permission_deadline_ms = 0
        #: The cluster, or None if cluster mode is disabled.
        self.cluster_hooks: ClusterShutdownHooks | None = None
        self._blocked_sessions: list[Session] = []

    def set_cluster_hooks(self, cluster: ClusterShutdownHooks) -> None:
        """Coordinate shutdowns with the cluster that this node belongs to."""
        self.cluster_hooks = cluster

    @property
    def is_in_progress(self) -> bool:
        """Whether the node is waiting for other nodes."""
        return self._deadline_ms is not None

    def remaining_ms(self) -> int:
        """Return the time left until the shutdown stops waiting."""
        return max(0, (self._deadline_ms or 0) - self._context.clock.unfrozen_now_ms)

    def begin(self, options: ShutdownOptions) -> bool:
        """Start a shutdown. Return True if it is complete, or False if it waits for other nodes.

        Raise CommandError if the data couldn't be saved or the cluster needs this node.
        """
        if self.is_in_progress and not options.skips_waiting_for_replicas:
            return False
        self._options = options
        cluster = self.cluster_hooks
        timeout_ms = self._context.config.shutdown_timeout * 1000
        self._required_replica_offset = self._replication.offset
        needs_replicas = self._needs_replicas()
        needs_stop_permission = cluster is not None and not cluster.may_stop()
        may_wait = timeout_ms > 0 and not (
            options.skips_waiting_for_replicas or self._loading.is_active
        )
        if not (may_wait and (needs_replicas or needs_stop_permission)):
            self._save_and_stop_process()
            return True
        now_ms = self._context.clock.unfrozen_now_ms
        self._deadline_ms = now_ms + timeout_ms
        self._stop_permission_deadline_ms = now_ms + _STOP_PERMISSION_TIMEOUT_MS
        self._ticker.update()
        if cluster is not None:
            cluster.set_stopping(is_stopping=True)
        if needs_stop_permission:
            self._context.log.notice("Notifying the primary before shutting down.")
        else:
            self._context.log.notice("Waiting for replicas before shutting down.")
            self._pause_writes()
        return False

    def _needs_replicas(self) -> bool:
        """Return whether a replica has to catch up, take over, or receive MIGRATE's deletions."""
        if self._options.with_failover or self._request_holds.are_keys_locked:
            return bool(self._replication.replicas)
        return bool(self._lagging_replicas())

    def block_client(self, session: Session) -> bytes:
        """Block a client, which gets a reply only if the shutdown fails."""
        self._blocked_sessions.append(session)
        wait = Wait(lambda: self._blocked_sessions.remove(session))
        return self._clients.park(session, wait)

    def on_promoted(self) -> None:
        """Pause writes after a promotion during a shutdown. No replica may be left to get them."""
        if self.is_in_progress and self._write_pause is _WritePause.NOT_PAUSED:
            self._pause_writes()

    def advance(self) -> None:
        """Advance the shutdown. Called periodically and after each acknowledgment."""
        if self._deadline_ms is None:
            return
        is_time_left = self._context.clock.unfrozen_now_ms < self._deadline_ms
        if is_time_left and self._must_wait():
            return
        try:
            self._save_and_stop_process()
        except CommandError as failure:
            failure.release()
            self._undo_and_fail_waiting_clients()

    def _must_wait(self) -> bool:
        """Take all possible steps, and return whether the node has to keep running."""
        if self._wait_for_migrate():
            return True
        cluster = self.cluster_hooks
        if cluster is None:
            return bool(self._lagging_replicas())
        now_ms = self._context.clock.unfrozen_now_ms
        self._resume_writes_if_demoted(now_ms)
        if self._advance_handover(cluster, now_ms):
            return True
        if self._write_pause is _WritePause.NOT_PAUSED:
            return self._must_wait_as_replica(cluster, now_ms)
        return bool(self._lagging_replicas())

    def _wait_for_migrate(self) -> bool:
        """Return whether a MIGRATE can still delete keys. Once it can't, take the final offset."""
        if self._write_pause is not _WritePause.WAITING_FOR_MIGRATE or self._replication.is_replica:
            return False
        if self._request_holds.are_keys_locked:
            return True
        self._pause_writes()
        return False

    def _resume_writes_if_demoted(self, now_ms: int) -> None:
        """Redirect the paused clients, which would otherwise wait for the final save."""
        if self._write_pause is not _WritePause.NOT_PAUSED and self._replication.is_replica:
            self._resume_writes()
            self._redirect_grace_deadline_ms = now_ms + _REDIRECT_GRACE_PERIOD_MS

    def _advance_handover(self, cluster: ClusterShutdownHooks, now_ms: int) -> bool:
        """Ask a replica to take over if that is wanted, and return whether to wait for it."""
        if not (self._options.with_failover and cluster.owns_slots()):
            return False
        successors = eligible_successors(self._replication.replicas, self._required_replica_offset)
        if not cluster.hand_over(successors):
            return False
        # This node's waits as a replica only start when the handover ends.
        self._redirect_grace_deadline_ms = now_ms + _REDIRECT_GRACE_PERIOD_MS
        self._stop_permission_deadline_ms = now_ms + _STOP_PERMISSION_TIMEOUT_MS
        return True

    def _must_wait_as_replica(self, cluster: ClusterShutdownHooks, now_ms: int) -> bool:
        if now_ms < self._stop_permission_deadline_ms and not cluster.may_stop():
            return True
        return now_ms < self._redirect_grace_deadline_ms

    def _pause_writes(self) -> None:
        """Pause writes and request the replicas' offsets."""
        if self._options.with_failover:
            # Advance the offset, so that only acknowledgments sent from now on count; see
            # `eligible_successors()`.
            self._replication.request_acks()
        self._required_replica_offset = self._replication.offset
        if self._request_holds.are_keys_locked:
            self._write_pause = _WritePause.WAITING_FOR_MIGRATE
        else:
            self._write_pause = _WritePause.WAITING_FOR_REPLICAS
        self._replication.request_acks()
        self._request_holds.pause(_PAUSE_REASON, PauseMode.WRITE, FOREVER_MS)

    def _resume_writes(self) -> None:
        self._write_pause = _WritePause.NOT_PAUSED
        self._request_holds.resume(_PAUSE_REASON)

    def abort(self) -> bool:
        """Abort the shutdown. Return False if none is in progress."""
        if self._deadline_ms is None:
            return False
        self._context.log.notice("Shutdown manually aborted.")
        self._undo_and_fail_waiting_clients()
        return True

    def _undo_and_fail_waiting_clients(self) -> None:
        self._deadline_ms = None
        self._resume_writes()
        if self.cluster_hooks is not None:
            self.cluster_hooks.set_stopping(is_stopping=False)
        for session in list(self._blocked_sessions):
            self._clients.unpark(session, SHUTDOWN_FAILED_ERROR)

    def _lagging_replicas(self) -> list[ConnectedReplica]:
        return [
            replica
            for replica in self._replication.replicas
            if replica.receiver_acked_offset < self._required_replica_offset
        ]

    def _save_and_stop_process(self) -> None:
        """Save the data and stop the node, or raise CommandError."""
        options = self._options
        owns_slots = self.cluster_hooks is not None and self.cluster_hooks.owns_slots()
        if owns_slots and options.fails_if_serving_slots and not options.is_forced:
            self._context.log.warning("It is not safe to shut down: this node serves slots.")
            raise SHUTDOWN_FAILED_ERROR
        self._log_replica_status()
        if not self._persistence.files.prepare_shutdown(options.save, options.is_forced):
            self._context.log.warning(
                "Errors trying to shut down the server. Check the logs for more information."
            )
            raise SHUTDOWN_FAILED_ERROR
        self._deadline_ms = None
        # The process exits shortly. Until then, neither clients nor a primary may change the data
        # that was just saved, and a replica must not appear to be a valid successor.
        self._request_holds.pause(_PAUSE_REASON, PauseMode.WRITE, FOREVER_MS)
        self._process.stop(0)

    def _log_replica_status(self) -> None:
        lagging = self._lagging_replicas()
        replication = self._replication
        log = self._context.log
        for replica in lagging:
            lag_s = (
                replica.idle_ms(self._context.clock.unfrozen_now_ms) // 1000
                if replica.is_online
                else 0
            )
            log.notice(
                f"Lagging replica {replication.replica_log_name(replica)} reported offset "
                f"{self._required_replica_offset - replica.receiver_acked_offset} behind master, "
                f"lag={lag_s}, state={replica.info_state}."
            )
        if count := len(replication.replicas):
            in_sync = count - len(lagging)
            log.notice(f"{in_sync} of {count} replicas are in sync when shutting down.")
