"""Tests for CLIENT TRACKING: which clients receive which invalidation messages, and when."""

import pytest

from clustrio.node.features.tracking import ClientTracking
from clustrio.node.memory.client_eviction import IDLE_CLIENT_BYTES

from ...support.memory_node import (
    DecodedReply,
    Failure,
    MemoryClient,
    MemoryNode,
    node_without_effect_recording,
)


def take_invalidations(client: MemoryClient) -> list[DecodedReply]:
    """Return the keys of each invalidation message that the client received. None stands for all
    keys.
    """
    pushed = client.take_pushed()
    assert all(message[0] == b"invalidate" for message in pushed)
    return [message[1] for message in pushed]


def tracking_client(node: MemoryNode, *options: str) -> MemoryClient:
    client = node.connect_resp3()
    assert client.call("CLIENT", "TRACKING", "ON", *options) == "OK"
    return client


def test_tracking_sends_one_invalidation_per_read(node: MemoryNode) -> None:
    client = tracking_client(node)
    client.call("MGET", "a", "missing")
    node.send(("SET", "a", "1"), ("SET", "a", "2"), ("SET", "b", "2"), ("SET", "missing", "1"))
    assert take_invalidations(client) == [[b"a"], [b"missing"]]
    client.call("GET", "a")
    node.call("DEL", "a")
    assert take_invalidations(client) == [[b"a"]]


@pytest.mark.parametrize("rejected", ["NOSUCH", "GET", "OBJECT NOSUCH", "GET forbidden"])
def test_client_caching_does_not_outlast_a_rejected_request(
    node: MemoryNode, rejected: str
) -> None:
    client = tracking_client(node, "OPTOUT")
    node.call("ACL", "SETUSER", "default", "resetkeys", "~a")
    assert client.call("CLIENT", "CACHING", "NO") == "OK"
    assert isinstance(client.call(*rejected.split()), Failure)
    client.call("GET", "a")
    node.call("SET", "a", "1")
    assert take_invalidations(client) == [[b"a"]]


def test_tracking_invalidates_key_changed_by_clients_own_script() -> None:
    client = tracking_client(MemoryNode())
    client.call("SET", "a", "1")
    client.call("GET", "a")
    replies = client.send(("EVAL", "return redis.call('DEL', KEYS[1])", "1", "a"))
    assert replies == [1, [b"invalidate", [b"a"]]]


@pytest.mark.parametrize("options", [(), ("NOLOOP",)])
def test_key_read_after_write_in_transaction_or_script_stays_tracked(
    options: tuple[str, ...],
) -> None:
    node = MemoryNode()
    client = tracking_client(node, *options)
    changed_and_read = (("MULTI",), ("SET", "a", "1"), ("GET", "a"), ("EXEC",))
    assert client.send(*changed_and_read)[-1] == ["OK", b"1"]
    node.call("SET", "a", "2")
    assert take_invalidations(client) == [[b"a"]]
    client.call("EVAL", "redis.call('SET', 'a', 3) redis.call('GET', 'a')", 0)
    node.call("SET", "a", "2")
    assert take_invalidations(client) == [[b"a"]]


def test_tracking_invalidates_on_expiry_flush_and_eviction(node: MemoryNode) -> None:
    client = tracking_client(node)
    bcast_client = tracking_client(node, "BCAST")
    node.call("SET", "a", "1", "PX", "10")
    bcast_client.take_pushed()
    client.call("GET", "a")
    node.advance(11)
    node.tick()
    assert take_invalidations(client) == take_invalidations(bcast_client) == [[b"a"]]
    node.call("FLUSHALL")
    assert take_invalidations(client) == take_invalidations(bcast_client) == [None]
    node.call("SWAPDB", "0", "1")
    assert take_invalidations(client) == take_invalidations(bcast_client) == []
    node.call("SET", "a", "1")
    client.call("GET", "a")
    bcast_client.take_pushed()
    node.call("CONFIG", "SET", "maxmemory", "1", "maxmemory-policy", "allkeys-random")
    node.call("PING")
    assert take_invalidations(client) == take_invalidations(bcast_client) == [[b"a"]]


def test_invalidation_of_evicted_key_precedes_reply_to_triggering_write() -> None:
    node = MemoryNode(maxmemory_policy="allkeys-random")
    client = tracking_client(node)
    client.send(("SET", "a", "1"), ("GET", "a"))
    node.call("CONFIG", "SET", "maxmemory", 2 * IDLE_CLIENT_BYTES + 1)
    assert client.send(("SET", "b", "1")) == [[b"invalidate", [b"a"]], "OK"]


