"""Detect the cluster problems that `check` reports and `fix` repairs.

Nothing in this module modifies the cluster. Each Problem describes a root cause, its consequences
and a suggested fix. Symptoms, such as peers flagging an unreachable node, aren't reported
separately. Slots and keys are evaluated by `slots.plan_fix`, which also plans the repairs.
"""

from collections.abc import Collection, Iterable, Sequence
from datetime import datetime
from typing import Final

from attrs import field, frozen

from ...node.cluster_client.slot_migrations import SlotMigrationJob
from ...slots.hashing import SLOT_COUNT
from ...slots.plan_fix import NodeView, find_ownership_disagreements
from ...slots.slotset import SlotSet
from ..common.urls import parse_address
from ..observe.plans import ClusterPlanReply, parse_plan
from .connection import Connection
from .durable import DurableShard
from .failures import AdminError, join_hint_lines
from .load_samples import durable_shards_from_samples, sample_all_nodes
from .moving import read_handover_slots, read_migration_jobs
from .probing import find_unserved_slots
from .screen import format_count
from .survival import read_layout, read_settings
from .topology import Cluster, Member

_MAX_RANGES_SHOWN: Final = 3


@frozen
class Problem:
    """A problem found in a cluster."""

    #: A machine-readable category, from a fixed set of names.
    kind: str
    text: str
    nodes: tuple[str, ...] = ()
    slots: SlotSet = field(factory=SlotSet)
    #: The suggested next step.
    hint: str = ""


def maybe_read_cluster_plan(connection: Connection) -> ClusterPlanReply | None:
    """Return the node's plan, or None if the node doesn't use `cluster-join`."""
    if "cluster_plan_state" not in connection.info("cluster"):
        return None
    return parse_plan(connection.call_list("CLUSTER", "PLAN"))


def is_in_sync(replica: Member) -> bool:
    """Return whether a replica has finished its full sync, and is connected to its primary."""
    if not replica.is_reachable:
        return False
    return replica.connection.info("replication").get("master_link_status") == "up"


def key_counts_by_slot(node: Member, slots: Iterable[int]) -> dict[int, int]:
    """Return the number of keys in each of the given slots, omitting empty slots."""
    requested = list(slots)
    replies = node.connection.call_pipeline(
        [("CLUSTER", "COUNTKEYSINSLOT", slot) for slot in requested]
    )
    counts = {}
    for slot, reply in zip(requested, replies, strict=True):
        if isinstance(reply, Exception):
            raise node.connection.reply_error(("CLUSTER", "COUNTKEYSINSLOT", slot), reply)
        if isinstance(reply, int) and reply:
            counts[slot] = reply
    return counts


def open_slots(cluster: Cluster) -> SlotSet:
    """Return the slots that any reachable node has marked as migrating or importing."""
    marks: set[int] = set()
    for node in cluster.reachable_nodes:
        marks |= node.nodes_line.migrating.keys() | node.nodes_line.importing.keys()
    return SlotSet.of(marks)


def active_migrations(cluster: Cluster) -> list[tuple[Member, SlotMigrationJob]]:
    """Return the atomic migrations in progress, as reported by their source nodes."""
    return [
        (node, job)
        for node in cluster.primaries
        if node.is_reachable
        for job in read_migration_jobs(node.connection)
        if job.is_active and job.operation != "IMPORT"
    ]


def atomically_moving_slots(cluster: Cluster) -> SlotSet:
    """Return the slots of all atomic migrations, including those that a successor continues."""
    slots = SlotSet()
    for _, job in active_migrations(cluster):
        slots |= job.slots
    for node in cluster.primaries:
        if node.is_reachable:
            slots |= read_handover_slots(node.connection)
    return slots


