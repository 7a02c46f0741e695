"""A migration loses no write that an ordinary failover would keep, and a key has one owner.

These scenarios only use commands, faults and the steps of a job. A migration may wait or fail in
them, as long as the data is safe. A *confirmed* write has passed `WAIT 1`.
"""

from collections.abc import Callable, Sequence
from pathlib import Path

import pytest

from clustrio.node.protocol_events import MigrationStepped, ProtocolEvent
from clustrio.tools.dev.sim.cluster.clients import PORT
from clustrio.tools.dev.sim.cluster.cluster import Node

from .conftest import SimulatedClusterFactory
from .steps import FOREVER_S, SLOT, migrate, open_slot, restorable_keys, setslot


class Scenario:
    """Three shards, of which the first has old keys in `SLOT`, and the second is the target."""

    def __init__(
        self, simulate: SimulatedClusterFactory, replicas: int = 1, **options: object
    ) -> None:
        defaults = {
            "appendfsync": "always",
            "cluster_node_timeout": 1000,
            "cluster_replica_validity_factor": 0,
            "repl_diskless_sync_delay": 0,
        }
        cluster = simulate.classic(replicas, replicas, 0, **defaults | options)
        self.cluster = cluster
        self.source, self.target, self.third = cluster.nodes[:3]
        if replicas:
            self.source_replica, self.target_replica = cluster.nodes[3:]
        self.keys = cluster.write_keys(6, "{b}")
        #: The keys that must survive, including one in another slot of the target.
        self.required = self.keys + cluster.write_keys(1, "{c}")
        self.source_states: list[str] = []
        self._faults: dict[tuple[Node, str], Callable[[], object]] = {}
        cluster.event_observers.append(self._on_event)
        cluster.run(1)

    def _on_event(self, node: Node, event: ProtocolEvent) -> None:
        if isinstance(event, MigrationStepped):
            if node is self.source:
                self.source_states.append(event.state)
            if (fault := self._faults.get((node, event.state))) is not None:
                self._faults.clear()
                fault()

    def inject_at(self, node: Node, states: Sequence[str], fault: Callable[[], object]) -> None:
        """Inject a fault once, as soon as a node's job enters one of some states."""
        self._faults = {(node, state): fault for state in states}

    def has_injected(self) -> bool:
        return not self._faults

    def stall(self, sender: Node, receiver: Node, seconds: float = FOREVER_S) -> None:
        self.cluster.hold_packets(sender, receiver, seconds, is_bus=False)

    def start_migration(self) -> None:
        migrate(self.source, self.target)

    def wait_for_migration(self, seconds: float) -> bool:
        """Return whether the source's job succeeds in time."""
        self.cluster.run_until(lambda: {"success", "failed"} & {*self.source_states}, seconds)
        self.cluster.run(0.1)
        return "success" in self.source_states

    def open_slot(self) -> None:
        open_slot(self.source, self.target)

    def move_keys(self, keys: Sequence[str | bytes], timeout_ms: int = 1000) -> object:
        request = self.target.ip, PORT, "", 0, timeout_ms, "REPLACE", "KEYS", *keys
        return self.source.call("MIGRATE", *request)

    def finish_key_by_key(self) -> None:
        """Repeat all steps of the migration until they succeed, as an operator would."""

        def try_to_finish() -> bool:
            source, target = self.source, self.target
            setslot(target, "IMPORTING", source.node_id)
            setslot(source, "MIGRATING", target.node_id)
            keys = source.call("CLUSTER", "GETKEYSINSLOT", SLOT, 100)
            if isinstance(keys, Exception) or (keys and self.move_keys(keys) != b"OK"):
                return False
            return all(setslot(node, "NODE", target.node_id) == b"OK" for node in (target, source))

        assert self.cluster.run_until(try_to_finish, 15), "the migration can't be finished"

    def wait_for_promotion(self, replica: Node) -> Node:
        assert self.cluster.run_until(lambda: replica.is_primary, 15), f"{replica} isn't elected"
        return replica

    def lose_target(self) -> None:
        self.target.power_off()
        self.target = self.wait_for_promotion(self.target_replica)
        self.cluster.run(0.5)

    def wait_until_marked_as_failed(self, node: Node) -> None:
        def is_marked(observer: Node) -> bool:
            lines = observer.call("CLUSTER", "NODES").decode().splitlines()
            return any(line.startswith(node.node_id) and ",fail " in line for line in lines)

        assert self.cluster.run_until(lambda: is_marked(self.source) and is_marked(self.target), 10)

    def write_confirmed(self, node: Node) -> bool:
        """Try to write a new key on one node, and require it if it is confirmed."""
        key = f"{{b}}new:{len(self.required)}"
        is_confirmed = node.call("SET", key, key) == b"OK" and node.call("WAIT", 1, 300) == 1
        self.required += [key] * is_confirmed
        return bool(is_confirmed)

    def missing_keys(self) -> list[str]:
        """Wait until exactly one node serves the slot, and return the keys that are lost."""

        def has_one_owner() -> bool:
            replies = [node.call("GET", "{b}") for node in self.cluster.nodes if node.is_up]
            others = [reply for reply in replies if not str(reply).startswith("MOVED")]
            return others == [None]

        assert self.cluster.run_until(has_one_owner, 40), "the slot doesn't have one owner"
        return self.cluster.missing_keys(self.required)


