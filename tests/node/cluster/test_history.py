"""Tests for a cluster node's data history: loading it, offering it to replicas, and when the data
may change.
"""

from random import Random

import pytest

from clustrio.gossip.model.failover_state import Phase
from clustrio.gossip.model.nodes_conf import StoredCluster, StoredNode
from clustrio.gossip.model.state import ALL_SLOTS, mask_to_bitmap
from clustrio.gossip.protocol.extensions import encode_extension
from clustrio.gossip.protocol.messages import HistoryTipExtension, NodeFlag
from clustrio.node.cluster.cluster import Cluster
from clustrio.node.persistence.stored_history import HistoryRecord, parse_history_record
from clustrio.node.replication.lineage import PrimaryHistoryReply, parse_primary_history_reply
from clustrio.node.replication.replica import FullResync, LinkError, LinkState, PartialResync
from clustrio.slots.hashing import key_slot
from clustrio.slots.history import (
    BRANCH_TIPS_MAX,
    PRIMARY_START_COUNT_MAX,
    UNFINISHED_BRANCH_OFFSET,
    BranchTip,
    history_up_to,
    includes_all_writes,
)

from ...support.clustered_node import SilentBus, node_serving_slots
from ...support.histories import LONGEST_RECORD, REPLID, handshake_with_history_reply
from ...support.memory_node import START_MS, Failure, MemoryNode

OWN_ID = "a" * 40
PEER_ID = "b" * 40
SHARD_ID = "c" * 40
STORED_RECORD = HistoryRecord(SHARD_ID, 100, (BranchTip(3, 1, UNFINISHED_BRANCH_OFFSET, "e" * 16),))


def restarted_primary(
    *entries: list[bytes], is_alone: bool = False, epoch: int = 3, starts: str = "1"
) -> tuple[MemoryNode, Cluster]:
    """Return a primary that has loaded a key.

    A silent peer is its replica, unless `is_alone`.
    """
    own_slots = mask_to_bitmap(ALL_SLOTS)
    flags = NodeFlag.MYSELF | NodeFlag.PRIMARY
    role = (NodeFlag.PRIMARY, None) if is_alone else (NodeFlag.REPLICA, OWN_ID)
    nodes = (
        StoredNode(
            OWN_ID, "127.0.0.1", 1, 2, flags, config_epoch=epoch, slots=own_slots, shard_id=SHARD_ID
        ),
        StoredNode(PEER_ID, "127.0.0.1", 3, 4, *role),
    )
    node = MemoryNode(cluster_enabled="yes", cluster_node_timeout=1_000)
    stored = StoredCluster(nodes, epoch, 0, extra_vars=(("history-starts", starts),))
    cluster = node.machine.enable_cluster_mode(SilentBus(), stored)
    node.machine.keyspace.database(0).set(b"key", b"value")
    node.machine.persistence.loaded_history_reader.on_aof_entries(entries)
    cluster.history.restore()
    return node, cluster


def history_entry(record: HistoryRecord) -> list[bytes]:
    return [record.encode_aof_line().rstrip()]


def tick(node: MemoryNode, cluster: Cluster) -> Phase:
    node.advance(100)
    node.clock.monotonic_ms += 100
    cluster.tick()
    node.tick()
    return cluster.core.state.availability.phase


def tick_until_serving(node: MemoryNode, cluster: Cluster) -> None:
    assert any(tick(node, cluster) is Phase.SERVING for _ in range(100))


def check_history_can_be_stored_and_sent(node: MemoryNode, cluster: Cluster) -> None:
    record = node.machine.replication.lineage.history_record
    tip = cluster.history_tip()
    assert len(record.encode_aof_line()) < 1_024
    assert parse_history_record(record.encode()) == record
    assert tip is not None
    assert encode_extension(HistoryTipExtension(tip, False))


# --- loading --------------------------------------------------------------------------------------


def test_first_write_after_restart_starts_history_branch_in_later_term() -> None:
    node, cluster = restarted_primary(history_entry(STORED_RECORD))
    tick_until_serving(node, cluster)
    assert cluster.history_tip() == STORED_RECORD.history_to_last_write[-1]
    assert node.call("SET", "key", "new") == "OK"
    old, new = node.machine.replication.lineage.history
    assert (old, new[:2]) == (STORED_RECORD.history_to_last_write[-1], (3, 2))


