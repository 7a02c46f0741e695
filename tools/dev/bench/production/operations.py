"""The operations and failures of the production run."""

import time
from collections.abc import Callable
from typing import Final

from attrs import frozen

from clustrio.slots.slotset import SlotSet
from clustrio.tools.common.wire import CallError
from clustrio.tools.local.errors import LocalServerError
from clustrio.tools.local.node import Node, cluster_nodes_of, myself_of, reports_ok
from clustrio.tools.local.views import failover_pending_reason, wait_while_pending

from ..report import print_progress
from ..servers import CLUSTRIO, REDIS
from .cluster import RoutedCluster, replication_offset
from .recording import FailedPrimary

SHARD_COUNT: Final = 3
REPLICA_COUNT: Final = 2
#: A manual failover or a migration may time out on a busy machine.
_ATTEMPTS: Final = 3
_FAILOVER_TIMEOUT_S: Final = 7.0
_POLL_PAUSE_S: Final = 0.1
#: The time for clients to refresh their slot maps before the nodes of an empty shard stop.
_DRAIN_S: Final = 1.5
#: Replication has this long to fall behind again before a failure.
_FAILURE_WINDOW_S: Final = 0.5
#: While one of these fields of INFO or CLUSTER INFO isn't 0, an operation hasn't finished.
_BACKGROUND_WORK_FIELDS: Final = (
    "aof_rewrite_in_progress",
    "aof_rewrite_scheduled",
    "rdb_bgsave_in_progress",
    "lazyfree_pending_objects",
    "cluster_slot_migration_active_trim_running",
)


