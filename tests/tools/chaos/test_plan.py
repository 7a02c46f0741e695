"""Tests for parsing, validating and generating chaos plans."""

import json

import pytest

from clustrio.tools.chaos.cli import _select_plan, builtin_plans, load_plan, make_parser
from clustrio.tools.chaos.history import plan_to_dict
from clustrio.tools.chaos.plan import (
    DEFAULT_WORKLOADS,
    RANDOM_FAULT_KINDS,
    BadPlanError,
    Plan,
    RandomFaultPlan,
    parse_plan_untrusted,
    plan_from_dict,
    with_duration,
    with_node_timeout,
)
from clustrio.tools.chaos.random_faults import (
    expand_random_faults,
    generate_random_faults,
    plan_from_seed,
)

FULL_PLAN_TOML = """
name = "full"
duration_s = 20
node_timeout_ms = 500
[options]
appendonly = true
hz = 50
[[workload]]
kind = "append"
clients = 2
wait_replicas = 1
[[fault]]
kind = "partition"
at_s = 5
for_s = 2.5
targets = ["primary:1", "node:5"]
peers = "others"
one_way = true
[[fault]]
kind = "slow"
at_s = 10
targets = "replicas"
latency_ms = 5
[guarantees]
lost_writes = "none"
split_brain_s = 0.5
"""


def test_chaos_plan_with_all_sections_is_parsed() -> None:
    plan = parse_plan_untrusted(FULL_PLAN_TOML)
    assert (plan.duration_s, plan.node_timeout_ms, plan.primaries) == (20, 500, 3)
    assert plan.options == {"appendonly": "yes", "hz": "50"}
    assert [(w.kind, w.clients, w.wait_replicas) for w in plan.workloads] == [("append", 2, 1)]
    cut, slow = plan.faults
    assert cut.targets == ("primary:1", "node:5")
    assert cut.peers == ("others",)
    assert cut.settings == {"one_way": True}
    assert slow.for_s is None
    assert slow.settings == {"latency_ms": 5.0, "jitter_ms": 0.0, "loss": 0.0}
    assert (plan.guarantees.lost_writes, plan.guarantees.split_brain_s) == ("none", 0.5)


def test_chaos_plan_round_trips_through_json() -> None:
    plan = parse_plan_untrusted(FULL_PLAN_TOML)
    assert parse_plan_untrusted(json.dumps(plan_to_dict(plan)), is_json=True) == plan


def test_chaos_plan_without_workload_uses_default_workloads() -> None:
    assert plan_from_dict({"name": "plain"}).workloads == DEFAULT_WORKLOADS


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("name = ", "invalid TOML"),
        ("", "name is missing"),
        ("name = 3", "plan.name: expected a string"),
        ("name = 'x'\ncolour = 'red'", "unknown entry 'colour'"),
        ("name = 'x'\nduration_s = 'long'", "expected a number"),
        ("name = 'x'\nduration_s = 0", "not in 0.5"),
        ("name = 'x'\nprimaries = 2.5", "expected an integer"),
        ("name = 'x'\nseed = true", "expected a number"),
        ("name = 'x'\nworkload = 3", "expected a list of tables"),
        ("name = 'x'\n[[workload]]\nkind = 'queue'", "'queue' is not one of register"),
        ("name = 'x'\n[[workload]]\nkind = 'set'\nread_fraction = 2", "not in 0..1"),
        ("name = 'x'\n[[fault]]\nkind = 'kill'", "at_s is missing"),
        ("name = 'x'\n[[fault]]\nkind = 'kill'\nat_s = 1", "targets is missing"),
        ("name = 'x'\n[[fault]]\nkind = 'kill'\nat_s = 99\ntargets = 'all'", "not in 0..10"),
        ("name = 'x'\n[[fault]]\nkind = 'kill'\nat_s = 1\ntargets = 'me'", "unknown target 'me'"),
        ("name = 'x'\n[[fault]]\nkind = 'kill'\nat_s = 1\ntargets = 'node:x'", "unknown target"),
        (
            "name = 'x'\n[[fault]]\nkind = 'kill'\nat_s = 1\ntargets = 'node:7'",
            "there is no node:7",
        ),
        (
            "name = 'x'\n[[fault]]\nkind = 'kill'\nat_s = 1\ntargets = 'primary:4'",
            "there is no primary:4",
        ),
        (
            "name = 'x'\n[[fault]]\nkind = 'ring'\nat_s = 1\ntargets = 'all'",
            "unknown entry 'targets'",
        ),
        (
            "name = 'x'\n[[fault]]\nkind = 'partition'\nat_s = 1\ntargets = 'all'",
            'peers is missing; name the other side, as in peers = "others"',
        ),
        (
            "name = 'x'\n[[fault]]\nkind = 'slow'\nat_s = 1\ntargets = 'all'\nloss = 2",
            "must be between 0 and 1",
        ),
        (
            "name = 'x'\n[[fault]]\nkind = 'isolate'\nat_s = 1\ntargets = 'all'\none_way = true",
            "needs rejects = true",
        ),
        (
            "name = 'x'\n[guarantees]\nlost_writes = 'some'",
            "'some' is not one of none, expected, any",
        ),
        ("name = 'x'\n[random_faults]\nkinds = ['rain']", "'rain' is not one of kill"),
        ("name = 'x'\n[random_faults]\nkinds = []", "expected a list of fault kinds"),
        ("name = 'x'\n[options]\nhz = 1.5", "expected a string or a number"),
        ("name = 'x'\n[options]\ncluster-node-timeout = '15s'", "milliseconds, but got '15s'"),
    ],
)
def test_invalid_chaos_plan_raises_descriptive_error(text: str, words: str) -> None:
    with pytest.raises(BadPlanError) as caught:
        parse_plan_untrusted(text)
    assert words in str(caught.value)


