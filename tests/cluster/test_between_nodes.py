"""Traffic between the nodes' client ports: slot migrations, MIGRATE and fan-out queries. The nodes
run in threads.
"""

import socket
from collections.abc import Iterator

import pytest

from clustrio.slots.hashing import hash_tag_for_slot
from clustrio.tools.common.wire import CallError
from clustrio.tools.local.cluster import THREADS_MODE, LocalCluster, without_relay
from clustrio.tools.local.node import Node
from clustrio.tools.local.shape import NO_FAST_FAILOVER

from ..support.raw import simple
from ..support.servers import client_of
from ..support.slot_moves import migrate_slot_range, start_slot_migration, wait_for_migration_end
from ..support.waiting import LONG_NODE_TIMEOUT_MS, wait_for

#: A key of the first node.
KEY = "{06S}key"
FAR_FUTURE_MS = 9_000_000_000_000


@pytest.fixture
def nodes() -> Iterator[list[Node]]:
    # Relax the timeouts, so that a slow machine causes neither failovers nor command timeouts.
    options = {"extension-time-limit": "0"}
    with without_relay(
        LocalCluster(
            2,
            0,
            mode=THREADS_MODE,
            node_timeout_ms=LONG_NODE_TIMEOUT_MS,
            like_redis=False,
            options={**NO_FAST_FAILOVER, **options},
        )
    ) as cluster:
        yield cluster.nodes


def test_slot_migration_preserves_values_and_ttls_of_all_types(nodes: list[Node]) -> None:
    source, target = nodes[0], nodes[1]
    slot = 5
    tag = f"{{{hash_tag_for_slot(5).decode()}}}"
    requests: list[tuple[str | int, ...]] = [
        ("SET", f"{tag}string", "v"),
        ("SET", f"{tag}volatile", "v", "PXAT", FAR_FUTURE_MS),
        ("RPUSH", f"{tag}list", *range(1000)),
        ("SADD", f"{tag}set", *range(1000)),
        ("ZADD", f"{tag}zset", *(arg for n in range(1000) for arg in (n, f"m{n}"))),
        ("HSET", f"{tag}hash", *(arg for n in range(1000) for arg in (f"f{n}", n))),
        ("HPEXPIREAT", f"{tag}hash", FAR_FUTURE_MS, "FIELDS", 1, "f1"),
        ("XADD", f"{tag}stream", "1-1", "f", "v"),
        ("PFADD", f"{tag}log", *range(1000)),
    ]
    for request in requests:
        source.call(*request)
    keys = source.call_list("CLUSTER", "GETKEYSINSLOT", slot, 100)
    names = [key for key in keys if isinstance(key, bytes)]
    before = source.call_list("DEBUG", "DIGEST-VALUE", *names)
    migrate_slot_range(source, target, slot, slot)
    assert target.call_list("DEBUG", "DIGEST-VALUE", *names) == before
    assert target.call_int("PEXPIRETIME", f"{tag}volatile") == FAR_FUTURE_MS
    assert target.call_list("HPEXPIRETIME", f"{tag}hash", "FIELDS", 1, "f1") == [FAR_FUTURE_MS]
    assert source.call_int("DBSIZE") == 0
    migrate_slot_range(target, source, slot, slot)


def cluster_command_error(node: Node, *args: str | int) -> str:
    with pytest.raises(CallError) as failure:
        node.call("CLUSTER", *args)
    return str(failure.value)


def test_invalid_slot_migration_commands_are_rejected(nodes: list[Node]) -> None:
    one, other = nodes[0], nodes[1]
    to = ("NODE", other.node_id)
    migrate = ("MIGRATESLOTS", "SLOTSRANGE")
    cases: list[tuple[tuple[str | int, ...], str]] = [
        ((*migrate, 0, 1, "NODE", "x"), "ERR Invalid node name: x"),
        ((*migrate, 0, 1, "NODE", "f" * 40), f"ERR Unknown node name: {'f' * 40}"),
        ((*migrate, 0, 1, "NODE", one.node_id), "ERR Target node can not be this node."),
        ((*migrate, 0, 1), "ERR syntax error"),
        ((*migrate, *to), "ERR No slot ranges specified"),
        ((*migrate, 0, *to), "ERR Invalid or out of range slot"),
        ((*migrate, 0, 16_384, *to), "ERR Invalid or out of range slot"),
        ((*migrate, 2, 1, *to), "ERR Start slot number 2 is greater than end slot number 1."),
        (
            (*migrate, 0, 5, 5, 6, *to),
            "ERR Slot range 5-6 overlaps with previous range 0-5.",
        ),
        ((*migrate, 0, 16_383, *to), "ERR Requested slots span multiple shards"),
        ((*migrate, 16_383, 16_383, *to), "ERR Slots are not served by this node."),
        (
            (*migrate, 0, 5, *to, "SLOTSRANGE", 5, 6, *to),
            "ERR Slot ranges in migrations overlap",
        ),
        (("CANCELSLOTMIGRATIONS", "ALL"), "ERR No migrations ongoing"),
        (("CANCELSLOTMIGRATIONS", "SOME"), "ERR syntax error"),
        (("SYNCSLOTS", "PREPARE"), "ERR No such slot migration job"),
        (("SYNCSLOTS", "KEYS"), "ERR No such slot migration job"),
        (("SYNCSLOTS", "NONSENSE"), "ERR syntax error"),
    ]
    for args, text in cases:
        assert cluster_command_error(one, *args) == text, args
    one.call("CLUSTER", "SETSLOT", 3, "MIGRATING", other.node_id)
    assert (
        cluster_command_error(one, *migrate, 0, 1, *to) == "ERR Slots are being manually migrated"
    )
    one.call("CLUSTER", "SETSLOT", 3, "STABLE")


