"""Every way to run a command, tried against every reason not to run it, and every observer.

Each entry point sends a request after an obstacle has appeared, and returns whether the request was
accepted. It must only be accepted if `_EXEMPT` lists that obstacle.
"""

import re
from collections.abc import Callable
from contextlib import closing, suppress
from importlib import import_module
from itertools import count
from pathlib import Path

import pytest

from clustrio.node import core
from clustrio.node.core import IS_COMPILED, plain
from clustrio.node.dispatch.checks import CheckStep
from clustrio.node.dispatch.holds import RequestHolds
from clustrio.node.dispatch.registry import Command
from clustrio.node.dispatch.session import ClientKind, Session
from clustrio.node.errors import CommandError
from clustrio.node.formats.rdb import RdbLayout, RdbMetadata
from clustrio.node.persistence.replay import CommandReplayer, ReplayError
from clustrio.node.platforms import sockets
from clustrio.node.runtime.clients.dataplane import DataPlane
from clustrio.node.runtime.http.connection import HttpConnection
from clustrio.node.runtime.replication.primary_stream import StreamApplier

from ...support.fake_replicas import make_synced_replica
from ...support.memory_node import MemoryClient, MemoryNode, node_without_effect_recording
from ...support.raw import encode_command

pytestmark = pytest.mark.slow

#: A write that every shortcut accepts: it is fast, and it runs in the core.
_WRITE = [b"HINCRBY", b"hash", b"counter", b"1"]
_WRONG_ARITY_ARGS = {"too few arguments": _WRITE[:-1], "too many arguments": [*_WRITE, b"1"]}
_STEPS = {step.name for step in CheckStep}
_STATES = {"authentication", "snapshot", "too few replicas", "locked key"}
_OBSTACLES = sorted({*_STEPS, *_WRONG_ARITY_ARGS, *_STATES})
_SCRIPT = "return redis.call(unpack(ARGV))"


class ObstacleScenario:
    """A node with one obstacle, which only appears when `obstruct` is called."""

    def __init__(self, obstacle: str) -> None:
        self.obstacle = obstacle
        self.args = _WRONG_ARITY_ARGS.get(obstacle, _WRITE)
        self.node = node_without_effect_recording()
        self.machine = self.node.machine
        self.client = self.node.connect()
        self.session = self.client.session
        # The value must be an object rather than a packed string, or no write would wait for it.
        self.node.call("HSET", "hash", *range(600))
        self.node.call("SET", "string", "value")
        self._initial_dirty_count = self.machine.keyspace.effects.dirty
        # A script or transaction calls LOLWUT to make the obstacle appear while it is running.
        self.machine.gate.commands_by_original_name[b"LOLWUT"].function = lambda *_: (
            self.obstruct() or b"+OK\r\n"
        )

    @property
    def has_written(self) -> bool:
        return self.machine.keyspace.effects.dirty != self._initial_dirty_count

    def obstruct(self) -> bytes | None:
        machine = self.machine
        if self.obstacle == "RIGHTS":
            machine.accounts.set_user(b"default", [b"-@hash", b"-@string", b"-@list"], None)
        elif self.obstacle == "ROUTE":
            machine.gate.set_routing_check(_reject_keys, bytearray(16384))
        elif self.obstacle == "MEMORY":
            assert self.node.call("CONFIG", "SET", "maxmemory", 1) == "OK"
        elif self.obstacle in _STEPS:
            machine.gate.set_check(CheckStep[self.obstacle], _reject_keys)
        elif self.obstacle == "authentication":
            machine.accounts.set_default_password("secret")
            self.session.set_user(self.session.acl_user, is_authenticated=False)
        elif self.obstacle == "too few replicas":
            assert self.node.call("CONFIG", "SET", "min-replicas-to-write", 1) == "OK"
        elif self.obstacle == "locked key":
            machine.parts[RequestHolds].lock_keys([b"hash", b"string", b"queue"])
        elif self.obstacle == "snapshot":
            machine.snapshots.start_snapshot(RdbLayout(RdbMetadata()), tuple, large_value_bytes=100)
        return None


