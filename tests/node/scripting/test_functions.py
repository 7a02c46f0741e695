"""Tests of scripts and functions: flags, ACL rules, replicas, termination, snapshots and
clusters.
"""

from collections.abc import Iterator
from itertools import count
from typing import Final

import pytest

from clustrio.node.dispatch.context import NodeContext
from clustrio.node.dispatch.session import ClientKind
from clustrio.node.formats.rdb import (
    CorruptSnapshotError,
    KeyspaceSink,
    RdbMetadata,
    ReadOptions,
    SnapshotReader,
)
from clustrio.node.formats.rdb.payload import encode_functions
from clustrio.node.persistence.replay import CommandReplayer
from clustrio.node.scripting.functions import Library
from clustrio.node.scripting.shebang import split_args

from ...support.engines import REDIS_8_8
from ...support.memory_node import DecodedReply, MemoryNode
from ...support.raw import RawClient
from ...support.rdb.datasets import encode_snapshot_chunks
from ...support.servers import ServerProcess, client_of, start_clustrio

_OOM_ERROR: Final = "OOM command not allowed when used memory > 'maxmemory'."
_READONLY_ERROR: Final = "READONLY You can't write against a read only replica."
_MASTERDOWN_ERROR: Final = (
    "MASTERDOWN Link with MASTER is down and replica-serve-stale-data is set to 'no'."
)
_BUSY_FUNCTION_ERROR: Final = (
    "BUSY Redis is busy running a script. You can only call FUNCTION KILL or SHUTDOWN NOSAVE."
)


def _load_function(node: MemoryNode, body: str, *flags: str) -> None:
    """Register `body` as the function `f` with the given flags."""
    listed = ", ".join(f"'{flag}'" for flag in flags)
    code = (
        "#!lua name=lib\nredis.register_function{function_name = 'f', "
        f"callback = function(keys, args) {body} end, flags = {{{listed}}}}}"
    )
    assert node.call("FUNCTION", "LOAD", "REPLACE", code) == b"lib"


def _become_replica(node: MemoryNode, *, stale: bool) -> None:
    """Make the node a replica whose link to the primary never comes up."""
    if stale:
        node.call("CONFIG", "SET", "replica-serve-stale-data", "no")
    node.call("REPLICAOF", "127.0.0.1", 1)


def _node_with_stepping_timer(step_ns: int) -> MemoryNode:
    """Return a node whose timer advances by `step_ns` each time it is read."""
    node = MemoryNode()
    readings = count(step=step_ns)
    node.machine.parts[NodeContext].timer_ns = lambda: next(readings)
    return node


# --- flags ---------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("flags", "body", "reply"),
    [
        ((), "return 1", _OOM_ERROR),
        (("allow-oom",), "return redis.call('set', 'k', 'v')", "OK"),
        (("no-writes",), "return redis.call('get', 'k')", None),
    ],
)
def test_over_maxmemory_script_needs_allow_oom_or_no_writes_flag(
    flags: tuple[str, ...], body: str, reply: DecodedReply
) -> None:
    node = MemoryNode()
    _load_function(node, body, *flags)
    node.call("SET", "big", "x" * 100)
    node.call("CONFIG", "SET", "maxmemory", 1)
    assert node.call("FCALL", "f", 0) == reply
    script = f"#!lua flags={','.join(flags)}\n{body}"
    assert node.call("EVAL", script, 0) == reply
    # In a script without a shebang, only the commands that need memory are rejected.
    assert node.call("EVAL", "return 1", 0) == 1
    assert node.call("EVAL", "return redis.call('set', 'k', 'v')", 0).startswith(_OOM_ERROR)


