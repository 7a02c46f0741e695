"""Tests for serializing and parsing chaos histories."""

import pytest

from clustrio.tools.chaos.history import (
    HistoryError,
    history_to_json_lines,
    parse_history_untrusted,
)

from .histories import fault_span, final_read, make_history, probe_op, read_op, view_span, write_op


def test_chaos_history_round_trips_through_json_lines() -> None:
    original = make_history(
        [write_op("k", 1, 1, replicas=1), read_op("k", [1, [2, 3]], 3), probe_op(5)],
        [final_read("k", [1], replica_values={"3": [1]})],
        [fault_span("migrate", 1, 2, (0,), peers=(1,), slots=(5, 6), note="2 keys")],
        [view_span(0, 1, 2)],
    )
    original.notes.append("something")
    original.stalled_ms = 12.5
    assert parse_history_untrusted(history_to_json_lines(original)) == original


@pytest.mark.parametrize(
    ("lines", "words"),
    [
        ([], "empty"),
        (["nonsense"], "line 1"),
        (['{"record": "operation"}'], "line 1 does not describe the run"),
        (['{"record": "run"}'], "line 1"),
        (['{"record": "run", "plan": {"name": "x"}}', '{"record": "song"}'], "line 2"),
        (['{"record": "run", "plan": {"name": "x"}}', '{"record": "view", "a": 1}'], "line 2"),
        (["[]"], "line 1"),
    ],
)
def test_malformed_chaos_history_raises_history_error(lines: list[str], words: str) -> None:
    with pytest.raises(HistoryError, match=words):
        parse_history_untrusted(lines)
