"""A whole node in memory, for tests: commands in as words, plain values and effects out.

    node = MemoryNode()
    assert node.call("SET", "key", "value") == "OK"
    assert node.call("GET", "key") == b"value"
    assert node.take_events() == [("$", b"set", b"key")]

Replies are plain values: status lines are `str`, bulk strings `bytes`, integers `int`, nulls
`None`, arrays `list`, maps `dict` (or a list of pairs if a key cannot be one), sets `DecodedSet`,
doubles `float`, and errors `Failure`. A command that fails in any other way fails the test.
"""

from collections.abc import Callable, Sequence
from random import Random
from typing import Any

from clustrio.node.cluster_client.replies import ReplyReader
from clustrio.node.config import Config
from clustrio.node.data.clock import Clock
from clustrio.node.data.effects import OPT_IN_EVENT_CLASSES, ConsumerInterest, EffectBatch
from clustrio.node.dispatch.process import ConfigFile, CpuTimes, StubProcess
from clustrio.node.dispatch.session import Session
from clustrio.node.machine import Machine
from clustrio.node.persistence.files import NoFiles
from clustrio.node.runtime.clients.containment import stop_on_failed_assertions
from clustrio.tools.dev.sim.cluster.checks.timers import check_timers

from .raw import Reply, encode_command

#: The types that a test may pass as a command argument.
CommandArg = bytes | str | int | float
#: A decoded reply. Tests compare replies with literals of any type, so this can't be narrower than
#: Any.
DecodedReply = Any

START_MS = 1_700_000_000_000


class Failure(str):
    """An error reply: everything between `-` and the line break."""

    __slots__ = ()

    def __repr__(self) -> str:
        return f"Failure({super().__repr__()})"


class DecodedSet(list[DecodedReply]):
    """The members of a RESP3 set, in the order in which they were received."""


class MemoryClock(Clock):
    """A clock that only tests advance. Set `exact_us` to make time pass within a single pass of the
    event loop.
    """

    exact_us: Callable[[], int] | None = None

    def unix_time_us(self) -> int:
        return super().unix_time_us() if self.exact_us is None else self.exact_us()


class MemoryProcess:
    """A stub for the process of an in-memory node. Tests can replace its functions."""

    process_id = 0
    total_memory_bytes = 0
    startup_memory_bytes = 0
    executable = ""
    system_name = ""
    polling_api = ""
    boot_id = ""
    compiler_version = "0.0.0"

    def __init__(self) -> None:
        nothing = StubProcess()
        self.config_file: ConfigFile | None = None
        self.resident_bytes: Callable[[], int] = nothing.resident_bytes
        self.cgroup_limit_bytes: Callable[[], int] = nothing.cgroup_limit_bytes
        self.cpu_times: Callable[[], CpuTimes] = nothing.cpu_times
        self.serve_other_clients: Callable[[Session], None] = nothing.serve_other_clients
        self.sleep: Callable[[float], None] = nothing.sleep
        self.crash: Callable[[], None] = nothing.crash
        self.stop: Callable[[int], None] = nothing.stop


class MemoryFiles:
    """A stub for the persistence files of an in-memory node. Tests can replace its functions."""

    def __init__(self) -> None:
        nothing = NoFiles()
        self.save_now: Callable[[], bool] = nothing.save_now
        self.start_background_save: Callable[[], bool] = nothing.start_background_save
        self.start_rewrite: Callable[[], bool] = nothing.start_rewrite
        self.reload_aof: Callable[[], bool] = nothing.reload_aof
        self.reload_snapshot: Callable[[bool, bool, bool], bool] = nothing.reload_snapshot
        self.prepare_shutdown: Callable[[bool | None, bool], bool] = nothing.prepare_shutdown
        self.stop_saving: Callable[[], None] = nothing.stop_saving
        self.flush_aof: Callable[[], None] = nothing.flush_aof
        self.request_fsync: Callable[[], int] = nothing.request_fsync
        self.aof_total_appended_bytes: Callable[[], int] = nothing.aof_total_appended_bytes
        self.aof_buffer_bytes: Callable[[], int] = nothing.aof_buffer_bytes


