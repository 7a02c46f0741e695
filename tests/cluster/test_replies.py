"""Compare the replies to CLUSTER subcommands, and all redirects, with those of redis-server.

A Clustrio cluster and a Redis cluster of the same shape get the same requests in RESP2 and RESP3.
The comparison includes the wire types. IDs, ports, times and counters can't be equal, so they are
replaced by placeholders or removed first. Order is ignored where it depends on a hash table.
"""

import re
from collections.abc import Iterator, Sequence
from typing import Final

import pytest

from clustrio.slots.hashing import key_slot
from clustrio.tools.dev.bootstrap import form_cluster, running_node_processes
from clustrio.tools.local.node import Node, reports_ok
from clustrio.tools.local.views import wait_while_pending

from ..support.raw import RawClient, Reply

pytestmark = [pytest.mark.slow, pytest.mark.redis_server]

#: Node indexes in both clusters: a primary, a primary without replicas, and the first primary's
#: replica.
FIRST, SECOND, REPLICA = range(3)
UNKNOWN_NODE_ID: Final = "f" * 40
Request = tuple[str, ...]

FIRST_KEY = "key:0"
FIRST_KEY_SIBLING = "{key:0}:b"
SECOND_KEY = "key:2"
OPEN_SLOT_KEY = "{open}"  # in the second half of the slots
OPEN_SLOT_SIBLING = "{open}:b"


class ComparedCluster:
    """One of the two clusters."""

    def __init__(self, nodes: Sequence[Node]) -> None:
        self.nodes = nodes
        self.names: dict[bytes, bytes] = {}
        for index, node in enumerate(nodes):
            self.names[node.node_id.encode()] = b"id%d" % index
            self.names[b"%d" % node.port] = b"port%d" % index
            self.names[b"%d" % (node.port + 10_000)] = b"cport%d" % index
        self._port_placeholders = {
            int(name): what for name, what in self.names.items() if name.isdigit()
        }
        longest_first: list[bytes] = sorted(self.names, key=len, reverse=True)
        self._id_or_port_pattern = re.compile(
            rb"(?<![0-9a-f])(" + b"|".join(longest_first) + rb")(?![0-9a-f])"
        )

    def send_requests(self, index: int, protocol: int, *requests: Request) -> list[Reply]:
        """Send requests to a node on a new connection, and return the normalized replies. An
        argument such as "id0" stands for a node ID.
        """
        node = self.nodes[index]
        node_ids = {f"id{node_index}": node.node_id for node_index, node in enumerate(self.nodes)}
        with RawClient("127.0.0.1", node.port) as client:
            client.call(b"HELLO", b"%d" % protocol)
            return [
                self.normalize(client.call(*(node_ids.get(arg, arg).encode() for arg in request)))
                for request in requests
            ]

    def normalize(self, reply: Reply) -> Reply:
        """Return the reply with placeholders instead of node IDs and ports."""
        value = reply.value
        if isinstance(value, tuple):
            return Reply(reply.type_byte, tuple(self.normalize(each) for each in value))
        if isinstance(value, bytes):
            return Reply(
                reply.type_byte,
                self._id_or_port_pattern.sub(lambda found: self.names[found[0]], value),
            )
        if isinstance(value, int) and value in self._port_placeholders:
            return Reply(b"port", self._port_placeholders[value])
        return reply


@pytest.fixture(scope="module")
def sides() -> Iterator[tuple[ComparedCluster, ComparedCluster]]:
    while True:
        with running_node_processes(
            clustrio_count=3, redis_count=3, formed=False, timeout_ms=5_000
        ) as nodes:
            if any(node.port == 16383 for node in nodes):
                continue  # In replies, the last slot would be taken for this port.
            for first, second, replica in (nodes[:3], nodes[3:]):
                form_cluster((first, second), ((replica, first),))
                for node, key in (
                    (first, FIRST_KEY),
                    (first, FIRST_KEY_SIBLING),
                    (second, SECOND_KEY),
                ):
                    node.call("SET", key, "value")
            yield ComparedCluster(nodes[:3]), ComparedCluster(nodes[3:])
            return


