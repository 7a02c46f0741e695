"""Applies user actions to a `LocalCluster`: faults, repairs, slot migrations and new nodes.

The controller tracks each node's active fault. All calls are blocking and serialized. An event is
logged before its action takes effect, so that it precedes the events that it causes.
"""

import contextlib
import subprocess
import sys
import threading
from collections.abc import Callable, Mapping, Sequence
from typing import Final

import trio

from ....node.http.conversation import RefusalError
from ....slots.hashing import SLOT_COUNT
from ....slots.slotset import SlotSet
from ...common.wire import CallError
from ...local.cluster import LocalCluster
from ...local.errors import LocalServerError
from ...local.node import Node
from ...observe.event_log import Event, EventLog, NewNode
from ...observe.plans import NodePlan, plan_of
from .requests import Action, AddNode, MoveSlots, NodeOrder, Say, SendRequests, SetShape

#: How long a slow node runs between two pauses.
_AWAKE_S: Final = 0.005
#: The names of the active faults in replies.
_STATES: Final[Mapping[str, str]] = {
    "kill": "killed",
    "pause": "frozen",
    "cut": "cut off",
    "slow": "slowed down",
}
#: The maximum number of nodes in a shape, so that a typo can't overload the machine.
NODES_MAX: Final = 30
_USE_JOIN: Final = "start it with 'clustrio up --join'"

Tell = Callable[[Callable[[EventLog, float], list[Event]]], int]


class Throttle:
    """Slows down a node by repeatedly pausing it."""

    def __init__(self, cluster: LocalCluster, node: Node, ms: int) -> None:
        self._end = threading.Event()
        self._thread = threading.Thread(
            target=self._run, args=(cluster, node, ms / 1000), name="clustrio-slow", daemon=True
        )
        self._thread.start()

    def _run(self, cluster: LocalCluster, node: Node, pause_s: float) -> None:
        while not self._end.is_set() and node.is_running:
            cluster.engine.pause(node.index)
            try:
                self._end.wait(pause_s)
            finally:
                cluster.engine.resume(node.index)
            self._end.wait(_AWAKE_S)

    def end(self) -> None:
        self._end.set()
        self._thread.join()


