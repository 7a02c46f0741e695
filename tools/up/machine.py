"""Check whether this machine has the resources for a cluster, and choose suitable timeouts."""

from collections.abc import Iterator
from typing import Final

from ...node.platforms import children, sockets

DEFAULT_NODE_TIMEOUT_MS: Final = 2000
#: With more nodes per CPU, gossip alone can delay replies beyond the default timeout.
_NODES_PER_CORE_MAX: Final = 10
_MEMORY_PER_NODE_BYTES: Final = 25_000_000
_TARGET_OPEN_FILE_LIMIT: Final = 1 << 20


def node_timeout_for(node_count: int) -> int:
    """Return a node timeout in milliseconds that suits the cluster size and this machine."""
    load_factor = node_count / (children.core_count() * _NODES_PER_CORE_MAX)
    return round(DEFAULT_NODE_TIMEOUT_MS * max(1.0, load_factor * 2.5) / 500) * 500


def resource_warnings(node_count: int, node_timeout_ms: int) -> Iterator[str]:
    """Yield resource warnings to show before the nodes start."""
    cores = children.core_count()
    if node_count > cores * _NODES_PER_CORE_MAX:
        yield (
            f"{node_count} nodes on {cores} processors may take a minute to start\n"
            f"  (node timeout: {node_timeout_ms} ms; change it with --node-timeout)"
        )
    needed_bytes = node_count * _MEMORY_PER_NODE_BYTES
    free = children.free_memory_bytes()
    if free is not None and needed_bytes > free:
        yield (
            f"{node_count} nodes need about {needed_bytes / 1e9:.1f} GB of memory, but only "
            f"{free / 1e9:.1f} GB are free"
        )


def raise_open_file_limit() -> None:
    """Raise the open file limit, since each link between nodes needs two descriptors."""
    sockets.raise_descriptor_limit(_TARGET_OPEN_FILE_LIMIT)