def send_to_both(
    sides: tuple[ComparedCluster, ComparedCluster], index: int, protocol: int, *requests: Request
) -> tuple[list[Reply], list[Reply]]:
    ours, theirs = (side.send_requests(index, protocol, *requests) for side in sides)
    return ours, theirs


# --- errors and simple replies --------------------------------------------------------------------

#: None of these requests changes a node that has keys, except for slot states that a later request
#: clears. Requests are omitted if Redis 7.2, which Clustrio follows, words the reply differently
#: from Redis 7.0, which is compared here.
SIMPLE_REQUESTS: Final[tuple[Request, ...]] = (
    ("CLUSTER",),
    ("CLUSTER", "NONE"),
    ("CLUSTER", "MYID"),
    ("CLUSTER", "MYID", "more"),
    ("CLUSTER", "KEYSLOT", "{a}b"),
    ("CLUSTER", "KEYSLOT"),
    ("CLUSTER", "COUNTKEYSINSLOT", "2592"),
    ("CLUSTER", "COUNTKEYSINSLOT", "-1"),
    ("CLUSTER", "COUNTKEYSINSLOT", "16384"),
    ("CLUSTER", "COUNTKEYSINSLOT", "x"),
    ("CLUSTER", "GETKEYSINSLOT", "2592", "0"),
    ("CLUSTER", "GETKEYSINSLOT", "2592", "-1"),
    ("CLUSTER", "GETKEYSINSLOT", "2592", "x"),
    ("CLUSTER", "GETKEYSINSLOT", "16384", "1"),
    ("CLUSTER", "GETKEYSINSLOT", "1", "10"),
    ("CLUSTER", "ADDSLOTS"),
    ("CLUSTER", "ADDSLOTS", "0"),
    ("CLUSTER", "ADDSLOTS", "x"),
    ("CLUSTER", "ADDSLOTS", "16384"),
    ("CLUSTER", "ADDSLOTSRANGE", "1"),
    ("CLUSTER", "ADDSLOTSRANGE", "5", "1"),
    ("CLUSTER", "ADDSLOTSRANGE", "1", "2", "3"),
    ("CLUSTER", "ADDSLOTSRANGE", "1", "x"),
    ("CLUSTER", "ADDSLOTSRANGE", "1", "2"),
    ("CLUSTER", "DELSLOTS"),
    ("CLUSTER", "DELSLOTS", "x"),
    ("CLUSTER", "DELSLOTS", "1", "1"),
    ("CLUSTER", "DELSLOTSRANGE", "5", "1"),
    ("CLUSTER", "DELSLOTSRANGE", "5"),
    ("CLUSTER", "FLUSHSLOTS"),
    ("CLUSTER", "FLUSHSLOTS", "more"),
    ("CLUSTER", "SETSLOT", "0"),
    ("CLUSTER", "SETSLOT", "0", "NONE"),
    ("CLUSTER", "SETSLOT", "0", "MIGRATING"),
    ("CLUSTER", "SETSLOT", "0", "MIGRATING", UNKNOWN_NODE_ID),
    ("CLUSTER", "SETSLOT", "0", "MIGRATING", "id1"),
    ("CLUSTER", "SETSLOT", "0", "STABLE"),
    ("CLUSTER", "SETSLOT", "0", "MIGRATING", "id2"),
    ("CLUSTER", "SETSLOT", "0", "IMPORTING", "id1"),
    ("CLUSTER", "SETSLOT", "0", "IMPORTING", UNKNOWN_NODE_ID),
    ("CLUSTER", "SETSLOT", "9000", "IMPORTING", UNKNOWN_NODE_ID),
    ("CLUSTER", "SETSLOT", "9000", "IMPORTING", "id2"),
    ("CLUSTER", "SETSLOT", "9000", "MIGRATING", "id0"),
    ("CLUSTER", "SETSLOT", "0", "NODE", UNKNOWN_NODE_ID),
    ("CLUSTER", "SETSLOT", "0", "NODE", "id2"),
    ("CLUSTER", "SETSLOT", "2592", "NODE", "id1"),
    ("CLUSTER", "SETSLOT", "x", "STABLE"),
    ("CLUSTER", "SETSLOT", "16384", "STABLE"),
    ("CLUSTER", "SETSLOT", "0", "STABLE", "more"),
    ("CLUSTER", "REPLICATE"),
    ("CLUSTER", "REPLICATE", UNKNOWN_NODE_ID),
    ("CLUSTER", "REPLICATE", "id0"),
    ("CLUSTER", "REPLICATE", "id2"),
    ("CLUSTER", "REPLICAS", UNKNOWN_NODE_ID),
    ("CLUSTER", "REPLICAS", "id1"),
    ("CLUSTER", "REPLICAS", "id2"),
    ("CLUSTER", "SLAVES", "id1"),
    ("CLUSTER", "SLAVES", "id2"),
    ("CLUSTER", "FAILOVER", "NONE"),
    ("CLUSTER", "FAILOVER", "FORCE", "more"),
    ("CLUSTER", "FORGET", UNKNOWN_NODE_ID),
    ("CLUSTER", "FORGET", "id0"),
    ("CLUSTER", "RESET", "NONE"),
    ("CLUSTER", "RESET", "SOFT", "more"),
    ("CLUSTER", "SET-CONFIG-EPOCH", "x"),
    ("CLUSTER", "SET-CONFIG-EPOCH", "-1"),
    ("CLUSTER", "SET-CONFIG-EPOCH", "5"),
    ("CLUSTER", "COUNT-FAILURE-REPORTS", UNKNOWN_NODE_ID),
    ("CLUSTER", "COUNT-FAILURE-REPORTS", "id1"),
    ("CLUSTER", "SAVECONFIG"),
    ("CLUSTER", "MEET", "127.0.0.1"),
    ("CLUSTER", "MEET", "no where", "7000"),
    ("CLUSTER", "MEET", "127.0.0.1", "70000"),
    ("CLUSTER", "MEET", "127.0.0.1", "0"),
    ("ASKING",),
    ("ASKING", "more"),
    ("READONLY",),
    ("READONLY", "more"),
    ("READWRITE",),
    ("SELECT", "1"),
)


