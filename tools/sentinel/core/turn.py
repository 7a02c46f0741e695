"""One step of the core: the state, the time, and the outputs that handlers collect."""

from typing import Final

from attrs import define, field

from ....slots.address import Address
from ....slots.randomness import RandomGenerator
from .messages import (
    EMPTY_OUTPUTS,
    CommandKind,
    Connect,
    Event,
    LogLevel,
    Outputs,
    RunScript,
    SendCommand,
)
from .state import (
    Instance,
    Link,
    PeerSentinel,
    Primary,
    ScriptJob,
    SentinelState,
    instance_type,
    primary_for,
)
from .storage import config_lines

#: The maximum length of the script queue. Beyond that, the oldest waiting script is dropped.
MAX_QUEUED_SCRIPTS: Final = 256


@define
class SentinelTurn:
    """The current step: handlers read the state and the time, and add outputs."""

    state: SentinelState
    rng: RandomGenerator
    now: int
    must_save_config: bool = False
    next_tick_at: int | None = None
    must_crash: bool = False
    _primaries_to_evaluate: dict[int, Primary] = field(factory=dict)
    _connections_to_close: list[int] = field(factory=list)
    _connections_to_open: list[Connect] = field(factory=list)
    _commands_to_send: list[SendCommand] = field(factory=list)
    _events: list[Event] = field(factory=list)
    _scripts_to_run: list[RunScript] = field(factory=list)
    _scripts_to_kill: list[int] = field(factory=list)
    _hosts_to_resolve: list[str] = field(factory=list)

    def take_outputs(self) -> Outputs:
        """Return the collected outputs, and reset them for the next step."""
        must_save = self.must_save_config
        is_crash = self.must_crash
        self.must_save_config = False
        self.must_crash = False
        self.next_tick_at = None
        sends = self._commands_to_send
        events = self._events
        connects = self._connections_to_open
        closed = self._connections_to_close
        scripts = self._scripts_to_run
        killed = self._scripts_to_kill
        names = self._hosts_to_resolve
        has_common_outputs = sends or events or connects or closed or must_save or is_crash
        if not (has_common_outputs or scripts or killed or names):
            return EMPTY_OUTPUTS
        self._commands_to_send = []
        self._events = []
        self._connections_to_open = []
        self._connections_to_close = []
        self._scripts_to_run = []
        self._scripts_to_kill = []
        self._hosts_to_resolve = []
        save = config_lines(self.state) if must_save else None
        if is_crash:
            return Outputs(save, events=events, must_crash=True)
        return Outputs(save, closed, connects, sends, events, scripts, killed, names)

    def request_config_save(self) -> None:
        """Request that the configuration file is written before any other output takes effect."""
        self.must_save_config = True

    def mark_for_evaluation(self, primary: Primary) -> None:
        """Mark a primary for reevaluation at the end of this step."""
        self._primaries_to_evaluate[id(primary)] = primary

    def take_primaries_to_evaluate(self) -> list[Primary]:
        """Return and clear the primaries that were marked by `mark_for_evaluation`."""
        marked = list(self._primaries_to_evaluate.values())
        self._primaries_to_evaluate.clear()
        return marked

    def schedule_tick(self, when: int) -> None:
        """Schedule the next tick for no later than `when`."""
        if when > self.now and (self.next_tick_at is None or when < self.next_tick_at):
            self.next_tick_at = when

    # ---- events ----------------------------------------------------------------------------------

    def emit_instance_event(
        self, level: LogLevel, name: str, instance: Instance, suffix: str = ""
    ) -> None:
        """Emit an event whose text starts with the description of an instance."""
        self.emit_event(
            level,
            name,
            self.describe_instance(instance) + (f" {suffix}" if suffix else ""),
            primary_for(instance),
        )

    def emit_event(
        self, level: LogLevel, name: str, text: str, primary: Primary | None = None
    ) -> None:
        """Emit an event. Warnings also queue the primary's notification script."""
        self._events.append(Event(level, name, text))
        if level is LogLevel.WARNING and primary is not None and primary.notification_script:
            self.queue_script(primary.notification_script, name, text)

    def describe_instance(self, instance: Instance) -> str:
        """Return `<type> <name> <ip> <port>`, plus ` @ ` and the primary for other instances."""
        state = self.state
        primary = primary_for(instance)
        own = state.announced_address(instance.address)
        name = instance.run_id if isinstance(instance, PeerSentinel) else primary.name
        if instance is primary:
            return f"master {name} {own.host} {own.port}"
        if not isinstance(instance, PeerSentinel):
            name = str(own)
        other = state.announced_address(primary.address)
        return (
            f"{instance_type(instance)} {name} {own.host} {own.port}"
            f" @ {primary.name} {other.host} {other.port}"
        )

    # ---- connections -----------------------------------------------------------------------------

    def connect(self, link: Link, address: Address) -> int:
        """Request a connection, and return its ID."""
        state = self.state
        state.last_connection_id += 1
        state.link_by_connection_id[state.last_connection_id] = link
        self._connections_to_open.append(
            Connect(state.last_connection_id, address.host, address.port)
        )
        return state.last_connection_id

    def close_connection(self, connection: int | None) -> None:
        """Close a connection, whether it is established or still connecting."""
        if (
            connection is not None
            and self.state.link_by_connection_id.pop(connection, None) is not None
        ):
            self._connections_to_close.append(connection)

    def send_command(
        self, instance: Instance, kind: CommandKind, *args: str, requires_saved_state: bool = False
    ) -> bool:
        """Send a command if the instance is connected, and return whether it is."""
        link = instance.link
        if link.command_connection_id is None or link.command_opened_at is None:
            return False
        if not isinstance(instance, PeerSentinel):
            args = (primary_for(instance).renamed_command(args[0]), *args[1:])
        link.pending_command_count += 1
        self._commands_to_send.append(
            SendCommand(link.command_connection_id, args, kind, instance, requires_saved_state)
        )
        return True

    def send_on_pubsub(
        self, connection: int, instance: Instance, kind: CommandKind, *args: str
    ) -> None:
        """Send a command on the pub/sub connection."""
        args = (primary_for(instance).renamed_command(args[0]), *args[1:])
        self._commands_to_send.append(SendCommand(connection, args, kind, instance))

    def resolve_host(self, host: str) -> None:
        """Request a DNS lookup for a host name, unless one was already requested."""
        if self.state.needs_resolving(host):
            self.state.ip_by_hostname[host.lower()] = host
            self._hosts_to_resolve.append(host)

    # ---- scripts ---------------------------------------------------------------------------------

    def queue_script(self, *args: str) -> None:
        """Add a script to the queue."""
        state = self.state
        state.last_script_job_id += 1
        state.script_jobs.append(ScriptJob(state.last_script_job_id, args))
        if len(state.script_jobs) > MAX_QUEUED_SCRIPTS:
            oldest = next((job for job in state.script_jobs if job.started_at is None), None)
            if oldest is not None:
                state.script_jobs.remove(oldest)
        self.schedule_tick(self.now + 1)

    def run_script(self, job: ScriptJob) -> None:
        """Request that a script is started."""
        self._scripts_to_run.append(RunScript(job.job_id, job.args))

    def kill_script(self, job: ScriptJob) -> None:
        """Request that a running script is killed."""
        self._scripts_to_kill.append(job.job_id)
