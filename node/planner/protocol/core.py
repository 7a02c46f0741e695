"""The per-node planner, which shares its status, plans, and performs its own steps.

Incoming messages are only stored. All other work happens in `tick`, in this order: read the state
of the node and the bus, send the status, plan, discover nodes, give consent, and act.
"""

from collections.abc import Callable, Collection
from itertools import chain, compress, repeat
from operator import ne
from typing import Final
from zlib import crc32

from ....gossip.actions.epochs import MAX_EPOCH_INCREASE
from ....gossip.model.inputs import LinkId
from ....gossip.protocol.messages import NodeId
from ....slots.address import Address
from ....slots.shape import AWAITS_RESTORE_WARNING, Shape
from ..rules.model import (
    FailedStep,
    Member,
    NodeAvailability,
    NodeReport,
    Plan,
    PlannerInput,
    PlanState,
)
from ..rules.rules import next_step
from .consent import ConsentPromise, ConsentRound, has_consent, may_proceed_without_consent
from .discovery import Discovery
from .host import LocalStatus, Peer, PlannerHost, Settings
from .messages import (
    Consent,
    Declaration,
    Identity,
    Message,
    Probe,
    Proposal,
    SilentNode,
    SilentNodes,
    Status,
    WhoIsSilent,
)
from .probing import FAST_PROBE_INTERVAL_MS, IDLE_PROBE_INTERVAL_MS
from .records import ManualChange, SkippedStep, StepAttempts

#: How long planning is paused after a client changes the cluster manually.
MANUAL_CHANGE_PAUSE_MS: Final = 600_000
#: A step that is still pending after this many attempts is skipped for `SKIP_FAILED_STEP_MS`.
MAX_STEP_ATTEMPTS: Final = 3
SKIP_FAILED_STEP_MS: Final = 60_000
_STEP_RETRY_MS: Final = 1_000
#: New links are often replaced at first. Absences this short don't count as instability.
_TOLERATED_MEMBER_ABSENCE_MS: Final = 1_000
_DISCOVERY_INTERVAL_MS: Final = 200
_IDLE_SLEEP_MS: Final = 2_450
#: A plan that has been waiting for longer than this is only checked once per second.
_BUSY_AFTER_CHANGE_MS: Final = 3_000
_EMPTY_REPORT: Final = NodeReport()
_IDLE_STATES: Final = (PlanState.DONE, PlanState.OFF)


