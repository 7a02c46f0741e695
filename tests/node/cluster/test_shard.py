"""Tests for a durable shard whose only member is an in-memory node."""

import pytest

from clustrio.gossip.model.nodes_conf import StoredCluster, decode_nodes_conf, encode_nodes_conf
from clustrio.node.dispatch.registry import Flag, declared_commands, walk_specs
from clustrio.node.durable.driver import SHARD_RECORD_PREFIX
from clustrio.node.durable.raft.encoding import encode_shard_config
from clustrio.node.durable.raft.membership_changes import AddShardSlots
from clustrio.node.durable.raft.messages import (
    AttachReply,
    AttachRequest,
    Heartbeat,
    HigherTerm,
    Vote,
)
from clustrio.node.durable.raft.records import ConfigEntry, ConfigVersion, ShardConfig
from clustrio.node.durable.raft.wire import encode_message
from clustrio.node.durable.shard import Shard
from clustrio.node.durable.storage import (
    parse_shard_history,
    parse_shard_record,
    serialize_shard_record,
)
from clustrio.node.persistence.aof_positions import PositionReader
from clustrio.node.persistence.status import AofState

from ...support.clustered_node import SilentBus
from ...support.memory_node import MemoryNode, MemoryProcess


def start_durable_node(
    hard_state: StoredCluster | None = None, appendfsync: str = "everysec"
) -> tuple[MemoryNode, Shard]:
    node = MemoryNode(
        cluster_enabled="yes", cluster_durable="yes", appendonly="yes", appendfsync=appendfsync
    )
    cluster = node.machine.enable_cluster_mode(SilentBus(), hard_state)
    cluster.durable_shard.start()
    return node, cluster.durable_shard


def test_aof_position_is_flushed_before_nodes_conf_records_durable_mode() -> None:
    """Otherwise, a crash in between would truncate the writes from before durable mode was
    enabled.
    """
    node = MemoryNode(cluster_enabled="yes", cluster_durable="yes", appendonly="yes")
    bus = SilentBus()
    shard = node.machine.enable_cluster_mode(bus, None).durable_shard
    written: list[bool] = []

    def flush_aof() -> None:
        is_witness_acked = any("durable" in name for name, _ in bus.saved[-1][0].extra_vars)
        written.append(shard.applied_position() is not None and not is_witness_acked)

    node.files.flush_aof = flush_aof
    shard.start()
    assert written[0]
    assert any("durable" in name for name, _ in bus.saved[-1][0].extra_vars)