@pytest.mark.parametrize(
    ("flags", "stale", "reply"),
    [
        ((), False, _READONLY_ERROR),
        (("no-writes",), False, 1),
        (("no-writes",), True, _MASTERDOWN_ERROR),
        (("no-writes", "allow-stale"), True, 1),
        (("allow-stale",), True, _READONLY_ERROR),
    ],
)
def test_script_on_replica_needs_no_writes_flag_and_allow_stale_if_stale(
    flags: tuple[str, ...], stale: bool, reply: DecodedReply
) -> None:
    node = MemoryNode()
    _load_function(node, "return 1", *flags)
    node.call("SCRIPT", "LOAD", f"#!lua flags={','.join(flags)}\nreturn 1")
    _become_replica(node, stale=stale)
    assert node.call("FCALL", "f", 0) == reply
    assert node.call("EVAL", f"#!lua flags={','.join(flags)}\nreturn 1", 0) == reply


def test_allow_stale_function_cannot_read_keys_on_stale_replica() -> None:
    node = MemoryNode()
    _load_function(
        node, "return {redis.pcall('get', 'k').err, redis.call('echo', 'x')}", "no-writes"
    )
    _load_function(node, "return redis.pcall('get', 'k')", "no-writes", "allow-stale")
    _become_replica(node, stale=True)
    assert node.call("FCALL", "f", 0) == "ERR Can not execute the command on a stale replica"
    assert node.call("EVAL", "return 1", 0) == _MASTERDOWN_ERROR


def test_no_writes_function_can_read_but_not_write() -> None:
    node = MemoryNode()
    refusal = "ERR Write commands are not allowed from read-only scripts."
    _load_function(node, "return redis.pcall(unpack(args))", "no-writes")
    for command in ("FCALL", "FCALL_RO"):
        assert node.call(command, "f", 0, "set", "k", "v") == refusal
        assert node.call(command, "f", 0, "get", "k") is None


def test_client_pause_write_blocks_only_scripts_that_may_write() -> None:
    node = MemoryNode()
    _load_function(node, "return 1", "no-writes")
    node.call("CLIENT", "PAUSE", 100000, "WRITE")
    assert node.call("FCALL", "f", 0) == 1
    other = node.connect()
    assert other.send(("EVAL", "#!lua\nreturn 1", 0)) == []


# --- ACL rules ------------------------------------------------------------------------------------


def test_acl_rules_apply_to_commands_called_from_scripts() -> None:
    node = MemoryNode()
    _load_function(node, "return redis.pcall(unpack(args))")
    node.call("ACL", "SETUSER", "u", "on", "nopass", "~a*", "&a*", "+@all", "-set")
    client = node.connect()
    client.call("AUTH", "u", "")
    prefix = "ERR The user executing the script can't "
    for args, reply in (
        (("set", "a", "b"), prefix + "run this command or subcommand"),
        (
            ("get", "b"),
            prefix + "access at least one of the keys mentioned in the command arguments",
        ),
        (("publish", "b", "x"), prefix + "publish to the channel mentioned in the command"),
        (("get", "a"), None),
    ):
        assert client.call("FCALL", "f", 0, *args) == reply
    check = "return redis.acl_check_cmd('get', ARGV[1])"
    assert client.call("EVAL", check, 0, "a") == 1
    assert client.call("EVAL", check, 0, "b") is None
    reply = client.call("EVAL", "return redis.acl_check_cmd('nope')", 0)
    assert reply.startswith("ERR Invalid command passed to redis.acl_check_cmd()")


# --- numbers and protocols -----------------------------------------------------------------------


def test_setresp_3_applies_only_to_current_script_run() -> None:
    node = MemoryNode()
    node.call("HSET", "h", "a", 1)
    _load_function(node, "redis.setresp(3) return redis.call('hgetall', 'h').map.a")
    assert node.call("FCALL", "f", 0) == b"1"
    assert node.call("EVAL", "return redis.call('hgetall', 'h')", 0) == [b"a", b"1"]
    node.call("HELLO", 3)
    assert node.call("EVAL", "return redis.call('hgetall', 'h')", 0) == [b"a", b"1"]
    script = "redis.setresp(3) return redis.call('hgetall', 'h')"
    assert node.call("EVAL", script, 0) == {b"a": b"1"}