@pytest.mark.parametrize("protocol", [2, 3])
@pytest.mark.parametrize("index", [FIRST, REPLICA], ids=["primary", "replica"])
def test_cluster_subcommand_errors_and_simple_replies_match_redis(
    sides: tuple[ComparedCluster, ComparedCluster], index: int, protocol: int
) -> None:
    for request in SIMPLE_REQUESTS:
        ours, theirs = send_to_both(sides, index, protocol, request)
        assert ours == theirs, request


@pytest.mark.parametrize("protocol", [2, 3])
def test_failover_replicate_and_forget_errors_match_redis(
    sides: tuple[ComparedCluster, ComparedCluster], protocol: int
) -> None:
    ours, theirs = send_to_both(
        sides, FIRST, protocol, ("CLUSTER", "FAILOVER"), ("CLUSTER", "FAILOVER", "TAKEOVER")
    )
    assert ours == theirs
    ours, theirs = send_to_both(sides, FIRST, protocol, ("CLUSTER", "REPLICATE", "id1"))
    assert ours == theirs
    ours, theirs = send_to_both(sides, REPLICA, protocol, ("CLUSTER", "FORGET", "id0"))
    assert ours == theirs


@pytest.mark.parametrize("protocol", [2, 3])
def test_cluster_getkeysinslot_matches_redis(
    sides: tuple[ComparedCluster, ComparedCluster], protocol: int
) -> None:
    [ours], [theirs] = send_to_both(
        sides, FIRST, protocol, ("CLUSTER", "GETKEYSINSLOT", "2592", "10")
    )
    assert sorted(ours.items) == sorted(theirs.items) != []
    assert ours.type_byte == theirs.type_byte
    [ours], [theirs] = send_to_both(
        sides, FIRST, protocol, ("CLUSTER", "GETKEYSINSLOT", "2592", "1")
    )
    assert len(ours.items) == len(theirs.items) == 1


