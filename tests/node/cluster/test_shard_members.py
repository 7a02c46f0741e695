"""Tests for nodes that join and leave durable shards. One node runs in memory, and the test
simulates the others.
"""

from random import Random
from typing import Final

import pytest

from clustrio.gossip.model.state import Link, Node
from clustrio.gossip.protocol.messages import NodeFlag
from clustrio.node.durable.raft import messages
from clustrio.node.durable.raft.core import Member
from clustrio.node.durable.raft.records import (
    ConfigEntry,
    ConfigVersion,
    LogPosition,
    ShardConfig,
    Witness,
)
from clustrio.node.durable.raft.state import HardState
from clustrio.node.durable.raft.wire import BusMessage, WitnessOffered, encode_message
from clustrio.node.persistence.aof_positions import PositionReader
from clustrio.slots.shape import DurableMembership

from ...support.migration_pair import ClusteredNode
from .test_shard import start_durable_node

REPLICA_ID: Final = "a" * 40
WITNESS_ID: Final = "b" * 40
OTHER_ID: Final = "c" * 40


class DurableTestNode(ClusteredNode):
    """A durable node whose simulated peers reply immediately, and whose replicas are always in
    sync.
    """

    def __init__(self) -> None:
        super().__init__(cluster_durable="yes", appendonly="yes", cluster_node_timeout=2000)
        self.shard = self.cluster.durable_shard
        self.members = self.cluster.shard_members
        self.sent: list[BusMessage] = []
        self.shard.bus.send = self._post  # type: ignore[method-assign]
        self.shard.start()
        self.nodes = self.cluster.core.state.nodes
        for node_id in (REPLICA_ID, WITNESS_ID, OTHER_ID):
            node = Node(node_id, NodeFlag.PRIMARY, 0, shard_id=node_id, ip="127.0.0.1", port=1)
            node.outbound_link = Link(0, 0, is_inbound=False, is_up=True)
            self.nodes[node_id] = node

    def _post(self, receiver: str, message: BusMessage, shard_id: str = "") -> None:
        self.sent.append(message)

    def receive_bus_message(self, sender: str, message: BusMessage, shard_id: str = "") -> None:
        text = f"{shard_id or self.shard.shard_id} {encode_message(message)}"
        self.shard.bus.receive(sender, text.encode())

    def attach(self, node_id: str) -> None:
        node = self.nodes[node_id]
        node.flags = NodeFlag.REPLICA
        node.replica_of = self.id
        node.shard_id = self.nodes[self.id].shard_id

    def run(self, duration_ms: int = 1000) -> DurableMembership:
        shard = self.shard
        term = self.shard.promised_term
        for _ in range(duration_ms // 100):
            self.machine.clock.monotonic_ms += 100
            shard.on_aof_written(offset := self.machine.replication.offset)
            for node in self.nodes.values():
                if node.replica_of == self.id:
                    shard.handle_message(
                        node.node_id, messages.HeartbeatReply(term, shard.read_monotonic_ms(), 2000)
                    )
                    shard.handle_message(node.node_id, messages.Ack(term, offset, True))
                elif node.node_id != self.id:
                    self.receive_bus_message(node.node_id, WitnessOffered())
            self.members.on_tick()
        return self.members.membership()


@pytest.fixture
def primary() -> DurableTestNode:
    node = DurableTestNode()
    node.shard.driver.force_takeover(0)
    node.attach(REPLICA_ID)
    assert node.run()[1:4] == ((node.id, REPLICA_ID), WITNESS_ID, ())
    return node


def test_witness_that_becomes_replica_becomes_durable_shard_member(
    primary: DurableTestNode,
) -> None:
    primary.attach(WITNESS_ID)
    assert primary.run()[1:4] == ((primary.id, REPLICA_ID, WITNESS_ID), "", ())


def test_appointing_another_witness_replaces_current_witness(primary: DurableTestNode) -> None:
    primary.members.request_witness(OTHER_ID)
    assert primary.members.is_membership_changing
    assert (primary.run().witness_id, primary.members.is_membership_changing) == (OTHER_ID, False)


def test_released_replica_that_stays_attached_rejoins_shard_after_delay(
    primary: DurableTestNode,
) -> None:
    primary.members.release_member(REPLICA_ID)
    assert (
        primary.members.is_membership_changing,
        primary.members.membership().non_member_replica_ids,
    ) == (True, ())
    assert primary.run()[1:4] == ((primary.id,), "", (REPLICA_ID,))
    assert primary.run(3500)[1:4] == ((primary.id,), "", ())
    assert primary.run(2500)[1:4] == ((primary.id, REPLICA_ID), WITNESS_ID, ())


def test_promised_term_is_tracked_separately_per_shard() -> None:
    """A greater term from another shard would depose its new primary."""
    node = DurableTestNode()
    for primary_id, term, is_accepted in (
        (REPLICA_ID, 7, True),
        (OTHER_ID, 2, True),
        (REPLICA_ID, 6, False),
    ):
        assert node.call("CLUSTER", "REPLICATE", primary_id) == "OK"
        node.receive_bus_message(primary_id, messages.Heartbeat(term, 1), shard_id=primary_id)
        assert isinstance(node.sent[-1], messages.HeartbeatReply) is is_accepted


def test_a_replica_does_not_join_a_shard_whose_id_is_invalid_on_the_bus() -> None:
    node = DurableTestNode()
    assert node.call("CLUSTER", "REPLICATE", OTHER_ID) == "OK"
    node.receive_bus_message(OTHER_ID, messages.Heartbeat(1, 1), shard_id="short")
    assert node.shard.shard_id == ""


def test_a_witness_that_has_become_a_replica_still_votes_as_the_witness() -> None:
    node = DurableTestNode()
    since = ConfigVersion(1, 3)
    assert node.call("CLUSTER", "REPLICATE", OTHER_ID) == "OK"
    node.receive_bus_message(OTHER_ID, messages.Heartbeat(1, 1), shard_id=OTHER_ID)
    node.receive_bus_message(OTHER_ID, messages.WitnessUpdate(1, 1, OTHER_ID, since))
    assert node.sent[-1] == messages.WitnessAck(1, 1)
    node.sent.clear()
    for candidate in (REPLICA_ID, OTHER_ID):
        node.receive_bus_message(candidate, messages.VoteRequest(2, LogPosition(1, 9), since))
    assert node.sent == [messages.Vote(2, 2)]


@pytest.mark.parametrize("shard_id", ["ours", "another"])
def test_a_member_without_its_log_does_not_vote_as_a_witness(shard_id: str) -> None:
    """A witness doesn't compare logs, so it could elect a member that is missing acknowledged
    writes.
    """
    node = DurableTestNode()
    version = ConfigVersion(1, 3)
    node.shard.driver.join_shard(shard_id)
    config = ShardConfig(version, (node.id, REPLICA_ID), 1, witness=Witness(WITNESS_ID, version))
    log = (ConfigEntry(0, 9, config),)
    slots = node.shard.slots
    stale = Member(
        REPLICA_ID, "ours", 2000, Random(1), slots, 0, hard_state=HardState(1), history=log, end=9
    )
    requests = {each.receiver: each.message for each in stale.tick(60_000).messages_to_send}
    node.receive_bus_message(REPLICA_ID, requests[node.id], shard_id="ours")
    assert node.sent == []
    node.receive_bus_message(REPLICA_ID, requests[WITNESS_ID], shard_id="ours")
    assert node.sent == [messages.Vote(0, 0)]


@pytest.mark.slow
@pytest.mark.parametrize("is_founder", [False, True])
def test_restart_ignores_durable_log_of_former_shard(
    monkeypatch: pytest.MonkeyPatch, is_founder: bool
) -> None:
    """The former shard's log has the same terms and offsets as the new shard's, but different
    keys.
    """
    node = DurableTestNode()
    node.shard.driver.force_takeover(0)
    notes = node.shard.serialized_records()
    position = node.shard.applied_position()
    saved_count = len(node.bus.saved)
    assert node.call("CLUSTER", "REPLICATE", OTHER_ID) == "OK"
    if is_founder:
        assert node.call("CLUSTER", "REPLICATE", "NO", "ONE") == "OK"
        node.shard.driver.force_takeover(0)
    else:
        node.receive_bus_message(OTHER_ID, messages.Heartbeat(1, 1), shard_id=OTHER_ID)
    monkeypatch.setattr(PositionReader, "__init__", lambda *_, **__: None)
    monkeypatch.setattr(PositionReader, "shard_records", notes, raising=False)
    monkeypatch.setattr(PositionReader, "last_stream_position", position, raising=False)
    assert start_durable_node(node.bus.saved[saved_count - 1][0])[1].latest_shard_record is not None
    for stored, _ in node.bus.saved[saved_count:]:
        assert start_durable_node(stored)[1].latest_shard_record is None
