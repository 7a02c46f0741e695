"""Tests for detecting lost writes, and for deciding whether a fault explains each loss."""

import pytest
from attrs import evolve

from clustrio.tools.chaos.allowed_loss import Failure, allowed_loss
from clustrio.tools.chaos.checkers.loss_windows import LossWindows
from clustrio.tools.chaos.checkers.lost_writes import check_lost_writes
from clustrio.tools.chaos.history import (
    OUTCOME_FAIL,
    OUTCOME_UNKNOWN,
    FaultSpan,
    FinalRead,
    History,
    Operation,
    OperationValue,
)
from clustrio.tools.chaos.plan import Guarantees, WorkloadPlan
from clustrio.tools.chaos.report import headline
from clustrio.tools.chaos.verdict import check_history
from clustrio.tools.local.shape import NO_FAST_FAILOVER

from .histories import fault_span, final_read, make_history, view_span, write_op

PROMOTED_REPLICA_VIEW = view_span(3, 3000, 9000)


def lost_values_and_reasons(run_history: History) -> list[tuple[OperationValue, str]]:
    result = check_lost_writes(run_history, LossWindows(run_history))
    return [
        (loss.operation.value, loss.excusing_window.reason if loss.excusing_window else "")
        for loss in result.losses
    ]


def failed_checkers(run_history: History) -> list[str]:
    return [
        f.checker
        for f in check_lost_writes(run_history, LossWindows(run_history)).findings
        if f.is_violation
    ]


@pytest.mark.parametrize(
    ("workload", "left"),
    [("append", [1]), ("set", [1]), ("transaction", [[1], [1]]), ("register", 1)],
)
def test_acknowledged_write_missing_from_final_read_is_lost(
    workload: str, left: OperationValue
) -> None:
    run_history = make_history(
        [write_op("k", 1, 10, workload=workload), write_op("k", 2, 20, workload=workload)],
        [final_read("k", left, workload)],
    )
    assert lost_values_and_reasons(run_history) == [(2, "")]
    assert "lost-writes" in failed_checkers(run_history)


@pytest.mark.parametrize("outcome", [OUTCOME_FAIL, OUTCOME_UNKNOWN])
def test_unacknowledged_write_is_not_counted_as_lost(outcome: str) -> None:
    run_history = make_history(
        [write_op("k", 1, 10), write_op("k", 2, 20, outcome=outcome)], [final_read("k", [1])]
    )
    assert lost_values_and_reasons(run_history) == []
    assert failed_checkers(run_history) == []


def test_write_still_on_replica_is_not_counted_as_lost_before_convergence() -> None:
    copied = final_read("k", None, "register", replica_values={"3": 1})
    run_history = make_history([write_op("k", 1, 10, workload="register")], [copied])
    assert lost_values_and_reasons(run_history) == [(1, "")]
    run_history.converged_ms = None
    assert lost_values_and_reasons(run_history) == []
    assert failed_checkers(run_history) == ["lost-writes"]
    assert headline(check_history(run_history)).endswith(
        "1 key could not be read at the end, so writes may have been lost unnoticed."
    )


def test_write_is_counted_as_lost_if_register_key_is_missing() -> None:
    run_history = make_history(
        [write_op("k", 1, 10, workload="register")], [final_read("k", None, "register")]
    )
    assert lost_values_and_reasons(run_history) == [(1, "")]


def test_register_overwritten_by_write_with_unknown_outcome_is_not_lost() -> None:
    operations = [
        write_op("k", 1, 10, workload="register"),
        write_op("k", 2, 20, workload="register", outcome=OUTCOME_UNKNOWN),
    ]
    assert lost_values_and_reasons(make_history(operations, [final_read("k", 2, "register")])) == []


def test_concurrent_register_writes_may_apply_in_either_order() -> None:
    operations = [
        write_op("k", 1, 10, 30, workload="register"),
        write_op("k", 2, 20, 40, workload="register"),
    ]
    assert lost_values_and_reasons(make_history(operations, [final_read("k", 1, "register")])) == []