class Operator:
    """Changes a cluster with the best method that its server offers."""

    def __init__(self, server: str, cluster: RoutedCluster) -> None:
        self._server = server
        self._cluster = cluster
        self._shards = [cluster.nodes[index::SHARD_COUNT] for index in range(SHARD_COUNT)]
        self._moved_slots: list[SlotSet] = []
        #: Returns the time for `failed_primaries`.
        self.clock: Callable[[], float] = time.monotonic
        self.failed_primaries: list[FailedPrimary] = []
        self.retry_count = 0

    def log(self, text: str) -> None:
        """Print progress with the time of day, which the nodes' logs also use."""
        print_progress(f"{time.strftime('%X')} {self._server}: {text}")

    def primaries(self) -> list[Node]:
        return [self._primary_of(shard) for shard in self._shards]

    def _primary_of(self, shard: list[Node]) -> Node:
        primaries = [node for node in shard if node.role == "primary"]
        if len(primaries) != 1:
            raise LocalServerError(f"the primaries among {shard} are {primaries}")
        return primaries[0]

    # --- waiting ----------------------------------------------------------------------------------

    def _wait(self, description: str, pending_reason: Callable[[], object]) -> None:
        report_at_s = time.monotonic() + 20

        def check() -> object:
            nonlocal report_at_s
            if reason := pending_reason():
                if time.monotonic() > report_at_s:
                    report_at_s += 20
                    self.log(f"  waiting until {description}: {reason}")
                time.sleep(_POLL_PAUSE_S)
            return reason

        self._cluster.wait(description, check)

    def _unready_reason(self, shard: list[Node]) -> str:
        primary = self._primary_of(shard)
        for node in shard:
            link = node.info("replication")
            state = link.get("master_host"), link.get("master_link_status")
            if node is not primary and state != (primary.host, "up"):
                return f"the replication link of {node} is {state}"
        expected = {node.node_id: None if node is primary else primary.node_id for node in shard}
        for node in self._cluster.nodes:
            lines = cluster_nodes_of(node)
            for node_id, primary_id in expected.items():
                if lines[node_id].failure_flag or lines[node_id].primary_id != primary_id:
                    return f"{node} has an outdated view of {lines[node_id].address}"
            if not reports_ok(node):
                return f"{node} doesn't report cluster_state:ok"
        return ""

    def _wait_for_shard(self, shard: list[Node]) -> None:
        """Wait until all nodes agree on the roles, and the replicas have all earlier writes."""
        self._wait("the shard is ready", lambda: self._unready_reason(shard))
        offset = replication_offset(self._primary_of(shard))
        self._wait(
            "the replicas have caught up",
            lambda: [node for node in shard if replication_offset(node) < offset],
        )

    def _wait_for_background_work(self, node: Node) -> None:
        def pending_work() -> list[str]:
            info = {**node.info("persistence"), **node.info("memory"), **node.cluster_info()}
            return [name for name in _BACKGROUND_WORK_FIELDS if int(info.get(name, 0))]

        self._wait(f"{node} has no background work", pending_work)

    def settle(self) -> None:
        """Wait until the cluster is healthy, and has finished its background work."""
        for shard in self._shards:
            self._wait_for_shard(shard)
        for node in self._cluster.nodes:
            self._wait_for_background_work(node)

    def _retry(self, action: Callable[[], object]) -> None:
        for _ in range(_ATTEMPTS - 1):
            try:
                action()
            except (CallError, LocalServerError) as failure:
                self.retry_count += 1
                self.log(f"  trying again after: {failure!s:.300}")
                time.sleep(1)
            else:
                return
        action()

    # --- planned operations -----------------------------------------------------------------------

    def _join(self) -> None:
        self._cluster.join()
        # A replica that hasn't received all slot owners yet would answer reads with CLUSTERDOWN.
        nodes = self._cluster.nodes
        self._wait("all nodes report ok", lambda: [node for node in nodes if not reports_ok(node)])

    def _move(self, source: Node, target: Node, slots: SlotSet) -> None:
        started_s = time.monotonic()
        target_id = target.node_id
        if self._server == REDIS:
            (bounds,) = slots.ranges()
            self._retry(lambda: target.call("CLUSTER", "MIGRATION", "IMPORT", *bounds))
        else:
            self._retry(lambda: start_migration(source, target, slots))
        self._wait(
            "all nodes list the new owner",
            lambda: any(
                slots - cluster_nodes_of(node)[target_id].slots for node in self._cluster.nodes
            ),
        )
        self.log(f"  moved {len(slots)} slots to {target} in {time.monotonic() - started_s:.1f} s")

    def add_shard(self) -> None:
        sources = self.primaries()
        shard = self._cluster.start_nodes(1 + REPLICA_COUNT)
        self._cluster.assign_epochs(shard)
        self._join()
        for node in shard[1:]:
            node.call("CLUSTER", "REPLICATE", shard[0].node_id)
        self._shards.append(shard)
        self._wait_for_shard(shard)
        for source in sources:
            owned = list(myself_of(source).slots)
            self._moved_slots.append(SlotSet.of(owned[: len(owned) // len(self._shards)]))
            self._move(source, shard[0], self._moved_slots[-1])

    def remove_shard(self) -> None:
        *targets, source = self.primaries()
        for target, slots in zip(targets, self._moved_slots, strict=True):
            self._move(source, target, slots)
        time.sleep(_DRAIN_S)
        for node in sorted(self._shards.pop(), key=lambda node: node is source):
            node.stop()
            self._cluster.nodes.remove(node)
        self._cluster.forget_former_members()

    def replace_machine(self) -> None:
        shard = min(self._shards, key=len)
        self._cluster.forget_former_members()
        (node,) = self._cluster.start_nodes(1)
        self._join()
        node.call("CLUSTER", "REPLICATE", self._primary_of(shard).node_id)
        shard.append(node)
        started_s = time.monotonic()
        self._wait(
            f"{node} has synced", lambda: node.info("replication").get("master_link_status") != "up"
        )
        self.log(f"  the full sync of {node} took {time.monotonic() - started_s:.1f} s")

    def restart_all(self) -> None:
        """Restart the replicas and then the primaries, so that each shard fails over once."""
        primaries = self.primaries()
        orders = [sorted(shard, key=primaries.__contains__) for shard in self._shards]
        for position in range(1 + REPLICA_COUNT):
            for shard in orders:
                self._restart(shard[position], shard)

    def _restart(self, node: Node, shard: list[Node]) -> None:
        started_s = time.monotonic()
        # Clustrio fails over when it receives SIGTERM.
        if node.role == "primary" and self._server != CLUSTRIO:
            self._retry(lambda: fail_over(next(each for each in shard if each is not node)))
            self._wait_for_shard(shard)
        # Redis refuses to shut down while it writes the first AOF after a full sync.
        self._wait_for_background_work(node)
        node.stop()
        node.restart()
        self._wait_for_shard(shard)
        self.log(f"  restarted {node} in {time.monotonic() - started_s:.1f} s")

    # --- failures ---------------------------------------------------------------------------------

    def _fail_primary(self, shard: list[Node], fault: Callable[[Node], object]) -> Node:
        node = self._primary_of(shard)
        start_s = self.clock()
        slots = myself_of(node).slots
        nodes = self._cluster.nodes
        self._wait_for_shard(shard)
        time.sleep(_FAILURE_WINDOW_S)
        failed_s = self.clock()
        fault(node)
        self.failed_primaries.append(FailedPrimary(slots, start_s, failed_s, self.clock()))
        self._wait(f"{node} is replaced", lambda: failover_pending_reason(node, slots, nodes))
        self.log(f"  {node} was replaced after {self.clock() - failed_s:.1f} s")
        return node

    def crash_primary(self) -> None:
        self._fail_primary(self._shards[0], self._cluster.kill).restart()

    def lose_machine(self) -> None:
        self._shards[1].remove(self._fail_primary(self._shards[1], self._cluster.lose_machine))


def start_migration(source: Node, target: Node, slots: SlotSet) -> None:
    """Start an atomic migration on Clustrio or Valkey."""
    bounds = [end for pair in slots.ranges() for end in pair]
    source.call("CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", *bounds, "NODE", target.node_id)


def fail_over(replica: Node, timeout_s: float = _FAILOVER_TIMEOUT_S) -> None:
    """Promote a replica with CLUSTER FAILOVER."""
    replica.call("CLUSTER", "FAILOVER")
    wait_while_pending(
        f"{replica} is promoted", lambda: not myself_of(replica).slots, (), timeout_s
    )


@frozen
class Event:
    #: The prefix of the event's metrics.
    name: str
    label: str
    run: Callable[[Operator], None]
    is_planned: bool = True


EVENTS: Final = (
    Event("add", "Add a shard", Operator.add_shard),
    Event("crash", "Crash a primary", Operator.crash_primary, is_planned=False),
    Event("lose", "Lose a machine", Operator.lose_machine, is_planned=False),
    Event("replace", "Replace the machine", Operator.replace_machine),
    Event("restart", "Restart every node", Operator.restart_all),
    Event("remove", "Remove the shard", Operator.remove_shard),
)
