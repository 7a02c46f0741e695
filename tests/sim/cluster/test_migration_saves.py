"""Every synced save of nodes.conf in a key-by-key migration is needed."""

from itertools import count

import pytest

from clustrio.gossip.model.nodes_conf import StoredCluster
from clustrio.node.runtime.system.nodes_file import NodesFile
from clustrio.tools.dev.sim.cluster.system.world import CurrentProcess, ProcessKilled

from .conftest import SimulatedClusterFactory

SLOT = 0
#: The nine saves of a slot's migration: the step, the member, which of its saves in that step it
#: is, and what the member must still have after a power failure. See `node/migration/README.md`.
SAVES = {
    "importing-primary": (0, "target", 1, "importing"),
    "importing-replica": (0, "target replica", 1, "importing"),
    "migrating-primary": (1, "source", 1, "migrating"),
    "migrating-replica": (1, "source replica", 1, "migrating"),
    "gain-primary": (2, "target", 1, "moved"),
    "gain-replica": (2, "target replica", 1, "gained"),
    "loss-primary": (3, "source", 1, "closed"),
    "owner-replica": (3, "source replica", 1, "moved"),
    "closed-replica": (3, "source replica", 2, "closed"),
}


@pytest.mark.ci_cases("gain-replica-kept", "owner-replica-kept")
@pytest.mark.parametrize("variant", ["kept", "skipped"])
@pytest.mark.parametrize("save", SAVES)
def test_each_step_of_a_migration_only_survives_a_power_failure_with_its_save(
    simulate: SimulatedClusterFactory, monkeypatch: pytest.MonkeyPatch, save: str, variant: str
) -> None:
    cluster = simulate.classic(1, 1, repl_diskless_sync_delay=0, appendonly="no")
    source, target, source_replica, target_replica = cluster.nodes
    step, name, number, fact = SAVES[save]
    names = "source", "target", "source replica", "target replica"
    member = cluster.nodes[names.index(name)]
    target_id = target.node_id
    steps = [(target, "IMPORTING", source.node_id), (source, "MIGRATING", target_id)]
    steps += [(target, "NODE", target_id), (source, "NODE", target_id)]
    # Only the source can inform its replica of the new owner.
    cluster.cut([target, target_replica], [source_replica])
    for node, *args in steps[:step]:
        assert node.call("CLUSTER", "SETSLOT", SLOT, *args) == b"OK"
    write = NodesFile.save
    counter = count(1)

    def write_until_power_failure(file: NodesFile, stored: StoredCluster, must_sync: bool) -> None:
        current = next(counter) if must_sync and CurrentProcess.process is member.process else 0
        if current > number:
            member.power_off()
            raise ProcessKilled
        if CurrentProcess.process is not member.process or current < number or variant == "kept":
            write(file, stored, must_sync)

    with monkeypatch.context() as patch:
        patch.setattr(NodesFile, "save", write_until_power_failure)
        node, *args = steps[step]
        node.call("CLUSTER", "SETSLOT", SLOT, *args)
        cluster.run(0.01)
    cluster.isolate(member)
    member.power_off()
    member.start()
    assert cluster.run_until(lambda: member.is_loaded, 1)
    record = member.gossip_state.slot_record
    owner = member.gossip_state.owner_of(SLOT)
    has_moved = owner is not None and owner.node_id == target_id
    facts = {
        "importing": SLOT in dict(record.importing_from),
        "migrating": SLOT in dict(record.migrating_to),
        "gained": bool(record.gained_slots),
        "moved": has_moved,
        "closed": has_moved and not record.migrating_to,
    }
    assert facts[fact] == (variant == "kept")