@pytest.mark.parametrize(
    "entries",
    [
        pytest.param([], id="no history"),
        pytest.param([history_entry(STORED_RECORD), [b"DEL", b"other"]], id="appended command"),
        pytest.param(
            [history_entry(STORED_RECORD), [b"#HISTORY:?"], [b"#WRITES:100"]], id="corrupt line"
        ),
    ],
)
def test_loaded_data_of_unknown_origin_is_not_covered_by_stored_history(
    entries: list[list[bytes]],
) -> None:
    node, _ = restarted_primary(*entries)
    assert not includes_all_writes(STORED_RECORD.lineage, node.machine.replication.lineage.history)


def test_history_loaded_from_another_shard_gets_lowest_rank() -> None:
    _, cluster = restarted_primary(history_entry(STORED_RECORD._replace(shard_id="d" * 40)))
    tip = cluster.history_tip()
    assert tip is not None
    assert tip[:3] == (0, 0, 1)


EXTREME_RECORDS = {
    "longest": LONGEST_RECORD._replace(shard_id=SHARD_ID, last_write_offset=10**17),
    "no lineage": STORED_RECORD._replace(lineage=()),
    "no write": STORED_RECORD._replace(last_write_offset=0),
    "offset after the last tip": STORED_RECORD._replace(lineage=(BranchTip(3, 1, 5, "e" * 16),)),
    "repeated branch": STORED_RECORD._replace(
        lineage=tuple(
            BranchTip(UNFINISHED_BRANCH_OFFSET - n, PRIMARY_START_COUNT_MAX, n + 1, "0" * 16)
            for n in range(BRANCH_TIPS_MAX)
        )
    ),
}


@pytest.mark.parametrize("name", EXTREME_RECORDS)
def test_loading_extreme_history_record_leaves_valid_history(name: str) -> None:
    entries = history_entry(EXTREME_RECORDS[name]), [b"DEL", b"other"]
    node, cluster = restarted_primary(*entries, epoch=UNFINISHED_BRANCH_OFFSET, starts="9" * 30)
    check_history_can_be_stored_and_sent(node, cluster)
    tick_until_serving(node, cluster)
    assert node.call("SET", "key", "new") == "OK"
    check_history_can_be_stored_and_sent(node, cluster)


# --- REPLCONF history -----------------------------------------------------------------------------


def request_history_offer(node: MemoryNode, resume: bytes) -> PrimaryHistoryReply:
    offer = parse_primary_history_reply(node.call("REPLCONF", "history", resume).encode())
    assert offer is not None
    return offer


def test_replconf_history_fails_until_restarted_primary_is_serving() -> None:
    node, cluster = restarted_primary(history_entry(STORED_RECORD))
    assert node.call("REPLCONF", "history", "?:-1").startswith("NOMASTERLINK")
    tick_until_serving(node, cluster)
    replication = node.machine.replication
    offer = request_history_offer(node, b"?:-1")
    assert offer == (replication.ids.replid, 101, replication.lineage.history_record)
    assert offer.is_branch_start_history(STORED_RECORD.history_to_last_write)


def test_no_full_sync_skip_offered_if_replica_can_resume_or_backlog_is_short() -> None:
    node, cluster = restarted_primary(history_entry(STORED_RECORD))
    tick_until_serving(node, cluster)
    assert (
        request_history_offer(
            node, node.machine.replication.ids.replid + b":101"
        ).branch_start_offset
        == 0
    )
    assert node.call("CONFIG", "SET", "repl-backlog-size", 16_384) == "OK"
    for _ in range(10):
        assert node.call("SET", "key", bytes(16_384)) == "OK"
    assert request_history_offer(node, b"?:-1").branch_start_offset == 0


def test_no_full_sync_skip_offered_if_writes_bypassed_replication_stream() -> None:
    node = node_serving_slots([key_slot(b"key")])
    assert node.call("SET", "key", "value") == "OK"
    assert request_history_offer(node, b"?:-1").branch_start_offset == 0


def test_malformed_replconf_history_returns_error_or_valid_offer() -> None:
    node = node_serving_slots([0])
    for value in (b"", b":", b"?", b"?:x", b"?:1:2", b"?:" + b"9" * 5_000):
        assert isinstance(node.call("REPLCONF", "history", value), Failure)
    for value in (
        b":0",
        b"\xff\r\n+OK:1",
        b"?:%d" % UNFINISHED_BRANCH_OFFSET,
        b"?:%d" % -UNFINISHED_BRANCH_OFFSET,
        bytes(9_999) + b":1",
    ):
        assert (
            request_history_offer(node, value).history_record
            == node.machine.replication.lineage.history_record
        )


