"""Apply the reports of nodes to the known state of a cluster, and return the resulting events.

If several nodes report the same change, only the first report counts. Reports from different nodes
can arrive in any order, so claims on slots are ordered by their epochs.
"""

from collections.abc import Callable, Mapping
from typing import Final

from attrs import frozen

from ...slots.slotset import SlotSet
from .events import Event, make_event, unhyphenate_node_names
from .known_node import KnownCluster, KnownNode, NewNode, ReportFields

#: The reasons for a promotion that transfer the old primary's slots to the new one.
_FAILOVER_PROMOTION_REASONS: Final = ("ELECTED", "TAKEOVER")


@frozen
class _Report:
    t: float
    sender: KnownNode
    fields: ReportFields


def handle_report(
    cluster: KnownCluster, t: float, node_id: str, kind: str, fields: ReportFields
) -> list[Event]:
    """Handle a report from a node's gossip core. `kind` is the name of the event class."""
    handler = _HANDLERS.get(kind)
    if handler is None:
        return []
    sender = cluster.node_with_id(node_id)
    if sender is None:
        return _handle_report_of_replacement(cluster, t, node_id, kind, fields)
    if sender.is_removed:
        return []
    events = handler(cluster, _Report(t, sender, fields))
    return events + adopt_due_replacements(cluster, t) if events else []


# --- failure detection ----------------------------------------------------------------------------


def _on_node_unreachable(cluster: KnownCluster, report: _Report) -> list[Event]:
    report.sender.next_suspicion_is_early = True
    return []


def _on_node_suspected(cluster: KnownCluster, report: _Report) -> list[Event]:
    sender = report.sender
    node = cluster.node_with_id(report.fields["node_id"])
    is_early = sender.next_suspicion_is_early
    sender.next_suspicion_is_early = False
    if node is None or not sender.slots or sender.number in node.suspected_by:
        return []
    if sender.injected_fault == "isolate":
        return []  # It suspects all of its peers, which the `stepped` event already covers.
    node.suspected_by.add(sender.number)
    if node.is_failed:
        return []
    if node.silent_since is None:
        node.silent_since = report.t if is_early else report.t - cluster.node_timeout_ms
    event = make_event(
        report.t,
        "suspected",
        n=node.number,
        by=sender.number,
        count=len(node.suspected_by),
        needed=cluster.quorum,
    )
    if is_early:
        event["unreachable"] = True
    return [event, *_check_fail_quorum(cluster, report.t, node)]


def _check_fail_quorum(cluster: KnownCluster, t: float, node: KnownNode) -> list[Event]:
    """Return an event if all remaining voters suspect a node, but they aren't a majority."""
    remaining = sum(voter.is_responsive and voter is not node for voter in cluster.voters)
    is_stuck = remaining < cluster.quorum and len(node.suspected_by) >= remaining
    if not is_stuck or node.is_missing_fail_quorum_logged:
        return []
    node.is_missing_fail_quorum_logged = True
    total = len(cluster.voters)
    return [
        make_event(t, "stuck", n=node.number, voters=remaining, needed=cluster.quorum, of=total)
    ]


def _on_node_recovered(cluster: KnownCluster, report: _Report) -> list[Event]:
    by = report.sender.number
    node = cluster.node_with_id(report.fields["node_id"])
    if node is None:
        return []
    # If no suspicions were recorded, the node that reported the failure has to withdraw it.
    is_only_accuser = not node.suspected_by and by == node.marked_failed_by
    if not (is_only_accuser or by in node.suspected_by):
        return []
    node.suspected_by.discard(by)
    if not node.suspected_by:
        node.marked_failed_by = None
        if node.injected_fault is None:
            node.silent_since = None
    return [make_event(report.t, "cleared", n=node.number, by=by, left=len(node.suspected_by))]


def _on_node_failed(cluster: KnownCluster, report: _Report) -> list[Event]:
    by = report.sender.number
    node = cluster.node_with_id(report.fields["node_id"])
    if node is None or node.is_failed:
        return []
    node.marked_failed_by = by
    total = len(cluster.voters)
    events = [
        make_event(report.t, "failed", n=node.number, by=by, needed=cluster.quorum, voters=total)
    ]
    if node.slots and not cluster.in_sync_replicas_of(node.number):
        events.append(make_event(report.t, "orphaned", n=node.number, slots=len(node.slots)))
    return events


