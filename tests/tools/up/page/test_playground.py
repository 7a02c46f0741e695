"""Tests of the simulated cluster behind the page, which is deterministic and can be rewound to any
time.
"""

import copy
import json

import pytest

from clustrio.tools.dev.docs.simulator.playground import Playground
from clustrio.tools.dev.docs.simulator.session import Replay


def event_kinds(events: list[dict[str, object]]) -> list[object]:
    return [event["what"] for event in events if event["what"] != "load"]


def test_playground_promotes_replica_of_killed_primary() -> None:
    playground = Playground(seed=7)
    playground.run(3000)
    playground.take_events()
    assert not playground.apply_action("kill", 1, {})
    assert playground.apply_action("kill", 1, {}) == "node 1 is broken already"
    playground.run(6000)
    events = playground.take_events()
    assert list(dict.fromkeys(event_kinds(events))) == [
        "fault", "suspected", "failed", "asks", "vote", "elected", "slots",
    ]  # fmt: skip
    (won,) = (event for event in events if event["what"] == "elected")
    assert (won["n"], won["place"]) == (4, 1)
    loads = [event for event in events if event["what"] == "load"]
    assert loads[0]["refused"] == 4
    assert loads[-1]["refused"] == 0
    playground.apply_action("heal", 1, {})
    playground.run(9000)
    assert event_kinds(playground.take_events())[-1] == "ready"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "is_early"), [("kill", True), ("pause", False), ("isolate", True)]
)
def test_playground_only_waits_for_node_timeout_if_node_hangs(fault: str, is_early: bool) -> None:
    playground = Playground(seed=7, timeout_ms=3000)
    playground.apply_action(fault, 1, {})
    playground.run(5000)
    first = next(event for event in playground.take_events() if event["what"] == "suspected")
    assert first.get("unreachable", False) == is_early
    assert (float(str(first["t"])) < 2000) == is_early


@pytest.mark.slow
@pytest.mark.parametrize(("size", "replicas"), [(3, 0), (6, 1), (9, 2), (20, 1)])
def test_new_playground_of_any_size_refuses_no_requests(size: int, replicas: int) -> None:
    playground = Playground(3, size, replicas)
    playground.run(500)
    assert all(event.get("refused", 0) == 0 for event in playground.take_events())


@pytest.mark.slow
def test_deep_copy_of_playground_produces_same_events() -> None:
    playground = Playground(seed=5)
    playground.run(1000)
    twin = copy.deepcopy(playground)
    for each in (playground, twin):
        each.apply_action("isolate", 2, {})
        each.run(5000)
        each.apply_action("heal", 2, {})
        each.apply_action("move", 3, {"to": 1, "count": 500})
        each.run(8000)
    events = playground.take_events()
    assert events == twin.take_events()
    assert (
        sum(
            last - first + 1
            for event in events
            if event["what"] == "slots" and event["why"] == "moved"
            for first, last in event["ranges"]  # type: ignore[attr-defined]
        )
        == 500
    )


def make_replay(*actions: list[object]) -> Replay:
    return Replay(json.dumps({"seed": 7, "size": 6, "replicas": 1, "actions": actions}))


@pytest.mark.slow
def test_replay_from_shared_link_reproduces_all_events() -> None:
    played = make_replay()
    events = json.loads(played.run(2500))
    for t, verb in ((2700, "kill"), (7000, "heal")):
        events += json.loads(played.run(t))
        answer = json.loads(played.act(t, verb, 1, "{}"))
        events = [event for event in events if event["seq"] <= answer["after"]] + answer["events"]
    events += json.loads(played.run(10_000))
    opened = make_replay([2700, "kill", 1, {}], [7000, "heal", 1, {}])
    assert json.loads(opened.run(10_000)) == events


@pytest.mark.slow
def test_replay_action_at_earlier_time_forks_run() -> None:
    played = make_replay([1000, "pause", 1, {}])
    first = json.loads(played.run(9000))
    answer = json.loads(played.act(1800, "heal", 1, "{}"))
    assert answer["after"] < len(first)
    rest = answer["events"] + json.loads(played.run(9000))
    assert "healed" in event_kinds(rest)
    # The node recovered before the timeout, so there was no failover.
    assert "elected" not in event_kinds(rest)
    assert "elected" in event_kinds(first)
