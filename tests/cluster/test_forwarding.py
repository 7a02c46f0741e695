"""`cluster-forward yes`: a client without cluster support can use any node like a standalone
server.
"""

import socket
from collections.abc import Iterator
from contextlib import ExitStack, closing
from functools import partial
from typing import Any

import pytest

from clustrio.node.cluster_client.replies import ReplyReader
from clustrio.node.dispatch.session import Session
from clustrio.node.runtime.forwarding.forwarding import Forwarder
from clustrio.node.runtime.forwarding.relaying import Relay
from clustrio.slots.hashing import key_slot
from clustrio.slots.slotset import SlotSet
from clustrio.tools.local.cluster import THREADS_MODE, LocalCluster
from clustrio.tools.local.node import Node
from clustrio.tools.local.resharding import move_slots, wait_for_gossip
from clustrio.tools.local.shape import NO_FAST_FAILOVER

from ..support.memory_node import MemoryNode
from ..support.platforms import is_readable
from ..support.raw import RawClient, Reply, array, bulk, error, integer, simple
from ..support.servers import client_of
from ..support.waiting import wait_for

#: One key for each of the three nodes.
KEYS = ("b", "c", "a")
OK = simple("OK")
#: These requests must get the same replies as on a standalone server.
REQUESTS = """\
SET a 1
SET b 2 EX 100
APPEND c text
MGET a none b c a
MSET a 3 b 4 {x}1 5 c 6
MSET a 3 b
GET b
GET b c
INCR c
HSET d f v g w
HGETALL d
ZADD e 1.5 m
ZSCORE e m
LPUSH f 1 2
INCR f
SMEMBERS none
EXISTS a b c none a
TOUCH a b none
DBSIZE
KEYS none*
SCRIPT LOAD return{KEYS[1],redis.call('GET',KEYS[1])}
EVALSHA c2164f952111f323acd7dc1a73ffeba0caf7a4fb 1 b
EVAL return{KEYS[1],redis.call('GET',KEYS[1])} 1 c
MULTI
SET {b}1 x
GET {b}1 y
EXEC
MULTI
SET {b}1 x
GET {b}1
EXEC
MULTI
GET {c}1
DISCARD
BLPOP f 0
BLPOP f 0
BLPOP f 0.01
WATCH b
SET b 5
MULTI
GET b
EXEC
WATCH b
MULTI
GET b
EXEC
WATCH b
UNWATCH
SET b 6
MULTI
GET b
EXEC
SADD {b}s x y
SADD {c}s y z
SINTER {b}s {c}s
SUNION {b}s b
SINTERSTORE s {b}s {c}s
SMEMBERS s
COPY s {b}s
COPY s {b}s REPLACE
RPUSH {c}l 1 2
BLPOP {b}l {c}l 0
BLPOP {b}l {c}l x
LMPOP 2 {b}l {c}l LEFT
BLPOP {b}l {c}l 0.01
SET after 1
UNLINK a b c after
DEL d e none s {b}s {c}s
FLUSHALL
DBSIZE
RANDOMKEY
WAIT 0 10
PUBLISH news 1
NONSENSE a"""


def new_cluster() -> LocalCluster:
    # A long node timeout prevents failovers on a slow machine.
    options = {"cluster-forward": "yes"}
    return LocalCluster(
        3,
        0,
        mode=THREADS_MODE,
        node_timeout_ms=60_000,
        like_redis=False,
        options={**NO_FAST_FAILOVER, **options},
    )


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with new_cluster() as cluster:
        yield cluster


@pytest.fixture(params=[2, 3])
def client(request: pytest.FixtureRequest, cluster: LocalCluster) -> Iterator[RawClient]:
    with closing(RawClient("127.0.0.1", cluster.nodes[0].port)) as client:
        client.call("HELLO", request.param)
        client.call("FLUSHALL")
        yield client


def parse_requests(text: str) -> list[list[bytes]]:
    return [line.encode().split(b" ") for line in text.splitlines()]


def has_blocked_clients(node: Node, count: int) -> bool:
    return node.info("clients")["blocked_clients"] == str(count)