def _reject_keys(session: Session, command: Command, args: list[bytes]) -> None:
    if command.key_finder is not None or command.is_exec:
        raise CommandError(b"ERR rejected")


def _via_pipeline(scenario: ObstacleScenario) -> bool:
    scenario.obstruct()
    scenario.client.send(["PING"], scenario.args, scenario.args)
    return scenario.has_written


def _via_queueing(scenario: ObstacleScenario) -> bool:
    scenario.client.call("MULTI")
    scenario.obstruct()
    return scenario.client.send(scenario.args) == ["QUEUED"]


def _via_exec(scenario: ObstacleScenario) -> bool:
    assert scenario.client.send(["MULTI"], _WRITE) == ["OK", "QUEUED"]
    scenario.obstruct()
    scenario.client.send(["EXEC", "now"] if scenario.obstacle in _WRONG_ARITY_ARGS else ["EXEC"])
    return scenario.has_written


def _via_running_transaction(scenario: ObstacleScenario) -> bool:
    scenario.client.send(["MULTI"], ["LOLWUT"], scenario.args, ["EXEC"])
    return scenario.has_written


def _via_script(scenario: ObstacleScenario) -> bool:
    # Only a cached script can take a shortcut.
    assert scenario.client.call("EVAL", _SCRIPT, 1, "hash", "HLEN", "hash") == 300
    scenario.obstruct()
    scenario.client.send(["EVAL", _SCRIPT, 1, "hash", *scenario.args])
    return scenario.has_written


def _via_running_script(scenario: ObstacleScenario) -> bool:
    scenario.client.send(["EVAL", f"redis.call('LOLWUT') {_SCRIPT}", 1, "hash", *scenario.args])
    return scenario.has_written


def _via_waking(scenario: ObstacleScenario) -> bool:
    assert scenario.client.send(["BLPOP", "queue", 0]) == []
    scenario.node.connect().send(["MULTI"], ["RPUSH", "queue", "job"], ["LOLWUT"], ["EXEC"])
    return scenario.client.take_pushed() == [[b"queue", b"job"]]


def _send_http_request(scenario: ObstacleScenario, request: bytes) -> bytes:
    """Return the response to a request that follows a read, which enables the core's shortcut."""
    plane = DataPlane(scenario.machine)
    ours, theirs = sockets.open_pair()
    theirs.settimeout(60)
    service = HttpConnection(
        scenario.machine,
        None,
        start_task=lambda *_: None,
        on_disconnect=id,
        maybe_contexts=lambda: None,
    )
    scenario.session = plane.add_client(ours, handler=service)

    def exchange(start: bytes) -> bytes:
        theirs.sendall(start + b" HTTP/1.1\r\nHost: localhost\r\nContent-Length: 0\r\n\r\n")
        plane.run_one_pass(plane.poller.poll(60))
        return b"" if scenario.session.current_wait else theirs.recv(10_000)

    with closing(theirs):
        try:
            assert b'"value": "value"' in exchange(b"GET /cache/string")
            scenario.obstruct()
            return exchange(request)
        finally:
            plane.close_all()


def _via_http_read(scenario: ObstacleScenario) -> bool:
    return b'"value": "value"' in _send_http_request(scenario, b"GET /cache/string")


def _via_http_write(scenario: ObstacleScenario) -> bool:
    _send_http_request(scenario, b"PUT /cache/hash")
    return scenario.has_written


def _via_replication(scenario: ObstacleScenario) -> bool:
    make_synced_replica(scenario.node, 0)
    plane = DataPlane(scenario.machine)
    applier = StreamApplier(plane, scenario.session)
    scenario.obstruct()
    applier.apply(encode_command(scenario.args))
    plane.close_all()
    return scenario.has_written


def _via_aof_replay(scenario: ObstacleScenario) -> bool:
    replay = scenario.machine.parts.construct(CommandReplayer, ClientKind.NORMAL)
    scenario.obstruct()
    with suppress(ReplayError):
        replay.apply(scenario.args)
    return scenario.has_written


