"""The steps that several files of scenarios share."""

from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any

import pytest
from attrs import evolve

from clustrio.gossip.model.slot_record import SlotRecord
from clustrio.node.migration.atomic.coordinator import SlotMigrationCoordinator
from clustrio.node.migration.atomic.jobs import SlotMigrationJob
from clustrio.node.protocol_events import MigrationStepped, ProtocolEvent
from clustrio.slots.hashing import key_slot
from clustrio.slots.slotset import SlotSet
from clustrio.tools.admin.rdb_reader import RdbFile
from clustrio.tools.dev.sim.cluster.checks.all import InvariantChecks
from clustrio.tools.dev.sim.cluster.checks.owners import SlotOwnerChecks
from clustrio.tools.dev.sim.cluster.clients import PORT
from clustrio.tools.dev.sim.cluster.cluster import Cluster, Node
from clustrio.tools.dev.sim.cluster.configuration import CLASSIC_CLUSTER_DIRECTIVES
from clustrio.tools.dev.sim.cluster.history import Workload, linearizability_violations
from clustrio.tools.dev.sim.cluster.swarm import ClusterKind, settings_from_seed
from clustrio.tools.dev.sim.cluster.system.disk import Disk

from .conftest import SimulatedClusterFactory

TIMEOUT_MS = 1000
FAST: dict[str, Any] = {"cluster_node_timeout": 1000, "repl_diskless_sync_delay": 0}
STANDALONE: dict[str, Any] = CLASSIC_CLUSTER_DIRECTIVES | FAST | {"cluster_enabled": None}
#: The hash tag of a slot in the first shard.
TAG = "{b}"
#: The slot of `TAG`, which most scenarios migrate.
SLOT = key_slot(b"b")
#: A key in the first slot.
FIRST_SHARD_KEY = "{06S}"
#: A key in the second half of the slots.
SECOND_SHARD_KEY = "list"
#: Longer than any scenario.
FOREVER_S = 1000
#: These mark a test that calls `pytest.fail` because of a limit in docs/pages/how/consistency.md. A
#: limit is only shared if the same faults do the same harm on Redis, at the default node timeout.
SHARED_LIMIT = pytest.mark.xfail(
    reason="a known limit that Redis shares", raises=pytest.fail.Exception, strict=True
)
OWN_LIMIT = pytest.mark.xfail(
    reason="a known limit of Clustrio's own", raises=pytest.fail.Exception, strict=True
)


def start_pair(
    simulate: SimulatedClusterFactory, kind: str, **options: Any
) -> tuple[Cluster, Node, Node]:
    """Return a cluster with one shard, its primary and its replica."""
    if kind == "classic":
        cluster = simulate.classic(1, **FAST | options)
    else:
        cluster = simulate(shards=1, replicas=1, **FAST | options)
    primary = cluster.owner_of_key("key")
    return cluster, primary, primary.replicas[0]


def start_with_old_keys(
    simulate: SimulatedClusterFactory, **options: object
) -> tuple[Cluster, Node, Node]:
    """Return a cluster of three shards, the first primary and its replica."""
    defaults = {"repl_diskless_sync_delay": 0, "cluster_node_timeout": 2000}
    cluster = simulate.classic(1, 0, 0, **defaults | options)
    cluster.write_keys(3, TAG + "old")
    cluster.run(2.5)
    return cluster, cluster.nodes[0], cluster.nodes[3]


def shard_of(cluster: Cluster, key: str) -> list[Node]:
    """Return the owner of a key, followed by its replicas."""
    primary = cluster.owner_of_key(key)
    return [primary, *primary.replicas]


def fill_and_pick_shard(cluster: Cluster) -> tuple[Node, Node, list[str]]:
    """Write keys, and return a primary, its replica and its keys once they are on disk."""
    cluster.write_keys(40)
    cluster.run(2)
    primary = cluster.owner_of_key("key:0")
    return primary, primary.replicas[0], list(primary.string_values())


def cluster_plan_text(node: Node) -> str:
    return repr(node.call("CLUSTER", "PLAN"))


def partition(one: Sequence[Node], other: Sequence[Node]) -> None:
    """Drop the packets between two groups of nodes, in both directions."""
    one[0].cluster.cut(one, other)
    one[0].cluster.cut(other, one)


def stop(cluster: Cluster, *nodes: Node) -> None:
    cluster.run(0.1)
    for node in nodes:
        node.call("SHUTDOWN", "NOW")
    assert cluster.run_until(lambda: not any(node.is_up for node in nodes), 5)


def assert_recovers_with_keys(cluster: Cluster, keys: Iterable[str], seconds: float = 120) -> None:
    """Assert that the cluster becomes healthy in time, and serves some keys from `write_keys`."""
    assert cluster.run_until_healthy(seconds), cluster.unsettled_reason()
    assert cluster.missing_keys(keys) == []