def standalone_replies(requests: list[list[bytes]], protocol: int) -> list[Reply]:
    node = MemoryNode()
    data = b""
    node.call("HELLO", protocol)
    for args in requests:
        data += node.send_undecoded(args)
        # Let blocking requests time out.
        node.advance(100)
        node.tick()
        data += b"".join(node.session.outbox)
        node.session.outbox.clear()
    return [*ReplyReader(data)]


def check_script_errors_are_passed_through(client: RawClient, member_port: int) -> None:
    """Check that a script's error reaches the client, even if it looks like a redirect."""
    script = "redis.call('INCR', KEYS[1]) return {err = ARGV[1]}"
    with socket.create_server(("127.0.0.1", 0)) as outsider:
        outside = f"127.0.0.1:{outsider.getsockname()[1]}"
        for key in KEYS:
            slot = key_slot(key.encode())
            texts = [
                "TRYAGAIN rate limit",
                "TRYAGAIN Multiple keys request during rehashing of slot",
                "CLUSTERDOWN The cluster is down",
                "LOADING x",
                "LOST",
                "SCRIPTERROR x",
                f"MOVED {slot} {outside}",
                f"ASK {slot} {outside}",
                f"EXECABORT x MOVED {slot} {outside}",
                f"MOVED {slot} 127.0.0.1:{member_port}",
            ]
            # This changes the name of the forwarding link, which must make no difference.
            client.pipeline(parse_requests(f"MULTI\nDEL {key}\nCLIENT SETNAME other\nEXEC"))
            requests = [[b"eval", script.encode(), b"1", key.encode(), t.encode()] for t in texts]
            expected = [error(text) for text in texts]
            assert [client.call(*args) for args in requests] == expected
            assert client.pipeline(requests) == expected
            assert client.pipeline([[b"MULTI"], requests[0], [b"EXEC"]])[-1] == array(expected[0])
            assert client.call("GET", key) == bulk(str(2 * len(texts) + 1))
        assert not is_readable(outsider.fileno())


def test_forwarding_does_not_follow_or_retry_script_errors(
    client: RawClient, cluster: LocalCluster
) -> None:
    check_script_errors_are_passed_through(client, cluster.nodes[2].port)


@pytest.mark.parametrize("command", ["DEBUG SLEEP 0", "CONFIG SET dir /"])
def test_forwarded_transaction_cannot_administer_other_node(
    client: RawClient, command: str
) -> None:
    """The other node would apply `enable-debug-command local` to the link, not to the client."""
    replies = [
        client.pipeline(parse_requests(f"MULTI\nGET {key}\n{command}\nEXEC"))[-1] for key in KEYS
    ]
    assert any(each.is_error and b"on another node" in each.text for each in replies)


@pytest.mark.slow
def test_forwarding_node_replies_like_standalone_server(client: RawClient) -> None:
    requests = parse_requests(REQUESTS)
    protocol = client.call("HELLO").items[5].number
    expected = standalone_replies(requests, protocol)
    assert client.pipeline(requests) == expected
    assert [client.call(*args) for args in requests] == expected


def test_forwarding_honors_client_reply_off_and_skip(client: RawClient) -> None:
    client.pipeline(parse_requests("MSET a A b B c C"))
    text = "CLIENT REPLY SKIP|GET b|GET c|CLIENT REPLY OFF|GET c|INCR x|CLIENT REPLY ON|MGET a b"
    for args in parse_requests(text.replace("|", "\n")):
        client.send(*args)
    assert [client.read() for _ in range(3)] == [bulk("C"), OK, array(bulk("A"), bulk("B"))]
    assert client.call("GET", "x") == bulk("1")
    # These requests arrive together and are for other nodes, but only the first reply is skipped.
    client.send_raw(b"CLIENT REPLY SKIP\r\nGET c\r\nGET a\r\nPING\r\n")
    assert client.read() == bulk("A")
    assert client.read() == simple("PONG")


@pytest.mark.slow
def test_forwarded_scan_returns_keys_of_all_nodes(client: RawClient) -> None:
    keys = {f"key:{number}".encode() for number in range(200)}
    client.pipeline([[b"SET", key, b""] for key in keys])
    assert client.call("DBSIZE") == integer(len(keys))
    assert client.call("RANDOMKEY").text in keys
    found = []
    cursor = b"0"
    while True:
        reply = client.call("SCAN", cursor, "COUNT", 20)
        cursor = reply.items[0].text
        found += [key.text for key in reply.items[1].items]
        if cursor == b"0":
            break
    assert sorted(found) == sorted(keys)


