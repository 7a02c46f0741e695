"""Tests for detecting downtime, failovers, split brain, minority writes and divergence, and for the
resulting verdict.
"""

import pytest
from attrs import evolve

from clustrio.slots.address import Address
from clustrio.tools.chaos.checkers.availability import (
    count_primary_changes,
    find_failovers,
    find_gaps,
    find_late_isolated_writes,
    find_split_brains,
    total_duration_s,
)
from clustrio.tools.chaos.checkers.convergence import check_convergence
from clustrio.tools.chaos.history import OUTCOME_FAIL, FaultSpan, NodeViewSpan, Operation
from clustrio.tools.chaos.observer import NodeObserver
from clustrio.tools.chaos.plan import Guarantees
from clustrio.tools.chaos.recorder import HistoryRecorder
from clustrio.tools.chaos.verdict import check_history

from .histories import fault_span, final_read, make_history, probe_op, view_span, write_op

STEADY_PROBES = [probe_op(moment) for moment in range(100, 1100, 100)]
#: Node 0 answers until 1000 ms, then no node does, and node 3 answers from 2500 ms on.
FAILOVER_PROBES = [
    *STEADY_PROBES,
    *(probe_op(moment, outcome=OUTCOME_FAIL) for moment in range(1100, 2500, 100)),
    *(probe_op(moment, 3) for moment in range(2500, 4000, 100)),
]


def test_steady_probe_replies_produce_no_availability_gap() -> None:
    assert find_gaps(make_history(STEADY_PROBES)) == []


def test_availability_gap_spans_from_last_success_to_next_success() -> None:
    (gap,) = find_gaps(make_history(FAILOVER_PROBES))
    assert (gap.start_ms, gap.end_ms, gap.duration_s) == (1000, 2500, 1.5)


def test_outage_that_lasts_until_end_of_run_is_availability_gap() -> None:
    run_history = make_history(STEADY_PROBES)
    run_history.load_end_ms = 5000
    assert [(gap.start_ms, gap.end_ms) for gap in find_gaps(run_history)] == [(1000, 5000)]


@pytest.mark.parametrize(
    ("kind", "nodes", "others", "found"),
    [
        ("kill", (0,), (), [1.4]),
        ("pause", (0,), (), [1.4]),
        ("isolate", (0,), (), [1.4]),
        ("partition", (4,), (0,), [1.4]),
        ("kill", (1,), (), []),
        ("slow", (0,), (), []),
    ],
)
def test_failover_is_timed_only_for_faults_that_cut_off_old_primary(
    kind: str, nodes: tuple[int, ...], others: tuple[int, ...], found: list[float]
) -> None:
    run_history = make_history(
        FAILOVER_PROBES, faults=[fault_span(kind, 1100, 3000, nodes, peers=others)]
    )
    assert [round(failover.duration_s, 2) for failover in find_failovers(run_history)] == found


def test_overlapping_faults_on_primary_count_as_one_failover() -> None:
    faults = [fault_span("pause", 1050, 3000), fault_span("kill", 1100, 3000)]
    assert len(find_failovers(make_history(FAILOVER_PROBES, faults=faults))) == 1


@pytest.mark.parametrize(
    ("earlier", "later", "start_ms"),
    [
        # The primary kept serving with one link cut, and only stopped when it was isolated.
        (fault_span("ring", 100, 3000, (0, 3)), fault_span("isolate", 900, 3000), 900),
        # The primary was already down when the partition started.
        (
            fault_span("kill", 950, 3000),
            fault_span("partition", 2300, 4000, (0,), peers=(3,)),
            950,
        ),
    ],
)
def test_failover_is_timed_from_fault_that_stopped_primary_replying(
    earlier: FaultSpan, later: FaultSpan, start_ms: float
) -> None:
    [failover] = find_failovers(make_history(FAILOVER_PROBES, faults=[earlier, later]))
    assert failover.start_ms == start_ms


def test_failover_counts_as_one_slot_owner_change() -> None:
    assert count_primary_changes(make_history(FAILOVER_PROBES)) == 1


@pytest.mark.parametrize(
    ("one", "other", "found"),
    [
        (view_span(0, 0, 100), view_span(3, 50, 200), [(50, 100, 0, 3)]),
        (view_span(0, 0, 100), view_span(3, 100, 200), []),
        (view_span(0, 0, 100, is_ok=False), view_span(3, 50, 200), []),
        (view_span(0, 0, 100), view_span(3, 50, 200, role="replica"), []),
        (
            evolve(view_span(0, 0, 100), slots=((0, 10),)),
            evolve(view_span(3, 50, 200), slots=((11, 20),)),
            [],
        ),
    ],
)
def test_split_brain_requires_two_healthy_primaries_serving_same_slots(
    one: NodeViewSpan, other: NodeViewSpan, found: list[tuple[float, float, int, int]]
) -> None:
    assert find_split_brains(make_history(views=[one, other])) == found


@pytest.mark.parametrize(("answered_ms", "count"), [(500, 0), (1500, 1)])
def test_primary_that_holds_requests_is_only_a_split_brain_if_it_answers_one(
    answered_ms: float, count: int
) -> None:
    views = [evolve(view_span(0, 1000, 2000), holds_requests=True), view_span(3, 1200, 3000)]
    assert len(find_split_brains(make_history([probe_op(answered_ms)], views=views))) == count