class MemoryConfigFile:
    """A configuration file in memory."""

    def __init__(self, text: str = "", failure: OSError | None = None) -> None:
        self.path = "/etc/server.conf"
        self.text = text
        self.failure = failure

    def read(self) -> str:
        return self.text

    def replace(self, text: str) -> None:
        if self.failure is not None:
            raise self.failure
        self.text = text


class MemoryAclFile:
    """An ACL file in memory."""

    path = "/etc/users.acl"

    def __init__(self, text: bytes = b"") -> None:
        self.text = text
        self.failure: OSError | None = None

    def read(self) -> bytes:
        if self.failure is not None:
            raise self.failure
        return self.text

    def replace(self, text: bytes) -> None:
        if self.failure is not None:
            raise self.failure
        self.text = text


class _RaisingLog:
    """A log that collects lines, and fails the test if the node logs an internal exception."""

    def __init__(self) -> None:
        self.lines: list[str] = []

    def debug(self, text: str) -> None:
        self.lines.append(text)

    verbose = debug
    notice = debug
    warning = debug
    recurring_warning = debug

    def exception(self, text: str, failure: BaseException) -> None:
        raise AssertionError(text) from failure


class MemoryClient:
    """One client of a node in memory."""

    def __init__(self, machine: Machine, address: str) -> None:
        self.machine = machine
        self.session: Session = machine.connect_client(address, "127.0.0.1:6379")
        self.session.is_local = True

    def call(self, *args: CommandArg) -> DecodedReply:
        """Send one command; return its reply."""
        replies = self.send(args)
        assert len(replies) == 1, f"{len(replies)} replies to {args}"
        return replies[0]

    def send(self, *commands: Sequence[CommandArg]) -> list[DecodedReply]:
        """Send commands as a pipeline, and return the decoded replies that are available
        immediately.
        """
        return decode_replies(self.send_undecoded(*commands))

    def send_undecoded(self, *commands: Sequence[CommandArg]) -> bytes:
        """Send commands as a pipeline, and return the replies as raw bytes."""
        data = b"".join(encode_command([*map(as_bytes, args)]) for args in commands)
        return self.machine.process_input(self.session, data)

    def take_pushed(self) -> list[DecodedReply]:
        """Return and clear the decoded messages that were sent outside the request-reply cycle."""
        return decode_replies(take_outbox_bytes(self))


