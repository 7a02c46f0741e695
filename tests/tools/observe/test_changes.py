"""Tests of the events that are derived from two successive views of a cluster."""

from attrs import evolve

from clustrio.slots.slotset import SlotSet
from clustrio.tools.observe.changes import ClusterSnapshot, NodeState, ViewChange, changes_between

FIRST = NodeState(
    "one:1", True, None, SlotSet.of_text("0-9999"), 1, {"b": "ok", "c": "ok"}, {}, "ok"
)
SECOND = NodeState("two:2", True, None, SlotSet.of_text("10000-16383"), 2, {"a": "ok"}, {}, "ok")
THIRD = NodeState("three:3", True, "a", SlotSet(), 1, {"a": "ok"}, {}, "ok")
BEFORE: ClusterSnapshot = {"a": FIRST, "b": SECOND, "c": THIRD}


def events_after_change(**after: NodeState) -> list[tuple[str, str]]:
    events = changes_between(BEFORE, {**BEFORE, **after})
    return [(event.kind, event.text) for event in events]


def test_identical_cluster_views_produce_no_events() -> None:
    assert changes_between(BEFORE, dict(BEFORE)) == []


def test_added_and_removed_nodes_produce_joined_and_left_events() -> None:
    assert changes_between({"a": FIRST}, {"a": FIRST, "c": THIRD}) == [
        ViewChange("joined", "three:3", "three:3 has joined")
    ]
    assert changes_between({"a": FIRST, "c": THIRD}, {"a": FIRST}) == [
        ViewChange("left", "three:3", "three:3 has left")
    ]


def test_failover_produces_events_from_pfail_to_promotion() -> None:
    assert events_after_change(a=evolve(FIRST, is_reachable=False)) == [
        ("unreachable", "one:1 does not answer")
    ]
    assert events_after_change(b=evolve(SECOND, peer_health={"a": "fail?"})) == [
        ("pfail", "two:2 sees one:1 as PFAIL")
    ]
    assert events_after_change(
        b=evolve(SECOND, peer_health={"a": "fail"}, cluster_state="fail", votes_granted=1)
    ) == [
        ("fail", "two:2 sees one:1 as FAIL"),
        ("vote", "two:2 grants its vote"),
        ("state", "two:2 reports cluster_state:fail"),
    ]
    promoted = evolve(
        THIRD, primary_id=None, slots=FIRST.slots, config_epoch=3, vote_requests_sent=2
    )
    old_primary = evolve(FIRST, is_reachable=False, slots=SlotSet())
    assert events_after_change(c=promoted, a=old_primary) == [
        ("unreachable", "one:1 does not answer"),
        ("election", "three:3 asks for votes"),
        ("promoted", "three:3 is now a primary"),
        ("epoch", "three:3 has config epoch 3 (was 1)"),
        ("moved", "0-9999 moved from one:1 to three:3"),
    ]


def test_primary_returning_as_replica_produces_reachable_and_follows_events() -> None:
    lost = {**BEFORE, "a": evolve(FIRST, is_reachable=False)}
    events = changes_between(lost, {**lost, "a": FIRST})
    assert [event.kind for event in events] == ["reachable"]
    replica = evolve(FIRST, primary_id="c")
    assert events_after_change(a=replica) == [("follows", "one:1 is now a replica of three:3")]
    # A primary that was replaced while unreachable may become a replica before the next poll.
    events = changes_between(lost, {**lost, "a": replica})
    assert [event.kind for event in events] == ["reachable", "follows"]


def test_opened_moved_and_uncovered_slots_produce_events() -> None:
    opened = evolve(FIRST, peer_by_migrating_slot={5: "b", 6: "b"})
    assert events_after_change(a=opened) == [("open", "one:1 opens 5-6")]
    assert [event.kind for event in changes_between({"a": opened}, {"a": FIRST})] == ["closed"]
    gone = evolve(FIRST, slots=FIRST.slots - SlotSet.of([5, 6]))
    got = evolve(SECOND, slots=SECOND.slots | SlotSet.of([5, 6]))
    events = changes_between({"a": opened, "b": SECOND}, {"a": gone, "b": got})
    assert [event.text for event in events] == ["5-6 moved from one:1 to two:2"]
    smaller = evolve(FIRST, slots=FIRST.slots - SlotSet.of([5]))
    assert events_after_change(a=smaller) == [("uncovered", "no node owns 5 anymore")]
    bigger = evolve(SECOND, slots=SECOND.slots | SlotSet.of([5]))
    assert events_after_change(a=smaller, b=bigger) == [("moved", "5 moved from one:1 to two:2")]
    uncovered = {**BEFORE, "a": smaller}
    assert [event.text for event in changes_between(uncovered, BEFORE)] == ["5 have an owner again"]