def advance(node: MemoryNode, milliseconds: int) -> None:
    cluster = node.machine.cluster
    assert cluster is not None
    for _ in range(milliseconds // 100):
        node.machine.clock.now_ms += 100
        node.machine.clock.monotonic_ms += 100
        cluster.tick()
        cluster.durable_shard.tick()
        cluster.shard_members.on_tick()


@pytest.fixture
def node() -> MemoryNode:
    """Return a node that has just founded its shard, but hasn't written any of it to a file yet."""
    node, shard = start_durable_node()
    assert not shard.may_serve()
    assert node.call("CLUSTER", "ADDSLOTSRANGE", 0, 16_383) == "OK"
    advance(node, 10_000)
    assert shard.is_primary
    return node


def shard_of(node: MemoryNode) -> Shard:
    cluster = node.machine.cluster
    assert cluster is not None
    return cluster.durable_shard


def test_new_durable_primary_holds_replies_until_its_term_is_committed(node: MemoryNode) -> None:
    shard = shard_of(node)
    offset = node.machine.replication.offset
    assert shard.end_pass() == (offset, offset)
    shard.on_aof_written(offset)
    assert shard.end_pass() == (offset, 0)


def test_durable_primary_is_ready_once_its_term_is_committed(node: MemoryNode) -> None:
    shard = shard_of(node)
    assert "is not committing writes" in str(shard.not_ready_reason())
    shard.on_aof_written(node.machine.replication.offset)
    assert shard.not_ready_reason() is None
    assert "not a member" in str(start_durable_node()[1].not_ready_reason())


def test_requests_and_health_checks_agree_after_a_stall_between_ticks(node: MemoryNode) -> None:
    shard = shard_of(node)
    cluster = node.machine.cluster
    assert cluster is not None

    def health() -> tuple[bool, bool, bool]:
        is_ok = b"cluster_state:ok" in node.call("CLUSTER", "INFO")
        return node.call("GET", "key") is None, is_ok, shard.not_ready_reason() is None

    shard.on_aof_written(node.machine.replication.offset)
    assert node.call("SET", "other", 1) == "OK"
    shard.tick()
    node.machine.clock.monotonic_ms += node.machine.config.cluster_node_timeout + 1
    cluster.update_health()  # As when the state of the bus changes.
    shard.on_aof_written(node.machine.replication.offset)
    assert health() == (False, False, False)
    shard.tick()
    assert health() == (True, True, True)


def test_promised_term_survives_disabling_and_reenabling_durable_mode(node: MemoryNode) -> None:
    shard = shard_of(node)
    term = shard.promised_term
    assert node.call("CONFIG", "SET", "cluster-durable", "no") == "OK"
    shard.on_aof_written(node.machine.replication.offset)
    advance(node, 200)
    assert (shard.is_durable_mode_on, node.call("SET", "key", "value")) == (False, "OK")
    node.machine.persistence.aof_state = AofState.ON
    assert node.call("CONFIG", "SET", "cluster-durable", "yes") == "OK"
    assert shard.promised_term == term
    advance(node, 200)
    assert shard.is_primary
    assert shard.promised_term > term


def test_durable_shard_rejects_setslot_delslots_flushslots_and_reset(node: MemoryNode) -> None:
    my_id = node.call("CLUSTER", "MYID")
    for args in (
        ("SETSLOT", 1, "MIGRATING", my_id),
        ("DELSLOTS", 1),
        ("FLUSHSLOTS",),
        ("RESET",),
    ):
        assert "durable" in node.call("CLUSTER", *args), args


def test_durable_primary_rejects_psync_and_attach_from_unknown_replica(node: MemoryNode) -> None:
    unknown_replica = node.connect()
    assert "cluster-durable yes" in unknown_replica.call("PSYNC", "?", -1)
    assert "Invalid REPLCONF attach" in unknown_replica.call(
        "REPLCONF", "attach", "x attach 1.2.3 -"
    )
    assert "NOMASTERLINK" in unknown_replica.call("REPLCONF", "attach", f"{'a' * 40} attach 9 -")


def test_durable_ack_counts_only_on_replicas_current_connection(node: MemoryNode) -> None:
    member = shard_of(node).member
    assert member is not None
    assert member.state.primary_state is not None
    term = member.state.term
    followers = member.state.primary_state.followers
    old = node.connect()
    link = node.connect()
    assert link.call("ACK", term, 5).startswith("ERR unknown command")
    for each in (old, link):
        each.call("REPLCONF", "attach", f"other attach {term} -")
    assert link.send(("ACK", term, 7), ("ACK", term + 1, 9), ("ACK", term, "x")) == []
    assert old.send(("ACK", term, 8)) == []
    assert followers["other"].match_offset == 7


def test_durable_member_that_lost_its_log_does_not_found_new_shard(node: MemoryNode) -> None:
    shard_of(node).on_aof_written(node.machine.replication.offset)
    cluster = node.machine.cluster
    assert cluster is not None
    hard_state = decode_nodes_conf(encode_nodes_conf(cluster.core.to_stored_cluster()))
    restarted_node, shard = start_durable_node(hard_state)
    assert isinstance(restarted_node.machine.persistence.aof_position_reader, PositionReader | None)
    advance(restarted_node, 10_000)
    assert (shard.is_primary, shard.may_serve()) == (False, False)


def test_durable_node_recreates_shard_after_crash_before_first_record(
    node: MemoryNode,
) -> None:
    cluster = node.machine.cluster
    assert cluster is not None
    restarted_node, shard = start_durable_node(
        decode_nodes_conf(encode_nodes_conf(cluster.core.to_stored_cluster()))
    )
    advance(restarted_node, 10_000)
    assert shard.is_primary


def test_durable_node_saves_boot_id_once_appendfsync_is_not_always(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Otherwise, a member would vote although the end of its log is missing."""
    monkeypatch.setattr(MemoryProcess, "boot_id", "this-boot")
    node, _ = start_durable_node(appendfsync="always")
    cluster = node.machine.cluster
    assert cluster is not None
    assert dict(cluster.core.to_stored_cluster().extra_vars)["durable-boot"] == "-"
    assert node.call("CONFIG", "SET", "appendfsync", "everysec") == "OK"
    assert dict(cluster.core.to_stored_cluster().extra_vars)["durable-boot"] == "this-boot"


def test_durable_node_rejects_debug_loadaof() -> None:
    """Otherwise, a hole in the AOF would make it save the term that it had at startup."""
    node = MemoryNode(
        cluster_enabled="yes", cluster_durable="yes", appendonly="yes", enable_debug_command="yes"
    )
    node.machine.enable_cluster_mode(SilentBus(), None).durable_shard.start()
    node.files.reload_aof = lambda: True
    assert node.call("DEBUG", "LOADAOF").startswith("ERR DEBUG LOADAOF is not allowed")


def test_durable_member_ignores_out_of_range_values_in_bus_messages(node: MemoryNode) -> None:
    shard = shard_of(node)
    other = "b" * 40
    assert shard.member is not None
    shard.on_aof_written(node.machine.replication.offset)
    state = shard.member.state
    term = shard.promised_term + 1
    for message in (Vote(0, (1 << 63) - 1), Heartbeat(term, 1), AttachReply(term, 1, 1)):
        shard.bus.receive(other, f"{shard.shard_id} {encode_message(message)}".encode())
    assert (state.highest_seen_term, state.primary_id, state.is_attached_to_primary) == (
        0,
        other,
        False,
    )


def test_new_aof_starts_with_shard_records_received_after_full_sync(node: MemoryNode) -> None:
    """Writing the first AOF after a full sync can fail, and then another AOF replaces it."""
    shard = shard_of(node)
    (record,) = shard.serialized_records()
    shard.driver.begin_full_sync((), 0)
    args = encode_shard_config(parse_shard_record(record).config)
    shard.on_shard_record([*SHARD_RECORD_PREFIX, b"70", *(word.encode() for word in args)])
    (note,) = shard.serialized_records()
    assert parse_shard_record(note).start_offset == 70


def test_deposed_durable_primary_rejects_all_data_commands(node: MemoryNode) -> None:
    """Its data may contain writes that will be rolled back, and is missing its successor's
    writes.
    """
    shard = shard_of(node)
    assert node.call("CONFIG", "SET", "cluster-allow-reads-when-down", "yes") == "OK"
    assert node.call("SET", "n", "uncommitted") == "OK"
    queued = node.connect()
    assert queued.send(("MULTI",), ("KEYS", "*")) == ["OK", "QUEUED"]
    shard.handle_message("b" * 40, HigherTerm(shard.promised_term + 1))
    assert not shard.is_primary
    assert queued.call("EXEC").startswith("CLUSTERDOWN")
    for spec in walk_specs(declared_commands()):
        if spec.accesses_data and Flag.PUBSUB not in spec.flags and spec.name != "EXEC":
            args = spec.full_name.split("|")
            args += ["n"] * (abs(spec.arity) - len(args))
            assert node.call(*args).startswith(("CLUSTERDOWN", "READONLY")), args
    assert node.send(("MULTI",), ("PING",), ("EXEC",))[-1] == ["PONG"]
    assert node.call("SPUBLISH", "news", "x") == 0


def test_durable_node_that_never_joined_shard_allows_dbsize() -> None:
    node, _ = start_durable_node()
    assert node.call("DBSIZE") == 0


def test_new_aof_keeps_only_latest_shard_records(node: MemoryNode) -> None:
    shard = shard_of(node)
    for _ in range(5):
        shard.on_aof_written(node.machine.replication.offset)
        assert shard.driver.change_membership(AddShardSlots(1)) is None
    assert len(shard.serialized_records()) == 2  # The last one isn't in the AOF yet.
    shard.on_aof_written(node.machine.replication.offset)
    (entry,) = parse_shard_history(shard.serialized_records(), node.machine.replication.offset)
    assert entry.config == shard.latest_shard_record


def test_loading_skips_duplicate_shard_records_and_those_of_former_shard() -> None:
    former, first, second, third = (
        ConfigEntry(begin, begin + 5, ShardConfig(ConfigVersion(1, number), ("a",), 1))
        for begin, number in ((50, 7), (10, 1), (20, 2), (30, 3))
    )
    notes = map(serialize_shard_record, (former, first, second, third, second, third))
    assert parse_shard_history(notes, 100) == (first, second, third)


def test_eviction_policy_in_durable_mode_logs_warning(node: MemoryNode) -> None:
    assert node.call("CONFIG", "SET", "maxmemory", "1gb") == "OK"
    assert not any("deletes acknowledged writes" in line for line in node.log.lines)
    assert node.call("CONFIG", "SET", "maxmemory-policy", "allkeys-lru") == "OK"
    assert any("allkeys-lru deletes acknowledged writes" in line for line in node.log.lines)


def test_replconf_primary_id_rejects_id_of_another_node(node: MemoryNode) -> None:
    request = ("attach", f"{'e' * 40} {encode_message(AttachRequest(0, ()))}")
    refusal = node.connect().call("REPLCONF", "primary-id", "f" * 40, *request)
    assert refusal == "ERR This node has a different ID"
    assert node.call("REPLCONF", "primary-id", node.call("CLUSTER", "MYID")) == "OK"


@pytest.mark.parametrize("missing_bytes", [0, 1])
def test_full_sync_marks_member_incomplete_only_if_snapshot_is_behind_log(
    node: MemoryNode, missing_bytes: int
) -> None:
    shard = shard_of(node)
    assert shard.member is not None
    state = shard.member.state
    shard.driver.begin_full_sync(state.config_history, state.log_end - missing_bytes)
    assert state.is_log_incomplete is bool(missing_bytes)