# --- termination ----------------------------------------------------------------------------------


def _node_with_commands_while_busy(
    replies: dict[str, DecodedReply], *commands: tuple[str, ...]
) -> MemoryNode:
    """Return a node on which another client sends `commands` whenever a script exceeds the busy
    threshold.
    """
    node = _node_with_stepping_timer(10_000_000)
    node.call("CONFIG", "SET", "busy-reply-threshold", 1)
    other = node.connect()

    def serve_others(session: object) -> None:
        for command in commands:
            for reply in other.send(command):
                replies[" ".join(command)] = reply

    node.process.serve_other_clients = serve_others
    return node


def test_infinite_function_is_stopped_by_function_kill_not_script_kill() -> None:
    replies: dict[str, DecodedReply] = {}
    commands = (("PING",), ("SCRIPT", "KILL"), ("FUNCTION", "STATS"), ("FUNCTION", "KILL"))
    node = _node_with_commands_while_busy(replies, *commands)
    _load_function(node, "while true do end")
    reply = node.call("FCALL", "f", 0)
    assert reply == (
        "ERR Script killed by user with SCRIPT KILL... script: f, on @user_function:2."
    )
    assert replies["PING"] == replies["SCRIPT KILL"] == _BUSY_FUNCTION_ERROR
    assert replies["FUNCTION STATS"][1][:4] == [b"name", b"f", b"command", [b"FCALL", b"f", b"0"]]
    assert replies["FUNCTION KILL"] == "OK"
    assert node.call("FUNCTION", "KILL").startswith("NOTBUSY ")
    assert node.call("PING") == "PONG"


def test_script_or_function_that_has_written_is_unkillable() -> None:
    replies: dict[str, DecodedReply] = {}
    node = _node_with_commands_while_busy(replies, ("FUNCTION", "KILL"), ("SCRIPT", "KILL"))
    loop = "redis.call('set', 'k', 'v') for i = 1, 1e6 do end return 7"
    _load_function(node, loop)
    assert node.call("FCALL", "f", 0) == 7
    assert node.call("EVAL", loop, 0) == 7
    assert all(reply.startswith("UNKILLABLE ") for reply in replies.values())
    assert len(replies) == 2


def test_shutdown_nosave_kills_script_without_propagating_its_writes() -> None:
    replies: dict[str, DecodedReply] = {}
    stopped: list[int] = []
    node = _node_with_commands_while_busy(replies, ("SHUTDOWN",), ("SHUTDOWN", "NOSAVE"))
    node.process.stop = stopped.append
    script = "redis.call('set', 'k', 'v') while true do end"
    assert "Script killed" in node.call("EVAL", script, 0)
    assert replies["SHUTDOWN"].startswith("BUSY ")
    assert stopped[0] == 0
    assert node.take_propagated() == []


# --- snapshots and replication --------------------------------------------------------------------


def test_function_library_survives_snapshot_round_trip() -> None:
    node = MemoryNode()
    other = MemoryNode()
    _load_function(node, "return 7")
    chunks = encode_snapshot_chunks(
        node.machine.keyspace, RdbMetadata(), functions=node.machine.functions.library_sources()
    )
    sink = KeyspaceSink(
        other.machine.keyspace,
        now_ms=0,
        drop_expired=False,
        load_function=other.machine.functions.load_from_snapshot,
    )
    reader = SnapshotReader(ReadOptions(), sink)
    reader.feed(b"".join(chunks))
    reader.finish()
    assert other.call("FCALL", "f", 0) == 7


