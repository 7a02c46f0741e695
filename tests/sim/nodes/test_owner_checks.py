"""The simulator's checks of slot owners accept correct behavior."""

from clustrio.tools.laboratory.sim.nodes.checks.all import InvariantChecks
from clustrio.tools.laboratory.sim.nodes.checks.owners import SlotOwnerChecks
from clustrio.tools.laboratory.sim.nodes.cluster import Cluster, Node
from clustrio.tools.laboratory.sim.nodes.swarm import ClusterKind, settings_from_seed

from .conftest import SimulatedClusterFactory


def start_owner_checks(cluster: Cluster) -> SlotOwnerChecks:
    checks = InvariantChecks(cluster, settings_from_seed(0, (), (), ClusterKind.CLASSIC))
    checks.ledger.disk_by_node_id.update({node.node_id: node.disk for node in cluster.nodes})
    checks.start()
    assert checks.slot_owner_checks is not None
    return checks.slot_owner_checks


def promote(replica: Node, checks: SlotOwnerChecks) -> None:
    assert replica.call("CLUSTER", "FAILOVER") == b"OK"
    assert replica.cluster.run_until(lambda: replica.replicas, 5)
    checks.on_step(replica)


def test_target_of_open_slot_may_serve_it_although_it_was_once_replaced_in_the_source_shard(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = simulate.classic(1, 0, 0, cluster_node_timeout=1000, repl_diskless_sync_delay=0)
    target, other_primary, _, source = cluster.nodes
    checks = start_owner_checks(cluster)
    promote(source, checks)
    cluster.replicate(target, other_primary)
    cluster.run(1)
    promote(target, checks)
    assert checks.open_slot("{b}", source, target) is not None
    assert checks.reply_loss_cause(target, "{b}key", cluster.now, is_write=False) is None