@pytest.mark.parametrize("protocol", [2, 3])
def test_cluster_help_lists_every_redis_subcommand(
    sides: tuple[ComparedCluster, ComparedCluster], protocol: int
) -> None:
    [ours], [theirs] = send_to_both(sides, FIRST, protocol, ("CLUSTER", "HELP"))
    assert ours.type_byte == theirs.type_byte
    assert {line.type_byte for line in ours.items} == {line.type_byte for line in theirs.items}
    # Every subcommand in Redis' help must also appear in ours.
    subcommands = [
        {line.text.split(b" ")[0] for line in each.items if line.text[:1] != b" "}
        for each in (ours, theirs)
    ]
    assert subcommands[1] - subcommands[0] == set()


# ---- views ---------------------------------------------------------------------------------------


def without_times(line: bytes) -> bytes:
    """Return a line of CLUSTER NODES without its ping and pong times."""
    fields = line.split(b" ")
    return b" ".join([*fields[:4], *fields[6:]])


def text_lines(reply: Reply) -> list[bytes]:
    """Return the lines of a bulk string, or of a RESP3 verbatim string."""
    return reply.text.removeprefix(b"txt:" if reply.type_byte == b"=" else b"").splitlines()


def normalize_nodes_reply(reply: Reply) -> object:
    return reply.type_byte, sorted(map(without_times, text_lines(reply)))


def normalize_replicas_reply(reply: Reply) -> object:
    return reply.type_byte, sorted(
        (each.type_byte, without_times(each.text)) for each in reply.items
    )


def normalize_order(reply: Reply) -> object:
    return reply.type_byte, sorted(map(repr, reply.items))


def map_to_dict(reply: Reply) -> dict[bytes, Reply]:
    """Convert a RESP3 map, or a RESP2 array of names and values, to a dict."""
    names = reply.items[::2]
    values = reply.items[1::2]
    return {name.text: value for name, value in zip(names, values, strict=True)}


def normalize_shards_reply(reply: Reply) -> object:
    found = []
    for shard in reply.items:
        fields = map_to_dict(shard)
        members = []
        for member in fields[b"nodes"].items:
            attributes = map_to_dict(member)
            kinds = [(name, value.type_byte) for name, value in attributes.items()]
            attributes.pop(b"replication-offset")
            members.append(repr((member.type_byte, kinds, attributes)))
        found.append(repr((shard.type_byte, list(fields), fields[b"slots"], sorted(members))))
    return reply.type_byte, sorted(found)


def normalize_links_reply(reply: Reply) -> object:
    found = []
    for link in reply.items:
        fields = map_to_dict(link)
        kinds = [(name, value.type_byte) for name, value in fields.items()]
        found.append(repr((link.type_byte, kinds, fields[b"direction"], fields[b"node"])))
    return reply.type_byte, sorted(found)


def normalize_info_reply(reply: Reply) -> object:
    # Message counters only appear once they are nonzero, and Redis 7.0 has no slot migration
    # fields.
    left_out = (b"cluster_stats_messages_", b"cluster_slot_migration_")
    rows = [row for row in text_lines(reply) if not row.startswith(left_out)]
    return reply.type_byte, rows, b"cluster_stats_messages_ping_sent" in reply.text


NORMALIZERS: Final = {
    "SLOTS": normalize_order,
    "SHARDS": normalize_shards_reply,
    "NODES": normalize_nodes_reply,
    "LINKS": normalize_links_reply,
    "INFO": normalize_info_reply,
    "REPLICAS id0": normalize_replicas_reply,
    "SLAVES id0": normalize_replicas_reply,
}