class MemoryNode(MemoryClient):
    """An in-memory node that also acts as its own first client. It records its effects, and only
    tests advance its clock.
    """

    wanted_effects = ConsumerInterest(wants_opt_in_events=True)

    def __init__(self, config: Config | None = None, /, **settings: str | int) -> None:
        if config is None:
            config = Config()
            lines = (f"{name.replace('_', '-')} {value}\n" for name, value in settings.items())
            config.load("".join(lines))
        self.log = _RaisingLog()
        self._timer_ns = 0
        self._batches: list[EffectBatch] = []
        self.clock = MemoryClock(START_MS)
        self.process = MemoryProcess()
        machine = Machine(config, self.log, Random(1), self._tick_timer, self.clock, self.process)
        stop_on_failed_assertions(machine.observers)
        super().__init__(machine, "127.0.0.1:50000")
        self.files = MemoryFiles()
        machine.persistence.set_data_files(self.files)
        self._clients = 1
        self.set_effect_recording(True)

    def _tick_timer(self) -> int:
        self._timer_ns += 1000
        return self._timer_ns

    def connect(self) -> MemoryClient:
        """Connect another client."""
        self._clients += 1
        return MemoryClient(self.machine, f"127.0.0.1:{50000 + self._clients}")

    def connect_resp3(self) -> MemoryClient:
        """Connect another client and switch it to RESP3."""
        client = self.connect()
        client.call("HELLO", 3)
        return client

    def set_effect_recording(self, enabled: bool) -> None:
        """Turn the recording of effects on, as if a replica were attached, or off, as on a
        standalone cache.
        """
        effects = self.machine.keyspace.effects
        if enabled:
            effects.add_consumer(self)
        else:
            effects.remove_consumer(self)
        self.machine.gate.require_gate_for_all_clients("test", enabled)

    def advance(self, milliseconds: int) -> None:
        """Advance the clock without running background work such as active expiration."""
        check_timers(self.machine)
        self.machine.clock.now_ms += milliseconds
        self.machine.timers.update_all()

    def tick(self) -> None:
        """Run the node's background work that is due."""
        check_timers(self.machine)
        self.machine.tick(lambda: False)

    # --- effects ----------------------------------------------------------------------------------

    def on_effects(self, batch: EffectBatch) -> None:
        """Record a batch of effects. The node calls this method."""
        self._batches.append(batch)

    def take_batches(self) -> list[EffectBatch]:
        """Return and clear all recorded effect batches."""
        batches = self._batches
        self._batches = []
        return batches

    def take_effects(self) -> tuple[list[list[bytes]], list[tuple[str, bytes, bytes]]]:
        """Return and clear the propagated commands and the keyspace events.

        Events for new and missing keys (classes n and m) accompany other events and are omitted.
        Use `take_batches` to see them.
        """
        batches = self.take_batches()
        propagated = [list(command.args) for batch in batches for command in batch.commands]
        events = [
            (event.event_class, event.name, event.key)
            for batch in batches
            for event in batch.events
            if event.event_class not in OPT_IN_EVENT_CLASSES
        ]
        return propagated, events

    def take_propagated(self) -> list[list[bytes]]:
        """Return the commands propagated to replicas and the AOF, and clear all recorded
        effects.
        """
        return self.take_effects()[0]

    def take_events(self) -> list[tuple[str, bytes, bytes]]:
        """Return the keyspace events as (class letter, name, key), and clear all recorded
        effects.
        """
        return self.take_effects()[1]


def info(node: MemoryNode, *sections: str) -> dict[str, str]:
    """Return the fields of INFO as a dictionary."""
    text = node.call("INFO", *sections).decode()
    return dict(line.split(":", 1) for line in text.split("\r\n") if ":" in line)


def take_outbox_bytes(client: MemoryClient) -> bytes:
    """Return and clear the bytes that were sent outside the request-reply cycle."""
    data = b"".join(client.session.outbox)
    client.session.outbox.clear()
    return data


def node_without_effect_recording(**settings: str | int) -> MemoryNode:
    """Return a node that doesn't record effects, so that its commands run as on a standalone
    cache.
    """
    node = MemoryNode(**settings)
    node.set_effect_recording(False)
    return node


def as_bytes(arg: CommandArg) -> bytes:
    """Encode a command argument as bytes."""
    return arg if isinstance(arg, bytes) else str(arg).encode()


def decode_replies(data: bytes) -> list[DecodedReply]:
    """Decode all replies in `data`, which must not end with a partial reply."""
    return [reply_to_python(reply) for reply in ReplyReader(data)]


def reply_to_python(reply: Reply) -> DecodedReply:
    """Convert a parsed reply to a Python value."""
    kind, value = reply
    if isinstance(value, tuple):
        items = [reply_to_python(each) for each in value]
        if kind not in b"%|":
            return DecodedSet(items) if kind == b"~" else items
        pairs = list(zip(items[::2], items[1::2], strict=True))
        can_be_dict = not any(isinstance(key, list | dict) for key, _ in pairs)
        return dict(pairs) if can_be_dict else pairs
    if isinstance(value, bytes) and kind != b"$":
        return _DECODERS_BY_RESP_TYPE[kind](value)
    return value


_DECODERS_BY_RESP_TYPE: dict[bytes, Callable[[bytes], DecodedReply]] = {
    b"+": bytes.decode,
    b"-": lambda text: Failure(text.decode("utf-8", "backslashreplace")),
    b"!": lambda text: Failure(text.decode()),
    b"(": int,
    b",": float,
    b"#": lambda text: text == b"t",
    b"=": lambda text: text.partition(b":")[2],
}


def is_blocked(client: MemoryClient) -> bool:
    return client.session.current_wait is not None
