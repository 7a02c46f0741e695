"""Derive the options of a planner simulation from a random seed."""

import random
from collections.abc import Mapping
from typing import Any, Final

from attrs import evolve, frozen

from .....gossip.model.config import TICK_MS
from .....slots.planner.shape import Shape

FAULT_DESCRIPTIONS: Final = {
    "restart": "a node crashes or stops, then restarts with its data, often at a new address",
    "stop": "a primary gets SIGTERM while one of its replicas is stopping",
    "rolling-restart": "a rolling restart; nodes may lose their disks if there are replicas",
    "wipe": "nodes lose their disks, and restart empty with the same names",
    "wipe-successor": "a primary goes down, and its successor loses its disk",
    "restart-all": "all nodes return at new addresses, some of them without their disks",
    "zone-outage": "a zone loses power",
    "partition": "some nodes are cut off from the others",
    "outage": "faults last longer than cluster-replace-after",
    "dns": "DNS returns no addresses, stale addresses, or an incomplete list",
    "foreign-node": "another cluster's node appears in DNS, or takes a dead primary's address",
    "shape": "the cluster is resized, nodes are added, and spares are removed",
    "manual-move": "an operator moves slots manually",
    "mixed-versions": "half of the nodes run a different planner version, until one is replaced",
}
#: With at least this many nodes, a run forms a cluster, loses a zone and recovers.
LARGE_CLUSTER_MIN_NODES: Final = 30


@frozen
class Options:
    """The settings of one run."""

    seed: int
    shape: Shape
    spare_count: int
    zone_count: int
    faults: tuple[str, ...]
    fault_count: int
    has_aof: bool
    is_durable: bool
    full_sync_ms: int
    #: The percentage of ticks in which a node falls behind on its messages.
    late_tick_percent: int
    #: Whether DNS also lists the addresses of nodes that are down.
    dns_lists_down_nodes: bool
    #: If this is less than the number of nodes, discovery behaves as in a large cluster.
    probes_per_second: int
    #: The message delay for about half of the nodes.
    message_delay_ms: int
    #: The possible intervals between two faults.
    fault_intervals_ms: tuple[int, ...] = (0, 500, 1_500, 4_000, 10_000)
    #: A real server ticks more often and has more slots. These values make runs faster.
    round_ms: int = 500
    slot_count: int = 120
    slots_per_step: int = 16
    replace_after_ms: int = 18_000
    is_large: bool = False
    bug: str | None = None


def random_shape(rng: random.Random) -> Shape:
    return Shape(rng.choice((1, 2, 3, 3, 3, 3, 4, 4, 5)), rng.choice((0, 1, 1, 1, 1, 2)))


def options_from_seed(seed: int, node_count: int | None, overrides: Mapping[str, Any]) -> Options:
    """Return the options for a seed, with the values in `overrides` overriding them."""
    rng = random.Random(f"options {seed}")
    is_durable = rng.random() < 0.25
    options = Options(
        seed,
        random_shape(rng),
        spare_count=rng.choice((0, 0, 0, 1, 2)),
        zone_count=rng.choice((0, 2, 3, 3, 3)),
        faults=tuple(kind for kind in FAULT_DESCRIPTIONS if rng.random() < 0.5),
        fault_count=rng.randint(1, 5),
        has_aof=is_durable or rng.random() < 0.3,
        is_durable=is_durable,
        full_sync_ms=rng.choice((0, 500, 500, 2_000)),
        late_tick_percent=rng.choice((0, 5, 20)),
        dns_lists_down_nodes=rng.random() < 0.6,
        probes_per_second=rng.choice((4, 16, 16, 16)),
        message_delay_ms=rng.choice((0, 0, 500)),
    )
    if node_count is not None:
        options = evolve(options, shape=Shape(node_count // 3, 2), spare_count=node_count % 3)
    if node_count is not None and node_count >= LARGE_CLUSTER_MIN_NODES:
        options = evolve(
            options,
            probes_per_second=16,
            message_delay_ms=0,
            round_ms=TICK_MS,
            slot_count=16_384,
            slots_per_step=256,
            replace_after_ms=300_000,
            zone_count=3,
            is_durable=False,
            is_large=True,
        )
    return evolve(options, **overrides)