@pytest.mark.parametrize(
    ("spans", "seconds"),
    [([], 0), ([(0, 1000)], 1), ([(0, 1000), (500, 2000)], 2), ([(3000, 4000), (0, 500)], 1.5)],
)
def test_union_of_time_spans_counts_overlaps_once(
    spans: list[tuple[float, float]], seconds: float
) -> None:
    assert total_duration_s(spans) == seconds


def test_late_write_acknowledged_by_isolated_primary_is_violation() -> None:
    cut = [fault_span("isolate", 1000, 9000)]
    early = write_op("k", 1, 2500)
    late = write_op("k", 2, 4000)
    assert find_late_isolated_writes(make_history([early], faults=cut)) == []
    (finding,) = find_late_isolated_writes(make_history([early, late], faults=cut))
    assert finding.is_violation
    after = write_op("k", 3, 9500)
    assert find_late_isolated_writes(make_history([after], faults=cut)) == []


def test_isolated_writes_limit_applies_only_if_primary_was_replaced() -> None:
    run_history = make_history([write_op("k", 1, 2000)], faults=[fault_span("isolate", 1000, 9000)])
    run_history.plan = evolve(run_history.plan, guarantees=Guarantees(isolated_writes_s=0.5))
    assert find_late_isolated_writes(run_history) == []
    run_history.operations.append(evolve(write_op("k", 2, 3000), node=3))
    (finding,) = find_late_isolated_writes(run_history)
    assert "took 1 writes after 1.50 s" in finding.text


def test_convergence_checker_flags_diverged_replicas_and_unconverged_cluster() -> None:
    run_history = make_history(final_reads=[final_read("k", [1], replica_values={"3": [1]})])
    assert check_convergence(run_history) == []
    run_history.final_reads.append(final_read("l", [1, 2], replica_values={"3": [1]}))
    assert [finding.checker for finding in check_convergence(run_history)] == [
        "replica-consistency"
    ]
    run_history.converged_ms = None
    run_history.convergence_error = "n1 sees nobody"
    assert [finding.checker for finding in check_convergence(run_history)] == [
        "convergence",
        "replica-consistency",
    ]


# ---- the verdict ---------------------------------------------------------------------------------

PASSING_OPERATIONS: list[Operation] = [write_op("k", 1, 10), *FAILOVER_PROBES]


def test_chaos_verdict_passes_clean_failover_and_reports_timings() -> None:
    verdict = check_history(
        make_history(PASSING_OPERATIONS, [final_read("k", [1])], [fault_span("kill", 1100, 3000)])
    )
    assert verdict.has_passed, verdict.violations
    assert verdict.exit_code == 0
    assert verdict.stats.failover_s == (1.4,)
    assert (verdict.stats.unavailable_s, verdict.stats.unavailable_mean_s) == (1.5, 0.5)


@pytest.mark.parametrize(
    ("guarantees", "words"),
    [
        (Guarantees(unavailable_s=1), "longest gap of 1.50 s, 1 s at most"),
        (Guarantees(failover_s=1), "failover of 1.40 s, 1 s at most"),
        (Guarantees(failovers_max=0), "1 failovers, 0 at most"),
        (Guarantees(split_brain_s=0.1), "split brain of 0.40 s, 0.1 s at most"),
    ],
)
def test_chaos_verdict_fails_when_availability_limit_is_exceeded(
    guarantees: Guarantees, words: str
) -> None:
    views = [view_span(0, 0, 500), view_span(3, 100, 4000)]
    run_history = make_history(
        PASSING_OPERATIONS,
        [final_read("k", [1])],
        [fault_span("kill", 1100, 3000)],
        views,
        guarantees,
    )
    verdict = check_history(run_history)
    assert [finding.text for finding in verdict.violations] == [words]
    assert verdict.exit_code == 1


def test_chaos_verdict_fails_run_without_any_acknowledged_write() -> None:
    assert [
        finding.checker for finding in check_history(make_history(STEADY_PROBES)).violations
    ] == []
    assert [finding.checker for finding in check_history(make_history()).violations] == ["load"]


def test_linearizability_violation_fails_run_only_if_plan_requires_it() -> None:
    operations = [
        write_op("r", 1, 0, workload="register"),
        write_op("r", 2, 5, workload="register"),
    ]
    for is_guaranteed in (True, False):
        guarantees = Guarantees(linearizable=is_guaranteed, lost_writes="any", stale_reads="any")
        verdict = check_history(
            make_history(operations, [final_read("r", 1, "register")], guarantees=guarantees)
        )
        assert verdict.stats.not_linearizable_keys == 1
        assert verdict.has_passed is not is_guaranteed


def test_node_observer_span_lasts_from_first_reply_to_last_request() -> None:
    """A slow reply must not extend the span, or two nodes would appear to serve a slot at the same
    time.
    """
    run_history = make_history([], [])
    observer = NodeObserver(0, Address("here", 1), HistoryRecorder(run_history, []), {})
    for answered_ms, asked_ms, slots in (
        (180, 100, ((0, 5),)),
        (290, 200, ((0, 5),)),
        (490, 300, ((0, 5),)),
        (700, 500, ((6, 9),)),
    ):
        seen = NodeViewSpan(0, answered_ms, answered_ms, "primary", is_ok=True, slots=slots)
        observer.on_view(seen, asked_ms)
    observer.record_current_view()
    assert [(each.start_ms, each.end_ms) for each in run_history.views] == [(180, 300), (700, 700)]
