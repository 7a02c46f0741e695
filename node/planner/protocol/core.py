"""The per-node planner, which shares its status, plans, and performs its own steps.

Incoming messages are only stored. All other work happens in `tick`, in this order: read the state
of the node and the bus (`members`), send the status, plan, discover nodes (`discovery`), and give
consent and act (`step_runner`).
"""

from collections.abc import Callable, Collection
from typing import Final, NamedTuple
from zlib import crc32

from ....gossip.actions.epochs import MAX_EPOCH_INCREASE
from ....gossip.model.inputs import LinkId
from ....gossip.protocol.messages import NodeId
from ....slots.address import Address
from ....slots.shape import AWAITS_RESTORE_WARNING, Shape
from ..rules.model import Member, NodeAvailability, NodeReport, Plan, PlannerInput, PlanState
from ..rules.rules import next_step
from .consent import ConsentPromise
from .discovery import Discovery
from .host import LocalStatus, Peer, PlannerHost, Settings
from .members import MemberTable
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
from .step_runner import StepRunner

#: How long planning is paused after a client changes the cluster manually.
MANUAL_CHANGE_PAUSE_MS: Final = 600_000
_DISCOVERY_INTERVAL_MS: Final = 200
_IDLE_SLEEP_MS: Final = 2_450
#: A plan that has been waiting for longer than this is only checked once per second.
_BUSY_AFTER_CHANGE_MS: Final = 3_000
_IDLE_STATES: Final = (PlanState.DONE, PlanState.OFF)