def _on_health_changed(cluster: KnownCluster, report: _Report) -> list[Event]:
    node = report.sender
    is_minority = not report.fields["is_ok"] and report.fields["reason"] == "MINORITY"
    has_changed = is_minority and not node.has_stopped_in_minority
    node.has_stopped_in_minority = is_minority
    # The node may have no slots left because its successor was elected just before this report.
    has_served = node.slots or node.failover_successor is not None
    return [make_event(report.t, "stepped", n=node.number)] if has_changed and has_served else []


# --- elections ------------------------------------------------------------------------------------


def _on_votes_requested(cluster: KnownCluster, report: _Report) -> list[Event]:
    node = report.sender
    if node.replica_of is None:
        return []
    details = {"place": node.replica_of, "epoch": report.fields["epoch"], "needed": cluster.quorum}
    return [make_event(report.t, "asks", n=node.number, **details)]


def _on_vote_received(cluster: KnownCluster, report: _Report) -> list[Event]:
    voter = cluster.node_with_id(report.fields["by"])
    if voter is None:
        return []
    details = {"count": report.fields["count"], "needed": report.fields["needed"]}
    return [make_event(report.t, "vote", by=voter.number, to=report.sender.number, **details)]


def _on_vote_refused(cluster: KnownCluster, report: _Report) -> list[Event]:
    voter = report.sender
    candidate = cluster.node_with_id(report.fields["to"])
    if candidate is None or not voter.slots:
        return []
    reason = report.fields["reason"]
    return [make_event(report.t, "refused", by=voter.number, to=candidate.number, why=reason)]


def _on_election_won(cluster: KnownCluster, report: _Report) -> list[Event]:
    cluster.won_epoch_by_number[report.sender.number] = int(report.fields["epoch"] or 0)
    return []


# --- roles and slots ------------------------------------------------------------------------------


def _on_became_primary(cluster: KnownCluster, report: _Report) -> list[Event]:
    return _promote(cluster, report.t, report.sender, report.fields["reason"])


def _on_polled_as_primary(cluster: KnownCluster, report: _Report) -> list[Event]:
    """Handle a polled node that turned out to be a primary, if servers send no reports."""
    return _promote(cluster, report.t, report.sender, reason="ELECTED")


def _promote(cluster: KnownCluster, t: float, node: KnownNode, reason: object) -> list[Event]:
    """Make a replica a primary. In a failover, it takes over its old primary's slots."""
    if node.replica_of is None:
        return []
    former = cluster.nodes.get(node.replica_of)
    node.replica_of = None
    node.is_syncing = False
    if former is None or reason not in _FAILOVER_PROMOTION_REASONS:
        return [make_event(t, "role", n=node.number, of=None, why=reason)]
    epoch = cluster.won_epoch_by_number.pop(node.number, former.epoch + 1)
    node.epoch = max(node.epoch, epoch)
    after = None if former.silent_since is None else round(t - former.silent_since, 1)
    slots = former.slots
    former.slots = SlotSet()
    former.failover_successor = node.number
    node.slots |= slots
    event = make_event(t, "elected", n=node.number, place=former.number, epoch=epoch, after=after)
    if cluster.plan is not None and reason == "TAKEOVER":
        event["unvoted"] = True
    return [event, _slot_move_event(t, former, node, slots, "elected")] if slots else [event]


def _on_became_replica(cluster: KnownCluster, report: _Report) -> list[Event]:
    node = report.sender
    primary = cluster.node_with_id(report.fields["primary"])
    if primary is None or primary.number == node.replica_of:
        return []
    if report.fields["reason"] != "COMMAND":
        why = "replaced" if node.replica_of is None else "sibling"
    elif cluster.plan is None:
        why = "ordered"
    elif primary.is_responsive:
        why = "planned"
    else:
        # To take over the slots of a lost shard, a node briefly replicates that shard's primary.
        why = "sibling"
    node.replica_of = primary.number
    node.is_syncing = True
    node.failover_successor = None
    return [make_event(report.t, "role", n=node.number, of=primary.number, why=why)]


