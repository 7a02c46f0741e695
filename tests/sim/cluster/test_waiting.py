"""WAIT and WAITAOF only count a replica that has the write, also around a full sync."""

from clustrio.tools.dev.sim.cluster.checks.stored_writes import is_in_aof

from .conftest import SimulatedClusterFactory


def test_wait_does_not_count_a_replica_that_is_loading_its_first_snapshot(
    simulate: SimulatedClusterFactory,
) -> None:
    """Before a primary has a replica, its first write has the offset 0."""
    cluster = simulate.classic(0, repl_diskless_sync="no", key_load_delay=100_000)
    (primary,) = cluster.nodes
    pairs = (each for number in range(10) for each in (f"{{a}}{number}", 1))
    assert primary.call("MSET", *pairs) == b"OK"
    replica = cluster.add_node()
    cluster.run_until(lambda: replica.is_loaded)
    replica.call("CLUSTER", "MEET", primary.ip, 6379)
    cluster.replicate(replica, primary)
    assert cluster.run_until_logged("Loading DB in memory", 5)
    assert primary.call("WAIT", 1, 100) == 0
    assert primary.call("WAIT", 1, 1900) == 1


def test_waitaof_does_not_count_an_offset_from_before_a_full_sync(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = simulate.classic(1, 0, repl_diskless_sync_delay=0)
    _, primary, replica = cluster.nodes
    assert cluster.call("SET", "b", "x" * 10_000) == b"OK"
    cluster.run(3)
    # An fsync of the old AOF ends after the full sync.
    delay_s = replica.thread_delay_s
    replica.thread_delay_s = 0.5
    assert cluster.call("SET", "b", "y") == b"OK"
    assert cluster.run(2, lambda: replica.server_state_machine.persistence.pending_fsyncs > 0)
    replica.thread_delay_s = delay_s
    cluster.replicate(replica, primary)
    assert cluster.run_until_logged("Finished with success", 5)
    assert replica.server_state_machine.persistence.pending_fsyncs
    # The next fsync would correct the offset, so WAITAOF has to arrive before it ends.
    replica.thread_delay_s = 0.5
    assert primary.call("SET", "a", "awaited") == b"OK"
    # Each call requests an acknowledgment.
    assert any(primary.call("WAITAOF", 0, 1, 50)[1] == 1 for _ in range(200))
    assert is_in_aof(replica.disk, b"awaited", is_synced=True)