def recover(cluster: Cluster) -> None:
    """Restart nodes as a supervisor would, until the cluster is healthy."""

    def is_recovered() -> bool:
        for node in cluster.nodes:
            if not node.is_up:
                node.start()
        return cluster.is_settled_and_healthy()

    assert cluster.run_until(is_recovered, 15), cluster.unsettled_reason()


def aof_files(node: Node) -> dict[str, bytearray]:
    files = node.disk.files.items()
    return {path: data for path, data in files if data and path.startswith("/data/appendonlydir/")}


def edit_aof(node: Node, old: bytes, new: bytes) -> None:
    (data,) = [data for data in aof_files(node).values() if old in data]
    data[:] = data.replace(old, new)


def lose_disks(cluster: Cluster, *nodes: Node) -> list[Disk]:
    disks = [node.swap_disk() for node in nodes]
    cluster.run(3)
    return disks


def set_aside_files(*nodes: Node) -> dict[str, bytearray]:
    files = {path: data for node in nodes for path, data in node.disk.files.items()}
    return {path.removeprefix("/data/"): files[path] for path in files if "/set-aside/" in path}


def set_aside_data(node: Node) -> bytes:
    return b"".join(set_aside_files(node).values())


def restorable_keys(node: Node, tmp_path: Path) -> set[str]:
    """Return the keys that `clustrio cluster restore` finds in the files set aside by a node."""
    found: set[str] = set()
    for name, data in set_aside_files(node).items():
        if name.endswith(".rdb") and name.count("/") == 1:
            (path := tmp_path / "set-aside.rdb").write_bytes(data)
            batches = RdbFile(path, SlotSet.full()).keys(lambda *_: None)
            found |= {key.name.decode() for batch in batches for key in batch}
    return found


def migrate(source: Node, target: Node, first: int = SLOT, last: int | None = None) -> None:
    """Start an atomic migration of one slot, or of the slots from `first` to `last`."""
    slots = "SLOTSRANGE", first, first if last is None else last
    assert source.call("CLUSTER", "MIGRATESLOTS", *slots, "NODE", target.node_id) == b"OK"


def start_migration_job(source: Node, target: Node, tag: str) -> SlotMigrationJob:
    """Start to migrate the slot of a hash tag, and return the source's job."""
    migrate(source, target, key_slot(tag.encode()))
    return source.server_state_machine.parts[SlotMigrationCoordinator].job_log.jobs[0]


def on_migration_state(cluster: Cluster, state: str, action: Callable[[], object]) -> None:
    """Call a function whenever a migration job on any node enters a state."""

    def observe(node: Node, event: ProtocolEvent) -> None:
        if isinstance(event, MigrationStepped) and event.state == state:
            action()

    cluster.event_observers.append(observe)


def setslot(node: Node, *arguments: str | int) -> object:
    return node.call("CLUSTER", "SETSLOT", SLOT, *arguments)


def open_slot(source: Node, target: Node) -> None:
    """Start a key-by-key migration of `SLOT`."""
    assert setslot(target, "IMPORTING", source.node_id) == b"OK"
    assert setslot(source, "MIGRATING", target.node_id) == b"OK"


def record_of(node: Node) -> SlotRecord:
    return node.gossip_state.slot_record