def test_forwarding_rejects_cross_node_rename_and_transactions_with_hint(client: RawClient) -> None:
    hint = b"them a common hash tag, as in {user:1}:name"
    assert hint in client.call("RENAME", "a", "b").text
    assert client.pipeline(parse_requests("MULTI\nSET a 1\nSET b 1")) == [
        OK,
        *[simple("QUEUED")] * 2,
    ]
    text = client.call("EXEC").text
    assert hint in text
    assert b"without MULTI" in text
    for watched, used in (("a", "b"), ("b", "c"), ("b", "a")):
        client.pipeline([[b"WATCH", watched.encode()], [b"MULTI"], [b"SET", used.encode(), b"1"]])
        assert hint in client.call("EXEC").text
    assert client.call("EXISTS", *KEYS) == integer(0)
    client.call("MULTI")
    assert b"runs on all nodes" in client.call("FLUSHALL").text
    assert client.call("EXEC").text.startswith(b"EXECABORT")


def test_forwarded_exec_aborts_if_watched_key_changed(
    client: RawClient, cluster: LocalCluster
) -> None:
    for key in KEYS:
        client.pipeline([[b"WATCH", key.encode()], [b"MULTI"], [b"INCR", key.encode()]])
        cluster.primary_of(key).call("SET", key, 5)
        assert client.call("EXEC").value is None
        assert client.call("GET", key) == bulk("5")


@pytest.mark.parametrize("queued", ["", "PING", "GET a"])
@pytest.mark.parametrize("between", ["", "HELLO 2", "HELLO 3", "AUTH default any"])
@pytest.mark.parametrize("watches_again", [False, True])
def test_forwarded_watch_applies_to_any_transaction_despite_connection_changes(
    client: RawClient, cluster: LocalCluster, queued: str, between: str, watches_again: bool
) -> None:
    transaction = [[b"MULTI"], *parse_requests(queued), [b"EXEC"]]
    client.pipeline([[b"WATCH", b"a"], *parse_requests(between)])
    cluster.primary_of("a").call("SET", "a", 1)
    if watches_again:
        assert client.call("WATCH", "{a}other") == OK
    assert client.pipeline(transaction)[-1].value is None
    # EXEC has unwatched all keys.
    cluster.primary_of("a").call("SET", "{a}other", 1)
    assert client.call("WATCH", "a") == OK
    assert len(client.pipeline(transaction)[-1].items) == len(transaction) - 2


def test_forwarded_transaction_does_not_run_as_user_who_watched(
    client: RawClient, cluster: LocalCluster
) -> None:
    owner = cluster.primary_of("a")
    for node in cluster.nodes:
        node.call("ACL", "SETUSER", "eve", "on", ">secret", "~*", "+@all")
    try:
        owner.call("ACL", "SETUSER", "eve", "-set")
        client.pipeline(parse_requests("WATCH a\nAUTH eve secret\nMULTI\nSET a 1\nEXEC"))
        assert owner.call("EXISTS", "a") == 0
    finally:
        for node in cluster.nodes:
            node.call("ACL", "DELUSER", "eve")


def test_forwarded_blpop_blocks_on_owner_of_key(client: RawClient, cluster: LocalCluster) -> None:
    for key in KEYS:
        client.send("BLPOP", key, 0)
        client.send("GET", "after")
        owner = cluster.primary_of(key)
        wait_for(partial(has_blocked_clients, owner, 1))
        owner.call("RPUSH", key, "element")
        assert client.read() == array(bulk(key), bulk("element"))
        assert client.read().value is None


def test_forwarded_blpop_on_keys_of_several_nodes_pops_one_element(
    client: RawClient, cluster: LocalCluster
) -> None:
    client.send("BLPOP", *KEYS, 0)
    client.send("GET", "after")
    wait_for(partial(has_blocked_clients, cluster.nodes[0], 1))
    for key in KEYS[1:]:
        cluster.primary_of(key).call("RPUSH", key, "element")
    reply = client.read()
    assert reply in [array(bulk(key), bulk("element")) for key in KEYS[1:]]
    assert client.read().value is None
    assert client.call("EXISTS", *KEYS) == integer(1)


