"""Differential tests of the compiled request loop against the pure-Python loop.

Both nodes get the same random requests, some of them corrupt, split at random positions. Replies,
data, propagated commands and statistics must be equal, although the first node keeps relocating all
its data in memory.
"""

from random import Random
from time import perf_counter

import pytest

from clustrio.node import core
from clustrio.node.data.digest import data_digest
from clustrio.node.data.effects import ConsumerInterest, EffectBatch
from clustrio.node.dispatch.registry import Command
from clustrio.node.dispatch.session import Session
from clustrio.node.persistence.aof_buffer import AofBuffer

from ...support.memory_node import MemoryClient, MemoryNode, node_without_effect_recording
from ...support.raw import encode_command
from ...support.request_templates import (
    COLLECTION_TEMPLATES,
    REQUEST_TEMPLATES,
    create_node_with_loop,
    parse_templates,
    random_request,
)

pytestmark = pytest.mark.skipif(not core.IS_COMPILED, reason="there is no compiled core")

_PUBSUB_TEMPLATES = """
    SUBSCRIBE c|SUBSCRIBE c c|UNSUBSCRIBE c|UNSUBSCRIBE|PSUBSCRIBE c*|PUNSUBSCRIBE|PUBLISH c v
    PUBLISH c v|PUBLISH c n|PUBLISH c|PUBSUB NUMSUB c c|pubsub numsub|PUBSUB NUMPAT|PUBSUB
    PUBSUB NOPE|PUBSUB CHANNELS|HELLO 3|HELLO 3|HELLO 2|RESET|SET k v|GET k|DEL k|INCR k|MULTI|EXEC
    CLIENT TRACKING ON|CLIENT TRACKING ON OPTIN|CLIENT TRACKING ON OPTIN NOLOOP
    CLIENT TRACKING ON OPTOUT|CLIENT TRACKING ON BCAST|CLIENT CACHING YES|CLIENT CACHING YES
    CLIENT CACHING NO|CLIENT TRACKING OFF|CLIENT TRACKINGINFO|GET k|GET k|MSET k v k v
"""


def _send_and_collect_replies(client: MemoryClient, data: bytes) -> bytes:
    """Send the data, and return the replies of all the turns that it takes to process it."""
    replies = client.machine.process_input(client.session, data)
    while client.session.has_runnable_requests:
        replies += client.machine.run_backlog(client.session)
    return replies


