"""Tests for when `clustrio cluster shape --wait` returns. `tests/deploy` covers it with real
servers.
"""

from itertools import chain, repeat

import pytest

from clustrio.tools.admin.cli import make_subcommand_parser
from clustrio.tools.admin.commands import shape
from clustrio.tools.admin.screen import CommandOutput
from clustrio.tools.observe.plans import ClusterPlanReply


def test_shape_wait_keeps_waiting_through_temporary_needs_nodes_state(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    states = chain(["needs-nodes"] * 3, ["working"], repeat("done"))
    monkeypatch.setattr(
        shape, "maybe_read_cluster_plan", lambda _: ClusterPlanReply(next(states), "why", 3, 1)
    )
    monkeypatch.setattr(shape, "_POLL_INTERVAL_S", 0)
    monkeypatch.setattr(shape, "_STUCK_TIMEOUT_S", 600)
    parser = make_subcommand_parser("shape")
    report = shape.run(parser.parse_args(["127.0.0.1:1", "--wait"]), CommandOutput(is_json=True))
    assert report.json_fields["state"] == "done"


def test_shape_wait_fails_if_nodes_are_still_missing_at_timeout(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(
        shape, "maybe_read_cluster_plan", lambda _: ClusterPlanReply("needs-nodes", "why", 4, 1)
    )
    parser = make_subcommand_parser("shape")
    options = parser.parse_args(["127.0.0.1:1", "--wait", "--timeout=0.01"])
    assert not shape.run(options, CommandOutput(is_json=True)).is_ok