@pytest.mark.parametrize(
    ("replies", "left", "lost"),
    [
        ([1, 2, 3], 3, []),
        ([1, 2, 3], 4, []),
        ([1, 2, 3], 2, [3]),
        ([1, 2, 2], 2, [2]),
        ([1, 2, 3], None, [1, 2, 3]),
    ],
)
def test_lost_write_checker_finds_missing_counter_increments(
    replies: list[int], left: OperationValue, lost: list[int]
) -> None:
    operations = [
        write_op("c", number, number * 10, workload="counter", reply=reply)
        for number, reply in enumerate(replies, 1)
    ]
    run_history = make_history(operations, [final_read("c", left, "counter")])
    assert [value for value, _ in lost_values_and_reasons(run_history)] == lost


@pytest.mark.parametrize(
    ("failure", "first_ms", "last_ms", "reason"),
    [
        (Failure("crash", 5000), 4000, 5500, "crash"),
        (Failure("crash", 5000, replicated_until_ms=4800), 4800, 5500, "crash"),
        (Failure("crash", 5000, replicated_until_ms=2000), 4000, 5500, "crash"),
        (Failure("crash", 5000, replication_stopped_ms=3000), 2000, 5500, "crash"),
        (Failure("pause", 5000, 9000), 4000, 5500, "crash"),
        (Failure("pause", 5000, 9000), 8500, 10_000, "deposed"),
        (Failure("partition", 5000, 9000), 4000, 10_000, "deposed"),
        (Failure("partition", 5000, 9000, lease_ms=800), 4000, 6300, "deposed"),
        (Failure("partition", 5000, 5100, lease_ms=15_000), 4000, 6100, "deposed"),
    ],
)
def test_loss_is_allowed_only_within_window_and_unless_write_is_confirmed(
    failure: Failure, first_ms: float, last_ms: float, reason: str
) -> None:
    times_ms = (first_ms - 1, first_ms, last_ms, last_ms + 1)
    windows = [allowed_loss(failure, time_ms) for time_ms in times_ms]
    assert [each and each.reason for each in windows] == [None, reason, reason, None]
    assert allowed_loss(failure, first_ms, is_confirmed=True) is None


@pytest.mark.parametrize(
    ("server", "options", "at_ms", "replicas", "restarted", "reason"),
    [
        ("clustrio", {"cluster-fast-failover": "yes"}, 3200, None, (), "deposed"),
        ("clustrio", {"cluster-fast-failover": "yes"}, 3400, None, (), ""),
        ("clustrio", {}, 3400, None, (), ""),
        ("clustrio", {"appendfsync": "always"}, 3400, None, (), "deposed"),
        ("clustrio", {"cluster-fast-failover": "no"}, 3400, None, (), "deposed"),
        ("clustrio", {"cluster-fast-failover": "no"}, 4000, None, (), ""),
        ("redis-server + clustrio", {}, 4000, None, (), "deposed"),
        ("clustrio", {"cluster-durable": "yes"}, 1900, None, (), ""),
        ("redis-server", {"cluster-durable": "yes"}, 1900, None, (), "deposed"),
        ("clustrio", {}, 1900, 0, (), "deposed"),
        ("clustrio", {}, 1900, 1, (), ""),
        ("clustrio", {}, 1900, 1, (3,), "deposed"),
    ],
)
def test_loss_in_isolation_is_judged_by_lease_durability_and_wait(
    server: str,
    options: dict[str, str],
    at_ms: float,
    replicas: int | None,
    restarted: tuple[int, ...],
    reason: str,
) -> None:
    faults = [fault_span("isolate", 2000, 8000)]
    faults += [fault_span("kill", 2100, 2500, (node,)) for node in restarted]
    write = write_op("k", 1, at_ms, replicas=replicas)
    run_history = make_history([write], [final_read("k", [])], faults, [PROMOTED_REPLICA_VIEW])
    run_history.plan = evolve(run_history.plan, options=options)
    run_history.server = server
    assert lost_values_and_reasons(run_history) == [(1, reason)]


@pytest.mark.parametrize(
    ("end_ms", "replicas", "reason"), [(4200, 0, "deposed"), (5000, 0, ""), (4200, None, "")]
)
def test_timeout_of_wait_does_not_count_against_the_lease(
    end_ms: float, replicas: int | None, reason: str
) -> None:
    write = write_op("k", 1, 2700, end_ms, replicas=replicas)
    faults = [fault_span("isolate", 2000, 8000)]
    run_history = make_history([write], [final_read("k", [])], faults, [PROMOTED_REPLICA_VIEW])
    run_history.plan = evolve(
        run_history.plan,
        options={"cluster-fast-failover": "yes"},
        workloads=(WorkloadPlan("append", wait_replicas=1, wait_ms=1500),),
    )
    assert lost_values_and_reasons(run_history) == [(1, reason)]


