"""Calculates the size of a cluster from its workload, its machines and measured costs.

Pure arithmetic. A cluster needs enough primaries for its memory, its processor time and its network
traffic; the largest of the three numbers decides.
"""

import math
from collections.abc import Mapping
from typing import Final

from attrs import frozen

from ...slots.hashing import SLOT_COUNT

#: With fewer primaries, there is no majority after a failure.
PRIMARIES_MIN: Final = 3
#: At a higher load, replies are noticeably slower.
BUSY_SHARE: Final = 0.6
#: The protocol overhead of a request and its reply.
_FRAME_BYTES: Final = 40


@frozen
class Costs:
    """The measured costs of this version."""

    version: str
    machine: str
    #: The memory for a key, excluding the key itself and its value.
    key_bytes: float
    #: The memory for an expiry time.
    expiry_bytes: float
    #: The memory of an empty node.
    node_bytes: float
    #: The CPU time of a GET.
    read_us: float
    #: The CPU time of a SET with one replica.
    write_us: float
    #: The speed of a full synchronisation.
    copy_bytes_per_s: float
    #: The speed of moving slots.
    move_bytes_per_s: float


#: A rough estimate, in which only values take space.
NO_COSTS: Final = Costs("none", "", 0, 0, 0, 0, 0, math.inf, math.inf)


@frozen
class ExpectedLoad:
    """The data and the requests."""

    keys: int
    key_bytes: int
    value_bytes: int
    expiring_share: float = 1.0
    reads_per_s: float = 0
    writes_per_s: float = 0


@frozen
class NodeMachine:
    """The machine for each node."""

    memory_bytes: int
    #: The rest is for the system. Snapshots and new replicas need no reserve.
    used_share: float
    network_bytes_per_s: float


@frozen
class Sizing:
    primaries: int
    #: In total.
    replicas: int
    decided_by: str
    #: The number of primaries required for memory, CPU time and network.
    needed: Mapping[str, int]
    bytes_per_key: float
    data_bytes_per_node: float
    #: The share of a node's memory.
    memory_share: float
    processor_share: float
    #: Received and sent by each primary.
    network_bytes_per_s: float
    slots_per_node: float
    #: The time to synchronise a new replica after a machine has failed.
    replica_copy_s: float
    #: The time to move slots to an additional primary.
    rebalance_s: float

    @property
    def nodes(self) -> int:
        return self.primaries + self.replicas


def make_plan(workload: ExpectedLoad, machine: NodeMachine, copies: int, costs: Costs) -> Sizing:
    """The smallest sufficient cluster; `copies` is the number of replicas for each primary."""
    payload = workload.key_bytes + workload.value_bytes
    per_key = payload + costs.key_bytes + workload.expiring_share * costs.expiry_bytes
    data_bytes = workload.keys * per_key
    busy_us = workload.reads_per_s * costs.read_us + workload.writes_per_s * costs.write_us
    requests = workload.reads_per_s + workload.writes_per_s
    # Each write is also sent to the replicas.
    traffic = requests * (payload + _FRAME_BYTES) + workload.writes_per_s * payload * copies
    room_bytes = machine.memory_bytes * machine.used_share - costs.node_bytes
    if room_bytes <= 0:
        raise ValueError("the machine has too little memory for a single node")
    needed = {
        "memory": math.ceil(data_bytes / room_bytes),
        "processor": math.ceil(busy_us / 1e6 / BUSY_SHARE),
        "network": math.ceil(traffic / (machine.network_bytes_per_s * BUSY_SHARE)),
    }
    decided_by = max(needed, key=lambda name: needed[name])
    primaries = needed[decided_by]
    if primaries < PRIMARIES_MIN:
        decided_by, primaries = "majority", PRIMARIES_MIN
    if primaries > SLOT_COUNT:
        raise ValueError(
            f"{primaries:,} primaries are needed, but there are only {SLOT_COUNT:,} slots: "
            "use larger machines"
        )
    per_node = data_bytes / primaries
    return Sizing(
        primaries=primaries,
        replicas=primaries * copies,
        decided_by=decided_by,
        needed=needed,
        bytes_per_key=per_key,
        data_bytes_per_node=per_node,
        memory_share=(per_node + costs.node_bytes) / machine.memory_bytes,
        processor_share=busy_us / 1e6 / primaries,
        network_bytes_per_s=traffic / primaries,
        slots_per_node=SLOT_COUNT / primaries,
        replica_copy_s=per_node / min(costs.copy_bytes_per_s, machine.network_bytes_per_s),
        rebalance_s=data_bytes
        / (primaries + 1)
        / min(costs.move_bytes_per_s, machine.network_bytes_per_s),
    )