# --- atomic migrations ----------------------------------------------------------------------------


def test_old_keys_survive_failover_to_targets_stalled_replica(
    simulate: SimulatedClusterFactory,
) -> None:
    scenario = Scenario(simulate)
    scenario.stall(scenario.target, scenario.target_replica)
    scenario.start_migration()
    scenario.wait_for_migration(8)
    scenario.lose_target()
    assert scenario.missing_keys() == []


@pytest.mark.parametrize("give_up", ["auto", "never"])
def test_old_keys_survive_failover_to_targets_replica_that_was_marked_as_failed(
    simulate: SimulatedClusterFactory, tmp_path: Path, give_up: str
) -> None:
    scenario = Scenario(simulate, cluster_give_up=give_up)
    cluster = scenario.cluster
    target = scenario.target
    replica = scenario.target_replica
    cluster.isolate(replica)
    assert target.call("CLIENT", "KILL", "TYPE", "REPLICA") == 1
    scenario.wait_until_marked_as_failed(replica)
    scenario.start_migration()
    assert scenario.wait_for_migration(3) or give_up == "never"
    target.power_off()
    cluster.heal()
    assert cluster.run_until(lambda: replica.is_primary, 15) or give_up == "never"
    cluster.call("SET", "{c}newer", 1)
    target.start()
    assert cluster.run_until_healthy(20)
    missing = set(scenario.missing_keys())
    assert missing <= (restorable_keys(target, tmp_path) if give_up == "auto" else set())


def test_saved_keys_survive_crash_of_target_that_only_has_snapshots(
    simulate: SimulatedClusterFactory,
) -> None:
    scenario = Scenario(simulate, replicas=0, appendonly="no", save="3600 1")
    assert [node.call("SAVE") for node in (scenario.source, scenario.target)] == [b"OK"] * 2
    scenario.start_migration()
    assert scenario.wait_for_migration(10)
    scenario.target.restart()
    assert scenario.missing_keys() == []


@pytest.mark.parametrize("source", ["keeps-running", "restarts"])
def test_only_one_shard_serves_if_targets_shard_is_cut_off_as_it_takes_the_slot(
    simulate: SimulatedClusterFactory, source: str
) -> None:
    scenario = Scenario(simulate, cluster_node_timeout=15_000)
    cluster = scenario.cluster
    target = scenario.target
    scenario.inject_at(
        target, ["claimed", "success"], lambda: cluster.isolate(target, scenario.target_replica)
    )
    scenario.start_migration()
    assert cluster.run_until(scenario.has_injected, 10)
    if source == "restarts":
        scenario.source.restart()
    heals_at = cluster.now + (6 if source == "restarts" else 12)
    writers = set[Node]()
    while cluster.now < heals_at:
        writers.update(filter(scenario.write_confirmed, (target, scenario.source)))
        cluster.run(0.5)
    cluster.heal()
    assert scenario.missing_keys() == []
    assert len(writers) <= 1