#: The obstacles that each entry point ignores on purpose.
_EXEMPT: dict[Callable[[ObstacleScenario], bool], set[str]] = {
    _via_pipeline: set(),
    _via_queueing: {"snapshot", "locked key"},
    _via_exec: set(),
    # A transaction is atomic. As in Redis, only permissions are checked again.
    _via_running_transaction: {*_STEPS, *_STATES} - {"RIGHTS"},
    _via_script: set(),
    # A script asks `ReplicationRules` whether the data is stale, instead of running that step.
    _via_running_script: {*_STATES, "STALE", "LOADING", "RESTORE", "BUSY"} - {"too few replicas"},
    # See `Gate.check_again`. A pop is allowed above `maxmemory`.
    _via_waking: {*_WRONG_ARITY_ARGS, "authentication", "snapshot", "MEMORY"},
    # An HTTP request always becomes a well-formed command.
    _via_http_read: {*_WRONG_ARITY_ARGS, "MEMORY", "snapshot", "too few replicas"},
    _via_http_write: {*_WRONG_ARITY_ARGS},
    # These writes were accepted when they first ran.
    _via_replication: {*_STEPS, *_STATES} - {"snapshot"},
    _via_aof_replay: {*_STEPS, *_STATES},
}


def _mishandled_obstacles(entry: Callable[[ObstacleScenario], bool]) -> list[str]:
    """Return the obstacles that an entry point wrongly ignores, or wrongly obeys."""
    return [
        each for each in _OBSTACLES if entry(ObstacleScenario(each)) != (each in _EXEMPT[entry])
    ]


