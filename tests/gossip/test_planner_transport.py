"""Tests for the cluster bus features that planners use: probes and reports of silent nodes."""

import random

from clustrio.gossip.core import GossipCore
from clustrio.gossip.model import commands, inputs, outputs
from clustrio.gossip.model.config import Config
from clustrio.gossip.model.nodes_conf import encode_nodes_conf
from clustrio.gossip.model.outputs import Connect
from clustrio.gossip.protocol.messages import PlanMessage
from clustrio.gossip.protocol.wire import decode_untrusted, encode
from clustrio.slots.history import NO_TIP, BranchTip

from ..support.gossip_world import World, id_of

SILENT_NODE_ID = "a" * 40


class EmptyDataStub:
    def replication_offset(self) -> int:
        return 0

    primary_link_down_or_idle_ms = replication_offset
    current_primary_silence_ms = replication_offset
    total_key_count = replication_offset

    def may_primary_have_other_data(self) -> bool:
        return False

    def history_tip(self) -> BranchTip:
        return NO_TIP

    def connected_replica_ids(self) -> list[str]:
        return []

    def count_keys_in_slot(self, slot: int) -> int:
        return 0

    def has_slot_migration_jobs(self) -> bool:
        return False

    def is_migrating_keys(self) -> bool:
        return False

    def is_mark_new(self, slot: int) -> bool:
        return False

    def is_loaded(self) -> bool:
        return True

    is_ready_for_promotion = is_loaded

    def link_backlog_bytes(self, link_id: int) -> int:
        return 0


def start_gossip_core(seed: int, *, has_planner: bool = True) -> GossipCore:
    config = Config(port=7000, cport=17_000, has_planner=has_planner)
    core = GossipCore(config, random.Random(seed), EmptyDataStub(), 0, check_all=True)
    core.start(0)
    return core


def send_probe_to(other: GossipCore) -> outputs.Outputs:
    prober = start_gossip_core(1)
    (order,) = prober.run_command(commands.ProbeAddress("10.0.0.2", 17_000, b"who?", 1), 0)[
        1
    ].link_actions
    assert isinstance(order, Connect)
    (packet,) = prober.step(inputs.LinkEstablished(order.link_id, "10.0.0.1"), 0).packets_to_send
    message = decode_untrusted(encode(packet.message))
    assert isinstance(message, PlanMessage)
    other.step(inputs.LinkAccepted(-1, "10.0.0.1", "10.0.0.2"), 0)
    result = other.step(inputs.MessageReceived(-1, message), 0)
    assert len(prober.state.nodes) == len(other.state.nodes) == 1
    return result


def test_probe_is_delivered_to_planner_without_adding_sender_to_cluster() -> None:
    (change,) = send_probe_to(start_gossip_core(2)).node_state_changes
    assert isinstance(change, outputs.DeliverPlanMessage)
    assert (change.is_inbound, change.ip, change.payload) == (True, "10.0.0.1", b"who?")
    assert change.sender == start_gossip_core(1).state.myself.node_id


def test_probe_does_not_replace_link_to_member_without_planner() -> None:
    world = World()
    one, other = world.add_one("ab", has_planner=True), world.add_one("c")
    one.run_command_ok(commands.MeetNode(other.ip, other.config.port, other.config.cport))
    world.run(3_000)
    link = one.view_of("c").outbound_link
    one.run_command_ok(commands.ProbeAddress(other.ip, other.config.cport, b"who?", 1))
    world.run(500)
    assert link is not None
    assert one.view_of("c").outbound_link is link


def test_node_without_planner_ignores_probes() -> None:
    result = send_probe_to(start_gossip_core(2, has_planner=False))
    assert (result.node_state_changes, result.packets_to_send, result.link_actions) == ((), (), ())


def test_new_node_records_name_and_slots_of_reported_unreachable_node() -> None:
    core = start_gossip_core(1)
    core.run_command(
        commands.RecordUnresponsiveNode(SILENT_NODE_ID, "cache-3", SILENT_NODE_ID, 4, 0b111), 0
    )
    node = core.state.nodes[SILENT_NODE_ID]
    assert (node.human_nodename, node.slot_mask, core.state.current_epoch) == ("cache-3", 0b111, 4)
    assert b"cache-3" in encode_nodes_conf(core.to_stored_cluster())


def test_silent_node_report_with_invalid_id_name_or_epoch_is_rejected() -> None:
    core = start_gossip_core(1)
    for node_id, name, epoch in (
        ("a b", "n", 1),
        (SILENT_NODE_ID, "a b", 1),
        (SILENT_NODE_ID, "n", 1 << 62),
    ):
        answer, _ = core.run_command(
            commands.RecordUnresponsiveNode(node_id, name, SILENT_NODE_ID, epoch, 1), 0
        )
        assert isinstance(answer, commands.Refused)
    assert len(core.state.nodes) == 1


def test_light_bus_header_is_sent_only_to_nodes_with_planner() -> None:
    """Redis 7 closes any link on which it receives a light header."""
    world = World(through=lambda message: decode_untrusted(encode(message))).form(3)
    a, b, c = world.live_nodes()
    for node in (a, b):
        node.configure(has_planner=True)
    world.run(2_000)
    links = [a.view_of(other.name).inbound_link for other in (b, c)]
    a.run_command_ok(
        commands.SendPlanMessage(tuple(link.link_id for link in links if link), b"news")
    )
    world.run(100)
    sent = {name: message for _, name, message in a.sent if isinstance(message, PlanMessage)}
    assert [len(encode(sent[other.name])) for other in (b, c)] == [33, 2_273]
    (change,) = (each for each in b.changes if isinstance(each, outputs.DeliverPlanMessage))
    assert (change.sender, change.is_inbound, change.payload) == (id_of(a.name), False, b"news")


def test_light_header_message_is_ignored_on_link_with_unidentified_peer() -> None:
    core = start_gossip_core(1)
    message = PlanMessage(None, b"news")
    core.step(inputs.LinkAccepted(-1, "10.0.0.2", "10.0.0.1"), 0)
    (order,) = core.run_command(commands.MeetNode("10.0.0.2", 7_000, 17_000), 0)[1].link_actions
    assert isinstance(order, Connect)
    core.step(inputs.LinkEstablished(order.link_id, "10.0.0.1"), 0)
    for link_id in (-1, order.link_id):
        assert core.step(inputs.MessageReceived(link_id, message), 0).node_state_changes == ()