def test_writes_at_end_of_copy_survive_failover_of_target(
    simulate: SimulatedClusterFactory,
) -> None:
    scenario = Scenario(simulate)
    cluster = scenario.cluster
    source = scenario.source
    target = scenario.target
    # With slow replies, there are new writes after each round of the copy.
    cluster.delay_packets([target], [source], 0.005)
    scenario.inject_at(
        source, ["failover-paused"], lambda: scenario.stall(target, scenario.target_replica)
    )
    scenario.start_migration()
    deadline = cluster.now + 10
    while not scenario.has_injected():
        assert cluster.now < deadline
        scenario.write_confirmed(source)
    scenario.wait_for_migration(1)
    scenario.lose_target()
    assert scenario.missing_keys() == []


# --- key by key -----------------------------------------------------------------------------------


def test_batch_of_migrate_survives_failover_to_targets_stalled_replica(
    simulate: SimulatedClusterFactory,
) -> None:
    scenario = Scenario(simulate)
    scenario.open_slot()
    scenario.stall(scenario.target, scenario.target_replica)
    scenario.move_keys(scenario.keys, 500)
    scenario.lose_target()
    scenario.finish_key_by_key()
    assert scenario.missing_keys() == []


def test_failover_of_target_does_not_change_outcome_of_unacknowledged_setslot_node(
    simulate: SimulatedClusterFactory,
) -> None:
    scenario = Scenario(simulate, cluster_node_timeout=3000)
    cluster = scenario.cluster
    target = scenario.target
    replica = scenario.target_replica
    scenario.open_slot()
    assert scenario.move_keys(scenario.keys) == b"OK"
    scenario.stall(replica, target)
    request = "CLUSTER", "SETSLOT", SLOT, "NODE", target.node_id, "TIMEOUT", 600
    cluster.spawn(cluster.new_client().call_node(target.ip, *request))
    cluster.run(0.3)
    scenario.stall(target, replica)
    cluster.run(0.5)
    for node in (scenario.source, target):
        setslot(node, "STABLE", "TIMEOUT", 100)
    scenario.write_confirmed(scenario.source)
    scenario.lose_target()
    assert scenario.missing_keys() == []


def test_sources_stalled_replica_does_not_overwrite_newer_value_on_target(
    simulate: SimulatedClusterFactory,
) -> None:
    scenario = Scenario(simulate)
    source = scenario.source
    target = scenario.target
    key = scenario.keys[0]
    scenario.open_slot()
    scenario.stall(source, scenario.source_replica)
    scenario.move_keys(scenario.keys, 500)
    is_redirected = str(source.call("GET", key)).startswith("ASK")
    if is_redirected:
        assert [target.call("ASKING"), target.call("SET", key, "newer")] == [b"OK"] * 2
        assert target.call("WAIT", 1, 1000) == 1
    source.power_off()
    scenario.source = scenario.wait_for_promotion(scenario.source_replica)
    scenario.finish_key_by_key()
    assert scenario.cluster.call("GET", key) == (b"newer" if is_redirected else key.encode())
    assert scenario.missing_keys() == [key] * is_redirected


def test_key_that_is_deleted_after_timeout_of_migrate_stays_deleted(
    simulate: SimulatedClusterFactory,
) -> None:
    scenario = Scenario(simulate, replicas=0, cluster_node_timeout=3000)
    first, key, *_ = scenario.keys
    scenario.open_slot()
    assert scenario.move_keys([first]) == b"OK"  # The connection stays open.
    scenario.stall(scenario.target, scenario.source, 0.7)
    assert "IOERR" in str(scenario.move_keys([key], 200))
    assert scenario.cluster.call("DEL", key) == 1
    scenario.finish_key_by_key()
    assert scenario.missing_keys() == [key]


def test_setslot_node_on_replaced_target_does_not_roll_back_its_successor(
    simulate: SimulatedClusterFactory,
) -> None:
    scenario = Scenario(simulate)
    cluster = scenario.cluster
    target = scenario.target
    replica = scenario.target_replica
    scenario.open_slot()
    assert scenario.move_keys(scenario.keys) == b"OK"
    heals_at = cluster.now + 6
    for node in cluster.nodes:
        cluster.hold_packets(target, node, 6, is_bus=True)
    cluster.hold_packets(replica, target, 6, is_bus=True)
    scenario.target = scenario.wait_for_promotion(replica)
    assert cluster.run_until(lambda: replica.call("SET", "{c}new", "{c}new") == b"OK", 2)
    scenario.required.append("{c}new")
    cluster.run(1)
    assert cluster.now < heals_at
    setslot(target, "NODE", target.node_id)
    cluster.run(max(0, heals_at - cluster.now) + 2)
    assert cluster.missing_keys(["{c}new"]) == []
    scenario.finish_key_by_key()
    assert scenario.missing_keys() == []