def test_bcast_tracking_omits_keys_without_acl_read_permission(node: MemoryNode) -> None:
    client = tracking_client(node, "BCAST")
    rules = ("on", "nopass", "+@all", "~eve:*", "%W~out:*", "(%R~news:* +@all)")
    node.call("ACL", "SETUSER", "eve", *rules)
    assert client.call("AUTH", "eve", "any") == "OK"
    node.call("MSET", "secret", "1", "eve:a", "1", "out:a", "1", "news:a", "1")
    assert take_invalidations(client) == [[b"eve:a", b"news:a"]]
    node.call("SET", "secret", "2")
    assert take_invalidations(client) == []


def test_bcast_tracking_omits_keys_in_databases_denied_by_acl() -> None:
    node = MemoryNode()
    client = tracking_client(node, "BCAST")
    node.call("ACL", "SETUSER", "eve", "on", "nopass", "+@all", "~*", "db=1,2", "(~both +@all)")
    assert client.call("AUTH", "eve", "any") == "OK"
    node.call("MSET", "secret", "1", "both", "1")
    assert take_invalidations(client) == [[b"both"]]
    node.call("SELECT", "2")
    node.call("SET", "own", "1")
    assert take_invalidations(client) == [[b"own"]]


def test_bcast_noloop_tracking_still_invalidates_expired_key(node: MemoryNode) -> None:
    client = tracking_client(node, "BCAST", "NOLOOP")
    client.call("SET", "a", "1", "PX", "10")
    node.advance(11)
    assert client.send(("GET", "a")) == [None, [b"invalidate", [b"a"]]]


def test_tracking_redirect_sends_invalidations_to_subscribed_target(node: MemoryNode) -> None:
    redirect_target = node.connect()
    client = node.connect()
    number = redirect_target.call("CLIENT", "ID")
    assert client.call("CLIENT", "TRACKING", "ON", "REDIRECT", number) == "OK"
    assert client.call("CLIENT", "GETREDIR") == number
    client.call("GET", "a")
    node.call("SET", "a", "1")
    assert redirect_target.take_pushed() == []  # It cannot be told: it does not listen.
    redirect_target.call("SUBSCRIBE", "__redis__:invalidate")
    client.call("GET", "a")
    node.call("SET", "a", "1")
    node.call("FLUSHALL")
    channel = b"__redis__:invalidate"
    assert redirect_target.take_pushed() == [
        [b"message", channel, [b"a"]],
        [b"message", channel, None],
    ]
    assert client.take_pushed() == []


def test_tracking_reports_broken_redirect_after_target_disconnects(node: MemoryNode) -> None:
    redirect_target = node.connect()
    number = redirect_target.call("CLIENT", "ID")
    client = tracking_client(node, "REDIRECT", str(number))
    node.machine.clients.disconnect(redirect_target.session)
    client.call("GET", "a")
    node.call("SET", "a", "1")
    assert client.take_pushed() == [[b"tracking-redir-broken", number]]
    assert b" flags=tR " in client.call("CLIENT", "INFO")
    assert client.call("CLIENT", "TRACKINGINFO")[b"flags"] == [b"on", b"broken_redirect"]


def test_exceeding_tracking_table_max_keys_invalidates_oldest_key() -> None:
    node = MemoryNode(tracking_table_max_keys=2)
    client = tracking_client(node)
    assert client.send(("GET", "a"), ("GET", "b")) == [None, None]
    assert client.send(("GET", "c")) == [None, [b"invalidate", [b"a"]]]
    stats = node.call("INFO", "stats")
    assert b"tracking_total_keys:2\r\ntracking_total_items:2\r\n" in stats
    node.call("CONFIG", "SET", "tracking-table-max-keys", 1)
    assert take_invalidations(client) == [[b"b"]]


def test_noloop_attributes_unblocked_blmove_to_blocked_client_not_pusher(node: MemoryNode) -> None:
    mover = tracking_client(node)
    pusher = tracking_client(node, "NOLOOP")
    for one in (mover, pusher):
        one.call("LLEN", "b")
    assert mover.send(("BLMOVE", "a", "b", "LEFT", "LEFT", 0)) == []
    invalidation_of_b = [b"invalidate", [b"b"]]
    assert pusher.send(("RPUSH", "a", "x")) == [1, invalidation_of_b]
    assert mover.take_pushed() == [b"x", invalidation_of_b]