@pytest.mark.parametrize(
    ("what", "at_ms", "reason"),
    [
        (fault_span("kill", 2000, 8000), 1900, "crash"),
        (fault_span("kill", 2000, 8000), 900, ""),
        (fault_span("kill", 2000, 8000, (1,)), 1900, ""),
        (fault_span("stop", 2000, 8000), 1900, "crash"),
        (fault_span("pause", 2000, 6000), 1900, "crash"),
        (fault_span("pause", 2000, 6000), 6300, "deposed"),
        (fault_span("pause", 2000, 6000), 7300, ""),
        (fault_span("isolate", 2000, 8000), 3500, "deposed"),
        # Like Redis, a test cluster may only notice after one and a half node timeouts.
        (fault_span("isolate", 2000, 8000), 4000, "deposed"),
        (fault_span("isolate", 2000, 8000), 4200, ""),
        (fault_span("partition", 2000, 8000, (1,), peers=(0, 4)), 3500, "deposed"),
        (fault_span("slow", 2000, 6000), 3000, "deposed"),
        (fault_span("fill_disk", 2000, 6000), 3000, ""),
        (fault_span("failover", 2000, 2100, (3,)), 2050, ""),
    ],
)
def test_lost_write_is_excused_only_within_window_of_relevant_fault(
    what: FaultSpan, at_ms: float, reason: str
) -> None:
    run_history = make_history(
        [write_op("k", 1, at_ms - 1)], [final_read("k", [])], [what], [PROMOTED_REPLICA_VIEW]
    )
    run_history.plan = evolve(run_history.plan, like_redis=True)
    assert lost_values_and_reasons(run_history) == [(1, reason)]
    assert ("lost-writes" in failed_checkers(run_history)) == (not reason)


@pytest.mark.parametrize(("at_ms", "reason"), [(3500, "deposed"), (3600, "")])
def test_lease_without_fast_failover_lasts_for_node_timeout(at_ms: float, reason: str) -> None:
    isolation = fault_span("isolate", 2000, 6000)
    run_history = make_history(
        [write_op("k", 1, at_ms - 1)], [final_read("k", [])], [isolation], [PROMOTED_REPLICA_VIEW]
    )
    run_history.plan = evolve(run_history.plan, options=NO_FAST_FAILOVER)
    assert lost_values_and_reasons(run_history) == [(1, reason)]


@pytest.mark.parametrize(
    ("earlier", "reason"),
    [
        (fault_span("isolate", 1000, 4000, (3,)), "crash"),
        (fault_span("kill", 1000, 4000, (3,)), "crash"),
        (fault_span("partition", 1000, 4000, (1,), peers=(2, 3)), "crash"),
        # These faults ended long before the crash, hit a node that wasn't promoted, or don't
        # interrupt replication.
        (fault_span("isolate", 100, 1000, (3,)), ""),
        (fault_span("isolate", 1000, 4000, (4,)), ""),
        (fault_span("fill_disk", 1000, 4000, (3,)), ""),
    ],
)
def test_lost_write_is_excused_if_promoted_replica_had_not_caught_up(
    earlier: FaultSpan, reason: str
) -> None:
    crash = fault_span("kill", 5000, 9000)
    run_history = make_history(
        [write_op("k", 1, 2500)], [final_read("k", [])], [earlier, crash], [PROMOTED_REPLICA_VIEW]
    )
    assert lost_values_and_reasons(run_history) == [(1, reason)]


@pytest.mark.parametrize(
    ("apart", "reason"),
    [
        (fault_span("ring", 1000, 5500, (0, 1, 2, 3, 4, 5)), "deposed"),
        (fault_span("partition", 1000, 5500, (0,), peers=(3,)), "deposed"),
        # The replica had been reconnected for a long time.
        (fault_span("partition", 500, 1000, (0,), peers=(3,)), ""),
        # These faults hit a node other than the promoted replica.
        (fault_span("partition", 1000, 5500, (0,), peers=(4,)), ""),
        (fault_span("kill", 1000, 5500, (5,)), ""),
    ],
)
def test_lost_write_is_excused_if_primary_lost_replica_before_isolation(
    apart: FaultSpan, reason: str
) -> None:
    alone = fault_span("isolate", 5000, 9000)
    run_history = make_history(
        [write_op("k", 1, 3500)], [final_read("k", [])], [apart, alone], [PROMOTED_REPLICA_VIEW]
    )
    assert lost_values_and_reasons(run_history) == [(1, reason)]