def test_targets_restarted_replica_keeps_keys_of_half_moved_slot(
    simulate: SimulatedClusterFactory,
) -> None:
    scenario = Scenario(simulate)
    cluster = scenario.cluster
    replica = scenario.target_replica
    scenario.open_slot()
    assert scenario.move_keys(scenario.keys[:3]) == b"OK"
    cluster.run(0.3)
    scenario.target.kill()
    replica.restart()
    cluster.run(1)
    assert cluster.run_until(
        lambda: replica.is_primary or replica.call("CLUSTER", "FAILOVER", "FORCE") == b"OK", 10
    )
    scenario.target = scenario.wait_for_promotion(replica)
    cluster.run(3)  # A promoted node waits two seconds before it deletes keys in others' slots.
    scenario.finish_key_by_key()
    assert scenario.missing_keys() == []


@pytest.mark.ci_cases("slow")
@pytest.mark.parametrize("bus", ["stalled", "slow"])
def test_targets_replica_is_elected_if_target_dies_before_announcing_setslot_node(
    simulate: SimulatedClusterFactory, bus: str
) -> None:
    scenario = Scenario(simulate, cluster_replica_no_failover="yes")
    cluster = scenario.cluster
    target = scenario.target
    # After a restart, the source has the voters' promise not to give its slots to another node.
    scenario.source.restart()
    cluster.run(1)
    assert cluster.run_until_healthy(10)
    scenario.target_replica.call("CONFIG", "SET", "cluster-replica-no-failover", "no")
    scenario.open_slot()
    assert scenario.move_keys(scenario.keys) == b"OK"
    for node in (scenario.source, scenario.source_replica, scenario.third):
        if bus == "slow":
            cluster.delay_packets([target], [node], 0.1)
        else:
            cluster.hold_packets(target, node, FOREVER_S, is_bus=True)
    assert setslot(target, "NODE", target.node_id) == b"OK" or bus == "stalled"
    scenario.lose_target()
    scenario.finish_key_by_key()
    assert scenario.missing_keys() == []


# --- what must not have to wait -------------------------------------------------------------------


@pytest.mark.parametrize("method", ["atomic", "key-by-key"])
def test_slots_can_leave_shard_with_dead_replica(
    simulate: SimulatedClusterFactory, method: str
) -> None:
    scenario = Scenario(simulate, cluster_give_up="never")
    scenario.source_replica.kill()
    scenario.wait_until_marked_as_failed(scenario.source_replica)
    if method == "atomic":
        migrate(scenario.source, scenario.target, 0, 5460)
        assert scenario.wait_for_migration(5)
    else:
        scenario.open_slot()
        assert scenario.move_keys(scenario.keys) == b"OK"
        for node in (scenario.target, scenario.source):
            assert setslot(node, "NODE", scenario.target.node_id) == b"OK"
    assert scenario.missing_keys() == []
    assert scenario.target.call("CLUSTER", "COUNTKEYSINSLOT", SLOT) == len(scenario.keys)


def test_snapshot_of_another_node_restores_its_keys_but_not_its_open_slot(
    simulate: SimulatedClusterFactory,
) -> None:
    scenario = Scenario(simulate, replicas=0, appendonly="no")
    source = scenario.source
    third = scenario.third
    scenario.open_slot()
    assert source.call("SAVE") == b"OK"
    backup = source.disk.copy_data_files()
    assert [setslot(node, "STABLE") for node in (source, scenario.target)] == [b"OK"] * 2
    assert source.call("FLUSHALL") == b"OK"
    scenario.target = third
    scenario.finish_key_by_key()
    scenario.cluster.run(0.5)
    third.kill()
    third.disk.restore_data_files(backup)
    third.start()
    assert scenario.missing_keys() == []
    assert b"[" not in third.call("CLUSTER", "NODES")
