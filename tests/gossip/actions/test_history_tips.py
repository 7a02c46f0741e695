"""The nodes of a shard report their newest tips to each other, and to no other node."""

import pytest
from attrs import evolve

from clustrio.gossip.actions.packets import broadcast_pong
from clustrio.gossip.protocol.extensions import ExtensionType
from clustrio.gossip.protocol.messages import (
    HistoryTipExtension,
    Message,
    MessageFlag,
    Ping,
    Pong,
    UnknownExtension,
)
from clustrio.gossip.protocol.wire import BadPacket, BadPacketReason, decode_untrusted, encode
from clustrio.slots.history import (
    NO_TIP,
    PRIMARY_START_COUNT_MAX,
    UNFINISHED_BRANCH_OFFSET,
    BranchTip,
)

from ...support.gossip_world import SimNode, World, header

#: The body of the extension for `BranchTip(1, 2, 3, "0123456789abcdef")` from a connected replica.
HISTORY_TIP_BODY = bytes.fromhex(
    "0000000000000001 00000002 0000000000000003 0123456789abcdef 01 000000"
)


def round_trip_extension(extension: HistoryTipExtension | UnknownExtension) -> object:
    ping = Ping(header("A", message_flags=MessageFlag.EXT_DATA), (), (extension,))
    decoded = decode_untrusted(encode(ping))
    assert isinstance(decoded, Ping)
    (found,) = decoded.extensions
    return found


@pytest.mark.parametrize(
    "report",
    [
        HistoryTipExtension(NO_TIP, False),
        HistoryTipExtension(
            BranchTip(
                UNFINISHED_BRANCH_OFFSET,
                PRIMARY_START_COUNT_MAX,
                UNFINISHED_BRANCH_OFFSET,
                "f" * 16,
            ),
            True,
        ),
    ],
)
def test_history_tip_extension_round_trips_through_wire_format(report: HistoryTipExtension) -> None:
    assert round_trip_extension(report) == report


@pytest.mark.parametrize("more", [b"", b"12345678"])
def test_history_tip_extension_has_fixed_layout_and_ignores_trailing_bytes(more: bytes) -> None:
    found = round_trip_extension(UnknownExtension(0x4348, HISTORY_TIP_BODY + more))
    assert found == HistoryTipExtension(BranchTip(1, 2, 3, "0123456789abcdef"), True)


@pytest.mark.parametrize("size", range(0, len(HISTORY_TIP_BODY), 8))
def test_truncated_history_tip_extension_is_rejected(size: int) -> None:
    with pytest.raises(BadPacket) as caught:
        round_trip_extension(UnknownExtension(ExtensionType.HISTORY_TIP, HISTORY_TIP_BODY[:size]))
    assert caught.value.reason is BadPacketReason.EXTENSION_TOO_SHORT


def has_history_tip(message: Message) -> bool:
    extensions = message.extensions if isinstance(message, Ping | Pong) else ()
    return any(isinstance(each, HistoryTipExtension) for each in extensions)


def receivers_of_tips(sim: SimNode) -> set[str]:
    """Return the nodes that get a tip, which must be the same for broadcasts and other packets."""
    turn = sim.core._start_turn(sim.world.queue.now)
    broadcast_pong(turn)
    links = {
        node.outbound_link.link_id: node
        for node in sim.core.state.other_members()
        if node.outbound_link
    }
    sends = sim.core._finish_turn(turn).packets_to_send
    receivers = {
        links[send.link_id].node_id[0].upper() for send in sends if has_history_tip(send.message)
    }
    assert receivers == {name for _, name, message in sim.sent if has_history_tip(message)}
    return receivers


@pytest.mark.slow
def test_history_tip_extension_is_sent_only_within_shard() -> None:
    world = World().cluster(2, 2)
    for sim in world.sims.values():
        sim.sent.clear()
    world.run(2_000)
    assert receivers_of_tips(world.sims["A"]) == {"C", "E"}
    assert receivers_of_tips(world.sims["D"]) == {"B", "F"}


def test_history_tip_extension_is_not_sent_to_node_without_history_flag() -> None:
    """Redis would log a warning for every unknown extension."""

    def without_flag_from_b(message: Message) -> Message:
        if message.header is None or not message.header.sender.startswith("b"):
            return message
        flags = message.header.message_flags & ~MessageFlag.SUPPORTS_DATA_HISTORY
        return evolve(message, header=evolve(message.header, message_flags=flags))

    world = World(through=without_flag_from_b).cluster(1, 2)
    assert receivers_of_tips(world.sims["A"]) == {"C"}


def test_reported_history_tip_is_marked_stale_while_sender_is_loading() -> None:
    world = World().cluster(1, 1)
    primary = world.sims["A"]
    replica = world.sims["B"]
    primary.own_offset = 7
    world.run(2_000)
    report = replica.view_of("A").data_report
    assert report is not None
    assert (report.history_tip, report.is_current) == (primary.history_tip(), True)
    primary.is_loading = True
    world.run(2_000)
    later = replica.view_of("A").data_report
    assert later is not None
    assert (later.history_tip, later.is_current) == (report.history_tip, False)