def test_forwarded_blpop_is_canceled_when_client_disconnects(cluster: LocalCluster) -> None:
    key = KEYS[1]
    owner = cluster.primary_of(key)
    assert owner is not cluster.nodes[0]
    owner.call("DEL", key)
    with closing(RawClient("127.0.0.1", cluster.nodes[0].port)) as client:
        client.send("BLPOP", key, 0)
        wait_for(partial(has_blocked_clients, owner, 1))
    wait_for(partial(has_blocked_clients, owner, 0))


def test_forwarding_node_redirects_cluster_aware_clients(
    client: RawClient, cluster: LocalCluster
) -> None:
    key = next(key for key in KEYS if cluster.primary_of(key) is not cluster.nodes[0])
    assert client.call("GET", key).value is None
    assert client.call("READWRITE") == OK
    owner = cluster.primary_of(key)
    assert client.call("GET", key) == error(
        f"MOVED {key_slot(key.encode())} 127.0.0.1:{owner.port}"
    )
    client.call("RESET")
    assert client.call("GET", key).value is None


def test_migrated_key_is_not_forwarded_back_to_source(
    client: RawClient, cluster: LocalCluster
) -> None:
    target = cluster.nodes[0]
    key = next(key for key in KEYS if cluster.primary_of(key) is not target)
    owner = cluster.primary_of(key)
    moved = f"MOVED {key_slot(key.encode())} 127.0.0.1:{owner.port}"
    assert client.call("SET", key, "v") == OK
    # This client now has a link to the owner, so its requests take the fast path.
    assert client.call("RESTORE-ASKING", key, 0, "payload") == error(moved)
    with closing(RawClient("127.0.0.1", owner.port)) as source:
        reply = source.call("MIGRATE", "127.0.0.1", target.port, key, 0, 5000)
    assert reply == error(f"ERR Target instance replied with error: {moved}")
    assert client.call("GETDEL", key) == bulk("v")


def test_forwarding_enforces_acl_of_client(client: RawClient, cluster: LocalCluster) -> None:
    rules = parse_requests("on >secret ~a ~b ~c +get +set +eval +mget")[0]
    for node in cluster.nodes:
        node.call("ACL", "SETUSER", "bob", *rules)
    try:
        assert client.call("AUTH", "bob", "secret") == OK
        client.pipeline(parse_requests("SET a 1\nSET b 2\nSET c 3"))
        assert client.call("MGET", *KEYS) == array(bulk("2"), bulk("3"), bulk("1"))
        assert client.call("GET", "d").text.startswith(b"NOPERM")
        for key in KEYS:
            deleting = client.call("EVAL", "return redis.call('DEL', KEYS[1])", 1, key)
            assert b"can't run this command" in deleting.text
        for node in cluster.nodes[1:]:
            # The ACL of the node that owns the key applies.
            node.call("ACL", "SETUSER", "bob", "-get")
        found = [client.call("GET", key) for key in KEYS]
        assert sum(each.text.startswith(b"NOPERM") for each in found) == 2
    finally:
        for node in cluster.nodes:
            node.call("ACL", "DELUSER", "bob")


@pytest.mark.slow
@pytest.mark.parametrize("protocol", [2, 3])
def test_forwarding_finds_keys_during_slot_migration(protocol: int) -> None:
    # Use a separate cluster, because the other tests rely on the slot layout of the shared one.
    with new_cluster() as cluster, client_of(cluster.nodes[0], protocol) as client:
        keys = [b"{b}%d" % number for number in range(6)]
        slot = key_slot(keys[0])
        client.pipeline([[b"SET", key, key] for key in keys])
        source = cluster.primary_of("b")
        target = next(node for node in cluster.nodes[1:] if node is not source)
        target.call("CLUSTER", "SETSLOT", slot, "IMPORTING", source.node_id)
        source.call("CLUSTER", "SETSLOT", slot, "MIGRATING", target.node_id)
        source.call("MIGRATE", "127.0.0.1", target.port, "", 0, 20_000, "KEYS", *keys[:3])
        assert [client.call("GET", key).text for key in keys] == keys
        assert client.pipeline([[b"MULTI"], [b"GET", keys[0]], [b"EXEC"]])[2] == array(
            bulk(keys[0])
        )
        client.send("MGET", *keys)  # The nodes have some keys each, so this has to wait.
        source.call("MIGRATE", "127.0.0.1", target.port, "", 0, 20_000, "KEYS", *keys[3:])
        for node in (target, source):
            node.call("CLUSTER", "SETSLOT", slot, "NODE", target.node_id)
        assert client.read() == array(*map(bulk, keys))