def test_replayed_function_load_has_no_time_limit() -> None:
    node = _node_with_stepping_timer(10_000_000_000)
    replay = node.machine.parts.construct(CommandReplayer, ClientKind.NORMAL)
    code = b"#!lua name=lib\nfor i = 1, 1e6 do end redis.register_function('f', redis.log)"
    replay.apply([b"FUNCTION", b"LOAD", code])
    assert len(node.machine.functions) == 1
    replay.apply([b"FUNCTION", b"FLUSH"])
    assert (replay.failed_count, len(node.machine.functions)) == (0, 0)


_INFINITE_LOOP_LIBRARY: Final = b"#!lua name=loop\nwhile true do end"


def test_function_restore_rejects_library_with_infinite_loop() -> None:
    node = _node_with_stepping_timer(100_000_000)
    _load_function(node, "return 7")
    payload = encode_functions(
        [b"#!lua name=ok\nredis.register_function('g', redis.log)", _INFINITE_LOOP_LIBRARY]
    )
    text = "Library 'loop' cannot be loaded: its code did not end in time"
    assert node.call("FUNCTION", "RESTORE", payload, "FLUSH") == f"ERR {text}"
    assert text in node.log.lines
    assert node.call("FCALL", "f", 0) == 7


def test_function_restore_applies_one_time_limit_to_all_libraries() -> None:
    node = _node_with_stepping_timer(50_000_000)
    # Each library on its own loads within the time limit.
    code = "#!lua name=l%d\nfor i = 1, 2e5 do end redis.register_function('f%d', redis.log)"
    codes = [(code % (number, number)).encode() for number in range(60)]
    assert node.call("FUNCTION", "RESTORE", encode_functions(codes[:2])) == "OK"
    reply = node.call("FUNCTION", "RESTORE", encode_functions(codes), "FLUSH")
    assert "did not end in time" in reply


def test_snapshot_load_error_names_library_with_infinite_loop() -> None:
    node = _node_with_stepping_timer(1_000_000_000)
    chunks = encode_snapshot_chunks(
        node.machine.keyspace, RdbMetadata(), functions=[_INFINITE_LOOP_LIBRARY]
    )
    sink = KeyspaceSink(
        node.machine.keyspace,
        now_ms=0,
        drop_expired=False,
        load_function=node.machine.functions.load_from_snapshot,
    )
    with pytest.raises(CorruptSnapshotError, match="Library 'loop' cannot be loaded"):
        SnapshotReader(ReadOptions(), sink).feed(b"".join(chunks))


def test_new_function_library_set_replaces_current_one() -> None:
    node = MemoryNode()
    _load_function(node, "return 7")
    functions = node.machine.functions
    fresh = functions.new_staging_set()
    fresh.load(b"#!lua name=other\nredis.register_function('g', function() return 8 end)")
    functions.clear()
    functions.replace_with(fresh)
    assert node.call("FCALL", "g", 0) == 8
    assert node.call("FCALL", "f", 0) == "ERR Function not found"