@pytest.mark.parametrize("protocol", [2, 3])
@pytest.mark.parametrize("index", [FIRST, SECOND, REPLICA], ids=["first", "second", "replica"])
@pytest.mark.parametrize("view", NORMALIZERS)
def test_cluster_topology_replies_match_redis(
    sides: tuple[ComparedCluster, ComparedCluster], view: str, index: int, protocol: int
) -> None:
    assert_same_view(sides, view, index, protocol)


def assert_same_view(
    sides: tuple[ComparedCluster, ComparedCluster], view: str, index: int, protocol: int
) -> None:
    def difference() -> str:
        [ours], [theirs] = send_to_both(sides, index, protocol, ("CLUSTER", *view.split()))
        shown = NORMALIZERS[view](ours), NORMALIZERS[view](theirs)
        return "" if shown[0] == shown[1] else f"{shown[0]!r}\n{shown[1]!r}"

    # A link that is being reconnected is briefly missing.
    wait_while_pending("the same is seen", difference)


# ---- where a request belongs ---------------------------------------------------------------------

ROUTING_REQUESTS: Final[tuple[tuple[Request, ...], ...]] = (
    (("GET", FIRST_KEY),),
    (("GET", SECOND_KEY),),
    (("SET", SECOND_KEY, "v"),),
    (("MGET", FIRST_KEY, FIRST_KEY_SIBLING),),
    (("MGET", FIRST_KEY, SECOND_KEY),),
    (("MGET", SECOND_KEY, FIRST_KEY),),
    (("READONLY",), ("GET", FIRST_KEY), ("GET", SECOND_KEY), ("SET", FIRST_KEY, "v")),
    (("READONLY",), ("READWRITE",), ("GET", FIRST_KEY)),
    (("ASKING",), ("GET", SECOND_KEY), ("GET", SECOND_KEY)),
    (("MULTI",), ("GET", FIRST_KEY), ("GET", SECOND_KEY), ("EXEC",)),
    (("MULTI",), ("GET", FIRST_KEY), ("EXEC",)),
    (("MULTI",), ("GET", SECOND_KEY), ("EXEC",), ("EXEC",)),
    (("EVAL", "return 1", "0"),),
    (("EVAL", "return 1", "1", SECOND_KEY),),
    (("EVAL", "return 1", "2", FIRST_KEY, SECOND_KEY),),
    (("EVAL", "return redis.call('GET', KEYS[1])", "1", FIRST_KEY),),
    (("EVAL", f"return redis.pcall('GET', '{SECOND_KEY}')", "1", FIRST_KEY),),
    (("SPUBLISH", FIRST_KEY, "m"),),
    (("SPUBLISH", SECOND_KEY, "m"),),
    (("SSUBSCRIBE", SECOND_KEY),),
    (("SSUBSCRIBE", FIRST_KEY, SECOND_KEY),),
    (("PUBLISH", SECOND_KEY, "m"),),
    (("DBSIZE",), ("PING",), ("SCAN", "0", "MATCH", "none")),
    (("WATCH", SECOND_KEY),),
    (("RENAME", FIRST_KEY, SECOND_KEY),),
    (("RENAME", FIRST_KEY, FIRST_KEY_SIBLING),),
    (("MIGRATE", "127.0.0.1", "1", "", "0", "10", "KEYS", FIRST_KEY, SECOND_KEY),),
)


@pytest.mark.parametrize("protocol", [2, 3])
@pytest.mark.parametrize("index", [FIRST, SECOND, REPLICA], ids=["first", "second", "replica"])
def test_redirects_and_crossslot_errors_match_redis(
    sides: tuple[ComparedCluster, ComparedCluster], index: int, protocol: int
) -> None:
    for requests in ROUTING_REQUESTS:
        ours, theirs = send_to_both(sides, index, protocol, *requests)
        assert ours == theirs, requests


