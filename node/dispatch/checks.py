"""The checks that features add to the gate, and the callbacks after a command."""

from collections.abc import Callable
from enum import IntEnum
from typing import Final, Protocol

from ..core import GateBase
from ..data.effects import Effects
from ..errors import CommandError
from ..resp.encoder import NO_REPLY
from .registry import Command
from .session import ClientFeature, Session
from .slot_stats import SlotStats

#: A check added by a feature. It raises an error to reject the request.
Check = Callable[[Session, Command, list[bytes]], None]
#: Returns whether a request must wait. If so, it also parks the session and puts the request in the
#: session's backlog.
PostponeCheck = Callable[[Session, Command, list[bytes]], bool]
#: Forwards a request to another node and parks the session. Returns False if the request must first
#: be queued in a transaction.
ForwardFunction = Callable[[Session, Command, list[bytes]], bool]
#: Called with each executed request, and the `full_name` of its command.
MonitorCallback = Callable[[Session, str, list[bytes]], None]
HotkeysCostCallback = Callable[[Command, list[bytes], int, bytes], None]

#: The bits of `Gate.slot_permissions`. Without any, the gate routes all requests for the slot.
SERVES_ALL: Final = 1
#: Reads are served to clients that have sent READONLY.
SERVES_REPLICA_READS: Final = 2
#: A request is served if all of its keys exist.
SERVES_EXISTING_KEYS: Final = 4
#: A request with one key is served after ASKING.
SERVES_AFTER_ASKING: Final = 8
#: The compiled core answers the requests that aren't served with `Gate.redirect_reply`.
REDIRECTS_OTHERS: Final = 16
#: The extremes of `Gate.accepts_writes_until_ms`.
WRITES_NEVER_MS = -(1 << 62)
WRITES_ALWAYS_MS = 1 << 62


class ClusterAwareClient(ClientFeature):
    """Marks a client that has used a cluster command such as ASKING or READONLY.

    Such a client always receives redirects, even from a node that forwards requests.
    """


class ScriptErrorMarkingFeature(ClientFeature):
    """Marks a forwarding link, on which the errors of scripts start with `SCRIPT_ERROR_MARK`.

    The client's name can't serve this purpose, because a forwarded transaction can change it.
    """


#: See `runtime/forwarding/script_errors.py`.
SCRIPT_ERROR_MARK: Final = b"SCRIPTERROR "
#: The field of the HELLO reply with which a node announces that it adds the mark.
SCRIPT_ERROR_MARK_HELLO_FIELD: Final = "marks-script-errors"


class CheckStep(IntEnum):
    """The checks that features can set, in the order in which they run."""

    RIGHTS, ROUTE, MEMORY, DISK, REPLICATION, STALE, LOADING, RESTORE, BUSY = range(9)


class ReplicationRules(Protocol):
    """Restrictions that follow from the node's replication state."""

    def stale_data_error(self) -> CommandError | None:
        """Return an error if the node must not serve its data, or None."""

    def write_denied_error(self, session: Session) -> CommandError | None:
        """Return an error if this client must not write, or None."""


class _NoReplication:
    """The rules for a node without replication."""

    def stale_data_error(self) -> None:
        """A primary's data is never stale."""

    def write_denied_error(self, session: Session) -> None:
        """A primary accepts all writes."""


class GateHooks(GateBase):
    """The checks and callbacks of one node's gate."""

    def __init__(self, effects: Effects) -> None:
        self.effects: Final = effects
        self.accepts_writes_until_ms = WRITES_ALWAYS_MS
        self.reads_ignore_maxmemory = False
        self.held_slots = None
        #: The check of each `CheckStep`, if it is set. The first three also have attributes.
        self.checks: list[Check | None] = [None] * len(CheckStep)
        self.acl_check, self.routing_check, self.memory_check = self.checks[: CheckStep.DISK]
        self.forward_callback: ForwardFunction | None = None
        self.fast_forwarder: ForwardFunction | None = None
        #: Replaces `memory_check` when `maxmemory` isn't set and the system is out of memory.
        self.system_out_of_memory_check: Check | None = None
        self.replication_rules: ReplicationRules = _NoReplication()
        #: Returns whether a request must wait, and parks its session if so.
        self.postpone_check: PostponeCheck | None = None
        #: Like `postpone_check`, for writes to large values that a snapshot still needs. The
        #: request loop passes these writes to the gate.
        self.snapshot_postpone_check: PostponeCheck | None = None
        #: Like `postpone_check`, for writes to a full cache. It runs before any check evicts keys.
        self.eviction_postpone_check: PostponeCheck | None = None
        #: Callbacks for each executed request: one for MONITOR, and one for COMMANDLOG, which also
        #: receives the reply.
        self.monitor_callback: MonitorCallback | None = None
        self.commandlog_size_callback: (
            Callable[[Session, Command, list[bytes], bytes], None] | None
        ) = None
        #: The HOTKEYS callback. Receives each client request, its duration in nanoseconds and its
        #: reply.
        self.hotkeys_cost_callback: HotkeysCostCallback | None = None
        #: The cost of requests per slot, or None if it isn't being measured.
        self.slot_stats: SlotStats | None = None
        #: Called after each command outside of transactions and scripts (retries blocked clients).
        self.after_top_level_command: Callable[[], None] | None = None
        #: Called after each command (client tracking).
        self.after_each_command: Check | None = None
        #: The session whose request is running, possibly as several commands.
        self.running_session: Session | None = None

    def set_replication_rules(self, replication_rules: ReplicationRules) -> None:
        """Set the rules for the node's replication state."""
        self.replication_rules = replication_rules

    def rerun_checks(
        self, steps: tuple[CheckStep, ...], session: Session, command: Command, args: list[bytes]
    ) -> None:
        """Rerun the given checks for a command that runs later or inside another command."""
        for step in steps:
            if (check := self.checks[step]) is not None:
                check(session, command, args)

    def wake_blocked_clients(self) -> None:
        """Retry blocked clients after a command that had effects."""
        if self.after_top_level_command is not None and not self.effects.nesting_depth:
            self.after_top_level_command()

    # --- listeners --------------------------------------------------------------------------------

    def set_after_command_listener(self, listener: Callable[[], None] | None) -> None:
        """Call `listener` after each command, outside of transactions and scripts."""
        self.after_top_level_command = listener

    def set_client_tracking_listeners(
        self, listener: Check | None, on_touch: Callable[[bytes], None] | None
    ) -> None:
        """Call `listener` after each command, and `on_touch` for each key when it changes."""
        self.after_each_command = listener
        self.effects.on_key_changed = on_touch


def disconnect_replica_on_error(
    session: Session, command: Command, failure: CommandError | None = None
) -> bytes:
    """Disconnect a replica rather than send it a reply, which would corrupt its stream."""
    log = session.context.log
    if failure is not None:
        log.warning(
            "== CRITICAL == This master is sending an error to its replica: "
            f"'{failure.text.decode('latin-1')}' after processing the command "
            f"'{command.full_name}'"
        )
    log.warning(
        f"Replica generated a reply to command '{command.full_name}', disconnecting it: "
        f"{session.address}"
    )
    session.close(after_reply=False)
    return NO_REPLY