def test_key_read_by_blocked_xread_is_tracked(node: MemoryNode) -> None:
    reader = tracking_client(node)
    assert reader.send(("XREAD", "BLOCK", 0, "STREAMS", "s", "$")) == []
    node.call("XADD", "s", "1-1", "a", "b")
    reader.take_pushed()
    node.call("XADD", "s", "1-2", "a", "b")
    assert take_invalidations(reader) == [[b"s"]]


def test_pipeline_waits_for_blocked_command_that_caused_an_invalidation(node: MemoryNode) -> None:
    reader = tracking_client(node)
    node.call("SET", "s", "old", "PX", 10)
    reader.call("GET", "s")
    node.advance(20)
    pipeline = ("XREAD", "BLOCK", 0, "STREAMS", "s", 0), ("SET", "after", "1")
    assert reader.send(*pipeline) == [[b"invalidate", [b"s"]]]
    assert node.call("EXISTS", "after") == 0
    node.call("XADD", "s", "1-1", "a", "b")
    assert reader.send()[-1] == "OK"


def is_observed(node: MemoryNode) -> bool:
    return node.machine.keyspace.effects.has_consumers


def test_effect_recording_stops_when_last_tracking_client_leaves() -> None:
    node = node_without_effect_recording()
    one = tracking_client(node)
    two = tracking_client(node)
    assert is_observed(node)
    one.call("CLIENT", "TRACKING", "OFF")
    assert two.call("RESET") == "RESET"
    assert not is_observed(node)
    assert node.machine.gate.after_each_command is None
    assert not node.session.must_use_gate
    three = tracking_client(node, "BCAST")
    node.machine.clients.disconnect(three.session)
    assert not is_observed(node)
    assert not node.machine.parts[ClientTracking].sessions_by_prefix


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ("X", "ERR syntax error"),
        ("ON REDIRECT", "ERR syntax error"),
        ("ON REDIRECT x", "ERR value is not an integer or out of range"),
        ("ON REDIRECT 99", "ERR The client ID you want redirect to does not exist"),
        (
            "ON REDIRECT 1 REDIRECT 1",
            "ERR A client can only redirect to a single other client",
        ),
        ("ON PREFIX a", "ERR PREFIX option requires BCAST mode to be enabled"),
        ("ON BCAST OPTIN", "ERR OPTIN and OPTOUT are not compatible with BCAST"),
        ("ON OPTIN OPTOUT", "ERR You can't specify both OPTIN mode and OPTOUT mode"),
        (
            "ON BCAST PREFIX aa PREFIX a",
            "ERR Prefix 'aa' overlaps with another provided prefix 'a'. Prefixes for a single "
            "client must not overlap.",
        ),
    ],
)
def test_client_tracking_rejects_invalid_or_conflicting_options(options: str, text: str) -> None:
    assert MemoryNode().call("CLIENT", "TRACKING", *options.split()) == Failure(text)


# --- maxmemory-clients ----------------------------------------------------------------------------


def test_maxmemory_clients_evicts_largest_evictable_client_first(node: MemoryNode) -> None:
    large = node.connect()
    small = node.connect()
    no_evict_client = node.connect()
    large.session.buffered_output_bytes = 3_000_000
    small.session.buffered_output_bytes = 1_000_000
    no_evict_client.call("CLIENT", "NO-EVICT", "ON")
    no_evict_client.session.buffered_output_bytes = 9_000_000
    node.tick()
    assert not any(each.session.is_closing_now for each in (large, small, no_evict_client))
    node.call("CONFIG", "SET", "maxmemory-clients", "2mb")
    node.tick()
    assert large.session.is_closing_now
    assert not any(each.session.is_closing_now for each in (small, no_evict_client, node))
    assert b"evicted_clients:1" in node.call("INFO", "stats")


def test_maxmemory_clients_accepts_percentage_of_maxmemory(node: MemoryNode) -> None:
    large = node.connect()
    small = node.connect()
    large.session.buffered_output_bytes = 3_000_000
    small.session.buffered_output_bytes = 1_000_000
    node.call("CONFIG", "SET", "maxmemory-clients", "5%")
    node.tick()
    # Without maxmemory, a percentage imposes no limit.
    assert b"evicted_clients:0" in node.call("INFO", "stats")
    node.call("CONFIG", "SET", "maxmemory", "40mb")
    node.tick()
    assert large.session.is_closing_now
    assert not small.session.is_closing_now


def test_maxmemory_clients_counts_commands_queued_in_multi(node: MemoryNode) -> None:
    client = node.connect()
    client.send(("MULTI",), *[("SET", "k", b"x" * 100_000)] * 20)
    node.call("CONFIG", "SET", "maxmemory-clients", "1mb")
    node.tick()
    assert client.session.is_closing_now
    assert not node.session.is_closing_now