@pytest.mark.parametrize("protocol", [2, 3])
def test_replies_during_slot_migration_match_redis(
    sides: tuple[ComparedCluster, ComparedCluster], protocol: int
) -> None:
    """The slot migrates from the second primary to the first. Only one of two keys is still on the
    source.
    """
    slot = str(key_slot(OPEN_SLOT_KEY.encode()))
    steps: tuple[tuple[int, tuple[Request, ...]], ...] = (
        (SECOND, (("SET", OPEN_SLOT_KEY, "v"), ("CLUSTER", "SETSLOT", slot, "MIGRATING", "id0"))),
        (FIRST, (("CLUSTER", "SETSLOT", slot, "IMPORTING", "id1"),)),
        (
            SECOND,
            (
                ("GET", OPEN_SLOT_KEY),
                ("GET", OPEN_SLOT_SIBLING),
                ("MGET", OPEN_SLOT_KEY, OPEN_SLOT_SIBLING),
                ("SET", OPEN_SLOT_SIBLING, "v"),
            ),
        ),
        (SECOND, (("MULTI",), ("GET", OPEN_SLOT_KEY), ("GET", OPEN_SLOT_SIBLING), ("EXEC",))),
        (SECOND, (("EVAL", "return redis.call('GET', KEYS[1])", "1", OPEN_SLOT_SIBLING),)),
        (
            FIRST,
            (
                ("GET", OPEN_SLOT_KEY),
                ("ASKING",),
                ("GET", OPEN_SLOT_KEY),
                ("ASKING",),
                ("MGET", OPEN_SLOT_KEY, OPEN_SLOT_SIBLING),
            ),
        ),
        (
            FIRST,
            (
                ("ASKING",),
                ("SET", OPEN_SLOT_SIBLING, "w"),
                ("ASKING",),
                ("GET", OPEN_SLOT_SIBLING),
                ("GET", OPEN_SLOT_SIBLING),
            ),
        ),
        (FIRST, (("ASKING",), ("MULTI",), ("GET", OPEN_SLOT_SIBLING), ("EXEC",))),
        (
            REPLICA,
            (("READONLY",), ("GET", OPEN_SLOT_SIBLING), ("ASKING",), ("GET", OPEN_SLOT_SIBLING)),
        ),
        (
            SECOND,
            (("CLUSTER", "SETSLOT", slot, "NODE", "id0"), ("CLUSTER", "COUNTKEYSINSLOT", slot)),
        ),
        (FIRST, (("ASKING",), ("DEL", OPEN_SLOT_SIBLING), ("CLUSTER", "SETSLOT", slot, "STABLE"))),
        (
            SECOND,
            (
                ("CLUSTER", "SETSLOT", slot, "STABLE"),
                ("DEL", OPEN_SLOT_KEY),
                ("GET", OPEN_SLOT_KEY),
            ),
        ),
    )
    for index, requests in steps:
        ours, theirs = send_to_both(sides, index, protocol, *requests)
        assert ours == theirs, requests


def assert_eventually_same_reply(
    sides: tuple[ComparedCluster, ComparedCluster], index: int, protocol: int, request: Request
) -> None:
    """Wait until both clusters give the same reply. This is for state that spreads by gossip."""

    def difference() -> str:
        ours, theirs = send_to_both(sides, index, protocol, request)
        return "" if ours == theirs else f"{ours!r}\n{theirs!r}"

    wait_while_pending("the same is answered", difference)


# --- host names and incomplete slot coverage ------------------------------------------------------


def configure(side: ComparedCluster, **directives: str) -> None:
    for node in side.nodes:
        for name, value in directives.items():
            node.call("CONFIG", "SET", name.replace("_", "-"), value)


