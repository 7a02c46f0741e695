"""`clustrio proxy --one-slot`: clients may use any keys together, as on a single server."""

import hashlib
import re
from contextlib import closing
from functools import partial

import pytest

from clustrio.slots.hashing import key_slot
from clustrio.tools.local.cluster import LocalCluster

from ..support.proxies import running_proxy, start_cluster
from ..support.raw import RawClient, Reply, array, bulk, simple
from ..support.waiting import LONG_NODE_TIMEOUT_MS, wait_for
from .test_forwarding import KEYS, REQUESTS, has_blocked_clients, parse_requests

pytestmark = pytest.mark.slow
OPTIONS = ("--one-slot", "jobs")

#: Without `--one-slot`, the proxy rejects these requests or runs them on several nodes.
CROSS_SLOT_REQUESTS = """\
MSETNX a 1 b 2 c 3
RENAME a {b}d
KEYS [a]
KEYS {b}*
SCAN 0 MATCH {b}* COUNT 1000
SCAN 0 COUNT 1000 MATCH b MATCH c
RPUSH l 3 1 2
LMOVE l m LEFT RIGHT
SUNIONSTORE s l
RPOPLPUSH l m
SORT m STORE sorted
SORT m BY nosort
LRANGE sorted 0 -1
ZADD z 1 m 2 n
ZADD y 1 m
ZUNIONSTORE all 2 z y WEIGHTS 1 2
ZMPOP 2 none all MIN
BZPOPMIN none all 1
BLMPOP 1 2 none m LEFT
BLPOP none m 1
XADD s1 1-1 f v
XADD s2 1-1 f v
XREAD STREAMS s1 s2 0 0
XGROUP CREATE s1 g 0
XREADGROUP GROUP g STREAMS STREAMS s1 >
XREADGROUP GROUP h c STREAMS s1 >
XINFO GROUPS s1
GEOADD places 13 38 a 15 37 b
GEORADIUS places 15 37 200 km STORE near
OBJECT ENCODING near
MULTI
SET a 1
BLPOP sorted 0
PUBLISH news 1
INCR z
EXEC
WATCH a b
MULTI
INCR a
INCR b
EXEC
WATCH a b
SET b 1
MULTI
INCR a
EXEC
EVALSHA 0000000000000000000000000000000000000001 1 a
COMMAND GETKEYS MSET a 1 b 2
SORT none GET
EVAL a x b
TYPE near"""
#: Redis 7.0 rejects these requests in cluster mode.
SORT_PATTERN_REQUESTS = """\
RPUSH m 2 3 1
MSET w_2 5 w_3 4
SORT m BY w_* GET # GET w_* GET x_*->f GET b STORE sorted
LRANGE sorted 0 -1
EVAL return{redis.call('SORT','m','BY','w_*','GET','#','GET','w_*')} 0"""
#: The first script builds a key name from its arguments.
SCRIPTS = (
    "return redis.call('SET', ARGV[1] .. ':' .. ARGV[2], KEYS[1])",
    "return {KEYS[1], redis.call('GET', KEYS[1]), redis.call('get', 'queue:1')}",
    "return redis.call('DEL', unpack(redis.call('KEYS', 'queue*')))",
    "redis.call('MSET', 'queue', 1, 17, 2) return redis.call('MGET', 'queue', '17', 17)",
    "return redis.pcall('LPUSH', 'queue', 1)",
    "return redis.call('LPUSH', 'queue', 1)",
    "return redis.call('SCAN', 0, 'COUNT', 1000, 'MATCH', 'qu*')",
    "return redis.call('SCAN', '0', 'MATCH', 'qu*')[2]",
    "redis.call('RPUSH', 'l', 3, 1, 2) return redis.call('LMPOP', 2, 'none', 'l', 'LEFT')",
    "redis.call('XADD', 's', '1-1', 'f', 'v')"
    "return redis.call('XREAD', 'STREAMS', 's', 'l2', 0, 0)",
    "redis.call('ZADD', 'z', 1, 'm') return redis.call('ZUNIONSTORE', 'x', 2, 'z', 'none')",
    "return redis.call('BITOP', 'NOT', 'bits', 'queue') + redis.call('EXISTS', 'bits', 'x', 'z')",
    "return {redis.call('OBJECT', 'ENCODING', 'queue'), redis.call('PUBLISH', 'queue', 1)}",
    "return redis.sha1hex(redis.call('ECHO', 'queue'))",
    "#!lua flags=no-writes\nreturn redis.call('GET', KEYS[1])",
    "#!lua flags=no-writes\nreturn redis.call('SET', KEYS[1], 1)",
    "return redis.call('MULTI')",
    "return\nnone.a",
)