@pytest.mark.parametrize(
    ("earlier", "is_forced", "reason"),
    [
        (fault_span("pause", 1000, 4000, (3,)), True, "deposed"),
        # Without FORCE, the replica must catch up first.
        (fault_span("pause", 1000, 4000, (3,)), False, ""),
        # These faults ended long before the failover, or hit another node.
        (fault_span("pause", 100, 1000, (3,)), True, ""),
        (fault_span("pause", 1000, 4000, (4,)), True, ""),
    ],
)
def test_lost_write_is_excused_if_failover_was_forced_before_replica_had_caught_up(
    earlier: FaultSpan, *, is_forced: bool, reason: str
) -> None:
    failover = fault_span("failover", 5000, 5100, (3,), is_forced=is_forced)
    run_history = make_history(
        [write_op("k", 1, 2500)],
        [final_read("k", [])],
        [earlier, failover],
        [PROMOTED_REPLICA_VIEW],
    )
    assert lost_values_and_reasons(run_history) == [(1, reason)]


@pytest.mark.parametrize(
    ("acknowledged_ms", "is_forced", "reason"),
    [(5050, True, "deposed"), (5050, False, ""), (3500, True, ""), (6500, True, "")],
)
def test_forced_failover_without_other_faults_only_excuses_writes_within_a_second(
    acknowledged_ms: int, *, is_forced: bool, reason: str
) -> None:
    failover = fault_span("failover", 5000, 5100, (3,), is_forced=is_forced)
    run_history = make_history(
        [write_op("k", 1, acknowledged_ms)],
        [final_read("k", [])],
        [failover],
        [PROMOTED_REPLICA_VIEW],
    )
    assert lost_values_and_reasons(run_history) == [(1, reason)]


def test_forced_failover_excuses_no_loss_in_a_slot_that_the_replica_only_gains_later() -> None:
    write = write_op("k", 1, 5050)
    promoted = evolve(view_span(3, 5100, 7000), slots=((write.slot + 1, 16383),))
    run_history = make_history(
        [write],
        [final_read("k", [])],
        [fault_span("failover", 5000, 5100, (3,), is_forced=True)],
        [promoted, view_span(3, 7100, 9000)],
    )
    assert lost_values_and_reasons(run_history) == [(1, "")]


def test_forced_failover_that_was_given_up_excuses_no_loss() -> None:
    failover = fault_span("failover", 1000, 8000, (3,), is_forced=True, has_happened=False)
    run_history = make_history(
        [write_op("k", 1, 2500)], [final_read("k", [])], [failover], [PROMOTED_REPLICA_VIEW]
    )
    assert lost_values_and_reasons(run_history) == [(1, "")]


@pytest.mark.parametrize(("targets", "reason"), [((3, 4), "deposed"), ((4, 3), ""), ((), "")])
def test_forced_failover_only_excuses_losses_for_its_first_target(
    targets: tuple[int, ...], reason: str
) -> None:
    faults = [
        fault_span("pause", 1000, 4000, (3,)),
        fault_span("failover", 5000, 5100, targets, is_forced=True),
    ]
    run_history = make_history(
        [write_op("k", 1, 2500)], [final_read("k", [])], faults, [PROMOTED_REPLICA_VIEW]
    )
    assert lost_values_and_reasons(run_history) == [(1, reason)]


def test_lost_write_is_not_excused_by_crash_without_failover() -> None:
    run_history = make_history(
        [write_op("k", 1, 1900)], [final_read("k", [])], [fault_span("kill", 2000, 2500)]
    )
    assert lost_values_and_reasons(run_history) == [(1, "")]


def test_write_lost_in_slot_migration_is_excused_only_if_participant_crashed() -> None:
    operation = write_op("k", 1, 100)
    move = fault_span("migrate", 2000, 3000, (0,), peers=(1,), slots=(operation.slot,))
    crash = fault_span("kill", 2500, 5000, (1,))
    assert lost_values_and_reasons(
        make_history([operation], [final_read("k", [])], [move, crash])
    ) == [(1, "reshard")]
    assert lost_values_and_reasons(make_history([operation], [final_read("k", [])], [move])) == [
        (1, "")
    ]
    elsewhere = fault_span("kill", 2500, 5000, (2,))
    assert lost_values_and_reasons(
        make_history([operation], [final_read("k", [])], [move, elsewhere])
    ) == [(1, "")]