@pytest.mark.parametrize("endpoint", ["hostname", "unknown-endpoint", "ip"])
@pytest.mark.parametrize("protocol", [2, 3])
def test_preferred_endpoint_type_affects_replies_as_in_redis(
    sides: tuple[ComparedCluster, ComparedCluster], endpoint: str, protocol: int
) -> None:
    for side in sides:
        configure(side, cluster_preferred_endpoint_type=endpoint)
        side.nodes[FIRST].call("CONFIG", "SET", "cluster-announce-hostname", "first.example")
    try:
        for view in ("SLOTS", "SHARDS", "NODES", "REPLICAS id0"):
            for index in (FIRST, SECOND, REPLICA):
                assert_same_view(sides, view, index, protocol)
        for index, key in ((SECOND, FIRST_KEY), (FIRST, SECOND_KEY), (REPLICA, FIRST_KEY)):
            assert_eventually_same_reply(sides, index, protocol, ("GET", key))
    finally:
        for side in sides:
            configure(side, cluster_preferred_endpoint_type="ip", cluster_announce_hostname="")


PARTIAL_COVERAGE_KEYS: Final = {FIRST_KEY: "its own", SECOND_KEY: "nobody's"}
PARTIAL_COVERAGE_REQUESTS: Final[tuple[Request, ...]] = (
    *((("GET", key)) for key in PARTIAL_COVERAGE_KEYS),
    *((("SET", key, "v")) for key in PARTIAL_COVERAGE_KEYS),
    ("MGET", FIRST_KEY, FIRST_KEY_SIBLING),
    ("MGET", FIRST_KEY, SECOND_KEY),
    ("EVAL", "return 1", "0"),
    ("EVAL", "return redis.call('GET', KEYS[1])", "1", FIRST_KEY),
    ("SPUBLISH", FIRST_KEY, "m"),
    ("SSUBSCRIBE", SECOND_KEY),
    ("PUBLISH", FIRST_KEY, "m"),
    ("DBSIZE",),
    ("CLUSTER", "INFO"),
    ("CLUSTER", "SLOTS"),
    ("CLUSTER", "COUNTKEYSINSLOT", "0"),
)


@pytest.fixture(scope="module")
def half_covered(coverage: str) -> Iterator[tuple[ComparedCluster, ComparedCluster]]:
    """Two separate single-node clusters, each with only half of the slots assigned.

    Each value of `coverage` gets new nodes, because Redis keeps `cluster_state:ok` when
    `cluster-require-full-coverage` is enabled at runtime.
    """
    with running_node_processes(clustrio_count=1, redis_count=1, formed=False) as (ours, theirs):
        for node in (ours, theirs):
            node.call("CLUSTER", "ADDSLOTSRANGE", 0, 8191)
        yield ComparedCluster([ours]), ComparedCluster([theirs])


@pytest.mark.ci_cases("*-3")
@pytest.mark.parametrize("protocol", [2, 3])
@pytest.mark.parametrize("pubsub", ["yes", "no"])
@pytest.mark.parametrize("reads", ["yes", "no"])
@pytest.mark.parametrize("coverage", ["yes", "no"], scope="module")
def test_replies_with_incomplete_slot_coverage_match_redis(
    half_covered: tuple[ComparedCluster, ComparedCluster],
    coverage: str,
    reads: str,
    pubsub: str,
    protocol: int,
) -> None:
    for side in half_covered:
        configure(
            side,
            cluster_require_full_coverage=coverage,
            cluster_allow_reads_when_down=reads,
            cluster_allow_pubsubshard_when_down=pubsub,
        )
    should_be_ok = coverage == "no"
    wait_while_pending(
        "the directive is obeyed",
        lambda: "".join(
            str(node)
            for side in half_covered
            for node in side.nodes
            if reports_ok(node) is not should_be_ok
        ),
    )
    for request in PARTIAL_COVERAGE_REQUESTS:
        [ours], [theirs] = send_to_both(half_covered, FIRST, protocol, request)
        if request == ("CLUSTER", "INFO"):
            assert normalize_info_reply(ours) == normalize_info_reply(theirs)
        else:
            assert ours == theirs, request