class Planner:
    """The planner's state machine. It uses no clock, I/O or randomness."""

    def __init__(
        self,
        host: PlannerHost,
        settings: Settings,
        saved: Declaration | None,
        now: int,
        decide: Callable[[PlannerInput], Plan] = next_step,
    ) -> None:
        self._host = host
        self._settings = settings
        self._plan_function = decide
        #: The configured shape only applies to a new cluster.
        self.declaration = saved
        self.plan = Plan(PlanState.WAITING, "the node is starting")
        self._consent_promise = ConsentPromise()
        self.discovery = Discovery(host, self._consent_promise, settings)
        self._last_discovery_at = now - IDLE_PROBE_INTERVAL_MS
        self._silent_nodes_compared_at = now - IDLE_PROBE_INTERVAL_MS
        # The state of the other nodes.
        self._peer_list: tuple[Peer, ...] = ()
        self._peers: dict[NodeId, Peer] = {}
        self._statuses: dict[NodeId, tuple[LinkId | None, Status]] = {}
        self._silent_since: dict[NodeId, int] = {}
        self._members: dict[NodeId, Member] = {}
        self._absent_ids: set[NodeId] = set()
        #: The members that have changed since the last plan.
        self._changed_member_ids: set[NodeId] = set()
        self._planner_input: PlannerInput | None = None
        self._member_missing_since: int | None = None
        self._membership_stable_at = now if saved is None else now + 2 * settings.node_timeout_ms
        # The status that this node reports.
        self._own_status: Status | None = None
        self._new_inbound_link_ids: list[LinkId] = []
        #: The new links from nodes that aren't in a shard, and may have just joined.
        self._new_link_ids_from_spares: list[LinkId] = []
        self._manual_change: ManualChange | None = None
        self._skipped_step: SkippedStep | None = None
        # Steps.
        self._received_proposals: dict[NodeId, tuple[int, Proposal]] = {}
        self._consent_round: ConsentRound | None = None
        self._planned_at = now
        self._step_planned_at = now
        self._step_attempts: StepAttempts | None = None

    # ---- operators ----

    def configure(self, settings: Settings) -> None:
        self._settings = settings
        self.discovery.prober.settings = settings

    def set_shape(self, shape: Shape | None) -> bool:
        """Set the shape (CLUSTER SHAPE). Return False if this node has no cluster yet."""
        old = self.declaration
        if old is None:
            return False
        self._adopt_declaration(
            old._replace(version=old.version + 1, author_id=self._host.node_id, shape=shape)
        )
        return True

    def set_retired_names(self, names: Collection[str]) -> None:
        """Replace the list of retired names (CLUSTER RETIRE). The node must have a cluster."""
        old = self.declaration
        assert old is not None
        new = old._replace(version=old.version + 1, author_id=self._host.node_id)
        self._adopt_declaration(new._replace(retired_node_names=tuple(sorted(names))))

    def stop_awaiting_restore(self) -> None:
        """Stop waiting for a restore, permanently (CLUSTER RESTORE END)."""
        if self.declaration is not None and self.declaration.awaits_restore:
            self._adopt_declaration(self.declaration._replace(awaits_restore=False))

    def on_manual_change(self, now: int) -> None:
        """Pause planning because a client changed slots, roles or members on this node."""
        self._manual_change = ManualChange(now + MANUAL_CHANGE_PAUSE_MS, self.declaration)

    def warnings(self) -> list[str]:
        declaration = self.declaration
        found = (
            []
            if declaration is None
            else self.discovery.other_cluster_warnings(declaration, self._peers)
        )
        if declaration is not None and declaration.awaits_restore:
            found.append(AWAITS_RESTORE_WARNING)
        return [*self.plan.warnings, *found]

    @property
    def is_isolated_with_data(self) -> bool:
        """Whether this node started with keys or slots, and has neither peers nor a shape."""
        declaration = self.declaration
        return declaration is not None and declaration.version == 0 and len(self._peers) == 1

    def split_cluster_error(self) -> str | None:
        """Return an error message if `cluster-join` leads to another cluster, otherwise None."""
        if self.declaration is not None and self.is_isolated_with_data:
            return self.discovery.cannot_join_error(self.declaration, self._peers)
        return self.discovery.split_cluster_error

    @property
    def members(self) -> Collection[Member]:
        """All members, including this node, as of the last tick."""
        return self._members.values()

    def names_of_nodes_needed_for_data(self) -> list[str] | None:
        """Return the names of the nodes that hold or may soon receive data, or None if unknown."""
        view = self._planner_input
        members = self._members.values()
        if (
            view is None
            or view.unassigned_slots
            or any(m.availability is NodeAvailability.UP_WITHOUT_REPORT for m in members)
        ):
            return None
        # Slots may still be migrating to a spare because of the previous shape.
        is_changing = any(
            node.self_report.is_changing_slots_or_role
            or self._statuses[node.node_id][1].declaration != self.declaration
            for node in members
            if node.is_up and node.node_id in self._statuses
        )
        needed_ids = self.plan.voter_ids
        if is_changing or self.plan.may_borrow_spare:
            needed_ids |= self.plan.idle_spare_ids
        return sorted({node.name for node in members if node.node_id in needed_ids})

    # ---- messages ----

    def on_probe(self, sender: NodeId, address: Address, probe: Probe, now: int) -> Identity | None:
        """Return the reply to a probe, or None while the node's state is undetermined."""
        if self.declaration is None and not self._is_unconfigured(
            self._host.local_status(), self._host.peers()
        ):
            return None
        identity = self.discovery.on_probe(sender, address, probe, self.declaration, now)
        return identity._replace(
            is_isolated_with_data=self.is_isolated_with_data,
            has_all_slots=not self._host.unassigned_slots(),
        )

    def receive(self, sender: NodeId, link_id: LinkId, message: Message, now: int) -> None:
        """Handle a message from a member, received on this node's outbound link to it."""
        match message:
            case Status():
                ours = self.declaration
                if ours is not None and message.declaration.is_other_cluster_than(ours):
                    return
                self._statuses[sender] = (link_id, message)
                self._changed_member_ids.add(sender)
                # Reject huge version jumps: at the maximum version, no new shape could be set,
                # saved or sent.
                max_version = (ours.version if ours else 0) + MAX_EPOCH_INCREASE
                is_sane = message.declaration.version <= max_version
                merged = (ours or message.declaration).merged_with(message.declaration)
                if is_sane and merged != ours:
                    self._adopt_declaration(merged)
            case Proposal(step=None):
                self._received_proposals.pop(sender, None)
                self._consent_promise.release(sender)
            case Proposal():
                self._received_proposals[sender] = (now, message)
            case Consent(sent_at) if (
                self._consent_round is not None and self._consent_round.proposal_sent_at == sent_at
            ):
                self._consent_round.consenting_ids.add(sender)
            case WhoIsSilent(checksum):
                silent = self._silent_nodes()
                if silent and _silent_nodes_checksum(silent) != checksum:
                    self._send(sender, SilentNodes(silent))
            case SilentNodes(nodes):
                for node in nodes:
                    self._host.record_unresponsive_node(node)
            case _:
                pass  # Probes use separate connections, and late consent is ignored.

    def _adopt_declaration(self, declaration: Declaration) -> None:
        self._host.save_declaration(declaration)
        self.declaration = declaration
        self._skipped_step = None
        self.plan = Plan(PlanState.WAITING, "the shape has just been set")
        self._planner_input = None

    def _send(self, node_id: NodeId, message: Message) -> None:
        peer = self._peers.get(node_id)
        if peer is not None and peer.inbound_link_id is not None:
            self._host.send([peer.inbound_link_id], message)

    def _broadcast(self, message: Message) -> None:
        peers = self._peer_list
        self._host.send(
            [peer.inbound_link_id for peer in peers if peer.inbound_link_id is not None], message
        )

    # ---- the timer ----

    def next_tick_at(self, now: int) -> int:
        """Return until when ticks may be skipped, unless a message arrives or the bus changes.

        Every step is preceded by one of those events, so statuses are current when it matters.
        """
        if self.discovery.prober.has_pending_work or self.declaration is None:
            return now
        if self.plan.state in _IDLE_STATES and not self._absent_ids:
            return now + _IDLE_SLEEP_MS
        if self.plan.step or now < self._planned_at + _BUSY_AFTER_CHANGE_MS:
            return now
        due_at = self._silent_nodes_compared_at + FAST_PROBE_INTERVAL_MS
        availability = self._availability_of_silent_node
        is_about_to_change = now < self._membership_stable_at < due_at or any(
            availability(since, now) is not availability(since, due_at)
            for since in self._silent_since.values()
        )
        return now if is_about_to_change else due_at

    def tick(self, now: int) -> None:
        """Call this about every 100 ms, but see `next_tick_at`."""
        local = self._host.local_status()
        self._refresh_peers(now)
        if self.declaration is None:
            self._initialize_declaration(local, now)
        declaration = self.declaration
        if declaration is None:
            return
        self._send_status(local, declaration, now)
        self._make_plan(declaration, now)
        self._run_discovery(declaration, now)
        self._process_proposals(now)
        if self._try_execute_step(local, now):
            # Other nodes must see the step's effect before they consent to the next step.
            self._refresh_peers(now)
            self._send_status(self._host.local_status(), declaration, now)
            self._end_consent_round()

    def _is_unconfigured(self, local: LocalStatus, peers: tuple[Peer, ...]) -> bool:
        return not (local.is_loading or local.report.has_keys or len(peers) > 1 or peers[0].slots)

    def _initialize_declaration(self, local: LocalStatus, now: int) -> None:
        node_id = self._host.node_id
        if self._is_unconfigured(local, self._peer_list):
            found = self.discovery.joiner.join_or_create_cluster(now)
            if isinstance(found, Plan):
                self.plan = found
            else:
                self.declaration = found
                # Consent to create a cluster is no longer needed.
                self._consent_promise.release(self._consent_promise.promised_to_id)
                self._refresh_peers(now)
        elif not local.is_loading:
            # A manually created cluster is left unchanged until it is given a shape. All members
            # must pick the same ID. Otherwise, two members that were given a shape before hearing
            # from each other would permanently treat each other as foreign.
            self._adopt_declaration(Declaration(0, node_id, min(self._peers), None))

    def _refresh_peers(self, now: int) -> None:
        peers = self._host.peers()
        if peers == self._peer_list:
            return
        # The order rarely changes, so comparing by position skips most unchanged members.
        is_new = chain(map(ne, peers, self._peer_list, strict=False), repeat(True))
        self._peer_list = peers
        for peer in compress(peers, is_new):
            old = self._peers.get(peer.node_id)
            self._peers[peer.node_id] = peer
            self._changed_member_ids.add(peer.node_id)
            if peer.inbound_link_id is not None and (
                old is None or old.inbound_link_id != peer.inbound_link_id
            ):
                self._new_inbound_link_ids.append(peer.inbound_link_id)
                if peer.primary_id == peer.node_id and not peer.slots:
                    self._new_link_ids_from_spares.append(peer.inbound_link_id)
            if peer.is_silent:
                self._silent_since.setdefault(peer.node_id, now)
            else:
                self._silent_since.pop(peer.node_id, None)
        if len(self._peers) == len(peers):
            return
        for node_id in self._peers.keys() - {peer.node_id for peer in peers}:
            del self._peers[node_id]
            self._changed_member_ids.add(node_id)
            self._statuses.pop(node_id, None)
            self._silent_since.pop(node_id, None)

    def _send_status(self, local: LocalStatus, declaration: Declaration, now: int) -> None:
        myself = self._peers[self._host.node_id]
        report = local.report
        change = self._manual_change
        skipped = self._skipped_step
        if (
            change is not None
            and now < change.planning_paused_until
            and change.declaration == declaration
        ):
            report = report._replace(has_recent_manual_change=True)
        if skipped is not None and now < skipped.until:
            report = report._replace(failed_step=skipped.failed_step)
        is_up = not (local.is_loading or local.is_stopping)
        name = self._settings.node_name
        slot_count = len(myself.slots)
        status = Status(name, declaration, myself.primary_id, slot_count, is_up, report)
        if self._new_link_ids_from_spares and self._silent_since:
            # This precedes the status, or a new spare would report that no node is missing.
            self._host.send(self._new_link_ids_from_spares, SilentNodes(self._silent_nodes()))
        if status != self._own_status:
            self._own_status = status
            self._statuses[myself.node_id] = (None, status)
            self._changed_member_ids.add(myself.node_id)
            self._broadcast(status)
        elif self._new_inbound_link_ids:
            self._host.send(self._new_inbound_link_ids, status)
        if self._new_inbound_link_ids and self._consent_round is not None:
            # Otherwise, the first step of a new cluster would wait until its round has expired.
            self._host.send(
                self._new_inbound_link_ids,
                Proposal(self._consent_round.proposal_sent_at, self._consent_round.step),
            )
        self._new_inbound_link_ids = []
        self._new_link_ids_from_spares = []

    # ---- planning ----

    def _availability_of_silent_node(self, since: int, now: int) -> NodeAvailability:
        # The node had already been unresponsive for one timeout when this was detected.
        timeout_ms = self._settings.node_timeout_ms
        if now - since + timeout_ms >= self._settings.replace_lost_node_after_ms:
            return NodeAvailability.DUE_FOR_REPLACEMENT
        return (
            NodeAvailability.LONG_UNRESPONSIVE
            if now - since >= 2 * timeout_ms
            else NodeAvailability.UNRESPONSIVE
        )

    def _build_member(self, peer: Peer, now: int) -> Member:
        link_id, status = self._statuses.get(peer.node_id, (None, None))
        name = peer.name if status is None else status.name
        is_myself = peer.node_id == self._host.node_id
        if peer.is_silent:
            presence = self._availability_of_silent_node(self._silent_since[peer.node_id], now)
        elif peer.outbound_link_id is None and not is_myself:
            presence = NodeAvailability.BRIEFLY_UNAVAILABLE
        elif status is None or link_id != peer.outbound_link_id:
            presence = NodeAvailability.UP_WITHOUT_REPORT
        else:
            report = status.report
            slots = peer.slots
            # A node that withholds all its slots must not be mistaken for an idle one.
            slot_count = len(slots | report.withheld_slots) if slots else 0
            if (status.primary_id, status.slot_count) != (peer.primary_id, slot_count):
                report = report._replace(is_changing_slots_or_role=True)
            # Treat the node as the owner of its slots until the bus reports a new owner.
            primary_id = peer.primary_id if slots else status.primary_id
            presence = NodeAvailability.UP if status.is_up else NodeAvailability.BRIEFLY_UNAVAILABLE
            return Member(
                peer.node_id, name, primary_id, slots, presence, report, peer.replication_offset
            )
        # Ignore its last status: some nodes don't have it, and all must compute the same plan.
        return Member(peer.node_id, name, peer.primary_id, peer.slots, presence, _EMPTY_REPORT)

    def _make_plan(self, declaration: Declaration, now: int) -> None:
        members = self._members
        has_changed = False
        for node_id, since in self._silent_since.items():
            if node_id in members and members[
                node_id
            ].availability is not self._availability_of_silent_node(since, now):
                self._changed_member_ids.add(node_id)
        has_new = not members.keys() >= self._changed_member_ids
        for node_id in self._changed_member_ids:
            old = members.get(node_id)
            peer = self._peers.get(node_id)
            self._absent_ids.discard(node_id)
            if peer is None:
                members.pop(node_id, None)
            else:
                members[node_id] = self._build_member(peer, now)
                if not members[node_id].is_up:
                    self._absent_ids.add(node_id)
            has_changed = has_changed or members.get(node_id) != old
        self._changed_member_ids.clear()
        if has_new:
            members = dict(sorted(members.items()))
            self._members = members
        if declaration.shape is None:
            self.plan = Plan(PlanState.OFF, "no shape is set, so only node discovery is active")
            return
        is_stable = self._is_membership_stable(now)
        view = self._planner_input
        if has_changed or view is None or view.is_membership_stable != is_stable:
            unassigned = self._host.unassigned_slots()
            shape = declaration.shape
            retired = declaration.retired_node_names
            self._planner_input = PlannerInput(
                tuple(members.values()), shape, unassigned, is_stable, retired
            )
            plan = self._plan_function(self._planner_input)
            if plan.step != self.plan.step:
                self._step_planned_at = now
            self.plan = plan
            self._planned_at = now

    def _is_membership_stable(self, now: int) -> bool:
        """Return whether no member has been missing recently. Joining nodes don't count."""
        missing_ids = self.plan.down_node_ids
        if not any(each in self._statuses or each in self._silent_since for each in missing_ids):
            self._member_missing_since = None
        elif self._member_missing_since is None:
            self._member_missing_since = now
        elif now - self._member_missing_since >= _TOLERATED_MEMBER_ABSENCE_MS:
            self._membership_stable_at = now + 2 * self._settings.node_timeout_ms
        return now >= self._membership_stable_at

    def _run_discovery(self, declaration: Declaration, now: int) -> None:
        # As long as steps keep making progress, all nodes agree on the membership.
        is_stalled = (
            now - self._step_planned_at >= FAST_PROBE_INTERVAL_MS
            and self.plan.state not in _IDLE_STATES
        )
        pause_ms = (
            FAST_PROBE_INTERVAL_MS if self._absent_ids or is_stalled else IDLE_PROBE_INTERVAL_MS
        )
        is_due = now - self._silent_nodes_compared_at >= pause_ms
        if not (
            is_due
            or (
                self.discovery.prober.has_pending_work
                and now - self._last_discovery_at >= _DISCOVERY_INTERVAL_MS
            )
        ):
            return
        self._last_discovery_at = now
        present_peers = [peer for peer in self._peer_list if peer.node_id not in self._absent_ids]
        addresses = {peer.address for peer in present_peers if peer.outbound_link_id is not None}
        self.discovery.discover_members(declaration, self._peers, addresses, pause_ms, now)
        others = [peer for peer in present_peers if peer.inbound_link_id is not None]
        if is_due:
            self._silent_nodes_compared_at = now
        if is_due and others:
            # Pick a pseudorandom peer, which varies by node and over time.
            peer = others[crc32(f"{self._host.node_id} {now}".encode()) % len(others)]
            self._send(peer.node_id, WhoIsSilent(_silent_nodes_checksum(self._silent_nodes())))

    def _silent_nodes(self) -> tuple[SilentNode, ...]:
        peers = map(self._peers.__getitem__, sorted(self._silent_since))
        return tuple(
            SilentNode(p.node_id, p.name, p.primary_id, p.config_epoch, p.slots) for p in peers
        )

    # ---- steps ----

    def _process_proposals(self, now: int) -> None:
        timeout_ms = self._settings.consent_timeout_ms
        step = self.plan.step
        if self._consent_round is not None and self._consent_round.step != step:
            self._end_consent_round()
        for sender, (received_at, proposal) in list(self._received_proposals.items()):
            if now - received_at > timeout_ms // 2:
                del self._received_proposals[sender]
            elif proposal.step == step and self._consent_promise.try_grant(sender, now, timeout_ms):
                del self._received_proposals[sender]
                self._send(sender, Consent(proposal.sent_at))

    def _end_consent_round(self) -> None:
        if self._consent_round is not None:
            self._consent_round = None
            self._consent_promise.release(self._host.node_id)
            self._broadcast(Proposal(0, None))

    def _try_execute_step(self, local: LocalStatus, now: int) -> bool:
        """If the next step is this node's, request consent and return whether it was performed."""
        host = self._host
        step = self.plan.step
        timeout_ms = self._settings.consent_timeout_ms
        if step is None or step.actor_id != host.node_id:
            return False
        attempts = self._step_attempts
        count = 0
        if (
            attempts is not None
            and attempts.step == step
            and now - attempts.last_at < SKIP_FAILED_STEP_MS
        ):
            if now - attempts.last_at < _STEP_RETRY_MS:
                return False
            count = attempts.attempt_count
        if count >= MAX_STEP_ATTEMPTS:
            failed_step = FailedStep(step.kind, host.last_step_failure())
            self._step_attempts = None
            self._skipped_step = SkippedStep(now + SKIP_FAILED_STEP_MS, failed_step)
            return False
        if (
            self._consent_round is None
            or now - self._consent_round.proposal_sent_at > timeout_ms // 2
        ):
            self._end_consent_round()
            if self._consent_promise.try_grant(host.node_id, now, timeout_ms):
                self._consent_round = ConsentRound(step, now, {host.node_id})
                self._broadcast(Proposal(now, step))
        may_act = self._consent_round is not None and has_consent(self._consent_round, self.plan)
        if not (
            may_act
            or may_proceed_without_consent(
                step, local.report, now - self._step_planned_at, timeout_ms
            )
        ):
            return False
        self._step_attempts = StepAttempts(step, count + 1, now)
        host.execute_step(step, self.plan.reason)
        return True


def _silent_nodes_checksum(nodes: tuple[SilentNode, ...]) -> int:
    summary = [(node.node_id, node.name, node.primary_id, len(node.slots)) for node in nodes]
    return crc32(repr(summary).encode())
