"""Varies the server's internal limits by seed, so that a few keys take the paths of many.

The changes last until the process exits, so only use this inside
`isolation.run_in_simulated_child`.
"""

from random import Random
from typing import Final

from clustrio.gossip.membership.members import forget_node
from clustrio.node.cluster import trimming
from clustrio.node.migration.atomic import exports, large_values
from clustrio.node.runtime.migration import slot_copy
from clustrio.node.runtime.replication import primary_stream

from .cluster import Cluster

#: For each limit, the small values that it can have instead of its default.
_SHRUNKEN_LIMIT_CHOICES: Final = (
    (exports, "CHUNK_BYTES", (1, 1024)),
    (exports, "RUN_BYTES", (1,)),
    (large_values, "LARGE_VALUE_BYTES", (0,)),
    (large_values, "PART_BYTES", (1,)),
    (slot_copy, "_DIRTY_KEYS_BEFORE_PAUSE_MAX", (0,)),
    (trimming, "_KEYS_PER_UNLINK_MAX", (1,)),
    (primary_stream, "_READ_BYTES", (1024,)),
)


def vary_limits(cluster: Cluster) -> None:
    """Shrink some limits, slow down some threads, and maybe split TCP segments."""
    rng = Random(f"limits {cluster.seed}")
    for module, name, values in _SHRUNKEN_LIMIT_CHOICES:
        setattr(module, name, rng.choice([getattr(module, name), *values]))
    cluster.segment_split_probability = rng.choice([0, 0.2])
    for node in cluster.nodes:
        node.thread_delay_s = rng.choice([0.001, 0.005])


def set_ban(seconds: int) -> None:
    """Set how long a forgotten node is banned, because simulating a minute is expensive."""
    forget_node.__kwdefaults__ = {"ban_ms": 1000 * seconds}
