"""Options for large clusters of 30 nodes or more.

The network resembles a single data center, and all nodes start out connected. Some of the primaries
are killed at the end.
"""

from collections.abc import Mapping
from typing import Final

from attrs import evolve

from .swarm import RunOptions, options_from_seed, with_overrides

#: Redis' default.
DEFAULT_NODE_TIMEOUT_MS: Final = 15_000


def large_cluster_options(
    seed: int, node_count: int, overrides: Mapping[str, object]
) -> RunOptions:
    """Return the options for a large cluster with one replica per shard, and no faults."""
    timeout_ms = overrides.get("node_timeout_ms", DEFAULT_NODE_TIMEOUT_MS)
    assert isinstance(timeout_ms, int)
    options = evolve(
        options_from_seed(seed),
        node_count=node_count,
        primary_count=node_count // 2,
        node_timeout_ms=timeout_ms,
        ping_interval_ms=0,
        replica_validity_factor=10,
        latency_ms=1,
        jitter_ms=2,
        loss_percent=0,
        reports_unreachable=True,
        clock_skew_ppm=100,
        uses_wire_format=False,
        write_interval_ms=50,
        replication_lag_ms=10,
        full_sync_ms=500,
        fault_phase_ms=2 * timeout_ms,
        fault_interval_ms=timeout_ms,
        fault_length_ms=timeout_ms,
        faults=(),
        kill_fraction=0.1,
        fast_failover=True,
        redis_like_count=0,
        prefers_restart_count=0,
        starts_connected=True,
        skips_faults=True,
    )
    return with_overrides(options, overrides)


def faulty_large_cluster_options(
    seed: int, node_count: int, overrides: Mapping[str, object]
) -> RunOptions:
    """Return the options for a large cluster with faults. Odd seeds have more replicas."""
    faults = {
        "primary_count": node_count // (2 + seed % 2),
        "faults": options_from_seed(seed).faults,
        "skips_faults": False,
        "fault_interval_ms": DEFAULT_NODE_TIMEOUT_MS // 3,
    }
    return large_cluster_options(seed, node_count, {**faults, **overrides})