@pytest.mark.parametrize("loop", ["compiled", "python"] if IS_COMPILED else ["python"])
@pytest.mark.parametrize("entry", _EXEMPT, ids=lambda entry: entry.__name__[1:])
def test_command_entry_point_applies_every_check_unless_exempt(
    entry: Callable[[ObstacleScenario], bool], loop: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if loop == "python":
        monkeypatch.setattr("clustrio.node.dispatch.requests.Loop", plain.Loop)
    assert entry(ObstacleScenario("none"))
    assert _mishandled_obstacles(entry) == []


# --- everything that must notice a command --------------------------------------------------------

#: Both are fast commands that run in the core, but their count can make them slow.
_POP = "LPOP list 2"
_BLOCKING_POP = "BLMPOP 0 1 list LEFT COUNT 2"
_FILL = ("RPUSH", "list", *["x" * 100] * 5)
Way = Callable[[MemoryNode, MemoryClient], None]


def _pop_directly(node: MemoryNode, client: MemoryClient) -> None:
    client.send(_POP.split())


def _pop_inline(node: MemoryNode, client: MemoryClient) -> None:
    node.machine.process_input(client.session, f"{_POP}\r\n".encode())


def _pop_in_transaction(node: MemoryNode, client: MemoryClient) -> None:
    client.send(["MULTI"], _POP.split(), ["EXEC"])


def _pop_in_script(node: MemoryNode, client: MemoryClient) -> None:
    client.send(["EVAL", _SCRIPT, 1, "list", *_POP.split()])


def _pop_when_woken(node: MemoryNode, client: MemoryClient) -> None:
    """Wake the client with a command that neither touches nor names the list."""
    node.send(["SWAPDB", 0, 1])
    assert client.send(_BLOCKING_POP.split()) == []
    node.send(["SWAPDB", 0, 1])


def _pop_when_woken_by_a_push(node: MemoryNode, client: MemoryClient) -> None:
    node.send(["DEL", "list"])
    assert client.send(_BLOCKING_POP.split()) == []
    node.send(_FILL)


def _pop_from_primary(node: MemoryNode, client: MemoryClient, requests: str = _POP) -> None:
    replayer = node.machine.parts.construct(CommandReplayer, ClientKind.MASTER)
    commands = [each.split() for each in requests.encode().split(b"|")]
    if not replayer.apply_in_core(b"".join(map(encode_command, commands)), 0):
        for args in commands:
            replayer.apply(args)


def _pop_from_primary_in_transaction(node: MemoryNode, client: MemoryClient) -> None:
    _pop_from_primary(node, client, f"MULTI|{_POP}|EXEC")


#: For each observer: the requests that turn it on, the request that reads it (if it doesn't push),
#: and the pattern that must then occur exactly once.
_OBSERVERS = {
    "monitor": ("MONITOR", "", "POP"),
    "slow log": ("PING", "SLOWLOG GET", r"\[b'B?LM?POP"),
    "command log": (
        "CONFIG SET commandlog-reply-larger-than 200",
        "COMMANDLOG GET 9 LARGE-REPLY",
        r"\[b'B?LM?POP",
    ),
    "statistics": ("PING", "INFO commandstats", "pop:calls=1,"),
    "slot statistics": ("PING", "", ""),
    "tracking": ("CLIENT TRACKING ON|LLEN list", "", "invalidate', .b'list"),
    "notifications": ("CONFIG SET notify-keyspace-events El|PSUBSCRIBE *", "", ":lpop"),
    "access time": ("PING", "OBJECT IDLETIME list", "^0$"),
    "no-touch": ("PING", "OBJECT IDLETIME list", "^60$"),
}
#: The observers that don't apply to a way.
_UNOBSERVED: dict[Way, set[str]] = {
    _pop_directly: set(),
    _pop_inline: set(),
    _pop_in_transaction: set(),
    _pop_in_script: set(),
    _pop_when_woken: set(),
    _pop_when_woken_by_a_push: {"no-touch"},  # The list is new.
    # A primary gets no replies, and isn't the client that has sent CLIENT NO-TOUCH.
    _pop_from_primary: {"command log", "no-touch"},
    _pop_from_primary_in_transaction: {"command log", "no-touch"},
}


def _is_observed(way: Way, name: str) -> bool:
    node = node_without_effect_recording(maxmemory_policy="allkeys-lru")
    client = node.connect()
    observer = node.connect_resp3()
    gate = node.machine.gate
    node.send(_FILL, ["SCRIPT", "LOAD", _SCRIPT])
    start, read, pattern = _OBSERVERS[name]
    observer.send(*map(str.split, start.split("|")))
    client.call("CLIENT", "NO-TOUCH", "ON" if name == "no-touch" else "OFF")
    gate.set_slot_stats_enabled(name == "slot statistics")
    node.advance(60_000)
    way(node, client)
    if gate.slot_stats is not None:
        _, received, sent = map(sum, gate.slot_stats.totals())
        return received > 0 and sent // 200 == ("primary" not in way.__name__)
    report = str(observer.call(*read.split()) if read else observer.take_pushed())
    if name == "monitor":
        report = re.sub(r'"EVAL".*?POP', "", report)
    return len(re.findall(pattern, report)) == 1


@pytest.mark.parametrize("loop", ["compiled", "python"] if IS_COMPILED else ["python"])
@pytest.mark.parametrize("way", _UNOBSERVED, ids=lambda way: way.__name__[1:])
def test_every_way_to_run_a_command_reports_it_to_every_observer(
    way: Way, loop: str, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    # Every command that is timed appears to be slow.
    times_ns = count(0, 20_000_000)
    monkeypatch.setattr(MemoryNode, "_tick_timer", lambda _: next(times_ns))
    if loop == "python":
        monkeypatch.setattr("clustrio.node.dispatch.requests.Loop", plain.Loop)
    else:
        compiled = import_module("clustrio.node.core.compiled")
        compiled.use_time_source(lambda _: next(times_ns))
        request.addfinalizer(lambda: compiled.use_time_source(None))
    assert {name for name in _OBSERVERS if not _is_observed(way, name)} == _UNOBSERVED[way]


def test_only_the_gate_and_the_core_loop_call_the_function_of_a_command() -> None:
    """Any other caller would need its own copy of the bookkeeping that is tested above."""
    root = Path(core.__file__).parents[1]
    call = re.compile(r"(?<!self)(?<!job)\.function\(|(?<!Outcome )\brun_in_core\(")
    callers = [
        path.relative_to(root).as_posix()
        for path in sorted([*root.rglob("*.py"), *root.rglob("*.pxi")])
        for _ in call.findall(path.read_text("utf-8"))
    ]
    assert callers == [
        *["core/loop/execute.pxi"] * 2,  # One for the C functions, and one for those in Python.
        "dispatch/gate.py",
        "extensions/declaring.py",  # A command's stub calls the function that has replaced it.
    ]