@pytest.mark.slow
def test_slot_migration_authenticates_with_masterauth(nodes: list[Node]) -> None:
    for node in nodes:
        node.call("CONFIG", "SET", "requirepass", "secret", "masterauth", "secret")
    nodes[0].call("SET", "{06S}x", 1)
    assert nodes[0].call_int("CLUSTER", "KEYSLOT", "{06S}x") == 0
    migrate_slot_range(nodes[0], nodes[1], 0, 99)
    nodes[1].call("CONFIG", "SET", "masterauth", "wrong")
    start_slot_migration(nodes[1], nodes[0], 0, 99)
    job = wait_for_migration_end(nodes[1])
    assert job["state"] == "failed"
    assert "WRONGPASS" in str(job["message"])
    assert nodes[1].call("GET", "{06S}x") == b"1"


@pytest.mark.parametrize("in_transaction", [False, True])
def test_migrate_deletes_key_only_after_target_accepts_it(
    nodes: list[Node], in_transaction: bool
) -> None:
    source, target = nodes

    def migrate(port: int, timeout_ms: int = LONG_NODE_TIMEOUT_MS) -> bytes:
        args = ("MIGRATE", "127.0.0.1", port, KEY, 0, timeout_ms)
        with client_of(source) as client:
            if not in_transaction:
                return client.call(*args).text
            assert [client.call("MULTI"), client.call(*args)] == [simple("OK"), simple("QUEUED")]
            return client.call("EXEC").items[0].text

    source.call("SET", KEY, "value")
    with socket.socket() as unresponsive_target:
        unresponsive_target.bind(("127.0.0.1", 0))
        # First it refuses connections, then it is silent.
        assert migrate(unresponsive_target.getsockname()[1], 50).startswith(b"IOERR")
        unresponsive_target.listen()
        assert migrate(unresponsive_target.getsockname()[1], 50).startswith(b"IOERR")
    assert migrate(target.port).startswith(b"ERR Target instance replied with error: MOVED 0")
    assert source.call("GET", KEY) == b"value"
    target.call("CLUSTER", "SETSLOT", 0, "IMPORTING", source.node_id)
    assert migrate(target.port) == b"OK"
    assert [node.call_int("DBSIZE") for node in nodes] == [0, 1]


def test_ts_queryindex_queries_all_shards_and_fails_if_one_is_down(nodes: list[Node]) -> None:
    keys = [b"b", b"a"]
    for node, key in zip(nodes, keys, strict=True):
        node.call("TS.ADD", key, 5, 1, "LABELS", "kind", "heat")
    for node in nodes:
        assert node.call("TS.QUERYINDEX", "kind=heat") == sorted(keys)
    # A partial result would be mistaken for a complete one.
    nodes[1].kill()
    with pytest.raises(CallError, match=rf"did not reply.*from {nodes[1].address}"):
        nodes[0].call("TS.QUERYINDEX", "kind=heat")


@pytest.mark.parametrize("command", ["MIGRATE", "TS.QUERYINDEX"])
def test_stopped_node_closes_its_cached_connections_to_other_nodes(
    nodes: list[Node], command: str
) -> None:
    source, target = nodes
    if command == "MIGRATE":
        source.call("SET", KEY, "value")
        target.call("CLUSTER", "SETSLOT", 0, "IMPORTING", source.node_id)
        source.call(command, "127.0.0.1", target.port, KEY, 0, LONG_NODE_TIMEOUT_MS)
    else:
        source.call(command, "kind=heat")
    source.kill()
    wait_for(lambda: target.info("clients")["connected_clients"] == "1")