@pytest.mark.slow
def test_fuzzed_psync_replies_abort_handshake_or_leave_valid_history(seed: int) -> None:
    rng = Random(seed)
    (node, cluster) = restarted_primary(history_entry(STORED_RECORD))
    replication = node.machine.replication
    accepted_count = 0
    numbers = (b"0", b"1", b"101", b"-500", b"9" * 17, b"9" * 19, b"9" * 30, b"9" * 1_500)
    for _ in range(500):
        record = rng.choice((STORED_RECORD, *EXTREME_RECORDS.values()))
        offer = b"+%b %b %b" % (REPLID, rng.choice(numbers), record.encode())
        reply = rng.choice(
            (b"+CONTINUE " + REPLID, b"+FULLRESYNC %b %b" % (REPLID, rng.choice(numbers)))
        )
        replication.replicate_from("127.0.0.1", 3)
        try:
            handshake, _ = handshake_with_history_reply(
                rng.choice((offer, b"-ERR")), replication.lineage.history
            )
            result = handshake.on_line(reply)
        except LinkError:
            continue
        if isinstance(result, FullResync):
            replication.on_full_sync_loaded(result)
        else:
            assert isinstance(result, PartialResync)
            replication.on_partial_resync(result)
        replication.on_link_state(LinkState.CONNECTED)
        replication.on_stream_applied(b"a write", 7)
        check_history_can_be_stored_and_sent(node, cluster)
        replication.become_primary()
        check_history_can_be_stored_and_sent(node, cluster)
        accepted_count += 1
    assert accepted_count > 100


# --- full syncs -----------------------------------------------------------------------------------


@pytest.mark.parametrize(("source_offset", "may_discard"), [(100, True), (99, False)])
def test_full_sync_sets_aside_data_missing_on_source_despite_stale_status(
    source_offset: int, may_discard: bool
) -> None:
    _, cluster = restarted_primary(history_entry(STORED_RECORD))
    guard = cluster.data_guard
    source = history_up_to(STORED_RECORD.lineage, source_offset)
    # The source sent this status before it restarted, when it still had every write of its branch.
    guard.other_primaries_histories = lambda: [STORED_RECORD.lineage]
    assert guard.prepare_to_discard_keys("of a full sync", source=source) == may_discard
    assert guard.is_saving != may_discard


# --- expiration and eviction ----------------------------------------------------------------------


def make_key_deletable(node: MemoryNode, cause: str) -> None:
    if cause == "expiration":
        node.machine.keyspace.database(0).set_expiry(b"key", START_MS + 1)
        node.advance(2)
    else:
        assert node.call("CONFIG", "SET", "maxmemory-policy", "allkeys-lru", "maxmemory", 1) == "OK"


def has_key(node: MemoryNode) -> bool:
    """Give the node every chance to delete the key, and return whether it is still stored."""
    node.tick()
    node.send(("GET", "key"), ("RANDOMKEY",), ("SCAN", 0), ("KEYS", "*"))
    return bool(node.call("DBSIZE"))


@pytest.mark.parametrize("cause", ["expiration", "eviction"])
def test_a_restarted_primary_deletes_no_key_until_it_is_serving(cause: str) -> None:
    node, cluster = restarted_primary(history_entry(STORED_RECORD))
    make_key_deletable(node, cause)
    phase = Phase.STARTING
    seen = set()
    while phase is not Phase.SERVING:
        assert has_key(node), phase
        assert node.clock.now_ms < START_MS + 60_000
        seen.add(phase)
        phase = tick(node, cluster)
    assert seen == {Phase.STARTING, Phase.COMPARING_DATA}
    assert not has_key(node)


@pytest.mark.parametrize("cause", ["expiration", "eviction"])
def test_a_primary_in_a_minority_deletes_no_key_even_after_a_client_pause(cause: str) -> None:
    node, cluster = restarted_primary(history_entry(STORED_RECORD), is_alone=True)
    tick_until_serving(node, cluster)
    assert node.call("CLUSTER", "SETSLOT", 0, "NODE", PEER_ID) == "OK"
    assert any(tick(node, cluster) is Phase.AWAITING_MAJORITY for _ in range(100))
    make_key_deletable(node, cause)
    assert has_key(node)
    assert node.send(("CLIENT", "PAUSE", 1_000, "WRITE"), ("CLIENT", "UNPAUSE")) == ["OK", "OK"]
    assert has_key(node)


def test_primary_without_replicas_reports_an_offset_that_includes_its_writes() -> None:
    """With offset 0, an empty replica would count as caught up in a manual failover."""
    node, cluster = restarted_primary(is_alone=True)
    offset_at_start = cluster.replication_offset()
    node.machine.keyspace.database(0).set(b"key", b"new")
    node.machine.keyspace.database(0).record_change(b"key", "$", b"set")
    assert node.machine.replication.backlog is None
    assert cluster.replication_offset() > offset_at_start
