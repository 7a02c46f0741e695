"""A spare replica moves to a primary that has none."""

import pytest

from clustrio.gossip.elections.replica_migration import ORPHAN_DELAY_MS
from clustrio.gossip.model.commands import MeetNode, Replicate
from clustrio.gossip.model.events import BecameReplica
from clustrio.gossip.model.reasons import RoleChangeReason
from clustrio.gossip.protocol.messages import NodeFlag

from ...support.gossip_world import World, id_of


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "moves"),
    [
        ({}, True),
        ({"migration_barrier": 2}, False),
        ({"allow_replica_migration": False}, False),
    ],
)
def test_replica_migrates_to_orphaned_primary_if_config_allows(
    options: dict[str, object], moves: bool
) -> None:
    world = World().cluster(2, 2, node_timeout_ms=1_000, **options)
    for name in "DF":
        world.kill(name)
    world.run(12_000)
    migrated = [
        (name, event.primary)
        for _, name, event in world.event_log
        if isinstance(event, BecameReplica) and event.reason is RoleChangeReason.MIGRATION
    ]
    # C has the smaller id of the two replicas of A.
    assert migrated == ([("C", id_of("B"))] if moves else [])


@pytest.mark.slow
def test_replica_does_not_migrate_to_primary_that_never_had_replicas() -> None:
    world = World().cluster(2, 0)
    for name in "CD":
        world.add_one(name).run_command_ok(MeetNode("10.0.0.1", 6379, 16_379))
    world.run(3_000)
    for sim in world.sims.values():
        sim.view_of("B").flags &= ~NodeFlag.MIGRATE_TO
    for name in "CD":
        world.sims[name].run_command_ok(Replicate(id_of("A")))
    world.run(15_000)
    assert all(world.sims[name].myself.replica_of == id_of("A") for name in "CD")


@pytest.mark.slow
def test_replica_does_not_migrate_while_cluster_is_down() -> None:
    world = World().cluster(3, 2, node_timeout_ms=1_000)
    for name in "CEHFI":
        world.kill(name)
    world.run(15_000)
    assert not [
        event
        for event in world.events(BecameReplica)
        if isinstance(event, BecameReplica) and event.reason is RoleChangeReason.MIGRATION
    ]


@pytest.mark.slow
def test_replica_only_migrates_once_its_silent_primary_replies() -> None:
    world = World().cluster(2, 2, node_timeout_ms=4_000)
    replica = world.sims["C"]
    for name in "DF":
        world.kill(name)
    world.run_until(lambda: replica.view_of("B").orphaned_at is not None)
    world.run(ORPHAN_DELAY_MS - 1_000)
    world.freeze("A")
    world.run(2_500)
    assert not replica.view_of("A").is_failing
    assert replica.myself.replica_of == id_of("A")
    world.thaw("A")
    world.run_until(lambda: replica.myself.replica_of == id_of("B"), 1_000)
