"""Plans for the nodes of a local cluster that is never started."""

from pathlib import Path

from clustrio.tools.local.shape import NodePlan, Ports, plan_nodes


def make_node_plans(primaries: int = 3, replicas: int = 1, seed: int = 1) -> list[NodePlan]:
    count = primaries * (1 + replicas)
    ports = [Ports(1000 + i, 11000 + i, 2000 + i, 12000 + i) for i in range(count)]
    return plan_nodes(primaries, replicas, ports, Path("directory"), [None] * count, seed)
