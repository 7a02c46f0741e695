"""An early suspicion makes nothing slower. `refusal.txt` and `test_bugs.py` show the rule."""

from collections.abc import Callable

import pytest

from clustrio.gossip import events

from .harness import World

T = 2_000


def formed(replicas: int, *, is_on: bool = True) -> World:
    world = World(gives_epochs=True)
    return world.cluster(3, replicas, node_timeout_ms=T, suspect_on_refusal=is_on)


def until_all_serve(world: World) -> int:
    def is_served() -> bool:
        live = world.live()
        is_owned = sum(sim.myself.mask.bit_count() for sim in live) == 16_384
        return is_owned and all(sim.core.state.is_ok for sim in live)

    return world.run_until(is_served)


def restart_the_only_node_of_a_shard(is_on: bool) -> int:
    world = formed(0, is_on=is_on)
    world.kill("A")
    world.run(T // 2)
    world.start("A")
    took_ms = until_all_serve(world)
    assert not world.events(events.HealthChanged, "B")
    return took_ms


def restart_all_nodes_one_by_one(is_on: bool) -> int:
    world = formed(1, is_on=is_on)
    for name in "DEFABC":
        world.kill(name)
        world.run(250)
    for name in "ABCDEF":
        world.start(name)
    return until_all_serve(world)


def lose_a_request_for_votes(is_on: bool) -> int:
    world = formed(1, is_on=is_on)
    world.drop = lambda sender, receiver, message: (sender, receiver) == ("D", "B")
    world.kill("A")
    world.run(T // 4)
    world.drop = lambda sender, receiver, message: False
    return until_all_serve(world)


@pytest.mark.parametrize(
    "duration_of",
    [restart_the_only_node_of_a_shard, restart_all_nodes_one_by_one, lose_a_request_for_votes],
)
def test_nothing_takes_longer_than_without_the_rule(duration_of: Callable[[bool], int]) -> None:
    assert duration_of(True) <= duration_of(False)


def test_an_early_failure_is_not_saved() -> None:
    world = formed(1)
    world.kill("D")
    world.run(T // 4)
    assert world.sims["A"].sees("D").is_failed
    world.kill("A")
    world.start("A")
    assert not world.sims["A"].sees("D").is_failing


def test_a_node_that_starts_does_not_blame_those_that_start_later() -> None:
    world = formed(1)
    for name in "ABCDEF":
        world.kill(name)
    for name in "BCDEF":
        world.start(name)
    world.run(T - 200)
    assert not world.events(events.NodeSuspected)


@pytest.mark.parametrize("is_on", [False, True])
def test_a_primary_returns_after_its_replica_has_failed_without_its_notice(is_on: bool) -> None:
    world = formed(1, is_on=is_on)
    world.kill("A")
    world.kill("D")
    world.run(3 * T)
    world.start("A")
    assert until_all_serve(world) < 2 * T
