"""Under the same random faults, Clustrio loses no more writes than Redis, and isn't down longer.

The checkers only compare a run with Clustrio's own guarantees. Here, Redis is the control.
"""

from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path

import pytest
from attrs import evolve

from clustrio.tools.chaos.history import history_to_json_lines
from clustrio.tools.chaos.plan import Plan
from clustrio.tools.chaos.random_faults import plan_from_seed
from clustrio.tools.chaos.run import run_plan
from clustrio.tools.chaos.verdict import RunStats, check_history

from ...support.engines import REDIS_8_8

pytestmark = [pytest.mark.slow, pytest.mark.nightly, pytest.mark.redis_model]

DURATION_S = 20.0
NODE_TIMEOUT_MS = 2000
#: The differences that timing alone causes: the writes in flight at a fault, and one election.
NOISE_WRITES = 5
NOISE_S = 1.5
#: A difference only counts if it appears in this many runs in a row.
ROUNDS = 3


def run_once(plan: Plan, server: str | None, logs: Path) -> RunStats:
    history = run_plan(plan, server=server, logs=logs)
    (logs / "history.jsonl").write_text("\n".join(history_to_json_lines(history)))
    return check_history(history).stats


def differences(plan: Plan, logs: Path) -> dict[str, str]:
    """Run a plan on both servers at the same time, and describe where Clustrio is worse."""
    servers = None, str(REDIS_8_8.directory / REDIS_8_8.program)
    # The clients and relays of two runs would overload one interpreter, which looks like an outage.
    with ProcessPoolExecutor(2, get_context("spawn")) as pool:
        ours, theirs = pool.map(run_once, (plan, plan), servers, (logs / "ours", logs / "redis"))
    lost = f"{ours.lost_writes} lost writes, and {theirs.lost_writes} on Redis"
    down = f"down for {ours.unavailable_s:.1f} s, and for {theirs.unavailable_s:.1f} s on Redis"
    print(f"{plan.name}, like_redis={plan.like_redis}: {lost}; {down}")
    found = {}
    if ours.lost_writes > theirs.lost_writes + NOISE_WRITES:
        found["lost"] = lost
    if ours.unavailable_s > theirs.unavailable_s + NOISE_S + ours.stalled_s:
        found["down"] = down
    return found


def lasting_differences(plan: Plan, logs: Path) -> list[str]:
    """Return the differences that every round shows."""
    found = differences(plan, logs / "1")
    for number in range(2, ROUNDS + 1):
        again = differences(plan, logs / str(number)) if found else {}
        found = {kind: text for kind, text in again.items() if kind in found}
    return list(found.values())


@pytest.mark.timeout(900)
@pytest.mark.parametrize("plan_seed", range(1, 41))
def test_random_plan_costs_no_more_than_on_redis(plan_seed: int, tmp_path: Path) -> None:
    plan = plan_from_seed(plan_seed, DURATION_S)
    plan = evolve(plan, node_timeout_ms=NODE_TIMEOUT_MS)
    if found := lasting_differences(plan, tmp_path / "default"):
        like_redis = evolve(plan, like_redis=True)
        remaining = lasting_differences(like_redis, tmp_path / "like-redis")
        assert not remaining, f"see the logs and histories in {tmp_path}"
        pytest.xfail(f'{found}; see "What a quick failover can cost" in learn/failover.md')
