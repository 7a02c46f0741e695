"""The rules for data histories keep their guarantees in every state, and wrong rules don't."""

from typing import Final

import pytest

from clustrio.slots.history import BRANCH_TIPS_MAX

from . import rules
from .model import Model, ShardSetup, Violation
from .search import SearchSpec, explore, run_script
from .state import Budget

pytestmark = pytest.mark.slow

SYNCED_SCRIPTS: Final = ("write, settle",)
#: The first write is on every node, or no replica has connected yet.
SYNCED_OR_UNSYNCED_SCRIPTS: Final = (*SYNCED_SCRIPTS, "write")
#: Two writes only reach C, which is then isolated. The primary loses them, and restarts.
FORKED_HISTORY_SCRIPTS: Final = (
    "write, settle, write, write, replicate C, replicate C, isolate C, power-off A, start A",
)
_RESTART_STEPS: Final = ", stop A, start A, promote A, write"
#: B stops with a write that A may lose. The next branch pushes B's branch out of A's history.
ALMOST_TRUNCATED_HISTORY_SCRIPTS: Final = (
    f"write{_RESTART_STEPS}, settle, write, replicate B, stop B, power-off A, start A, promote A, "
    "write" + _RESTART_STEPS * (BRANCH_TIPS_MAX - 3),
)

#: For each search, the budget in CI and the budget with `--full-model`.
SEARCHES: Final = {
    "pings": (ShardSetup(2, "everysec", "auto"), SYNCED_SCRIPTS, Budget(1, 2, 1), Budget(2, 2, 1)),
    "aof": (ShardSetup(2, "always", "auto"), SYNCED_SCRIPTS, Budget(2, 2), Budget(2, 3)),
    "truncation": (
        ShardSetup(2, "everysec", "auto"),
        ALMOST_TRUNCATED_HISTORY_SCRIPTS,
        Budget(1, 2),
        Budget(2, 2),
    ),
    "rdb": (ShardSetup(2, "rdb", "auto"), SYNCED_OR_UNSYNCED_SCRIPTS, Budget(1, 2), Budget(1, 3)),
    "never": (
        ShardSetup(2, "everysec", "never"),
        SYNCED_OR_UNSYNCED_SCRIPTS,
        Budget(1, 2),
        Budget(1, 3),
    ),
    "three nodes": (
        ShardSetup(3, "everysec", "auto"),
        SYNCED_OR_UNSYNCED_SCRIPTS,
        Budget(1, 1),
        Budget(1, 2),
    ),
    "three nodes, never": (
        ShardSetup(3, "always", "never"),
        SYNCED_SCRIPTS,
        Budget(1, 2),
        Budget(1, 3),
    ),
    "no files": (ShardSetup(3, "none", "auto"), SYNCED_SCRIPTS, Budget(1, 2), Budget(2, 2, 1)),
    "fork": (
        ShardSetup(3, "everysec", "never"),
        FORKED_HISTORY_SCRIPTS,
        Budget(1, 1),
        Budget(1, 1),
    ),
}


def search_named(name: str, *, is_full: bool = False) -> SearchSpec:
    setup, scripts, short_budget, full_budget = SEARCHES[name]
    return SearchSpec(setup, full_budget if is_full else short_budget, scripts)


@pytest.mark.parametrize("name", SEARCHES)
def test_no_reachable_state_of_history_model_violates_invariants(
    name: str, pytestconfig: pytest.Config
) -> None:
    search = search_named(name, is_full=pytestconfig.getoption("--full-model"))
    outcome = explore(search, rules.Rules())
    print(f"{name}: {outcome.state_count:,} states")
    assert outcome.violation is None, outcome.script
    assert outcome.state_count > 500


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("variant", "name", "violation"),
    [
        (rules.WaitsForever, "aof", Violation.STUCK),
        (rules.RanksByOffset, "fork", Violation.GAVE_UP),
        (rules.IgnoresStartCount, "fork", Violation.GAVE_UP),
        (rules.RanksEmptyBranches, "pings", Violation.BEHIND),
        (rules.NamesBranchesByEpoch, "aof", Violation.GAP),
        (rules.CountsPings, "pings", Violation.NEEDLESS_FILE),
        (rules.SkipsIfCovered, "aof", Violation.GAP),
        (rules.TrustsTruncation, "truncation", Violation.ERASED),
    ],
)
def test_history_model_search_finds_violation_for_each_wrong_rule(
    variant: type[rules.Rules], name: str, violation: Violation
) -> None:
    outcome = explore(search_named(name), variant())
    assert outcome.violation is violation, outcome.script


def test_replica_that_only_missed_pings_uses_psync_after_clean_restart() -> None:
    model = Model(ShardSetup(2, "everysec", "auto"), rules.Rules())
    states = run_script(model, "write, settle, stop B, ping, stop A, start A, start B, promote A")
    assert {move.name for state in states for move in model.automatic_transitions(state)} == {
        "psync B"
    }