def find_delayed_migrations(cluster: Cluster) -> list[Problem]:
    """Return the migrations that are waiting, each with the slots that it keeps closed, if any."""
    found = []
    for node in cluster.primaries:
        info = node.connection.info("cluster") if node.is_reachable else {}
        if wait := info.get("cluster_migration_wait"):
            closed = SlotSet.of_text(info.get("cluster_migration_closed_slots", ""))
            effect = f" does not serve slots {format_slot_ranges(closed)}" if closed else ""
            hint = "remove the cause of the wait; the migration then continues automatically"
            if closed and "yes" in read_settings(node.connection, ["cluster-durable"]).values():
                bounds = (str(slot) for pair in closed.ranges() for slot in pair)
                add = node.connection.hint_cli_command_line("CLUSTER", "ADDSLOTSRANGE", *bounds)
                hint += (
                    ". If the target's shard is permanently lost, forget its nodes, and take the "
                    f"slots back without the writes that it has accepted: {add}"
                )
            found.append(
                Problem("migration", f"{node.name}{effect}: {wait}", (node.name,), closed, hint)
            )
    return found


def collect_node_views(cluster: Cluster, *, with_stray_keys: bool = True) -> list[NodeView]:
    """Collect the input for `plan_fix`.

    With `with_stray_keys`, also count the keys that each node holds in slots it doesn't own.
    """
    # Exclude slots in an active migration. They look inconsistent, but the nodes involved will
    # resolve that themselves.
    busy = atomically_moving_slots(cluster)
    watched = open_slots(cluster) | _slots_with_multiple_owners(cluster) | cluster.uncovered_slots()
    views = []
    for node in cluster.nodes:
        line = node.nodes_line
        counts: dict[int, int] = {}
        if node.is_reachable and node.is_primary:
            foreign = line.slots.complement() if with_stray_keys else SlotSet()
            counts = key_counts_by_slot(node, (foreign | watched) - busy)
        views.append(
            NodeView(
                node.node_id,
                line.slots,
                {slot: other for slot, other in line.migrating.items() if slot not in busy},
                {slot: other for slot, other in line.importing.items() if slot not in busy},
                counts,
                is_replica=line.is_replica,
                is_reachable=node.is_reachable,
                slots_by_owner=node.slots_by_owner() if node.is_reachable else None,
            )
        )
    return views


def unowned_or_disputed_slots(cluster: Cluster) -> SlotSet:
    """Return the slots that have no owner or several owners, excluding open slots."""
    return (cluster.uncovered_slots() | _slots_with_multiple_owners(cluster)) - open_slots(cluster)


def _slots_with_multiple_owners(cluster: Cluster) -> SlotSet:
    covered = SlotSet()
    twice = SlotSet()
    for node in cluster.primaries:
        twice |= covered & node.nodes_line.slots
        covered |= node.nodes_line.slots
    return twice


def read_durable_shards(cluster: Cluster) -> list[DurableShard]:
    """Return the cluster's durable shards."""
    return durable_shards_from_samples(
        cluster.nodes, sample_all_nodes(cluster.nodes, "replication")
    )


def find_problems(
    cluster: Cluster,
    shards: Sequence[DurableShard],
    *,
    probed: tuple[SlotSet, dict[str, str]] | None = None,
) -> list[Problem]:
    """Return all problems, most serious first.

    `shards` lists the durable shards. `probed` is the result of `find_unserved_slots`, if known.
    """
    leaderless_shards = [shard for shard in shards if shard.lease_holder is None]
    found = [_no_majority_problem(cluster, shard) for shard in leaderless_shards]
    found += _unreachable_node_problems(cluster, shards)
    found += [_non_member_replica_problem(name) for shard in shards for name in shard.non_members]
    found += [each for each in find_delayed_migrations(cluster) if each.slots]
    found += _slot_ownership_problems(cluster)
    for node in cluster.reachable_nodes:
        found += _open_slot_problems(node)
    found += _disk_error_problems(cluster)
    found += _disagreement_problems(cluster)
    found += _health_problems(cluster, has_leaderless_shard=bool(leaderless_shards))
    found += _orphaned_replica_problems(cluster)
    # Failing requests are only a symptom, so report them if nothing else explains them.
    return found or _unserved_slot_problems(*probed or find_unserved_slots(cluster))