@pytest.mark.parametrize(
    ("tolerance", "in_window", "is_violation"),
    [
        ("none", True, True),
        ("none", False, True),
        ("expected", True, False),
        ("expected", False, True),
        ("any", True, False),
        ("any", False, False),
    ],
)
def test_lost_writes_setting_of_chaos_plan_decides_whether_loss_fails_run(
    tolerance: str, in_window: bool, is_violation: bool
) -> None:
    faults = [fault_span("kill", 2000, 8000)] if in_window else []
    run_history = make_history(
        [write_op("k", 1, 1900)],
        [final_read("k", [])],
        faults,
        [PROMOTED_REPLICA_VIEW],
        Guarantees(lost_writes=tolerance),
    )
    assert ("lost-writes" in failed_checkers(run_history)) == is_violation


def test_crash_excuses_losing_latest_writes_but_not_gap_in_middle() -> None:
    operations = [write_op("k", 1, 1800), write_op("k", 2, 1850), write_op("k", 3, 1900)]
    crash = [fault_span("kill", 2000, 8000)]
    views = [PROMOTED_REPLICA_VIEW]
    assert failed_checkers(make_history(operations, [final_read("k", [1])], crash, views)) == []
    assert failed_checkers(make_history(operations, [final_read("k", [1, 3])], crash, views)) == [
        "out-of-order-losses"
    ]


REJECTED_WRITE = write_op("k", 2, 20, outcome=OUTCOME_FAIL)


@pytest.mark.parametrize(
    ("operations", "final_reads", "checker"),
    [
        ([write_op("k", 1, 10), REJECTED_WRITE], [final_read("k", [1, 2])], "rejected-writes"),
        ([write_op("k", 1, 10)], [final_read("k", [1, 1])], "duplicates"),
        (
            [write_op("k", 1, 10, workload="transaction")],
            [final_read("k", [[1], [1, 2]], "transaction")],
            "partial-transactions",
        ),
        ([write_op("k", 1, 10)], [final_read("k", None, is_known=False)], "lost-writes"),
    ],
)
def test_checker_flags_ghost_duplicate_and_torn_writes_and_unreadable_keys(
    operations: list[Operation], final_reads: list[FinalRead], checker: str
) -> None:
    assert failed_checkers(make_history(operations, final_reads)) == [checker]


def test_lost_writes_confirmed_by_wait_are_counted_separately() -> None:
    operations = [
        write_op("k", 1, 10, replicas=1),
        write_op("k", 2, 20, replicas=0),
        write_op("k", 3, 30),
    ]
    run_history = make_history(operations, [final_read("k", [])])
    result = check_lost_writes(run_history, LossWindows(run_history))
    assert (
        len(result.losses),
        result.lost_after_wait_count,
        result.unexcused_count,
        result.excused_count,
    ) == (3, 1, 3, 0)


def test_lost_writes_with_same_node_and_cause_share_one_finding() -> None:
    operations = [write_op("k", number, number * 10) for number in range(1, 6)]
    other = write_op("k", 9, 70, node=1)
    run_history = make_history([*operations, other], [final_read("k", [])])
    one, two = check_lost_writes(run_history, LossWindows(run_history)).findings
    assert one.text == (
        "5 lost (unexplained), acknowledged by n1 from 0.01 to 0.05 s: 1 of k; 2 of k; 3 of k; ..."
    )
    assert two.text == "1 lost (unexplained), acknowledged by n2 at 0.07 s: 9 of k"


def test_duplicate_incr_reply_attributes_loss_to_crashed_node() -> None:
    operations = [
        write_op("c", 1, 1000, workload="counter", reply=7, node=3),
        write_op("c", 2, 1900, workload="counter", reply=7, node=0),
    ]
    run_history = make_history(
        operations,
        [final_read("c", 1, "counter")],
        [fault_span("kill", 2000, 8000)],
        [PROMOTED_REPLICA_VIEW],
    )
    assert lost_values_and_reasons(run_history) == [(2, "crash")]
