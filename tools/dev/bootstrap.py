"""Form a cluster with CLUSTER commands, as an operator would, for tests and benchmarks."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager

from clustrio.tools.local.cluster import PROCESSES_MODE, LocalCluster, without_relay
from clustrio.tools.local.node import Node
from clustrio.tools.local.shape import HOST, NO_FAST_FAILOVER, slot_ranges
from clustrio.tools.local.views import take_snapshot, unhealthy_reason, views_in, wait_while_pending


@contextmanager
def running_node_processes(
    clustrio_count: int = 0,
    redis_count: int = 0,
    *,
    formed: bool = True,
    replicas: int = 0,
    timeout_ms: int = 2000,
    options: Mapping[str, str] | None = None,
) -> Iterator[list[Node]]:
    """Start the given numbers of Clustrio and Redis nodes as processes, in that order.

    `replicas` is the number of replicas per primary. The primaries come first. Clustrio's nodes
    have their safeguards, but by default no fast failover.
    """
    node_count = clustrio_count + redis_count
    shard_count = node_count // (1 + replicas)
    redis_node_numbers = range(clustrio_count + 1, node_count + 1)  # Nodes are numbered from 1.
    with without_relay(
        LocalCluster(
            shard_count,
            replicas,
            mode=PROCESSES_MODE,
            server=dict.fromkeys(redis_node_numbers, "redis-server"),
            formed=formed,
            node_timeout_ms=timeout_ms,
            like_redis=False,
            options={**NO_FAST_FAILOVER, **(options or {})},
        )
    ) as cluster:
        yield cluster.nodes


def meet(first: Node, others: Sequence[Node]) -> None:
    """Introduce `first` to the other nodes, and wait for gossip to converge."""
    for other in others:
        first.call("CLUSTER", "MEET", HOST, other.port)
    wait_for_agreement([first, *others])


def form_cluster(primaries: Sequence[Node], replicas: Sequence[tuple[Node, Node]] = ()) -> None:
    """Form a cluster with evenly distributed slots; `replicas` has pairs (replica, primary)."""
    assignments = zip(primaries, slot_ranges(len(primaries)), strict=True)
    for epoch, (node, slots) in enumerate(assignments, start=1):
        node.call("CLUSTER", "ADDSLOTSRANGE", slots[0], slots[-1])
        node.call("CLUSTER", "SET-CONFIG-EPOCH", epoch)
    nodes = [*primaries, *(replica for replica, _ in replicas)]
    meet(nodes[0], nodes[1:])
    for replica, primary in replicas:
        replica.call("CLUSTER", "REPLICATE", primary.node_id)
    wait_until_ready(nodes)


def wait_for_agreement(nodes: Sequence[Node], count: int | None = None) -> None:
    """Wait until all nodes have the same view, containing `count` nodes if specified."""

    def pending_reason() -> str:
        snapshot = take_snapshot(nodes)
        is_complete = count is None or len(views_in(snapshot)[0].cluster_nodes) == count
        return "" if is_complete and snapshot.nodes_agree else "not yet"

    wait_while_pending("one view", pending_reason, nodes)


def wait_until_ready(nodes: Sequence[Node]) -> None:
    """Wait until all nodes serve requests, are in sync, and have the same view."""
    wait_while_pending("the cluster is ready", lambda: unhealthy_reason(nodes), nodes)


def start_slot_migration(nodes: Sequence[Node], slot: int) -> tuple[Node, Node]:
    """Start migrating a slot to another node, and return the source and the target."""
    source = next(node for node in nodes if node.serves(slot))
    target = next(node for node in nodes if node is not source)
    target.call("CLUSTER", "SETSLOT", slot, "IMPORTING", source.node_id)
    source.call("CLUSTER", "SETSLOT", slot, "MIGRATING", target.node_id)
    return source, target


def finish_slot_migration(nodes: Sequence[Node], slot: int, target: Node) -> None:
    """Assign a slot to its new owner on all nodes."""
    for node in (target, *nodes):
        node.call("CLUSTER", "SETSLOT", slot, "NODE", target.node_id)
    wait_for_agreement(nodes)