@pytest.mark.parametrize("text", ["[]", "3", "{", '{"name": "x", "fault": {}}'])
def test_chaos_plan_with_invalid_json_is_rejected(text: str) -> None:
    with pytest.raises(BadPlanError):
        parse_plan_untrusted(text, is_json=True)


def test_bundled_chaos_plans_load_and_have_descriptions() -> None:
    plans = builtin_plans()
    expected = {
        "kill", "pause", "partition-minority", "partition-majority", "one-way-link", "slow-link",
        "reshard", "reshard-kills", "full-restart", "disk-full", "jepsen", "smoke", "firewall",
    }  # fmt: skip
    assert expected <= plans.keys()
    assert all(plan.description for plan in plans.values())
    recipe = plans["jepsen"]
    assert recipe.node_timeout_ms == 2000
    assert recipe.options["cluster-replica-validity-factor"] == "0"


@pytest.mark.parametrize(("timeout_ms", "fault_s"), [(1000, 26), (30_000, 52)])
def test_node_timeout_option_never_shortens_faults(timeout_ms: int, fault_s: int) -> None:
    plan = _select_plan(
        make_parser().parse_args(["run", "outages", f"--node-timeout={timeout_ms}"])
    )
    assert (plan.node_timeout_ms, plan.faults[0].for_s) == (timeout_ms, fault_s)
    assert plan.options["cluster-node-timeout"] == str(timeout_ms)


def test_unknown_chaos_plan_name_error_lists_available_plans() -> None:
    with pytest.raises(BadPlanError, match=r"neither a file nor a plan.* baseline, "):
        load_plan("no-such-plan")


def test_stretching_chaos_plan_scales_fault_start_times_but_not_durations() -> None:
    plan = with_duration(parse_plan_untrusted(FULL_PLAN_TOML), 40)
    assert [(fault.at_s, fault.for_s) for fault in plan.faults] == [(10, 2.5), (20, None)]


# ---- random faults -------------------------------------------------------------------------------


def test_same_seed_generates_same_random_faults() -> None:
    random_plan = RandomFaultPlan(RANDOM_FAULT_KINDS, interval_s=2)
    faults = generate_random_faults(random_plan, 7, 60, 3)
    assert faults == generate_random_faults(random_plan, 7, 60, 3)
    assert faults != generate_random_faults(random_plan, 8, 60, 3)
    assert len(faults) == 27
    assert {"kill", "pause", "migrate"} <= {fault.kind for fault in faults}
    for fault in faults:
        assert fault.for_s is not None
        assert random_plan.quiet_period_s <= fault.at_s < 60 - random_plan.quiet_period_s
        assert fault.at_s + fault.for_s <= 60


@pytest.mark.parametrize("seed", range(30))
def test_randomly_generated_chaos_plan_round_trips_through_serialization(seed: int) -> None:
    plan = expand_random_faults(plan_from_seed(seed))
    assert plan.random_faults is None
    assert plan.faults
    assert plan_from_dict(plan_to_dict(plan)) == plan


def test_chaos_plan_without_random_faults_table_gets_no_random_faults() -> None:
    plan = Plan("plain")
    assert expand_random_faults(plan) is plan


def test_longer_node_timeout_scales_faults_and_downtime_limits_of_chaos_plan() -> None:
    plan = load_plan("kill")
    slower = with_node_timeout(plan, 4 * plan.scheduled_node_timeout_ms)
    assert slower.node_timeout_ms == 4000
    assert (slower.guarantees.unavailable_s, slower.guarantees.failover_s) == (20, 20)
    assert slower.guarantees.split_brain_s == plan.guarantees.split_brain_s
    assert [(each.at_s, each.for_s) for each in slower.faults] == [(12, 20), (44, 16)]
    assert slower.duration_s == 72


def test_only_plans_for_guarantees_of_clustrio_do_not_fail_like_redis() -> None:
    production = {name for name, plan in builtin_plans().items() if not plan.like_redis}
    assert production == {"durable", "firewall", "reshard-twice"}
    assert plan_from_dict({"name": "plain"}).like_redis


@pytest.mark.parametrize(
    ("command_line", "like_redis"),
    [
        ("run kill", True),
        ("run --seed 1", True),
        ("run kill --no-like-redis", False),
        ("run firewall", False),
        ("run firewall --like-redis", True),
    ],
)
def test_like_redis_option_overrides_the_plan(command_line: str, like_redis: bool) -> None:
    assert _select_plan(make_parser().parse_args(command_line.split())).like_redis == like_redis