def _slot_ownership_problems(cluster: Cluster) -> list[Problem]:
    """Find slots that have no owner, or more than one."""
    found = []
    uncovered = cluster.uncovered_slots()
    if is_single_empty_node(cluster):
        text = f"{cluster.nodes[0].name} is not in a cluster yet: it has no slots and no peers"
        create = cluster.hint_command_line("create", "NEW_HOST:PORT")
        hint = f"start the other nodes, and create a cluster from all their addresses: {create}"
        found.append(Problem("uncovered", text, slots=uncovered, hint=hint))
    elif uncovered:
        text = (
            f"{len(uncovered)} of {SLOT_COUNT} slots have no owner: {format_slot_ranges(uncovered)}"
        )
        found.append(Problem("uncovered", text, slots=uncovered))
    if disputed := _slots_with_multiple_owners(cluster):
        owners = [node.name for node in cluster.primaries if node.nodes_line.slots & disputed]
        text = (
            f"slots with more than one owner: {format_slot_ranges(disputed)} ({', '.join(owners)})"
        )
        found.append(Problem("disputed", text, tuple(owners), disputed))
    return found


def _unserved_slot_problems(slots: SlotSet, errors: dict[str, str]) -> list[Problem]:
    if not slots:
        return []
    text = f"requests fail in slots {format_slot_ranges(slots)}"
    text += "".join(f"; {name}: {error}" for name, error in errors.items())
    hint = "remove the cause of that error, which the node's log may explain, and check again"
    return [Problem("unserved", text, tuple(errors), slots, hint)]


def is_self_managing(cluster: Cluster) -> bool:
    return any(
        maybe_read_cluster_plan(node.connection) is not None for node in cluster.reachable_nodes[:1]
    )


def is_single_empty_node(cluster: Cluster) -> bool:
    """Return whether the cluster is a single empty node, which an operator has yet to set up."""
    node, *others = cluster.nodes
    if others or node.nodes_line.slots or not node.is_reachable or is_self_managing(cluster):
        return False
    return not node.connection.call("DBSIZE")


def _open_slot_problems(node: Member) -> list[Problem]:
    return [
        Problem(
            "open",
            f"{node.name} has slots {state}: {format_slot_ranges(SlotSet.of(marks))}",
            (node.name,),
            SlotSet.of(marks),
        )
        for state, marks in (
            ("migrating", node.nodes_line.migrating),
            ("importing", node.nodes_line.importing),
        )
        if marks
    ]


def _disk_error_problems(cluster: Cluster) -> list[Problem]:
    """Find nodes that reject writes because they can't save. Such nodes also reject PING."""
    found = []
    for node in cluster.reachable_nodes:
        try:
            (reply,) = node.connection.call_pipeline([("PING",)])
        except AdminError:
            continue  # `_health_problems` reports a node that has stopped answering.
        if isinstance(reply, Exception) and str(reply).startswith("MISCONF"):
            text = f"{node.name} cannot save to disk, so it refuses writes (MISCONF)"
            hint = f"read the log of {node.name}, and free some space or replace its disk"
            found.append(Problem("disk", text, (node.name,), hint=hint))
    return found


def _disagreement_problems(cluster: Cluster) -> list[Problem]:
    found = []
    # An unreachable primary cannot confirm its slots; it is reported separately.
    lost = SlotSet()
    for node in cluster.primaries:
        if not node.is_reachable:
            lost |= node.nodes_line.slots
    wrong = find_ownership_disagreements(node_views_without_key_counts(cluster))
    for node_id, slots in ((node_id, slots - lost) for node_id, slots in wrong.items()):
        if not slots:
            continue
        name = cluster.member_by_id(node_id).name
        text = f"{name} disagrees with the owners of these slots: {format_slot_ranges(slots)}"
        found.append(Problem("disagreement", text, (name,), slots))
    if not found and (reason := cluster.describe_disagreement()):
        found.append(Problem("disagreement", reason))
    return found


def node_views_without_key_counts(cluster: Cluster) -> list[NodeView]:
    """Return the nodes' views like `collect_node_views()`, but skip counting keys."""
    return [
        NodeView(
            node.node_id,
            node.nodes_line.slots,
            is_replica=node.nodes_line.is_replica,
            is_reachable=node.is_reachable,
            slots_by_owner=node.slots_by_owner() if node.is_reachable else None,
        )
        for node in cluster.nodes
    ]


