"""Every way to run a command, tried against every reason not to run it.

Each entry point sends a request after an obstacle has appeared, and returns whether the request was
accepted. It must only be accepted if `_EXEMPT` lists that obstacle.
"""

from collections.abc import Callable
from contextlib import closing, suppress

import pytest

from clustrio.node.core import IS_COMPILED, plain
from clustrio.node.dispatch import checks
from clustrio.node.dispatch.checks import CheckStep
from clustrio.node.dispatch.gate import Gate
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
from ...support.memory_node import node_without_effect_recording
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
        self.obstacle, self.args = obstacle, _WRONG_ARITY_ARGS.get(obstacle, _WRITE)
        self.node = node_without_effect_recording()
        self.machine, self.client = self.node.machine, self.node.connect()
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
            machine.accounts.set_user(b"default", [b"-@hash", b"-@string"], None)
        elif self.obstacle == "ROUTE":
            machine.gate.set_routing_check(_reject_keys, bytearray(16384))
        elif self.obstacle == "MEMORY":
            assert self.node.call("CONFIG", "SET", "maxmemory", 1) == "OK"
        elif self.obstacle in _STEPS:
            machine.gate.set_check(CheckStep[self.obstacle], _reject_keys)
        elif self.obstacle == "authentication":
            machine.accounts.set_default_password("secret")
            self.session.authenticated = False
            self.session.reevaluate_gating()
        elif self.obstacle == "too few replicas":
            assert self.node.call("CONFIG", "SET", "min-replicas-to-write", 1) == "OK"
        elif self.obstacle == "locked key":
            machine.parts[RequestHolds].lock_keys([b"hash", b"string"])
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
    scenario.session = plane.add_client(ours, service)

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


def _are_reads_tracked() -> bool:
    client = node_without_effect_recording().connect_resp3()
    replies = client.send(["CLIENT", "TRACKING", "ON"], ["GET", "key"], ["SET", "key", "value"])
    return [b"invalidate", [b"key"]] in replies


def _assert_pipeline_is_checked() -> None:
    assert _are_reads_tracked(), "a read was ignored"
    assert not _mishandled_obstacles(_via_pipeline), "an obstacle was ignored"


@pytest.mark.nightly
@pytest.mark.parametrize("name", [name for name in vars(checks) if name.endswith("_CHECK")])
def test_removing_check_from_fast_path_condition_is_detected(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if IS_COMPILED and name == "ARITY_CHECK":
        pytest.skip("a compiled command would read past the end of its arguments")

    def can_skip(*args: object, rule: Callable[..., bool] = Gate.can_skip_gate) -> bool:
        return rule(*args[:4], getattr(checks, name))

    monkeypatch.setattr("clustrio.node.dispatch.requests.Loop", plain.Loop)
    assert _are_reads_tracked()
    monkeypatch.setattr(Gate, "can_skip_gate", can_skip)
    # Without the arity check, the command fails with an exception, which `MemoryNode` reports.
    with pytest.raises(AssertionError, match=r"ignored|A command of client"):
        _assert_pipeline_is_checked()
