"""A node that has left its shard recovers from corrupt files without an operator."""

from .conftest import SimulatedClusterFactory
from .steps import FAST, aof_files, durable, edit_aof, migrate, set_aside_data, stop


def test_node_without_shard_sets_unreadable_files_aside_once_all_slots_are_served(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = simulate.classic(0, 0, **FAST, cluster_allow_replica_migration="no")
    former, owner = cluster.nodes
    assert former.call("SET", "b", "precious") == b"OK"
    migrate(former, owner, 0, 8191)
    cluster.run(3)
    assert former.is_primary
    assert not former.gossip_state.myself.slot_mask
    stop(cluster, former, owner)
    edit_aof(former, b"$3\r\nSET", b"$3\r\nSAT")
    former.start()
    assert cluster.run_until(lambda: former.process.exit_code == 1, 5)
    owner.start()
    cluster.run(3)
    former.start()
    assert cluster.run_until(lambda: former.is_loaded, 5)
    assert b"precious" in set_aside_data(former)
    assert cluster.call("GET", "b") == b"precious"


def test_durable_target_of_a_handover_keeps_its_unreadable_log(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = durable(simulate, 1, 0, spares=1)
    source, target = cluster.nodes
    assert source.call("SET", "b", "precious") == b"OK"
    command = "CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", 0, 8191, "NODE", target.node_id
    cluster.spawn(cluster.new_client().call_node(source.ip, *command))
    assert cluster.run(5, target.string_values)
    target.kill()
    (log,) = (data for path, data in aof_files(target).items() if path.endswith(".aof"))
    first_byte = log[0]
    log[0] = ord("?")
    target.start()
    assert cluster.run_until(lambda: target.process.exit_code == 1, 5)
    log[0] = first_byte
    target.start()
    cluster.run(10)
    assert cluster.call("GET", "b") == b"precious"


def test_replaced_primary_of_an_empty_durable_shard_sets_its_unreadable_log_aside(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = durable(simulate, 2, 2)
    former = cluster.owner_of_key("b")
    assert former.call("SET", "b", "precious") == b"OK"
    migrate(former, cluster.owner_of_key("a"), 0, 8191)
    cluster.run(3)
    former.kill()
    edit_aof(former, b"$3\r\nSET", b"$3\r\nSAT")
    cluster.run(4)
    former.start()
    assert cluster.run_until(lambda: former.is_loaded and former.primary, 10)
    assert b"precious" in set_aside_data(former)