class _ManualChange(NamedTuple):
    """A client's change, which pauses planning until a deadline or a new declaration."""

    planning_paused_until: int
    declaration: Declaration | None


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
        # A restarted node can't tell whether any member was missing recently.
        stable_at = now if saved is None else now + 2 * settings.node_timeout_ms
        self._table = MemberTable(host, settings, stable_at)
        self._consent_promise = ConsentPromise()
        self.discovery = Discovery(host, self._consent_promise, settings)
        self._steps = StepRunner(host, self._table, self._consent_promise)
        self._sent_status: Status | None = None
        self._manual_change: _ManualChange | None = None
        self.plan = Plan(PlanState.WAITING, "the node is starting")
        #: The input from which the plan was computed, or None if it has to be computed again.
        self._planner_input: PlannerInput | None = None
        #: When the plan was computed, and since when it has had the same step.
        self._planned_at = now
        self._step_planned_at = now
        #: When discovery last ran for any reason, and when it last ran because of its interval.
        self._last_discovery_at = now - IDLE_PROBE_INTERVAL_MS
        self._last_periodic_discovery_at = now - IDLE_PROBE_INTERVAL_MS

    # ---- operators ----

    def configure(self, settings: Settings) -> None:
        self._settings = settings
        self._table.settings = settings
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
        self._manual_change = _ManualChange(now + MANUAL_CHANGE_PAUSE_MS, self.declaration)

    def warnings(self) -> list[str]:
        declaration = self.declaration
        if declaration is None:
            return list(self.plan.warnings)
        found = self.discovery.other_cluster_warnings(declaration, self._table.peers)
        if declaration.awaits_restore:
            found.append(AWAITS_RESTORE_WARNING)
        return [*self.plan.warnings, *found]

    @property
    def is_isolated_with_data(self) -> bool:
        """Whether this node started with keys or slots, and has neither peers nor a shape."""
        declaration = self.declaration
        return declaration is not None and declaration.version == 0 and len(self._table.peers) == 1

    def split_cluster_error(self) -> str | None:
        """Return an error message if `cluster-join` leads to another cluster, otherwise None."""
        if self.declaration is not None and self.is_isolated_with_data:
            return self.discovery.cannot_join_error(self.declaration, self._table.peers)
        return self.discovery.split_cluster_error

    @property
    def members(self) -> Collection[Member]:
        """All members, including this node, as of the last tick."""
        return self._table.members.values()

    def names_of_nodes_needed_for_data(self) -> list[str] | None:
        """Return the names of the nodes that hold or may soon receive data, or None if unknown."""
        view = self._planner_input
        members = self.members
        statuses = self._table.statuses
        if (
            view is None
            or view.unassigned_slots
            or any(m.availability is NodeAvailability.UP_WITHOUT_REPORT for m in members)
        ):
            return None
        # Slots may still be migrating to a spare because of the previous shape.
        is_changing = any(
            node.self_report.is_changing_slots_or_role
            or statuses[node.node_id].status.declaration != self.declaration
            for node in members
            if node.is_up and node.node_id in statuses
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
                self._on_status(sender, link_id, message)
            case Proposal():
                self._steps.on_proposal(sender, message, now)
            case Consent():
                self._steps.on_consent(sender, message)
            case WhoIsSilent(checksum):
                silent = self._table.silent_nodes()
                if silent and _silent_nodes_checksum(silent) != checksum:
                    self._table.send(sender, SilentNodes(silent))
            case SilentNodes(nodes):
                for node in nodes:
                    self._host.record_unresponsive_node(node)
            case _:
                pass  # Probes use separate connections.

    def _on_status(self, sender: NodeId, link_id: LinkId, status: Status) -> None:
        ours = self.declaration
        theirs = status.declaration
        if ours is not None and theirs.is_other_cluster_than(ours):
            return
        self._table.record_status(sender, status, link_id)
        # Reject huge version jumps: at the maximum version, no new shape could be set, saved or
        # sent.
        max_version = (ours.version if ours else 0) + MAX_EPOCH_INCREASE
        merged = (ours or theirs).merged_with(theirs)
        if theirs.version <= max_version and merged != ours:
            self._adopt_declaration(merged)

    def _adopt_declaration(self, declaration: Declaration) -> None:
        self._host.save_declaration(declaration)
        self.declaration = declaration
        self._steps.stop_skipping()
        self.plan = Plan(PlanState.WAITING, "the shape has just been set")
        self._planner_input = None

    # ---- the timer ----

    def next_tick_at(self, now: int) -> int:
        """Return until when ticks may be skipped, unless a message arrives or the bus changes.

        Every step is preceded by one of those events, so statuses are current when it matters.
        """
        if self.discovery.prober.has_pending_work or self.declaration is None:
            return now
        if self.plan.state in _IDLE_STATES and not self._table.absent_ids:
            return now + _IDLE_SLEEP_MS
        if self.plan.step or now < self._planned_at + _BUSY_AFTER_CHANGE_MS:
            return now
        due_at = self._last_periodic_discovery_at + FAST_PROBE_INTERVAL_MS
        return now if self._table.changes_with_time(now, due_at) else due_at

    def tick(self, now: int) -> None:
        """Call this about every 100 ms, but see `next_tick_at`."""
        local = self._host.local_status()
        self._table.refresh_peers(now)
        if self.declaration is None:
            self._initialize_declaration(local, now)
        declaration = self.declaration
        if declaration is None:
            return
        self._send_status(local, declaration, now)
        self._make_plan(declaration, now)
        self._run_discovery(declaration, now)
        self._steps.answer_proposals(self.plan.step, now)
        if self._steps.try_execute_step(self.plan, local.report, self._step_planned_at, now):
            # Other nodes must see the step's effect before they consent to the next step.
            self._table.refresh_peers(now)
            self._send_status(self._host.local_status(), declaration, now)
            self._steps.end_consent_round()

    def _is_unconfigured(self, local: LocalStatus, peers: tuple[Peer, ...]) -> bool:
        return not (local.is_loading or local.report.has_keys or len(peers) > 1 or peers[0].slots)

    def _initialize_declaration(self, local: LocalStatus, now: int) -> None:
        node_id = self._host.node_id
        if self._is_unconfigured(local, self._table.peer_list):
            found = self.discovery.joiner.join_or_create_cluster(now)
            if isinstance(found, Plan):
                self.plan = found
            else:
                self.declaration = found
                # Consent to create a cluster is no longer needed.
                self._consent_promise.release(self._consent_promise.promised_to_id)
                self._table.refresh_peers(now)
        elif not local.is_loading:
            # A manually created cluster is left unchanged until it is given a shape. All members
            # must pick the same ID. Otherwise, two members that were given a shape before hearing
            # from each other would permanently treat each other as foreign.
            self._adopt_declaration(Declaration(0, node_id, min(self._table.peers), None))

    def _send_status(self, local: LocalStatus, declaration: Declaration, now: int) -> None:
        """Send the status to all members if it has changed, and catch up the newly linked ones."""
        table = self._table
        myself = table.peers[self._host.node_id]
        report = self._with_planner_state(local.report, declaration, now)
        is_up = not (local.is_loading or local.is_stopping)
        name = self._settings.node_name
        status = Status(name, declaration, myself.primary_id, len(myself.slots), is_up, report)
        new_peers = table.take_newly_linked_peers()
        # These aren't in a shard, so they may have just joined.
        spares = [peer for peer in new_peers if peer.primary_id == peer.node_id and not peer.slots]
        if spares and (silent := table.silent_nodes()):
            # This precedes the status, or a new spare would report that no node is missing.
            table.send_to_peers(spares, SilentNodes(silent))
        if status != self._sent_status:
            self._sent_status = status
            table.record_status(myself.node_id, status, link_id=None)
            table.broadcast(status)
        elif new_peers:
            table.send_to_peers(new_peers, status)
        if new_peers and (proposal := self._steps.pending_proposal()) is not None:
            # Otherwise, the first step of a new cluster would wait until its round has expired.
            table.send_to_peers(new_peers, proposal)

    def _with_planner_state(
        self, report: NodeReport, declaration: Declaration, now: int
    ) -> NodeReport:
        """Add a recent manual change and a failed step to the node's report."""
        change = self._manual_change
        if (
            change is not None
            and now < change.planning_paused_until
            and change.declaration == declaration
        ):
            report = report._replace(has_recent_manual_change=True)
        if (failed_step := self._steps.failed_step(now)) is not None:
            report = report._replace(failed_step=failed_step)
        return report

    def _make_plan(self, declaration: Declaration, now: int) -> None:
        """Compute a new plan if its input has changed."""
        table = self._table
        have_members_changed = table.update_members(now)
        if declaration.shape is None:
            self.plan = Plan(PlanState.OFF, "no shape is set, so only node discovery is active")
            return
        is_stable = table.update_stability(self.plan.down_node_ids, now)
        last = self._planner_input
        if not have_members_changed and last is not None and last.is_membership_stable == is_stable:
            return
        self._planner_input = PlannerInput(
            tuple(table.members.values()),
            declaration.shape,
            self._host.unassigned_slots(),
            is_stable,
            declaration.retired_node_names,
        )
        plan = self._plan_function(self._planner_input)
        if plan.step != self.plan.step:
            self._step_planned_at = now
        self.plan = plan
        self._planned_at = now

    def _run_discovery(self, declaration: Declaration, now: int) -> None:
        """Look for missing members periodically, and sooner if a probe or a reply calls for it."""
        table = self._table
        # As long as steps keep making progress, all nodes agree on the membership.
        is_stalled = (
            now - self._step_planned_at >= FAST_PROBE_INTERVAL_MS
            and self.plan.state not in _IDLE_STATES
        )
        has_problem = table.absent_ids or is_stalled
        interval_ms = FAST_PROBE_INTERVAL_MS if has_problem else IDLE_PROBE_INTERVAL_MS
        is_periodic = now - self._last_periodic_discovery_at >= interval_ms
        may_run_early = now - self._last_discovery_at >= _DISCOVERY_INTERVAL_MS
        if not (is_periodic or (may_run_early and self.discovery.prober.has_pending_work)):
            return
        self._last_discovery_at = now
        present_peers = [peer for peer in table.peer_list if peer.node_id not in table.absent_ids]
        addresses = {peer.address for peer in present_peers if peer.outbound_link_id is not None}
        self.discovery.discover_members(declaration, table.peers, addresses, interval_ms, now)
        if is_periodic:
            self._last_periodic_discovery_at = now
            self._compare_silent_nodes(present_peers, now)

    def _compare_silent_nodes(self, present_peers: list[Peer], now: int) -> None:
        """Ask one member for the silent nodes, in case this node has missed some."""
        if others := [peer for peer in present_peers if peer.inbound_link_id is not None]:
            # Pick a pseudorandom peer, which varies by node and over time.
            peer = others[crc32(f"{self._host.node_id} {now}".encode()) % len(others)]
            checksum = _silent_nodes_checksum(self._table.silent_nodes())
            self._table.send(peer.node_id, WhoIsSilent(checksum))


def _silent_nodes_checksum(nodes: tuple[SilentNode, ...]) -> int:
    summary = [(node.node_id, node.name, node.primary_id, len(node.slots)) for node in nodes]
    return crc32(repr(summary).encode())
