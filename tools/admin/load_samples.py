"""Sample each node's statistics, and compute request rates, hit rates and replication lag."""

import time
from collections import Counter
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from attrs import frozen

from ..common.wire import INTERNAL_CMDSTAT_FIELDS
from ..observe.plans import ClusterPlanReply, parse_plan
from .durable import DurableShard, ObservedNode, durable_shards
from .failures import AdminError
from .screen import Json
from .topology import Cluster, Member


@frozen
class NodeInfoSample:
    """The statistics of a node at one moment."""

    taken_at_s: float
    info: Mapping[str, str]

    def info_int(self, name: str) -> int:
        """Return a numeric field, or 0 if it is missing."""
        text = self.info.get(name, "0")
        return int(text) if text.lstrip("-").isdigit() else 0

    @property
    def calls_by_command(self) -> Counter[str]:
        """The number of calls per command, excluding the commands that monitoring tools use."""
        found = Counter[str]()
        for name, value in self.info.items():
            if name.startswith("cmdstat_") and not name.startswith(INTERNAL_CMDSTAT_FIELDS):
                command = name.removeprefix("cmdstat_").partition("|")[0]
                found[command] += int(value.removeprefix("calls=").partition(",")[0])
        return found

    @property
    def request_count(self) -> int:
        return self.calls_by_command.total()

    @property
    def replication_offset(self) -> int:
        """The node's replication offset."""
        is_replica = "slave_repl_offset" in self.info
        return self.info_int("slave_repl_offset" if is_replica else "master_repl_offset")

    @property
    def keys_by_database(self) -> dict[int, int]:
        return {
            int(name[2:]): int(value.partition("keys=")[2].partition(",")[0] or 0)
            for name, value in self.info.items()
            if name.startswith("db") and name[2:].isdigit()
        }

    @property
    def key_count(self) -> int:
        return sum(self.keys_by_database.values())


@frozen
class NodeLoad:
    """The load between two samples."""

    ops_per_second: float
    #: None if there were no key lookups.
    hit_percent: float | None


def load_between(before: NodeInfoSample | None, after: NodeInfoSample) -> NodeLoad:
    """Return the rates between two samples, or the node's own figures if `before` is None."""
    hits = after.info_int("keyspace_hits")
    misses = after.info_int("keyspace_misses")
    if before is None:
        rate = float(after.info_int("instantaneous_ops_per_sec"))
    else:
        hits -= before.info_int("keyspace_hits")
        misses -= before.info_int("keyspace_misses")
        done = after.request_count - before.request_count
        rate = max(0.0, done / max(0.001, after.taken_at_s - before.taken_at_s))
    looked_up = hits + misses
    return NodeLoad(rate, 100 * hits / looked_up if looked_up > 0 and hits >= 0 else None)


def sample_all_nodes(nodes: Sequence[Member], section: str) -> dict[str, NodeInfoSample | None]:
    """Fetch an INFO section from all nodes concurrently. Unreachable nodes map to None."""

    def sample(node: Member) -> NodeInfoSample | None:
        if not node.is_reachable:
            return None
        try:
            return NodeInfoSample(time.monotonic(), node.connection.info(section))
        except AdminError:
            return None

    with ThreadPoolExecutor(16) as pool:
        return dict(zip((node.node_id for node in nodes), pool.map(sample, nodes), strict=True))


def durable_shards_from_samples(
    nodes: Sequence[Member], samples: Mapping[str, NodeInfoSample | None]
) -> list[DurableShard]:
    """Return the durable shards, based on samples of INFO replication."""
    seen = []
    for node in nodes:
        sample = samples.get(node.node_id)
        info = {} if sample is None else sample.info
        line = node.nodes_line
        seen.append(
            ObservedNode(
                node.name,
                node.node_id,
                line.primary_id,
                info,
                "nofailover" in line.flags,
                bool(line.slots),
            )
        )
    return durable_shards(seen)


def replication_lag_bytes(
    replica: NodeInfoSample | None, primary: NodeInfoSample | None
) -> int | None:
    """Return a replica's lag in bytes, or None if either sample is missing.

    The result is clamped to 0, because a replica that was sampled later can appear to be ahead.
    """
    return (
        max(0, primary.replication_offset - replica.replication_offset)
        if replica and primary
        else None
    )


def base_node_fields(cluster: Cluster, node: Member) -> dict[str, Json]:
    """Return the fields that every node row starts with."""
    return {
        "address": node.name,
        "id": node.node_id,
        "role": "primary" if node.is_primary else "replica",
        "health": cluster.health_of(node),
        "slots": len(node.nodes_line.slots),
        "slot_ranges": node.nodes_line.slots.text(),
    }


def sample_node_rows(cluster: Cluster, samples: dict[str, NodeInfoSample]) -> list[dict[str, Json]]:
    """Return a row for each node, and update `samples` for the next call."""
    ordered = cluster.nodes_grouped_by_shard
    fresh = sample_all_nodes(ordered, "everything")
    shards = {shard.nodes[0]: shard for shard in durable_shards_from_samples(ordered, fresh)}
    rows = []
    for node in ordered:
        sample = fresh[node.node_id]
        row = base_node_fields(cluster, node) | _stats_fields(sample, samples.get(node.node_id))
        row["lag_bytes"] = replication_lag_bytes(
            sample, fresh.get(node.nodes_line.primary_id or "")
        )
        shard = shards.get(node.name)
        row["durable"] = None if shard is None else shard.as_json()
        if sample:
            samples[node.node_id] = sample
        else:
            row["health"] = "down"
        last = samples.get(node.node_id)
        if last is not None and "cluster_plan_state" in last.info:
            row["zone"] = last.info.get("availability_zone", "")
        rows.append(row)
    return rows


def read_plan_from_any_node(
    cluster: Cluster, samples: Mapping[str, NodeInfoSample]
) -> ClusterPlanReply | None:
    """Return the plan from the first node that reports one.

    `samples` comes from `sample_node_rows()`.
    """
    for node in cluster.reachable_nodes:
        sample = samples.get(node.node_id)
        if sample is not None and "cluster_plan_state" in sample.info:
            with suppress(AdminError):
                return parse_plan(node.connection.call_list("CLUSTER", "PLAN"))
    return None


def _stats_fields(sample: NodeInfoSample | None, before: NodeInfoSample | None) -> dict[str, Json]:
    if sample is None:
        names = ("ops_per_second", "hit_percent", "memory_bytes", "memory_limit_bytes", "keys")
        return dict.fromkeys((*names, "clients", "link"))
    load = load_between(before, sample)
    return {
        "ops_per_second": round(load.ops_per_second, 1),
        "hit_percent": None if load.hit_percent is None else round(load.hit_percent, 1),
        "memory_bytes": sample.info_int("used_memory"),
        "memory_limit_bytes": sample.info_int("maxmemory"),
        "keys": sample.key_count,
        "clients": sample.info_int("connected_clients"),
        "link": sample.info.get("master_link_status"),
    }
