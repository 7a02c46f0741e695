"""Packet-by-packet tests of the handover between two ordinary shards with one node each."""

import sys
from collections import Counter

import pytest

from clustrio.gossip.model.commands import SendShardMessage, SetSlotRecord
from clustrio.gossip.model.slot_record import SlotRecord
from clustrio.gossip.protocol.messages import ShardMessage
from clustrio.node.cluster.moving_slots import HANDOVER_MESSAGE_PREFIX
from clustrio.node.core import IS_COMPILED
from clustrio.node.migration.atomic.jobs import JobState, MigrationDirection

from ....support.memory_node import info
from ....support.migration_pair import (
    ClusteredNode,
    MigrationPair,
    add_migrating_keys,
    migrating_key,
    pair_with_keys_sent,
)

KEY = migrating_key(3)


@pytest.fixture
def pair() -> MigrationPair:
    """Return a pair whose source has released the slots, and no longer holds requests."""
    pair = pair_with_keys_sent()
    pair.release()
    pair.a.migration.release_export_resources(pair.job)
    return pair


def serving_nodes(pair: MigrationPair) -> list[ClusteredNode]:
    return [node for node in (pair.a, pair.b) if node.call("GET", KEY) == b"3"]


def stores_keys(node: ClusteredNode) -> bool:
    return bool(node.machine.keyspace.count_keys_in_slot(0))


def forge(pair: MigrationPair, sender: ClusteredNode, text: str) -> None:
    """Deliver a handover message instead of the packets that are in flight."""
    pair.a.bus.packets.clear()
    text = text.format(name=pair.job.name, shard=pair.job.target_shard_id, other="f" * 40)
    receiver = pair.b if sender is pair.a else pair.a
    sender.cluster.run_command(
        SendShardMessage(receiver.id, HANDOVER_MESSAGE_PREFIX + text.encode())
    )
    pair.exchange_packets()


def test_source_redirects_after_claim_but_keeps_keys_until_commit(pair: MigrationPair) -> None:
    job = pair.b.last_job(MigrationDirection.IMPORT)
    steps = []
    for _ in range(3):
        pair.deliver_packets_of(pair.a)
        pair.deliver_packets_of(pair.b)
        error_code = pair.a.call("GET", KEY).split()[0]
        steps.append((job.state, serving_nodes(pair), error_code, stores_keys(pair.a)))
    assert steps == [
        (JobState.ACCEPTED, [], "CLUSTERDOWN", True),
        (JobState.CLAIMED, [pair.b], "MOVED", True),
        (JobState.SUCCESS, [pair.b], "MOVED", False),
    ]


@pytest.mark.slow
@pytest.mark.skipif(not IS_COMPILED, reason="the pure-Python store is called for each slot")
def test_handover_makes_no_python_call_for_each_slot_while_clients_wait() -> None:
    pair = MigrationPair()
    add_migrating_keys(pair.a, 10)
    pair.begin(0, 7999)
    pair.send_all_chunks()
    calls: Counter[str] = Counter()
    sys.setprofile(
        lambda frame, event, _: calls.update([frame.f_code.co_qualname] * (event == "call"))
    )
    try:
        pair.hand_over()
    finally:
        sys.setprofile(None)
    assert [name for name, count in calls.items() if count > 1000] == []


def test_repeated_offer_is_accepted_again_if_answer_was_lost(pair: MigrationPair) -> None:
    for sender in pair.a, pair.b, pair.a, pair.b, pair.a:
        pair.deliver_packets_of(sender)
    answer = pair.b.bus.packets.pop().message
    assert isinstance(answer, ShardMessage)
    assert b"accepted" in answer.payload
    pair.a.tick_cluster()
    pair.exchange_packets()
    assert pair.job.state is JobState.SUCCESS


def test_target_that_lost_its_link_declines_and_source_serves_again(pair: MigrationPair) -> None:
    pair.b.machine.clients.disconnect(pair.link.session)
    pair.exchange_packets()
    assert (pair.job.state, serving_nodes(pair)) == (JobState.FAILED, [pair.a])
    forge(pair, pair.a, "offer {name} {shard} 0-99 0")
    assert serving_nodes(pair) == [pair.a]
    assert pair.b.cluster.routing_state.table.owner(0) == pair.a.id


def test_valid_offer_completes_handover(pair: MigrationPair) -> None:
    forge(pair, pair.a, "offer {name} {shard} 0-99 0")
    assert serving_nodes(pair) == [pair.b]


@pytest.mark.parametrize(
    "text",
    [
        "",
        "\xff",
        "offer",
        "offer  {shard} 0-99 0",
        "offer x {shard} 0-99 0",
        "offer {other} {shard} 0-99 0",
        "offer {name} {other} 0-99 0",
        "offer {name} {shard} 0-100 0",
        "offer {name} {shard} 0-16384 0",
        "offer {name} {shard} 0-99 -1",
        "offer {name} {shard} 0-99 99999999999999999999",
        "offer {name} {shard} 0-99 99",
        "accepted {name}",
    ],
)
def test_invalid_offer_moves_no_slots(pair: MigrationPair, text: str) -> None:
    forge(pair, pair.a, text)
    assert not pair.b.cluster.core.state.slot_record.gains
    assert pair.b not in serving_nodes(pair)
    assert stores_keys(pair.a)


def test_offer_fails_import_that_has_not_been_prepared() -> None:
    pair = pair_with_keys_sent()
    pair.job.target_shard_id = pair.b.cluster.core.state.myself.shard_id
    forge(pair, pair.a, "offer {name} {shard} 0-99 0")
    assert pair.b.last_job(MigrationDirection.IMPORT).state is JobState.FAILED
    assert serving_nodes(pair) == [pair.a]


def test_incoming_slots_without_a_job_are_only_dropped_after_a_poll() -> None:
    """A predecessor may have claimed them, in which case this is the last copy of their keys."""
    pair = MigrationPair()
    state = pair.b.cluster.core.state
    pair.b.cluster.run_command(SetSlotRecord(SlotRecord(incoming_slots=1)))
    pair.b.tick_cluster()
    assert state.slot_record.incoming_slots == 1
    pair.exchange_packets()
    assert not state.slot_record.is_unfinished


@pytest.mark.parametrize("text", ["accepted", "accepted {other}", "declined {other}", "ok {name}"])
def test_invalid_answer_does_not_end_release(pair: MigrationPair, text: str) -> None:
    forge(pair, pair.b, text)
    assert (pair.job.state, serving_nodes(pair)) == (JobState.GRANTED, [])


def test_answer_from_another_shard_does_not_end_release(pair: MigrationPair) -> None:
    pair.a.cluster.core.state.nodes[pair.b.id].shard_id = "f" * 40
    forge(pair, pair.b, "accepted {name}")
    assert pair.job.state is JobState.GRANTED


def test_info_reports_slots_and_wait_of_stalled_handover(pair: MigrationPair) -> None:
    pair.a.tick_cluster(1000)
    source, target = info(pair.a, "cluster"), info(pair.b, "cluster")
    assert pair.b.id in source["cluster_migration_wait"]
    assert source["cluster_migration_slots"] == target["cluster_migration_slots"] == "0-99"
    assert source["cluster_migration_closed_slots"] == "0-99"
    assert "cluster_migration_closed_slots" not in target
    pair.exchange_packets()
    for node in pair.a, pair.b:
        assert b"cluster_migration" not in node.call("INFO", "cluster")