def _no_majority_problem(cluster: Cluster, shard: DurableShard) -> Problem:
    """Describe a durable shard without a majority."""
    hint = "restart the missing nodes"
    if shard.takeover_candidate is not None:
        candidate = cluster.connection(parse_address(shard.takeover_candidate))
        takeover = candidate.hint_cli_command_line("CLUSTER", "FAILOVER", "TAKEOVER")
        hint = f"accept that the last writes may be lost, and run: {takeover}"
    elif shard.in_sync_members == shard.members:
        hint = "wait a few seconds, then check again"
    return Problem("no-majority", shard.text, tuple(shard.nodes), hint=hint)


def _non_member_replica_problem(name: str) -> Problem:
    text = f"{name} is a replica in a durable shard, but not a member, so writes don't wait for it"
    hint = (
        f"wait until {name} has finished its full sync; if it doesn't, check that it has "
        "'cluster-durable yes', and read its log"
    )
    return Problem("not-a-member", text, (name,), hint=hint)


def _unreachable_node_problems(cluster: Cluster, shards: Sequence[DurableShard]) -> list[Problem]:
    """Describe each unreachable node, when it was last seen, and the effect on its slots."""
    found = []
    lost = [node for node in cluster.active_primaries if not node.is_reachable]
    # A durable shard has its own majority, which is checked separately.
    has_majority = bool(shards) or not lost or read_layout(cluster).has_majority()
    if not has_majority:
        text = "half or more of the voting nodes are unreachable, so no replica can be elected"
        hint = join_hint_lines(*map(cluster.lost_primary_hint, lost))
        found.append(Problem("no-majority", text, tuple(node.name for node in lost), hint=hint))
    durable_names = {name for shard in shards for name in shard.nodes}
    for node in cluster.nodes:
        if node.query_error is None:
            continue
        if node.is_primary and node.nodes_line.slots:
            effect, hint = _assess_lost_owner(cluster, node, durable_names, can_elect=has_majority)
        else:
            effect = _describe_node_without_slots(cluster, node)
            hint = _restart_or_remove_hint(cluster, node)
        text = f"{node.query_error.text}{_format_last_seen(cluster, node)}. {effect}"
        found.append(Problem("unreachable", text, (node.name,), hint=hint))
    return found


def _format_last_seen(cluster: Cluster, node: Member) -> str:
    lines = (each.cluster_view_by_node_id.get(node.node_id) for each in cluster.reachable_nodes)
    last_seen_ms = max((line.pong_received_ms for line in lines if line is not None), default=0)
    if not last_seen_ms:
        return ""
    return f" (last seen at {datetime.fromtimestamp(last_seen_ms / 1000):%H:%M:%S})"


def _describe_node_without_slots(cluster: Cluster, node: Member) -> str:
    if not node.is_primary:
        primary = cluster.primary_of(node)
        return "It is a replica" if primary is None else f"It is a replica of {primary.name}"
    without_replica = [
        each.name
        for each in cluster.primaries
        if each.nodes_line.slots and not any(r.is_reachable for r in cluster.replicas_of(each))
    ]
    if not without_replica:
        return "It owns no slots"
    return f"It owns no slots; primaries left without a replica: {', '.join(without_replica)}"


def _restart_or_remove_hint(cluster: Cluster, node: Member) -> str:
    restart = f"start {node.name} again"
    # A replica refuses to forget its primary, and a self-managing cluster needs no help.
    if node.nodes_line.slots or cluster.replicas_of(node) or is_self_managing(cluster):
        return restart
    remove = cluster.hint_command_line("del-node", node.node_id[:8])
    return f"{restart}; if it is permanently lost, remove it: {remove}"