def _on_slot_owner_changed(cluster: KnownCluster, report: _Report) -> list[Event]:
    """Handle a report that the sender has accepted a new owner for some slots."""
    owner = cluster.node_with_id(report.fields["node_id"])
    epoch = int(report.fields["config_epoch"] or 0)
    if owner is None or epoch < owner.epoch:
        return []
    events = []
    if owner.replica_of is not None:
        if epoch < cluster.nodes[owner.replica_of].epoch:
            return []  # A former primary made this claim before it became a replica.
        # The new primary hasn't reported its election yet, or doesn't send reports.
        cluster.won_epoch_by_number[owner.number] = epoch
        events = _promote(cluster, report.t, owner, reason="ELECTED")
    owner.epoch = epoch
    slots = SlotSet.of_text(str(report.fields["slots"]))
    return events + _claim_slots(cluster, report.t, owner, slots)


def _claim_slots(cluster: KnownCluster, t: float, node: KnownNode, slots: SlotSet) -> list[Event]:
    """Give slots to a node, except those whose owner has a greater epoch."""
    unassigned = slots - node.slots
    events = []
    for other in cluster.nodes.values():
        contested = other.slots & unassigned
        unassigned -= contested
        if contested and other.epoch <= node.epoch:
            other.slots -= contested
            node.slots |= contested
            events.append(_slot_move_event(t, other, node, contested, "moved"))
    if unassigned:
        node.slots |= unassigned
        events.append(_slot_move_event(t, None, node, unassigned, "assigned"))
    return events


def _slot_move_event(
    t: float, source: KnownNode | None, target: KnownNode, slots: SlotSet, why: str
) -> Event:
    fields = {"from": None if source is None else source.number, "to": target.number}
    return make_event(t, "slots", **fields, ranges=list(map(list, slots.ranges())), why=why)


# --- self-managing clusters -----------------------------------------------------------------------


def _on_planner_step(cluster: KnownCluster, report: _Report) -> list[Event]:
    text = unhyphenate_node_names(str(report.fields["reason"]))
    verb = report.fields["verb"]
    return [make_event(report.t, "step", n=report.sender.number, verb=verb, text=text)]


def _handle_report_of_replacement(
    cluster: KnownCluster, t: float, node_id: str, kind: str, fields: ReportFields
) -> list[Event]:
    """Handle a report from an unknown ID, which may belong to a `Replacement`."""
    for wiped in cluster.nodes.values():
        if wiped.replacement is None or wiped.replacement.node_id != node_id:
            continue
        if kind == "BecamePrimary":
            events = _adopt_replacement(cluster, t, wiped)
            return events + _promote(cluster, t, cluster.nodes[wiped.number], fields["reason"])
        if kind == "BecameReplica":
            wiped.replacement.deferred_report = fields
        return _on_planner_step(cluster, _Report(t, wiped, fields)) if kind == "StepTaken" else []
    return []


def adopt_due_replacements(cluster: KnownCluster, t: float) -> list[Event]:
    """Pass on the number of each wiped node that has no slots left."""
    due = [node for node in cluster.nodes.values() if node.replacement and not node.slots]
    return [event for node in due for event in _adopt_replacement(cluster, t, node)]


def _adopt_replacement(cluster: KnownCluster, t: float, wiped: KnownNode) -> list[Event]:
    replacement = wiped.replacement
    assert replacement is not None
    del cluster.number_by_id[wiped.node_id]
    member = NewNode(replacement.node_id, wiped.address, None, wiped.slots, wiped.zone)
    node = cluster.put_node(wiped.number, member)
    events = [make_event(t, "renewed", n=node.number, id=node.node_id)]
    if replacement.deferred_report is not None:
        events += _on_became_replica(cluster, _Report(t, node, replacement.deferred_report))
    return events


#: Handlers for the gossip core events that affect the event stream.
_HANDLERS: Final[Mapping[str, Callable[[KnownCluster, _Report], list[Event]]]] = {
    "NodeUnreachable": _on_node_unreachable,
    "NodeSuspected": _on_node_suspected,
    "NodeRecovered": _on_node_recovered,
    "NodeFailed": _on_node_failed,
    "HealthChanged": _on_health_changed,
    "VotesAsked": _on_votes_requested,
    "VoteReceived": _on_vote_received,
    "VoteRefused": _on_vote_refused,
    "ElectionWon": _on_election_won,
    "BecamePrimary": _on_became_primary,
    "FoundPrimary": _on_polled_as_primary,
    "BecameReplica": _on_became_replica,
    "SlotsTaken": _on_slot_owner_changed,
    "StepTaken": _on_planner_step,
}
