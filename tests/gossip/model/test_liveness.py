"""Tests for the pong times that the nodes of a large cluster share through gossip."""

import pytest

from clustrio.gossip.model import state
from clustrio.gossip.model.liveness import (
    RECENT_REPLY_MAX_AGE_S,
    Liveness,
    NodeBitIndex,
    ParsedGossipSection,
    build_gossip_section,
    parse_gossip_section,
)
from clustrio.gossip.protocol.messages import GossipEntry, NodeFlag

from ...support.gossip_world import World

NOW_S = 1_700_000_000


def make_gossip_entry(number: int, second: int, flags: int = NodeFlag.PRIMARY) -> GossipEntry:
    return GossipEntry(f"{number:040x}", 0, second, "10.0.0.9", 6_379, 16_379, flags)


def make_liveness_tracker(count: int) -> Liveness:
    liveness = Liveness()
    for number in range(count):
        liveness.mark_healthy(f"{number:040x}")
    return liveness


def take_fresh_entries(liveness: Liveness, count: int) -> list[GossipEntry]:
    parsed = ParsedGossipSection(liveness.bit_index)
    liveness.add_recent_replies_to_section(parsed, count)
    return list(build_gossip_section(parsed))


def test_parsed_gossip_section_is_reused_for_same_node_numbering() -> None:
    numbers = NodeBitIndex()
    for number in range(3):
        numbers.bit_of(f"{number:040x}")
    suspect = make_gossip_entry(2, NOW_S, NodeFlag.PFAIL)
    unknown_node = make_gossip_entry(9, NOW_S)
    gossip = (suspect, make_gossip_entry(0, NOW_S), make_gossip_entry(1, NOW_S - 1), unknown_node)
    parsed = parse_gossip_section(gossip, numbers)
    assert parsed.reply_masks_by_second == {NOW_S: 0b01, NOW_S - 1: 0b10}
    assert parsed.unhealthy_or_unknown_entries == [suspect, unknown_node]
    section = build_gossip_section(parsed)
    assert section == (gossip[1], gossip[2], suspect, unknown_node)
    assert parse_gossip_section(section, numbers) is parsed
    assert parse_gossip_section(section, NodeBitIndex()).unhealthy_or_unknown_entries == list(
        section
    )


def test_liveness_forwards_fresh_pong_times_once_and_stale_ones_never() -> None:
    liveness = make_liveness_tracker(4)
    first = (
        make_gossip_entry(0, NOW_S),
        make_gossip_entry(1, NOW_S - RECENT_REPLY_MAX_AGE_S - 1),
        make_gossip_entry(3, NOW_S - 1),
    )
    liveness.merge_reply_times(parse_gossip_section(first, liveness.bit_index), NOW_S)
    # Only one of these entries is new.
    second = (make_gossip_entry(0, NOW_S), make_gossip_entry(2, NOW_S))
    liveness.merge_reply_times(parse_gossip_section(second, liveness.bit_index), NOW_S)
    assert take_fresh_entries(liveness, 2) == [second[1], first[2]]
    assert take_fresh_entries(liveness, 9) == []


def test_liveness_ignores_pong_time_in_future() -> None:
    liveness = make_liveness_tracker(2)
    parsed = parse_gossip_section(
        (make_gossip_entry(0, NOW_S + 1), make_gossip_entry(1, NOW_S)), liveness.bit_index
    )
    liveness.merge_reply_times(parsed, NOW_S)
    assert liveness.silent_node_ids(0, 2, NOW_S) == [f"{0:040x}"]


def test_liveness_does_not_forward_pong_time_of_suspected_node() -> None:
    liveness = make_liveness_tracker(2)
    liveness.merge_reply_times(
        parse_gossip_section(
            (make_gossip_entry(0, NOW_S), make_gossip_entry(1, NOW_S)), liveness.bit_index
        ),
        NOW_S,
    )
    liveness.unmark_healthy(f"{0:040x}")
    assert take_fresh_entries(liveness, 9) == [make_gossip_entry(1, NOW_S)]
    # The node also counts as silent, although gossip reports a recent pong from it.
    assert liveness.silent_node_ids(0, 2, NOW_S) == [f"{0:040x}"]


@pytest.mark.slow
def test_large_cluster_detects_dead_node_without_false_positives(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(state, "LARGE_CLUSTER_THRESHOLD", 3)
    world = World().form(3, 1)
    assert all(sim.core.state.is_large_cluster for sim in world.live_nodes())

    def doubted() -> set[tuple[str, ...]]:
        return {
            tuple(name for name in world.sims if sim.view_of(name).is_failing)
            for sim in world.live_nodes()
        }

    world.kill("A")
    world.run(6_000)
    assert (world.perceived_owners(0), doubted()) == ({"D"}, {("A",)})
    world.start("A")
    world.run(6_000)
    assert (world.perceived_owners(0), doubted()) == ({"D"}, {()})