def test_function_load_does_not_iterate_over_other_libraries(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    node = MemoryNode()
    _load_function(node, "return 7")

    class Unvisited(dict[bytes, Library]):
        def __iter__(self) -> Iterator[bytes]:
            raise AssertionError("this takes longer with each library")

        values = items = keys = __iter__  # type: ignore[assignment]

    functions = node.machine.functions
    monkeypatch.setattr(functions, "libraries", Unvisited(functions.libraries))
    code = "#!lua name=other\nredis.register_function('%s', redis.log)"
    assert node.call("FUNCTION", "LOAD", code % "g") == b"other"
    assert node.call("FUNCTION", "LOAD", "REPLACE", code % "F") == "ERR Function F already exists"


# --- in a cluster --------------------------------------------------------------------------------

#: Of these keys, `b` and `c` are in slots that are served here (3300, 7365), `a` is not (15495).
_CLUSTER_COMMANDS: Final = [
    ("EVAL", "return redis.call('set', 'b', '1')", "0"),
    ("EVAL", "return redis.call('get', KEYS[1])", "1", "b"),
    ("EVAL", "return redis.call('get', 'a')", "1", "b"),
    ("EVAL", "return redis.call('get', 'a')", "0"),
    ("EVAL", "return 1", "1", "a"),
    ("EVAL", "return 1", "2", "b", "c"),
    ("EVAL", "return redis.call('mget', 'b', 'c')", "0"),
    ("EVAL", "redis.call('get', 'b') return redis.call('set', 'c', '2')", "0"),
    ("EVAL", "#!lua\nredis.call('get', 'b')\nreturn redis.call('get', 'c')", "0"),
    ("EVAL", "#!lua\nreturn redis.call('get', 'c')", "1", "b"),
    ("EVAL", "#!lua\nreturn redis.call('get', 'a')", "1", "b"),
    ("EVAL", "#!lua flags=allow-cross-slot-keys\nreturn redis.call('get', 'c')", "1", "b"),
    ("EVAL", "#!lua flags=no-cluster\nreturn 1", "0"),
    ("EVAL", "return redis.call('ping')", "0"),
    ("FCALL", "f", "1", "b", "get", "b"),
    ("FCALL", "f", "1", "b", "get", "c"),
    ("FCALL", "f", "0", "get", "c"),
    ("FCALL", "f", "0", "get", "a"),
    ("FCALL", "f", "1", "a", "get", "a"),
    ("FCALL", "g", "1", "b"),
]
_CLUSTER_LIBRARY: Final = (
    "#!lua name=lib\nredis.register_function('f', function(k, a) return redis.call(unpack(a)) end)"
    "redis.register_function{function_name = 'g', callback = function() return redis.call('get', "
    "'c') end, flags = {'allow-cross-slot-keys'}}"
)


def _run_cluster_commands(server: ServerProcess) -> Iterator[DecodedReply]:
    with client_of(server) as client:
        client.call("CONFIG", "SET", "cluster-require-full-coverage", "no")
        client.call("CLUSTER", "ADDSLOTSRANGE", "0", "8191")
        assert client.call("FUNCTION", "LOAD", _CLUSTER_LIBRARY).value == b"lib"
        _wait_until_slot_is_served(client)
        for command in _CLUSTER_COMMANDS:
            yield client.call(*command)


def _wait_until_slot_is_served(client: RawClient) -> None:
    for _ in range(200):
        if client.call("GET", "b").type_byte != b"-":
            return
        client.call("DEBUG", "SLEEP", "0.05")
    pytest.fail("the node serves nothing")


@pytest.mark.redis_model
@pytest.mark.slow
def test_script_replies_in_cluster_mode_match_redis() -> None:
    arguments = ("--cluster-enabled", "yes", "--enable-debug-command", "yes")
    with start_clustrio(*arguments) as ours, REDIS_8_8.start(*arguments) as theirs:
        replies = [list(_run_cluster_commands(server)) for server in (ours, theirs)]
    for command, our, their in zip(_CLUSTER_COMMANDS, *replies, strict=True):
        # Redis' errors go into more detail.
        assert our == their or our.type_byte == their.type_byte == b"-", command


# --- shebang parsing ------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("line", "words"),
    [
        (b"#!lua  name=a\t b", [b"#!lua", b"name=a", b"b"]),
        (b"#!lua 'name=a b'", [b"#!lua", b"name=a b"]),
        (b'name="a\\x41\\n\\"" c', [b'name=aA\n"', b"c"]),
        (b"'a\\'b'", [b"a'b"]),
        (b"'a\\nb'", [b"a\\nb"]),
        (b'"\\xZZ"', [b"xZZ"]),
        (b'"a', None),
        (b"'a\\'", None),
        (b'"a"b', None),
        (b" ", []),
    ],
)
def test_shebang_line_is_split_into_tokens_with_quotes_and_escapes(
    line: bytes, words: list[bytes] | None
) -> None:
    assert split_args(line) == words
