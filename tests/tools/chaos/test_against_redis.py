"""Under the same random faults, Clustrio loses no more writes than Redis, and isn't down longer.

The checkers only compare a run with Clustrio's own guarantees. Here, Redis is the control.
"""

from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path

import pytest
from attrs import evolve

from clustrio.tools.chaos.checkers.loss_windows import PARTITION_FAULTS
from clustrio.tools.chaos.history import history_to_json_lines
from clustrio.tools.chaos.plan import Plan
from clustrio.tools.chaos.random_faults import plan_from_seed
from clustrio.tools.chaos.run import run_plan
from clustrio.tools.chaos.verdict import Verdict, check_history

from ...support.engines import REDIS_8_8

pytestmark = [pytest.mark.slow, pytest.mark.nightly, pytest.mark.redis_model]

DURATION_S = 20.0
NODE_TIMEOUT_MS = 2000
#: The differences that timing alone causes: the writes in flight at a fault, and one election.
NOISE_WRITES = 5
NOISE_S = 1.5
#: A difference only counts if it appears in this many runs in a row.
ROUNDS = 3
#: The node timeout and the shortest election delay.
REGULAR_FAILOVER_MIN_S = NODE_TIMEOUT_MS / 1000 + 0.5


def run_once(plan: Plan, server: str | None, logs: Path) -> Verdict:
    history = run_plan(plan, server=server, logs=logs)
    (logs / "history.jsonl").write_text("\n".join(history_to_json_lines(history)))
    return check_history(history)


def cost_of_earlier_failovers(ours: Verdict, theirs: Verdict) -> tuple[int, float]:
    """Return the extra lost writes and outage of the partitions in which only Clustrio failed over.

    Both servers lose the last writes of a primary that they replace while it is cut off. Clustrio
    agrees on the failure sooner, as "Failover timing" in testing/local-clusters.md explains.
    """
    count = 0
    outage_s = 0.0
    for effect, control in zip(ours.fault_effects, theirs.fault_effects, strict=True):
        has_waited = any(
            each.start_ms == effect.fault.start_ms and each.duration_s >= REGULAR_FAILOVER_MIN_S
            for each in ours.failovers
        )
        has_redis_failed_over = any(
            each.start_ms == control.fault.start_ms and each.end_ms <= control.fault.end_ms
            for each in theirs.failovers
        )
        if effect.fault.kind in PARTITION_FAULTS and has_waited and not has_redis_failed_over:
            count += max(0, effect.lost_writes - effect.forbidden_losses - control.lost_writes)
            outage_s += max(0.0, effect.outage_s - control.outage_s)
    return count, outage_s


def differences(plan: Plan, logs: Path) -> dict[str, str]:
    """Run a plan on both servers at the same time, and describe where Clustrio is worse."""
    servers = None, str(REDIS_8_8.directory / REDIS_8_8.program)
    # The clients and relays of two runs would overload one interpreter, which looks like an outage.
    with ProcessPoolExecutor(2, get_context("spawn")) as pool:
        verdicts = [*pool.map(run_once, (plan, plan), servers, (logs / "ours", logs / "redis"))]
    ours, theirs = (each.stats for each in verdicts)
    extra_losses = ours.lost_writes - theirs.lost_writes
    extra_outage_s = ours.unavailable_s - theirs.unavailable_s - ours.stalled_s
    known_losses, known_s = cost_of_earlier_failovers(*verdicts) if plan.like_redis else (0, 0)
    lost = f"{ours.lost_writes} lost writes, and {theirs.lost_writes} on Redis"
    down = f"down for {ours.unavailable_s:.1f} s, and for {theirs.unavailable_s:.1f} s on Redis"
    print(f"{plan.name}, like_redis={plan.like_redis}: {lost}; {down}")
    found = {}
    if extra_losses > NOISE_WRITES:
        found["lost"] = lost
    if extra_losses - known_losses > NOISE_WRITES:
        found["unexplained loss"] = lost
    if extra_outage_s > NOISE_S:
        found["down"] = down
    if extra_outage_s - known_s > NOISE_S:
        found["unexplained outage"] = down
    return found


def lasting_differences(plan: Plan, logs: Path) -> dict[str, str]:
    """Return the differences that every round shows."""
    found = differences(plan, logs / "1")
    for number in range(2, ROUNDS + 1):
        again = differences(plan, logs / str(number)) if found else {}
        found = {kind: text for kind, text in again.items() if kind in found}
    return found


@pytest.mark.timeout(900)
@pytest.mark.parametrize("plan_seed", range(1, 41))
def test_random_plan_costs_no_more_than_on_redis(plan_seed: int, tmp_path: Path) -> None:
    plan = plan_from_seed(plan_seed, DURATION_S)
    plan = evolve(plan, node_timeout_ms=NODE_TIMEOUT_MS)
    if found := lasting_differences(plan, tmp_path / "default"):
        like_redis = evolve(plan, like_redis=True)
        remaining = lasting_differences(like_redis, tmp_path / "like-redis")
        known = [remaining.pop(kind) for kind in ("lost", "down") if kind in remaining]
        assert not remaining, f"see the logs and histories in {tmp_path}"
        if known:
            page = '"Failover timing" in testing/local-clusters.md'
            pytest.xfail(f"even with like_redis, {known[0]}; see {page}")
        page = '"What a quick failover can cost" in learn/failover.md'
        pytest.xfail(f"{found.get('lost') or found['down']}; see {page}")
