"""Detect settings that make failovers slow or impossible.

A cluster with these settings works normally until a primary fails, so `check` reports them as
advice rather than as problems.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from ...slots.planner.shape import MIN_VOTERS
from .connection import Connection
from .diagnosis import Problem, maybe_read_cluster_plan
from .topology import Cluster

_FAILOVER_SETTING_NAMES: Final = (
    "cluster-node-timeout",
    "cluster-replica-no-failover",
    "cluster-replicas-vote",
    "cluster-durable",
)
#: With either setting enabled, a shard elects its primary without the other primaries' votes.
_IN_SHARD_ELECTION_SETTINGS: Final = ("cluster-replicas-vote", "cluster-durable")
#: A cluster-node-timeout of at least this value is reported, because it delays failure detection.
_SLOW_NODE_TIMEOUT_MS: Final = 10_000
_SUGGESTED_NODE_TIMEOUT_MS: Final = 5_000


def failover_advice(cluster: Cluster) -> list[Problem]:
    """Return advice on settings that would delay or prevent a failover, most serious first."""
    settings = {node.name: read_settings(node.connection) for node in cluster.reachable_nodes}
    return [
        *_find_primaries_without_replica(cluster),
        *_find_failover_blockers(cluster, settings),
        *_find_slow_failover_settings(cluster, settings),
    ]


def elects_within_shard(connection: Connection) -> bool:
    """Return whether the node's shard elects its primary without other primaries' votes."""
    return _elects_within_shard(read_settings(connection))


def _elects_within_shard(settings: Mapping[str, str]) -> bool:
    return any(settings.get(name) == "yes" for name in _IN_SHARD_ELECTION_SETTINGS)


def read_settings(
    connection: Connection, names: Sequence[str] = _FAILOVER_SETTING_NAMES
) -> Mapping[str, str]:
    """Return a node's settings, omitting any that are unsupported or that the user can't read."""
    replies = connection.call_pipeline([("CONFIG", "GET", name) for name in names])
    found = {}
    for name, reply in zip(names, replies, strict=True):
        if isinstance(reply, list | tuple) and len(reply) == 2 and isinstance(reply[1], bytes):
            found[name] = reply[1].decode()
    return found


def _find_primaries_without_replica(cluster: Cluster) -> Iterator[Problem]:
    """Find primaries without a replica in a cluster that uses replicas and doesn't add its own."""
    # An unreachable node is reported as a problem, and may come back as the missing replica.
    if not cluster.replicas or cluster.reachable_nodes != cluster.nodes:
        return
    if maybe_read_cluster_plan(cluster.reachable_nodes[0].connection) is not None:
        return
    for primary in cluster.primaries:
        if primary.nodes_line.slots and not cluster.replicas_of(primary):
            text = f"{primary.name} has no replica, so no node can take over its slots if it fails"
            hint = f"start a new node, and add it: {cluster.add_node_command_line(primary)}"
            yield Problem("no-replica", text, (primary.name,), hint=hint)


def _find_failover_blockers(
    cluster: Cluster, settings: Mapping[str, Mapping[str, str]]
) -> Iterator[Problem]:
    primaries = [node for node in cluster.primaries if node.nodes_line.slots]
    elect_within_shard = any(map(_elects_within_shard, settings.values()))
    if cluster.replicas and len(primaries) < MIN_VOTERS and not elect_within_shard:
        text = f"with fewer than {MIN_VOTERS} primaries, a failure leaves no majority, so a "
        text += "replica cannot fail over automatically"
        hint = (
            f"use at least {MIN_VOTERS} primaries; add each with: {cluster.add_node_command_line()}"
        )
        yield Problem("no-failover", text, hint=hint)
    elif cluster.replicas and len(cluster.nodes) < MIN_VOTERS:
        text = "there is no automatic failover, because one of two nodes is not a majority"
        yield Problem("no-failover", text, hint="add a second replica")
    for primary in primaries:
        replicas = [node.name for node in cluster.replicas_of(primary) if node.name in settings]
        if replicas and all(
            settings[name].get("cluster-replica-no-failover") == "yes" for name in replicas
        ):
            text = f"no replica of {primary.name} can fail over automatically: "
            text += "cluster-replica-no-failover is yes"
            # Change only this replica. Others may have the setting for a good reason.
            replica = cluster.find(replicas[0]).connection
            hint = replica.hint_cli_command_line(
                "CONFIG", "SET", "cluster-replica-no-failover", "no"
            )
            yield Problem("no-failover", text, tuple(replicas), hint=hint)


def _find_slow_failover_settings(
    cluster: Cluster, settings: Mapping[str, Mapping[str, str]]
) -> Iterator[Problem]:
    timeouts = {
        name: int(each["cluster-node-timeout"])
        for name, each in settings.items()
        if "cluster-node-timeout" in each
    }
    if not timeouts:
        return
    longest = max(timeouts.values())
    slowest = tuple(name for name, timeout in timeouts.items() if timeout == longest)
    hint = cluster.hint_command_line("set-timeout", min(longest, _SUGGESTED_NODE_TIMEOUT_MS))
    if longest >= _SLOW_NODE_TIMEOUT_MS:
        text = f"if a primary stops responding, its keys are unavailable for {longest / 1000:g} s "
        text += "or longer, because cluster-node-timeout is that high"
        yield Problem("slow-failover", text, slowest, hint=hint)
    elif len(set(timeouts.values())) > 1:
        text = f"cluster-node-timeout is {longest} ms on {', '.join(slowest)}, and shorter on "
        text += "other nodes; a failover has to wait for a majority of the primaries"
        yield Problem("slow-failover", text, slowest, hint=hint)