def _assess_lost_owner(
    cluster: Cluster, node: Member, durable_names: Collection[str], *, can_elect: bool
) -> tuple[str, str]:
    """Return the effect of an unreachable primary that owns slots, and a hint."""
    outage = f"No node serves its {format_count(len(node.nodes_line.slots), 'slot')}"
    restart = f"start {node.name} again"
    replicas = [replica for replica in cluster.replicas_of(node) if replica.is_reachable]
    if not replicas:
        return outage, restart if durable_names else cluster.lost_primary_hint(node)
    if wait := _describe_failover_wait(replicas):
        return f"{outage}. {wait}", cluster.lost_primary_hint(node, can_elect=can_elect)
    if not can_elect:
        return outage, restart
    successor = replicas[0].name
    if successor in durable_names:
        hint = restart  # In a durable shard, a takeover can lose acknowledged writes.
    elif any(map(_may_fail_over, replicas)):
        hint = (
            "wait for the automatic failover; if it hasn't happened after "
            f"cluster-node-timeout, read the log of {successor}, or {restart}"
        )
    else:
        takeover = cluster.promotion_command_line(node, "--takeover")
        hint = f"{restart}; if it is permanently lost and no replica is elected, run: {takeover}"
    return f"{outage} until {successor} has taken over", hint


def _describe_failover_wait(replicas: Sequence[Member]) -> str:
    """Describe why no replica is elected if they have all restarted, or else return ""."""
    samples = sample_all_nodes(replicas, "cluster").values()
    waits = [sample and sample.info.get("cluster_failover_wait") for sample in samples]
    return f"Its replica {replicas[0].name} {waits[0]}" if all(waits) else ""


def _may_fail_over(replica: Member) -> bool:
    try:
        (reply,) = replica.connection.call_pipeline(
            [("CONFIG", "GET", "cluster-replica-no-failover")]
        )
    except AdminError:
        return False  # `_health_problems` reports a node that has stopped answering.
    # If the user may not read the setting, assume the default.
    return not (isinstance(reply, list | tuple) and b"yes" in reply)


def _health_problems(cluster: Cluster, *, has_leaderless_shard: bool) -> list[Problem]:
    """Find nodes that their peers suspect, and nodes in cluster_state:fail for no known reason."""
    found = []
    refusing = []
    for node in cluster.reachable_nodes:
        suspecting_nodes = [
            other.name
            for other in cluster.reachable_nodes
            if node.node_id in other.cluster_view_by_node_id
            and other.cluster_view_by_node_id[node.node_id].failure_flag
        ]
        if suspecting_nodes:
            text = f"{node.name} is reachable from here, but not from {', '.join(suspecting_nodes)}"
            hint = (
                "check for firewalls blocking the cluster bus port (usually the client port + "
                "10000)"
            )
            found.append(Problem("failing", text, (node.name,), hint=hint))
        try:
            state = node.connection.call_str("CLUSTER", "INFO")
        except AdminError as failure:
            found.append(Problem("unreachable", failure.text, (node.name,)))
            continue
        if "cluster_state:ok" not in state:
            refusing.append(node.name)
    is_explained = (
        has_leaderless_shard
        or cluster.uncovered_slots()
        or any(node.nodes_line.slots and not node.is_reachable for node in cluster.primaries)
    )
    if refusing and not is_explained:
        text = f"{format_count(len(refusing), 'node')} refuse requests (cluster_state:fail): "
        found.append(Problem("down", text + ", ".join(refusing), tuple(refusing)))
    return found


def _orphaned_replica_problems(cluster: Cluster) -> list[Problem]:
    found = []
    for node in cluster.replicas:
        primary = cluster.primary_of(node)
        if primary is None or not primary.is_primary:
            text = (
                f"{node.name} replicates {node.nodes_line.primary_id}, which is not a primary in "
                "this cluster"
            )
            # `fix` would give the unowned slots to primaries that don't have their keys.
            promote = cluster.hint_command_line("failover", node.name, "--force")
            hint = f"promote it, because it may have the only copy of its keys: {promote}"
            hint = hint if cluster.uncovered_slots() else ""
            found.append(Problem("orphan", text, (node.name,), hint=hint))
    return found


def format_slot_ranges(slots: SlotSet) -> str:
    """Format slot ranges, truncating the list if it is long."""
    ranges = slots.text().split()
    more = (
        f" and {len(ranges) - _MAX_RANGES_SHOWN} more ranges"
        if len(ranges) > _MAX_RANGES_SHOWN + 1
        else ""
    )
    return " ".join(ranges[:_MAX_RANGES_SHOWN] if more else ranges) + more
