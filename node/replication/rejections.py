"""Requests that a node rejects because of its replication state.

Read-only replicas and primaries with too few healthy replicas reject writes. A replica that has
lost its primary and may not serve stale data rejects nearly all commands. A deposed primary of a
durable shard rejects all commands that expose data.
"""

from typing import Final

from ..dispatch.checks import WRITES_ALWAYS_MS, WRITES_NEVER_MS, CheckStep
from ..dispatch.context import NodeContext
from ..dispatch.gate import Gate
from ..dispatch.registry import Command, Flag
from ..dispatch.session import ClientFeature, ClientKind, Session
from ..dispatch.transaction import effective_flags, effective_requests
from ..errors import MASTER_DOWN, NOT_ENOUGH_REPLICAS, READ_ONLY_REPLICA, CommandError
from .primary import ReplicationInterface

_DEPOSED_PRIMARY_ERROR: Final = CommandError(
    b"CLUSTERDOWN This node is not the primary of its durable shard"
)
_DIRECTIVES: Final = (
    "replica-read-only",
    "replica-serve-stale-data",
    "replica-ignore-maxmemory",
    "min-replicas-to-write",
    "min-replicas-max-lag",
)


class RedirectCapability(ClientFeature):
    """CLIENT CAPA REDIRECT: a standalone replica redirects this client to its primary."""

    def needs_gate(self, session: Session) -> bool:
        """Return whether the node is a standalone replica."""
        keyspace = session.context.keyspace
        return keyspace.is_replica and not keyspace.is_cluster_mode


class ReadonlyMode(ClientFeature):
    """READONLY: this client may read from a replica."""

    client_list_flags = "r"

    def on_stop(self, session: Session) -> None:
        """Redirect the client's reads again."""
        session.is_readonly = False


class ReplicationChecks:
    """Installs the gate's write and staleness checks according to the node's role."""

    def __init__(self, context: NodeContext, gate: Gate, replication: ReplicationInterface) -> None:
        self._context = context
        self._gate = gate
        self._replication = replication
        gate.set_replication_rules(self)
        #: Only a node that the bus lists as a primary can be a deposed primary.
        self._is_primary_on_bus = False
        for name in _DIRECTIVES:
            context.config.on_change(name, self.update_gate_checks)

    def set_role_on_bus(self, *, is_primary: bool) -> None:
        """Record the node's role according to the cluster bus."""
        if is_primary != self._is_primary_on_bus:
            self._is_primary_on_bus = is_primary
            self.update_gate_checks()

    def update_gate_checks(self) -> None:
        """Update the checks after a change of the role, the configuration or the link."""
        gate = self._gate
        is_replica = self._replication.is_replica
        config = self._context.config
        needs_write_check = is_replica or config.min_replicas_to_write > 0
        gate.set_check(
            CheckStep.REPLICATION,
            self._check_write if needs_write_check else None,
            gates_all_clients=False,
        )
        gate.set_check(
            CheckStep.STALE,
            self._check_stale if is_replica else None,
            gates_all_clients=self._is_primary_on_bus or self.stale_data_error() is not None,
        )
        gate.reads_ignore_maxmemory = is_replica and config.replica_ignore_maxmemory
        self.update_write_deadline()

    def update_write_deadline(self) -> None:
        """Let writes skip the gate until too many replicas could be lagging.

        This must be called when a replica is lost. Any other call only extends the deadline.
        """
        self._gate.accepts_writes_until_ms = self._write_deadline_ms()

    def _write_deadline_ms(self) -> int:
        replication = self._replication
        config = self._context.config
        if replication.is_replica:
            # A cluster node can become a durable member, which is read-only, at any time.
            is_read_only = config.replica_read_only or config.cluster_enabled
            # The gate has to record the first local write.
            needs_gate = is_read_only or not self._context.keyspace.has_local_changes
            return WRITES_NEVER_MS if needs_gate else WRITES_ALWAYS_MS
        required = config.min_replicas_to_write
        if not (required and config.min_replicas_max_lag):
            return WRITES_ALWAYS_MS
        now_ms = self._context.clock.unfrozen_now_ms
        idle_ms = sorted(each.idle_ms(now_ms) for each in replication.replicas if each.is_online)
        if len(idle_ms) < required:
            return WRITES_NEVER_MS
        # The lag is rounded down to seconds.
        return now_ms - idle_ms[required - 1] + (config.min_replicas_max_lag + 1) * 1000

    def stale_data_error(self) -> CommandError | None:
        """Return an error if the node must not serve its stale data, otherwise None."""
        replication = self._replication
        is_stale = replication.is_replica and not replication.is_link_up
        return (
            MASTER_DOWN if is_stale and not self._context.config.replica_serve_stale_data else None
        )

    def write_denied_error(self, session: Session) -> CommandError | None:
        """Return an error if this client must not write, otherwise None."""
        replication = self._replication
        config = self._context.config
        if replication.is_replica:
            # Durable replicas are always read-only: any of them can be elected, so equal log
            # positions must imply equal data.
            is_read_only = config.replica_read_only or replication.is_durable_member
            is_rejected = is_read_only and session.kind is not ClientKind.MASTER
            return READ_ONLY_REPLICA if is_rejected else None
        has_too_few_replicas = (
            config.min_replicas_max_lag > 0
            and replication.count_good_replicas() < config.min_replicas_to_write
        )
        return NOT_ENOUGH_REPLICAS if has_too_few_replicas else None

    def _check_write(self, session: Session, command: Command, args: list[bytes]) -> None:
        flags = effective_flags(session, command)
        if RedirectCapability in session.features:
            self._redirect_to_primary(session, flags)
        if Flag.WRITE in flags:
            error = self.write_denied_error(session)
            if error is not None:
                raise error
            if self._replication.is_replica and session.kind is not ClientKind.MASTER:
                self._context.keyspace.record_local_change()
                self.update_write_deadline()

    def _redirect_to_primary(self, session: Session, flags: Flag) -> None:
        primary = self._replication.primary
        is_for_primary = Flag.WRITE in flags or (Flag.READONLY in flags and not session.is_readonly)
        if primary is not None and is_for_primary and not self._context.keyspace.is_cluster_mode:
            raise CommandError(f"REDIRECT {primary.host}:{primary.port}".encode())

    def _check_stale(self, session: Session, command: Command, args: list[bytes]) -> None:
        if self._replication.is_deposed_primary and session.kind is not ClientKind.MASTER:
            for each, _ in effective_requests(session, command, args):
                if each.accesses_data and Flag.PUBSUB not in each.flags:
                    raise _DEPOSED_PRIMARY_ERROR
        error = self.stale_data_error()
        if error is not None and Flag.STALE not in effective_flags(session, command):
            raise error
