"""Tests of formatting cluster events as sentences."""

import pytest

from clustrio.tools.observe.sentences import Event, describe_event


@pytest.mark.parametrize(
    ("event", "text"),
    [
        ({"what": "fault", "n": 1, "fault": "kill", "by": "you"}, "node 1 was killed"),
        (
            {"what": "suspected", "n": 1, "by": 2, "count": 1, "needed": 2},
            "node 2 suspects node 1 (1 of 2 required reports)",
        ),
        (
            {"what": "elected", "n": 4, "place": 1, "epoch": 7, "after": 1130.5},
            "node 4 takes over from node 1 after 1.1 s",
        ),
        (
            {"what": "slots", "from": 1, "to": 2, "ranges": [[0, 99]], "why": "moved"},
            "100 slots moved from node 1 to node 2",
        ),
        ({"what": "slots", "from": 1, "to": 2, "ranges": [[0, 99]], "why": "elected"}, ""),
        ({"what": "role", "n": 1, "of": 4, "why": "replaced"}, "node 1 is now a replica of node 4"),
        ({"what": "load", "ok": 12}, ""),
        ({"what": "vote", "by": 2, "to": 4, "count": 3, "needed": 7}, ""),
        ({"what": "cleared", "n": 1, "by": 2, "left": 1}, ""),
        ({"what": "cleared", "n": 1, "by": 2, "left": 0}, "no node suspects node 1 anymore"),
    ],
)
def test_cluster_event_is_formatted_as_sentence(event: Event, text: str) -> None:
    assert describe_event(event) == text
