"""Calculates the size of a cluster from its workload, its machines and measured costs.

Memory, CPU time and network traffic each require a minimum number of primaries. The largest of
these determines the number of nodes. A node uses one core, so several can share a machine. This
module does no I/O.
"""

import math
from collections.abc import Mapping
from typing import Final

from attrs import frozen

from ...slots.hashing import SLOT_COUNT

#: With fewer primaries, there is no majority after a failure.
MIN_PRIMARIES: Final = 3
#: The maximum utilization. Above it, latency increases noticeably.
MAX_UTILIZATION: Final = 0.6
#: Each node needs a core, and the plan doesn't assume that a machine has more than this many.
_NODES_PER_MACHINE_MAX: Final = 16
#: The protocol overhead of a request and its reply.
_PROTOCOL_OVERHEAD_BYTES: Final = 40
#: The AOF grows to twice the size of the data, and a rewrite then adds a second file.
_AOF_DISK_SPACE_FACTOR: Final = 3


@frozen
class Costs:
    """The measured costs of this version."""

    version: str
    machine: str
    #: The memory overhead per key, excluding the key's name and value.
    key_bytes: float
    #: The memory overhead of a TTL.
    expiry_bytes: float
    #: The memory of an empty node.
    empty_node_bytes: float
    #: The CPU time of a GET with TLS and an ACL user.
    read_us: float
    #: The CPU time of such a SET, with an AOF and one replica.
    write_us: float
    #: The throughput of a full sync.
    full_sync_bytes_per_s: float
    #: The throughput of slot migration.
    migration_bytes_per_s: float
    #: The memory per byte of names and values. It exceeds 1 because allocations are rounded up.
    payload_factor: float = 1.0


#: Costs for a back-of-the-envelope estimate, in which only values take space.
ZERO_OVERHEAD_COSTS: Final = Costs("none", "", 0, 0, 0, 0, 0, math.inf, math.inf)


@frozen
class ExpectedLoad:
    """The expected data size and request rates."""

    key_count: int
    key_name_bytes: int
    value_bytes: int
    expiring_share: float = 1.0
    reads_per_s: float = 0
    writes_per_s: float = 0


@frozen
class NodeMachine:
    """The kind of machine that the nodes run on."""

    memory_bytes: int
    #: The fraction of memory available for data. The rest is for the operating system; snapshots
    #: and full syncs need no headroom.
    usable_memory_fraction: float
    network_bytes_per_s: float


@frozen
class Sizing:
    primaries: int
    #: The total number of replicas in the cluster.
    replicas: int
    #: The number of machines, and the highest number of nodes on one of them.
    machines: int
    nodes_per_machine: int
    bottleneck: str
    #: The number of primaries required for memory, CPU time and network.
    primaries_needed: Mapping[str, int]
    #: The memory of a key and of a node's data.
    bytes_per_key: float
    data_bytes_per_node: float
    #: The disk space that a node needs for its AOF once its share of the memory is full.
    disk_bytes_per_node: float
    #: The fraction of a machine's memory that one node uses.
    memory_utilization: float
    cpu_utilization: float
    #: The combined inbound and outbound traffic per primary.
    network_bytes_per_s: float
    slots_per_node: float
    #: The time to sync a new replica after a machine has failed.
    full_sync_s: float
    #: The time to move slots to an additional primary.
    rebalance_s: float

    @property
    def nodes(self) -> int:
        return self.primaries + self.replicas


def _count_machines(primaries: int, nodes_per_shard: int, fitting_nodes: float) -> int:
    """Return the number of machines, if each has the resources for `fitting_nodes` nodes."""
    nodes_per_machine = max(1, int(min(fitting_nodes, _NODES_PER_MACHINE_MAX)))
    # The loss of a machine may only take one node of each shard, and a minority of the primaries.
    minority = (primaries - 1) // 2
    return max(
        math.ceil(primaries * nodes_per_shard / nodes_per_machine),
        nodes_per_shard,
        math.ceil(primaries / minority),
    )


def compute_sizing(
    workload: ExpectedLoad, machine: NodeMachine, replicas_per_primary: int, costs: Costs
) -> Sizing:
    """Return the smallest sufficient cluster, with `replicas_per_primary` replicas per primary."""
    payload = workload.key_name_bytes + workload.value_bytes
    overhead = costs.key_bytes + workload.expiring_share * costs.expiry_bytes
    per_key = payload * costs.payload_factor + overhead
    data_bytes = workload.key_count * per_key
    busy_us = workload.reads_per_s * costs.read_us + workload.writes_per_s * costs.write_us
    requests = workload.reads_per_s + workload.writes_per_s
    # Each write is also sent to the replicas.
    traffic = (
        requests * (payload + _PROTOCOL_OVERHEAD_BYTES)
        + workload.writes_per_s * payload * replicas_per_primary
    )
    usable_bytes = machine.memory_bytes * machine.usable_memory_fraction
    capacity_bytes = usable_bytes - costs.empty_node_bytes
    if capacity_bytes <= 0:
        raise ValueError("the machine has too little memory for a single node")
    needed = {
        "memory": math.ceil(data_bytes / capacity_bytes),
        "processor": math.ceil(busy_us / 1e6 / MAX_UTILIZATION),
        "network": math.ceil(traffic / (machine.network_bytes_per_s * MAX_UTILIZATION)),
    }
    bottleneck = max(needed, key=lambda name: needed[name])
    primaries = needed[bottleneck]
    if primaries < MIN_PRIMARIES:
        bottleneck = "majority"
        primaries = MIN_PRIMARIES
    if primaries > SLOT_COUNT:
        raise ValueError(
            f"{primaries:,} primaries are needed, but there are only {SLOT_COUNT:,} slots: "
            "use larger machines"
        )
    per_node = data_bytes / primaries
    fitting_nodes = min(
        usable_bytes / max(1, per_node + costs.empty_node_bytes),
        # After failovers, all nodes of a machine may be primaries.
        machine.network_bytes_per_s * MAX_UTILIZATION / max(1, traffic / primaries),
    )
    machines = _count_machines(primaries, 1 + replicas_per_primary, fitting_nodes)
    nodes_per_machine = math.ceil(primaries * (1 + replicas_per_primary) / machines)
    disk_bytes = _AOF_DISK_SPACE_FACTOR * machine.memory_bytes
    return Sizing(
        primaries=primaries,
        replicas=primaries * replicas_per_primary,
        machines=machines,
        nodes_per_machine=nodes_per_machine,
        bottleneck=bottleneck,
        primaries_needed=needed,
        bytes_per_key=per_key,
        data_bytes_per_node=per_node,
        disk_bytes_per_node=disk_bytes / nodes_per_machine,
        memory_utilization=(per_node + costs.empty_node_bytes) / machine.memory_bytes,
        cpu_utilization=busy_us / 1e6 / primaries,
        network_bytes_per_s=traffic / primaries,
        slots_per_node=SLOT_COUNT / primaries,
        full_sync_s=per_node / min(costs.full_sync_bytes_per_s, machine.network_bytes_per_s),
        rebalance_s=data_bytes
        / (primaries + 1)
        / min(costs.migration_bytes_per_s, machine.network_bytes_per_s),
    )