def test_one_slot_proxy_replies_like_standalone_server(
    kind: str, client: RawClient, plain: RawClient
) -> None:
    requests = parse_requests(
        "\n".join([REQUESTS, CROSS_SLOT_REQUESTS] + [SORT_PATTERN_REQUESTS] * (kind == "clustrio"))
    )
    for args in requests:
        assert client.call(*args) == plain.call(*args), args
    for each in (client, plain):
        each.call("FLUSHALL")
    assert client.pipeline(requests) == plain.pipeline(requests)


def without_digests(reply: Reply) -> Reply:
    """Strip the script's SHA1 from an error reply, because it depends on the script that the node
    ran.
    """
    return (
        reply._replace(value=re.sub(b"[0-9a-f]{40}", b"", reply.text))
        if reply.type_byte == b"-"
        else reply
    )


def test_one_slot_proxy_hides_key_prefix_from_scripts(client: RawClient, plain: RawClient) -> None:
    for script in SCRIPTS:
        digest = hashlib.sha1(script.encode()).hexdigest()
        for args in (
            ("SCRIPT", "EXISTS", digest),
            ("EVALSHA", digest, 1, "queue:1", "queue", 1),
            ("EVAL", script, 1, "queue:1", "queue", 1),
            ("SCRIPT", "LOAD", script),
            ("EVALSHA", digest, 1, "queue:1", "queue", 1),
            ("SCRIPT", "EXISTS", digest.upper()),
        ):
            found, expected = (without_digests(each.call(*args)) for each in (client, plain))
            assert found == expected, (args, script)


@pytest.mark.ci_cases("clustrio")
def test_one_slot_proxy_drops_blocked_and_subscribed_clients_on_failover(kind: str) -> None:
    """A connection is closed if a request's outcome is unknown or messages may be lost. New
    connections wait for the failover.
    """
    with start_cluster(kind, 1, 1000) as cluster:
        owner, second = cluster.nodes[:2]
        name = next(key for key in KEYS if cluster.primary_of(key) is owner)
        addresses = [f"127.0.0.1:{node.port}" for node in (owner, second)]
        with (
            running_proxy("--one-slot", name, *addresses) as port,
            closing(RawClient("127.0.0.1", port)) as waiting,
            closing(RawClient("127.0.0.1", port)) as subscriber,
        ):
            waiting.call("SET", "key", "value")
            owner.wait_for_replicas()
            subscriber.call("SUBSCRIBE", "news")
            waiting.send("BLPOP", "queue", "other", 0)
            wait_for(partial(has_blocked_clients, owner, 1))
            owner.kill()
            assert (waiting.read_to_end(), subscriber.read_to_end()) == (b"", b"")
            with closing(RawClient("127.0.0.1", port)) as other:
                assert other.call("RENAME", "key", "new") == simple("OK")


def test_one_slot_proxy_delivers_keyspace_events_only_for_its_own_keys() -> None:
    options = {"notify-keyspace-events": "KE$", "cluster-share-keyspace-events": "yes"}
    with (
        LocalCluster(3, 0, node_timeout_ms=LONG_NODE_TIMEOUT_MS, options=options) as cluster,
        running_proxy("--one-slot", "jobs", f"127.0.0.1:{cluster.nodes[0].port}") as port,
        closing(RawClient("127.0.0.1", port)) as subscriber,
        closing(RawClient("127.0.0.1", port)) as client,
    ):
        subscriber.call("PSUBSCRIBE", "__key*")
        cluster.client().set("a", "of others")
        client.call("SET", "a", 1)
        for channel, message in (("__keyspace@0__:a", "set"), ("__keyevent@0__:set", "a")):
            expected = array(*map(bulk, ("pmessage", "__key*", channel, message)))
            assert subscriber.read() == expected


def test_one_slot_proxy_skips_no_entry_when_it_sends_xread_again() -> None:
    with (
        LocalCluster(2, 0, node_timeout_ms=LONG_NODE_TIMEOUT_MS) as cluster,
        running_proxy(*OPTIONS, f"127.0.0.1:{cluster.nodes[0].port}") as port,
        closing(RawClient("127.0.0.1", port)) as reader,
    ):
        source = cluster.primary_of("jobs")
        slot = key_slot(b"jobs")
        (target,) = (node for node in cluster.nodes if node is not source)
        reader.send("XREAD", "BLOCK", 0, "STREAMS", "events", "$")
        wait_for(partial(has_blocked_clients, source, 1))
        target.call("CLUSTER", "SETSLOT", slot, "IMPORTING", source.node_id)
        source.call("CLUSTER", "SETSLOT", slot, "MIGRATING", target.node_id)
        with closing(RawClient("127.0.0.1", port)) as writer:
            assert writer.call("XADD", "events", "1-1", "f", "v") == bulk("1-1")
        for node in (target, source):
            node.call("CLUSTER", "SETSLOT", slot, "NODE", target.node_id)
        entry = array(bulk("1-1"), array(bulk("f"), bulk("v")))
        assert reader.read() == array(array(bulk("events"), array(entry)))