@pytest.mark.slow
@pytest.mark.parametrize("watches_again", [False, True])
def test_exec_aborts_if_watched_key_changed_on_its_previous_owner(watches_again: bool) -> None:
    with new_cluster() as cluster, ExitStack() as stack:
        # These are clients of the previous owner, the new owner, and a third node.
        clients = [stack.enter_context(client_of(cluster.primary_of(key))) for key in KEYS]
        for client in clients:
            assert client.call("WATCH", "b") == OK
        cluster.primary_of("b").call("SET", "b", 5)
        slots = SlotSet.of([key_slot(b"b")])
        target = cluster.primary_of("c")
        move_slots(cluster.primary_of("b"), target, slots, "keys")
        wait_for_gossip(target, slots, cluster.nodes)
        increment = [[b"MULTI"], [b"INCR", b"b"], [b"EXEC"]]
        for client in clients:
            if watches_again:
                assert client.call("WATCH", "{b}other") == OK
            assert client.pipeline(increment)[-1].value is None
        for value, client in enumerate(clients, 6):
            assert client.pipeline([[b"WATCH", b"b"], *increment])[-1] == array(integer(value))


@pytest.mark.slow
def test_blocked_client_gets_an_error_if_its_slot_stays_down(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(Forwarder, "_reply_timeout_ms", lambda _: 100)
    with new_cluster() as cluster, client_of(owner := cluster.primary_of("b")) as client:
        client.send("BLPOP", "b", 600)
        wait_for(partial(has_blocked_clients, owner, 1))
        for node in cluster.nodes:
            node.call("CLUSTER", "DELSLOTS", key_slot(b"b"))
        assert client.read().text.startswith(b"LOADING")


@pytest.mark.slow
def test_forwarded_requests_wait_for_failover_and_succeed() -> None:
    with (
        LocalCluster(3, 1, options={"cluster-forward": "yes"}) as cluster,
        closing(RawClient("127.0.0.1", cluster.nodes[0].port)) as client,
    ):
        key = next(key for key in KEYS if cluster.primary_of(key) is not cluster.nodes[0])
        owner = cluster.primary_of(key)
        assert client.call("SET", key, "value") == OK
        owner.wait_for_replicas()
        owner.kill()
        assert client.call("GET", key) == bulk("value")
        assert client.call("SET", key, "new") == OK


@pytest.mark.parametrize("step", ["_send_to_node", "_execute_requests"])
@pytest.mark.parametrize(
    ("command", "is_relayed"), [("GET", False), ("GET", True), ("WATCH", False)]
)
def test_node_survives_client_disconnect_while_forwarded_reply_arrives(
    cluster: LocalCluster,
    monkeypatch: pytest.MonkeyPatch,
    step: str,
    command: str,
    is_relayed: bool,
) -> None:
    get_replies = getattr(Forwarder, step)

    async def hang_up_at_the_end(
        self: Forwarder, session: Session, *rest: Any, **options: Any
    ) -> Any:
        replies = await get_replies(self, session, *rest, **options)
        self._plane.close_connection(session.transport)
        return replies

    with closing(client_of(cluster.nodes[0])) as leaving:
        if is_relayed:
            # The next request finds a link, and is repeated because the reply is dropped.
            leaving.call("GET", "a")
            monkeypatch.setattr(Relay, "_record_replies", lambda *_: None)
        monkeypatch.setattr(Forwarder, step, hang_up_at_the_end)
        with pytest.raises(ConnectionError):
            leaving.call(command, "a")
    monkeypatch.undo()
    with closing(client_of(cluster.nodes[0])) as other:
        assert other.call("SET", "a", 1) == OK