@pytest.mark.parametrize("number", range(40))
def test_compiled_loop_matches_pure_loop_on_random_requests(
    seed: int, number: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    rng = Random(f"{seed} {number}")
    settings: dict[str, str | int] = {}
    templates = parse_templates(REQUEST_TEMPLATES)
    if number % 3 == 1:
        settings = {"maxmemory": "1gb", "maxmemory_policy": "allkeys-lru"}
    if number % 10 == 8:
        templates = parse_templates(_PUBSUB_TEMPLATES)
    elif number >= 20:
        templates = parse_templates(COLLECTION_TEMPLATES)
        if number % 4 == 1:
            settings |= {
                "hash_max_listpack_entries": 5,
                "list_max_listpack_size": 5,
                "set_max_intset_entries": 4,
                "set_max_listpack_entries": 5,
                "zset_max_listpack_entries": 5,
            }
    nodes = [
        create_node_with_loop(settings, monkeypatch, is_pure_core=is_pure_core)
        for is_pure_core in (False, True)
    ]
    feeds = []
    if number % 2:
        feeds = [AofBuffer(node.clock) for node in nodes]
        for node, feed in zip(nodes, feeds, strict=True):
            node.machine.keyspace.effects.add_consumer(feed)
    clients = [node.connect() for node in nodes]
    for _ in range(120):
        data = b"".join(
            random_request(templates, rng, has_scripts=number % 5 == 2)
            for _ in range(rng.randint(1, 8))
        )
        cut = rng.randrange(len(data) + 1)
        for chunk in (data[:cut], data[cut:]):
            if clients[0].session.closes_after_reply:
                break  # Nobody would read this.
            replies = [_send_and_collect_replies(client, chunk) for client in clients]
            assert replies[0] == replies[1], chunk
            for database in nodes[0].machine.keyspace.existing_databases():
                database.defrag_some(1 << 40, True)
        if clients[0].session.closes_after_reply:
            clients = [node.connect() for node in nodes]
        clients[0].session.reply_bytes_per_turn_max = rng.choice((20, 400, 1 << 20))
        for node in nodes:
            node.advance(rng.randrange(40) if node is nodes[0] else 0)
            node.clock.now_ms = nodes[0].clock.now_ms
        if feeds:
            assert b"".join(feeds[0].drain()) == b"".join(feeds[1].drain()), data
        assert nodes[0].machine.keyspace.effects.dirty == nodes[1].machine.keyspace.effects.dirty
    assert data_digest(nodes[0].machine.keyspace) == data_digest(nodes[1].machine.keyspace)
    counts = [
        {
            each.full_name: each.statistics.calls
            for command in node.machine.gate.commands_by_original_name.values()
            for each in (command, *command.subcommands.values())
        }
        for node in nodes
    ]
    assert counts[0] == counts[1]
    databases = [node.machine.keyspace.database(0) for node in nodes]
    assert [(each.hits, each.misses) for each in databases] == [
        (databases[0].hits, databases[0].misses)
    ] * 2


_STREAM_ENTRIES = [[b"5-0", [b"f", b"v"]]]
_NATIVE_REQUESTS_AND_REPLIES = [
    (["SET a 1", "INCR a", "GET a", "MGET a b", "DEL a b"], ["OK", 2, b"2", [b"2", None], 1]),
    (["HSET h f 1 g 2", "HINCRBY h f 4", "HGET h f", "HMGET h f x"], [2, 5, b"5", [b"5", None]]),
    (["HGETALL h", "HLEN h", "HEXISTS h f", "HDEL h f g"], [[b"f", b"5", b"g", b"2"], 2, 1, 2]),
    (["RPUSH l 1 2 3", "LPUSH l 0", "LPOP l", "RPOP l", "LLEN l"], [3, 4, b"0", b"3", 2]),
    (["LRANGE l 0 -1", "LRANGE l 1 5", "LRANGE x 0 1"], [[b"1", b"2"], [b"2"], []]),
    (["BLPOP x l y 0", "BRPOP l 5", "DECRBY a 3"], [[b"l", b"1"], [b"l", b"2"], -3]),
    (["SADD s a b", "SADD s b c", "SISMEMBER s c", "SREM s a"], [2, 1, 1, 1]),
    (["SMEMBERS s", "SCARD s", "SINTER s big"], [[b"b", b"c"], 2, [b"b"]]),
    (["SADD n 5 -5", "SADD n 900000 5", "SREM n -5", "SMEMBERS n"], [2, 1, 1, [b"5", b"900000"]]),
    (["GEOADD g 13 38 a", "GEOADD g 15 37.5 b", "GEOADD g 15 37.5 b"], [1, 1, 0]),
    (["GEOSEARCH g FROMLONLAT 15 37 BYRADIUS 200 km"], [[b"b"]]),
    (["GEOSEARCH g FROMLONLAT 15 37 BYRADIUS 300 km ASC COUNT 1 WITHDIST"], [[[b"b", b"55.6131"]]]),
    (["XREAD COUNT 5 STREAMS st 0", "XREAD STREAMS st 7"], [[[b"st", _STREAM_ENTRIES]], None]),
    (["XRANGE st - +", "PFADD hll f", "PFCOUNT hll"], [_STREAM_ENTRIES, 0, 1]),
    (["BITFIELD bits GET u8 #1", "BITFIELD bits INCRBY u5 0 -3"], [[50], [3]]),
    (["SCAN 0 COUNT 1"], [[b"3828", [b"n"]]]),
    (["ZADD z 5 a", "ZINCRBY z -7 a", "ZSCORE z a", "ZCARD z"], [1, b"-2", b"-2", 1]),
]


def test_native_commands_do_not_call_python_handlers() -> None:
    node = node_without_effect_recording()

    # Python handlers create these keys and compute the first HyperLogLog estimate.
    for line in ("XADD st 5 f v", "PFADD hll f", "PFCOUNT hll", "SETRANGE bits 0 12"):
        node.call(*line.split())
    node.call("SADD", "big", "b", *range(600))

    def fail(*args: object) -> bytes:
        raise AssertionError("called Python")

    for requests, replies in _NATIVE_REQUESTS_AND_REPLIES:
        for request in requests:
            node.machine.gate.commands_by_original_name[request.split()[0].encode()].function = fail
        assert [node.call(*request.split()) for request in requests] == replies


class ReplicationRecorder:
    """Records the command stream that replicas would receive."""

    def __init__(self) -> None:
        self.received = b""
        self.wanted_effects = ConsumerInterest(wants_events=False, on_encoded_commands=self.on_run)

    def on_run(self, database: int, encoded: bytes) -> None:
        self.received += encoded

    def on_effects(self, batch: EffectBatch) -> None:
        self.received += b"".join(encode_command(each.args) for each in batch.commands)


@pytest.mark.slow
def test_sinter_of_two_sets_matches_general_case_for_all_encodings(seed: int) -> None:
    """The order of the members is undefined, except that integers are in ascending order."""
    rng = Random(seed)
    node = node_without_effect_recording()
    for _ in range(200):
        node.call("DEL", "a", "b")
        for key in ("a", "b"):
            kind = rng.choice(("", "", "m"))
            members = [f"{kind}{rng.randrange(300)}" for _ in range(rng.choice((0, 3, 40, 250)))]
            for member in [*members, *rng.choice(((), ("x",)))]:
                node.call("SADD", key, member)
        found = node.call("SINTER", "a", "b")
        expected = node.call("SINTER", "a", "b", "b")
        assert sorted(found) == sorted(expected)
        if all(member.isdigit() for member in found):
            assert found == expected


def test_scan_without_pattern_equals_scan_with_match_all(seed: int) -> None:
    """The pure-Python core orders the keys of a slot differently, so one node gets both
    requests.
    """
    rng = Random(seed)
    node = node_without_effect_recording()
    for count in (0, 30, 2000):
        for number in range(count):
            node.call("SET", f"{rng.choice(['', '{t}'])}{number}", 1)
        cursor = -1
        while cursor:
            args = (max(cursor, 0), "COUNT", rng.choice((1, 9, 10, 300, 1000, 1001)))
            found = node.call("SCAN", *args)
            assert found == node.call("SCAN", *args, "MATCH", "*")
            cursor = int(found[0])
            unusual = (rng.randrange(1 << 34), "COUNT", 5)
            assert node.call("SCAN", *unusual) == node.call("SCAN", *unusual, "MATCH", "*")
    node.call("FLUSHALL")
    node.call("SET", "short", 1, "PX", 5)
    assert node.call("SCAN", 0) == [b"0", [b"short"]]
    node.advance(6)
    assert node.call("SCAN", 0) == [b"0", []]
    assert node.call("DBSIZE") == 0


def test_blpop_and_brpop_propagate_as_nonblocking_pops() -> None:
    node = MemoryNode()
    recorder = ReplicationRecorder()
    node.set_effect_recording(False)
    node.call("RPUSH", "l", 1, 2, 3)
    node.machine.keyspace.effects.add_consumer(recorder)
    assert node.call("BLPOP", "x", "l", 0) == [b"l", b"1"]
    assert node.call("BRPOP", "l", "0.5") == [b"l", b"3"]
    assert recorder.received == encode_command([b"LPOP", b"l"]) + encode_command([b"RPOP", b"l"])


def test_del_of_live_and_expired_key_propagates_expired_key() -> None:
    """The core deletes "there" before it finds "gone" expired. That expiry must still be
    propagated.
    """
    node = MemoryNode()
    recorder = ReplicationRecorder()
    node.set_effect_recording(False)
    node.call("MSET", "there", 1, "gone", 2)
    node.call("PEXPIRE", "gone", 5)
    node.advance(6)
    node.machine.keyspace.effects.add_consumer(recorder)
    assert node.call("DEL", "there", "gone") == 1
    assert recorder.received.count(b"gone") >= 1
    assert node.call("EXISTS", "there", "gone") == 0


def test_smembers_returns_all_members_for_every_set_encoding() -> None:
    node = node_without_effect_recording()
    for count in (3, 200, 600):
        for prefix in ("", "m"):
            members = {f"{prefix}{number - 100}".encode() for number in range(count)}
            for member in sorted(members):
                assert node.call("SADD", "s", member) == 1
            assert node.call("SCARD", "s") == count
            assert set(node.call("SMEMBERS", "s")) == members
            assert node.call("DEL", "s") == 1


def test_set_calls_python_handler_only_for_watched_or_tracked_keys() -> None:
    """Clients that block on, watch or track a key don't slow down writes to other keys."""
    node = node_without_effect_recording()
    waiting = node.connect()
    watching = node.connect()
    tracking = node.connect()
    assert waiting.send(("BLPOP", "queue", 0)) == []
    assert watching.call("WATCH", "watched") == "OK"
    assert tracking.call("CLIENT", "TRACKING", "on") == "OK"
    assert tracking.call("GET", "cached") is None
    run = node.machine.gate.commands_by_original_name[b"SET"].function
    called = []

    def record(session: object, args: list[bytes]) -> bytes:
        called.append(args[1])
        return run(session, args)

    node.machine.gate.commands_by_original_name[b"SET"].function = record
    for key in ("other", "watched", "cached", "another"):
        assert node.call("SET", key, 1) == "OK"
    assert called == [b"watched", b"cached"]
    assert node.call("DEL", "watched") == 1
    tracking.call("CLIENT", "TRACKING", "off")
    assert node.call("SET", "cached", 2) == "OK"
    assert called == [b"watched", b"cached"]
    tracking.call("CLIENT", "TRACKING", "on", "BCAST")
    assert node.call("SET", "other", 2) == "OK"
    assert called == [b"watched", b"cached", b"other"]


def test_multi_key_writes_wake_clients_blocked_on_destination() -> None:
    node = node_without_effect_recording()
    node.call("RPUSH", "list", 1, 2, 3)
    node.call("ZADD", "zset", 1, "a")
    for request, taken in (
        ("LMOVE list queue LEFT LEFT", ["queue", "1"]),
        ("RENAME list queue", ["queue", "2"]),
        ("ZRANGESTORE queue zset 0 9", ["queue", "a", "1"]),
        ("ZUNIONSTORE queue 1 zset", ["queue", "a", "1"]),
    ):
        waiting = node.connect()
        command = "BLPOP" if len(taken) == 2 else "BZPOPMIN"
        assert waiting.send((command, "queue", 0)) == []
        node.call(*request.split())
        assert waiting.take_pushed() == [[field.encode() for field in taken]], request
        node.call("DEL", "queue")


def test_acl_is_enforced_without_python_check_for_allowed_commands() -> None:
    node = node_without_effect_recording()
    node.call("ACL", "SETUSER", "app", "on", "nopass", "~*", "+@read", "+set", "+multi")
    client = node.connect()
    assert client.call("AUTH", "app", "") == "OK"
    checked = []
    authorize = node.machine.gate.acl_check
    assert authorize is not None

    def record(session: Session, command: Command, args: list[bytes]) -> None:
        checked.append(args[0])
        authorize(session, command, args)

    node.machine.gate.acl_check = record
    assert [client.call("SET", "a", 1), client.call("GET", "a")] == ["OK", b"1"]
    assert not checked
    assert str(client.call("DEL", "a")).startswith("NOPERM")
    replies = client.send(("MULTI",), ("SET", "a", 2), ("DEL", "a"), ("EXEC",))
    assert replies[1] == "QUEUED"
    assert [str(reply).split()[0] for reply in replies[2:]] == ["NOPERM", "EXECABORT"]
    assert node.call("GET", "a") == b"1"
    node.call("ACL", "SETUSER", "app", "resetkeys", "~b*")
    assert str(client.call("GET", "a")).startswith("NOPERM")
    assert client.call("GET", "b") is None


def test_slowlog_records_slow_command_in_compiled_loop() -> None:
    node = node_without_effect_recording(slowlog_log_slower_than=1000)

    def spin(session: object, args: list[bytes]) -> bytes:
        ends = perf_counter() + 0.002
        while perf_counter() < ends:
            pass
        return b"*0\r\n"

    node.machine.gate.commands_by_original_name[b"LCS"].function = spin
    assert node.call("LCS", "a", "b") == []
    entry = node.call("SLOWLOG", "GET")[0]
    assert (entry[2] >= 2000, entry[3]) == (True, [b"LCS", b"a", b"b"])


@pytest.mark.parametrize("origin", ["client", "transaction", "script"])
def test_low_slowlog_threshold_times_each_command_in_compiled_loop(origin: str) -> None:
    node = node_without_effect_recording(slowlog_log_slower_than=0)
    requests = [("GET", "a"), ("GET", "b")]
    if origin == "script":
        node.call("EVAL", "redis.call('GET', 'a') redis.call('GET', 'b')", 0)
    else:
        node.send(*([("MULTI",), *requests, ("EXEC",)] if origin == "transaction" else requests))
    logged = [entry[3] for entry in node.call("SLOWLOG", "GET") if entry[3][0] == b"GET"]
    assert logged == [[b"GET", b"b"], [b"GET", b"a"]]
    assert not node.connect().session.must_use_gate


@pytest.mark.parametrize("line", ["SETBIT a # 1", "SETRANGE a # x", "BITFIELD a SET u1 # 1"])
def test_slowlog_records_command_that_pads_a_string(line: str) -> None:
    node = node_without_effect_recording(slowlog_log_slower_than=1000)
    args = line.replace("#", str(2**25 * (1 if "RANGE" in line else 8))).split()
    node.call(*args)
    assert node.call("SLOWLOG", "GET")[0][3][0] == args[0].encode()
