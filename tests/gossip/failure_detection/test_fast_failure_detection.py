"""Suspecting a node as soon as it refuses connections never slows down recovery.

See `refusal.txt` and `test_bugs.py` for tests of the rule itself.
"""

from collections.abc import Callable

import pytest

from clustrio.gossip.model import events
from clustrio.gossip.model.config import Level

from ...support.gossip_world import World

NODE_TIMEOUT_MS = 2_000


def make_cluster(replicas: int, *, is_on: bool = True) -> World:
    world = World(assigns_distinct_epochs=True)
    level = Level.FAST_FAILOVER if is_on else Level.PROTECTIONS
    return world.cluster(3, replicas, node_timeout_ms=NODE_TIMEOUT_MS, level=level)


def run_until_all_slots_served(world: World) -> int:
    def is_served() -> bool:
        live = world.live_nodes()
        is_owned = sum(sim.myself.slot_mask.bit_count() for sim in live) == 16_384
        return is_owned and all(sim.core.state.is_ok for sim in live)

    return world.run_until(is_served)


def measure_single_node_shard_restart(is_on: bool) -> int:
    world = make_cluster(0, is_on=is_on)
    world.kill("A")
    world.run(NODE_TIMEOUT_MS // 2)
    world.start("A")
    took_ms = run_until_all_slots_served(world)
    assert not world.events(events.HealthChanged, "B")
    return took_ms


def measure_full_cluster_restart(is_on: bool) -> int:
    world = make_cluster(1, is_on=is_on)
    for name in "DEFABC":
        world.kill(name)
        world.run(250)
    for name in "ABCDEF":
        world.start(name)
    return run_until_all_slots_served(world)


def measure_failover_with_lost_vote_request(is_on: bool) -> int:
    world = make_cluster(1, is_on=is_on)
    world.drop = lambda sender, receiver, message: (sender, receiver) == ("D", "B")
    world.kill("A")
    world.run(NODE_TIMEOUT_MS // 4)
    world.drop = lambda sender, receiver, message: False
    return run_until_all_slots_served(world)


@pytest.mark.slow
@pytest.mark.parametrize(
    "duration_of",
    [
        measure_single_node_shard_restart,
        measure_full_cluster_restart,
        measure_failover_with_lost_vote_request,
    ],
)
def test_fast_failure_detection_never_slows_down_recovery(
    duration_of: Callable[[bool], int],
) -> None:
    assert duration_of(True) <= duration_of(False)


@pytest.mark.slow
def test_fail_flag_from_refused_connection_is_not_persisted() -> None:
    world = make_cluster(1)
    world.kill("D")
    world.run(NODE_TIMEOUT_MS // 4)
    assert world.sims["A"].view_of("D").is_failed
    world.kill("A")
    world.start("A")
    assert not world.sims["A"].view_of("D").is_failing


def test_starting_node_does_not_immediately_suspect_peers_that_start_later() -> None:
    world = make_cluster(1)
    for name in "ABCDEF":
        world.kill(name)
    for name in "BCDEF":
        world.start(name)
    world.run(NODE_TIMEOUT_MS - 200)
    assert not world.events(events.NodeSuspected)


@pytest.mark.slow
@pytest.mark.parametrize("is_on", [False, True])
def test_restarted_primary_serves_even_if_its_replica_died_in_the_meantime(is_on: bool) -> None:
    world = make_cluster(1, is_on=is_on)
    world.kill("A")
    world.kill("D")
    world.run(3 * NODE_TIMEOUT_MS)
    world.start("A")
    assert run_until_all_slots_served(world) < 2 * NODE_TIMEOUT_MS