class Controller:
    """Changes a cluster on request."""

    def __init__(
        self, cluster: LocalCluster, event_log: EventLog, tell: Tell, on_nodes: Callable[[], None]
    ) -> None:
        """`tell` appends events to the log and returns the last sequence number.

        `on_nodes` is called after a node is added or removed.
        """
        self._on_nodes = on_nodes
        #: The node count of the last shape for which nodes were started or stopped.
        self._size = None if event_log.plan is None else _size_of(event_log.plan)
        self._cluster = cluster
        self._event_log = event_log
        self._tell = tell
        self._faults: dict[int, str] = {}
        self._slow: dict[int, Throttle] = {}
        self._lock = threading.Lock()

    def carry_out(self, action: Action) -> int:
        """Execute an action and return its event's sequence number, or raise RefusalError."""
        with self._lock:
            try:
                match action:
                    case NodeOrder():
                        return self._to_node(action)
                    case MoveSlots():
                        return self._move(action)
                    case AddNode():
                        return self._add(action)
                    case SetShape():
                        return self._set_shape(action)
                    case Say():
                        return self._say(action)
                    case SendRequests():
                        return self._tell(
                            lambda event_log, now: event_log.sending(now, is_on=action.is_on)
                        )
            except (LocalServerError, CallError, OSError) as failure:
                raise RefusalError(409, str(failure), "check 'clustrio status'") from None

    def close(self) -> None:
        """Stop throttling the slowed nodes."""
        for stutter in self._slow.values():
            stutter.end()

    def _node(self, number: int) -> Node:
        nodes = self._cluster.nodes
        if not 1 <= number <= len(nodes):
            raise RefusalError(
                404, f"there is no node {number}", f"choose one from 1 to {len(nodes)}"
            )
        return nodes[number - 1]

    # --- one node ---------------------------------------------------------------------------

    def _to_node(self, order: NodeOrder) -> int:
        node, number = self._node(order.number), order.number
        fault = self._faults.get(number)
        if order.verb == "wipe":
            return self._wipe(node, fault)
        if self._event_log.fault_of(number) == "wipe":
            text = f"node {number} is empty and has not been assigned to a shard yet"
            raise RefusalError(409, text, "run 'clustrio cluster shape' to see why")
        match order.verb:
            case "heal":
                if fault is None:
                    raise RefusalError(
                        409, f"nothing is wrong with node {number}", "there is no fault to remove"
                    )
                return self._heal(node, number, fault)
            case "restart":
                if fault is not None:
                    self._heal(node, number, fault)
                    if fault == "kill":
                        return self._tell(lambda event_log, now: [])
                self._break(node, NodeOrder(number, "kill"))
                return self._heal(node, number, "kill")
            case "failover":
                return self._fail_over(number)
        if fault is not None:
            next_step = f"run 'clustrio heal {number}' first"
            raise RefusalError(409, f"node {number} is {_STATES[fault]} already", next_step)
        return self._break(node, order)

    def _break(self, node: Node, order: NodeOrder) -> int:
        number, fault = order.number, order.verb
        more = {"ms": order.ms} if fault == "slow" else {}
        seq = self._tell(lambda event_log, now: event_log.broken(now, number, fault, "you", more))
        self._faults[number] = fault
        match fault:
            case "kill":
                self._cluster.kill(node)
            case "pause":
                self._cluster.pause(node)
            case "cut":
                self._cluster.isolate(node)
                _allow_replicas(node, is_allowed=False)
            case "slow":
                self._slow[number] = Throttle(self._cluster, node, order.ms)
        return seq

    def _heal(self, node: Node, number: int, fault: str) -> int:
        seq = self._tell(lambda event_log, now: event_log.repaired(now, number))
        del self._faults[number]
        match fault:
            case "kill":
                self._cluster.restart(node)
            case "pause":
                self._cluster.resume(node)
            case "cut":
                others = [
                    self._cluster.nodes[other - 1]
                    for other, its_fault in self._faults.items()
                    if its_fault == "cut"
                ]
                self._cluster.heal(node)
                _allow_replicas(node, is_allowed=True)
                for other in others:
                    # The link between two isolated nodes belongs to both faults.
                    self._cluster.isolate(other)
            case "slow":
                self._slow.pop(number).end()
        return seq

    def _wipe(self, node: Node, fault: str | None) -> int:
        if not self._cluster.is_self_managed:
            raise RefusalError(409, "a wiped node cannot rejoin this cluster", _USE_JOIN)
        number = node.number
        if fault in ("cut", "slow"):
            self._heal(node, number, fault)
        self._faults.pop(number, None)
        seq = self._tell(lambda event_log, now: event_log.broken(now, number, "wipe", "you", {}))
        self._cluster.wipe(node, wait=False)
        self._tell(lambda event_log, now: event_log.emptied(now, number, node.node_id))
        return seq

    def _fail_over(self, number: int) -> int:
        node = self._node(number)
        primary = self._event_log.primary_of(number)
        if primary is None:
            replicas = self._event_log.copies_of(number)
            if not replicas:
                next_step = "restart one of its replicas, or add a node"
                raise RefusalError(
                    409, f"node {number} has no replica that could take over", next_step
                )
            primary, number = number, replicas[0]
            node = self._node(number)
        seq = self._tell(lambda event_log, now: event_log.ordered(now, number))
        options = [] if primary not in self._faults else ["FORCE"]
        node.call("CLUSTER", "FAILOVER", *options)
        return seq

    # --- several nodes ----------------------------------------------------------------------------

    def _move(self, action: MoveSlots) -> int:
        source, target = self._node(action.source), self._node(action.target)
        has = self._event_log.slots_of(action.source)
        if source is target or self._event_log.primary_of(action.target) is not None:
            raise RefusalError(
                409, f"node {action.target} cannot take slots", "choose another primary"
            )
        slots = action.slots & has if action.slots else _last(has, action.count)
        if not slots or len(slots) < len(action.slots):
            next_step = f"it serves {has.text() or 'none'}"
            raise RefusalError(409, f"node {action.source} does not serve these slots", next_step)
        for number in (action.source, action.target):
            if self._faults.get(number, "slow") != "slow":
                raise RefusalError(
                    409, f"node {number} is not responding", f"run 'clustrio heal {number}' first"
                )
        seq = self._tell(
            lambda event_log, now: event_log.moving(now, action.source, action.target, len(slots))
        )
        ranges = slots.text().replace(" ", ",")
        words = ["reshard", source.address, "--to", target.address, "--slot-ranges", ranges]
        self._administer([*words, "--yes"])
        return seq

    def _administer(self, *commands: Sequence[str]) -> None:
        """Run `clustrio cluster` commands in the background, one after the other."""

        def run() -> None:
            for words in commands:
                done = subprocess.run(
                    [sys.executable, "-m", "clustrio.tools", "cluster", *words],
                    stdin=subprocess.DEVNULL,
                    capture_output=True,
                    encoding="utf-8",
                    errors="replace",
                    check=False,
                )
                if done.returncode:
                    self._complain(done.stderr.strip() or done.stdout.strip())
                    return

        threading.Thread(target=run, name="clustrio-administer", daemon=True).start()

    def _complain(self, text: str) -> None:
        # Ignore the error if the cluster is shutting down.
        with contextlib.suppress(trio.RunFinishedError, trio.Cancelled):
            self._tell(lambda event_log, now: event_log.trouble(now, text))

    def _add(self, action: AddNode) -> int:
        primary = action.replica_of
        if self._cluster.is_self_managed:
            if primary is not None:
                raise RefusalError(
                    409,
                    "this cluster assigns roles to new nodes automatically",
                    "don't specify a primary",
                )
            return self._start_blank()
        if primary is not None and self._event_log.primary_of(self._node(primary).number):
            raise RefusalError(
                409, f"node {primary} is a replica itself", "specify its primary instead"
            )
        node = self._cluster.add_node()
        self._on_nodes()
        member = NewNode(node.node_id, node.address, None, SlotSet())
        if primary is not None:
            seq = self._tell(lambda event_log, now: event_log.joined(now, member, 0))
            node.call("CLUSTER", "REPLICATE", self._node(primary).text("CLUSTER", "MYID"))
            return seq
        share = SLOT_COUNT // (len(self._event_log.owners) + 1)
        seq = self._tell(lambda event_log, now: event_log.joined(now, member, share))
        self._administer(["rebalance", node.address, "--use-empty-primaries", "--yes"])
        return seq

    # --- self-managed clusters --------------------------------------------------------------------

    def _start_blank(self) -> int:
        node = self._cluster.add_node()
        self._on_nodes()
        member = NewNode(node.node_id, node.address, None, SlotSet(), self._cluster.zone_of(node))
        return self._tell(lambda event_log, now: event_log.joined(now, member, 0))

    def _set_shape(self, action: SetShape) -> int:
        if not self._cluster.is_self_managed:
            raise RefusalError(
                409, "this cluster does not manage its own shards and replicas", _USE_JOIN
            )
        if (size := action.shards * (action.replicas + 1)) > self._most:
            raise RefusalError(409, f"that requires {size} nodes", f"the limit is {self._most}")
        well = (node for node in self._cluster.nodes if not self._event_log.fault_of(node.number))
        node = next(well, None)
        if node is None:
            raise RefusalError(409, "no node is responding", "bring one back with 'clustrio heal'")
        node.call("CLUSTER", "SHAPE", action.shards, action.replicas)
        plan = plan_of(node.items("CLUSTER", "PLAN"))
        return self._tell(lambda event_log, now: event_log.planned(now, plan))

    @property
    def _most(self) -> int:
        return max(NODES_MAX, len(self._cluster.nodes))

    def supply(self, plan: NodePlan) -> None:
        """Start the nodes that a new shape needs, or stop the last ones once they are spares.

        In production, Kubernetes does this. A manually added spare is kept until the shape changes.
        """
        size, nodes = _size_of(plan), self._cluster.nodes
        if size is None or size == self._size:
            return
        with self._lock:
            try:
                if size > self._most:
                    raise LocalServerError(f"cannot start {size} nodes: the limit is {self._most}")
                while len(nodes) < size:
                    self._start_blank()
                while len(nodes) > size and not plan.is_pending and self._is_spare(nodes[-1]):
                    self._tell(lambda event_log, now: event_log.left(now))
                    self._cluster.remove_node()
                    self._on_nodes()
            except (LocalServerError, CallError, OSError) as failure:
                self._complain(str(failure))
                self._size = size
            else:
                self._size = size if len(nodes) == size else None

    def _is_spare(self, node: Node) -> bool:
        """Return whether a node reports itself as a spare. Other nodes can't determine that."""
        if self._event_log.fault_of(node.number):
            return False
        return node.node_id in plan_of(node.items("CLUSTER", "PLAN")).spare_ids

    def _say(self, action: Say) -> int:
        self._cluster.script(
            action.reply, key=action.key, times=action.times, command=action.command
        )
        return self._tell(
            lambda event_log, now: event_log.scripted(now, action.key, action.reply, action.times)
        )


def _size_of(plan: NodePlan) -> int | None:
    """Return the number of nodes that the shape requires."""
    if plan.shards is None or plan.replicas is None:
        return None
    return plan.shards * (plan.replicas + 1)


def _allow_replicas(node: Node, *, is_allowed: bool) -> None:
    """Allow or reject replication connections to a node, to complete its isolation.

    Replicas connect to the client port, which stays open, so the relay between the nodes can't cut
    these links.
    """
    sign = "+" if is_allowed else "-"
    node.call("ACL", "SETUSER", "default", f"{sign}psync", f"{sign}sync")
    if not is_allowed:
        node.call("CLIENT", "KILL", "TYPE", "REPLICA")


def _last(slots: SlotSet, count: int) -> SlotSet:
    """Return the highest `count` slots."""
    ranges, left = [], count
    for first, last in reversed(slots.ranges()):
        part = min(left, last - first + 1)
        ranges.append((last - part + 1, last))
        left -= part
        if not left:
            break
    return SlotSet.of_ranges(ranges)