class Shards:
    """Shards with the given numbers of replicas. `SLOT` moves from the first to the second."""

    def __init__(
        self, simulate: SimulatedClusterFactory, *replica_counts: int, **options: object
    ) -> None:
        defaults = {"cluster_node_timeout": 1000, "repl_diskless_sync_delay": 0}
        self.cluster = simulate.classic(*replica_counts, **defaults | options)
        self.source, self.target = self.cluster.nodes[:2]
        self.wait(self.are_roles_known)
        #: The last node, in the scenarios that have a replica.
        self.replica = self.cluster.nodes[-1]
        self.keys = self.cluster.write_keys(2, "{b}")

    def are_roles_known(self) -> bool:
        states = [node.gossip_state for node in self.cluster.nodes]
        views = [{key: n.replica_of for key, n in state.nodes.items()} for state in states]
        return all(view == views[0] for view in views)

    def add_empty_target_shard(self) -> None:
        cluster = self.cluster
        self.target = cluster.add_node()
        self.replica = cluster.add_node()
        added = (self.target, self.replica)
        self.wait(lambda: all(node.is_loaded for node in added))
        for node in added:
            for other in cluster.nodes[: cluster.nodes.index(node)]:
                assert node.call("CLUSTER", "MEET", other.ip, PORT) == b"OK"
        cluster.replicate(self.replica, self.target)
        self.wait(lambda: self.replica.server_state_machine.replication.is_link_up)
        self.wait(lambda: self.target.gossip_state.is_ok)

    def wait(self, condition: Callable[[], object], seconds: float = 5) -> None:
        """Run until the very event that makes a condition true."""
        assert self.cluster.run(seconds, condition)

    def on_state(self, state: str, action: Callable[[], object]) -> None:
        on_migration_state(self.cluster, state, action)

    def stall_data(self, sender: Node, receiver: Node, seconds: float = FOREVER_S) -> None:
        self.cluster.hold_packets(sender, receiver, seconds, is_bus=False)

    def stall_bus(self, sender: Node, seconds: float, *receivers: Node) -> None:
        for receiver in receivers or self.cluster.nodes:
            self.cluster.hold_packets(sender, receiver, seconds, is_bus=True)

    def migrate(self) -> None:
        self.job = start_migration_job(self.source, self.target, "b")

    def migrate_until_prepared(self) -> None:
        """Stop when the copy is settled, and the source still serves for a moment."""
        states: list[str] = []
        self.on_state("prepared", lambda: states.append("prepared"))
        self.on_state("prepared", lambda: self.stall_data(self.target, self.source, 0.05))
        self.migrate()
        self.wait(lambda: states)

    def migrate_until_accepted(self) -> None:
        self.migrate()
        self.wait(lambda: record_of(self.target).gains)

    def open_slot(self) -> None:
        assert setslot(self.target, "IMPORTING", self.source.node_id) == b"OK"
        setslot(self.source, "MIGRATING", self.target.node_id, "TIMEOUT", 10)
        assert self.source.gossip_state.migrating_to

    def move_keys(self) -> object:
        return self.source.call("MIGRATE", self.target.ip, PORT, "", 0, 200, "KEYS", *self.keys)

    def open_slot_and_move_keys(self) -> None:
        self.open_slot()
        assert self.move_keys() == b"OK"

    def write(self, node: Node) -> None:
        self.keys.append("{b}new")
        assert node.call("SET", "{b}new", "{b}new") == b"OK"

    def bump_epoch(self, node: Node) -> None:
        """Give a node the greatest config epoch, and wait until all nodes have recorded it."""
        epoch = int(node.call("CLUSTER", "BUMPEPOCH").split()[1])
        views = [each.gossip_state.nodes[node.node_id] for each in self.cluster.nodes]
        self.wait(lambda: all(view.config_epoch == epoch for view in views))

    def assert_ends_on(self, owner: Node) -> None:
        """Wait until no migration is left, and check that a node serves all keys."""
        nodes = [node for node in self.cluster.nodes if node.is_up]
        self.wait(lambda: all(node.is_loaded for node in nodes))
        self.wait(lambda: not any(record_of(node).is_unfinished for node in nodes))
        self.wait(lambda: [node for node in nodes if node.owns_key("b")] == [owner])
        assert self.cluster.missing_keys(self.keys) == []


def durable(
    simulate: SimulatedClusterFactory, shards: int, replicas: int, **options: Any
) -> Cluster:
    """Return a cluster of durable shards with a node timeout of one second."""
    defaults: dict[str, Any] = {"cluster_durable": "yes", "cluster_node_timeout": 1000}
    return simulate(shards=shards, replicas=replicas, **defaults | options)


def durable_info_field(node: Node, name: str) -> int | None:
    """Return the field `durable_NAME` of INFO, or None if the node doesn't report it."""
    value = node.info("replication").get(f"durable_{name}")
    return None if value is None else int(value)


class Traffic(Workload):
    """Clients that read and write keys in all shards."""

    def __init__(self, cluster: Cluster) -> None:
        keys = [f"log:{number}" for number in range(8)]
        super().__init__(cluster, keys, per_second=60, clients=3, read_share=0.4)

    def wait_for_more_writes(self, writes: int = 15) -> None:
        """Run until the cluster has acknowledged more writes."""
        expected_count = len(self.acknowledged_writes) + writes
        assert self._cluster.run_until(lambda: len(self.acknowledged_writes) >= expected_count, 15)

    def assert_no_anomalies(self) -> None:
        """Stop the clients, and assert that no write was lost and no read was stale."""
        values = self.final_values()
        assert list(linearizability_violations(self.records, values)) == []


def lose_target_during_handover(source: Node, target: Node) -> None:
    """Kill the target once the source has released the slots from 0 to 10."""
    migrate(source, target, 0, 10)
    assert source.cluster.run(5, lambda: getattr(source.shard.latest_shard_record, "handover", 0))
    target.kill()
    source.cluster.run(2)


def start_checks(cluster: Cluster) -> InvariantChecks:
    settings = settings_from_seed(0, (), (), ClusterKind.CLASSIC)
    checks = InvariantChecks(cluster, evolve(settings, directives=cluster.directives))
    checks.ledger.disk_by_node_id.update({node.node_id: node.disk for node in cluster.nodes})
    checks.start()
    return checks


def start_owner_checks(cluster: Cluster) -> SlotOwnerChecks:
    checks = start_checks(cluster)
    assert checks.slot_owner_checks is not None
    return checks.slot_owner_checks
