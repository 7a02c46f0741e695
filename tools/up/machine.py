"""Check whether this machine has the resources for a cluster, and choose suitable timeouts."""

from collections.abc import Iterator
from typing import Final

from ...node.platforms import children, sockets

NODE_TIMEOUT_MS: Final = 2000
#: With more nodes per CPU, gossip alone can delay replies beyond the default timeout.
_NODES_PER_CORE: Final = 10
_MEMORY_PER_NODE_BYTES: Final = 25_000_000
_DESCRIPTORS_WANTED: Final = 1 << 20


def node_timeout_for(node_count: int) -> int:
    """Return a node timeout in milliseconds that suits the cluster size and this machine."""
    crowding = node_count / (children.core_count() * _NODES_PER_CORE)
    return round(NODE_TIMEOUT_MS * max(1.0, crowding * 2.5) / 500) * 500


def advice(node_count: int, node_timeout_ms: int) -> Iterator[str]:
    """Yield resource warnings to show before the nodes start."""
    cores = children.core_count()
    if node_count > cores * _NODES_PER_CORE:
        yield (
            f"{node_count} nodes on {cores} processors may take a minute to start\n"
            f"  (node timeout: {node_timeout_ms} ms; change it with --node-timeout)"
        )
    wanted = node_count * _MEMORY_PER_NODE_BYTES
    free = children.free_memory_bytes()
    if free is not None and wanted > free:
        yield (
            f"{node_count} nodes need about {wanted / 1e9:.1f} GB of memory, but only "
            f"{free / 1e9:.1f} GB are free"
        )


def allow_many_files() -> None:
    """Raise the open file limit, since each link between nodes needs two descriptors."""
    sockets.raise_descriptor_limit(_DESCRIPTORS_WANTED)
