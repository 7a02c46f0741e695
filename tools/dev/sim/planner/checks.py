"""The planner's invariants, checked against the ground truth whenever a node acts.

* **one**: a second cluster is never formed, unless there are more nodes than the shape requires and
  DNS hides the others. Nodes of different clusters never meet.
* **kept**: no step destroys the last copy of a slot, abandons data that is still on a disk, or
  leaves a well-placed shard with too few nodes. At the end, the primaries have all replicated data,
  unless the last disk that held it was lost.
* **owners**: a primary is only replaced by a majority or with proof that it's gone. In durable
  shards, the planner never replaces it.
* **members**: no member leaves a durable shard whose primary depends on it, and a release leaves at
  least two nodes if the shape calls for that many. At the end, the right nodes are members and
  witnesses.
* **turns**: every step has the consent of a majority, and no node consents to two steps
  concurrently.
* **still**: no slot moves unless the shape has changed, a node that returns in time causes no data
  to be copied, except to a spare that stands in for it, and the planner doesn't interfere with an
  operator.
* **ready**: stopping one ready node at a time loses no data, and pauses writes only briefly.
* **ends**, **spread**: see `check_final_shape`.
"""

from collections import Counter

from .....gossip.planner.core import Planner
from .....gossip.planner.messages import Consent, Proposal
from .....slots.planner.shape import PlanState, Shape, Step, StepKind, colocation_penalty
from .....slots.slotset import SlotSet
from ..common.verdict import NotConverged, Violation
from .bus import BusNode
from .durable import DurableNode
from .node import Environment, Node


class UndetectableSplitError(Exception):
    """A second cluster was formed in a situation where no node could have detected the first."""


class PlannerInvariantChecks:
    """Checks the invariants, and tracks the past events that justify exceptions."""

    def __init__(self, world: Environment) -> None:
        self._world = world
        #: Excludes FORGET steps, which may become due long after all the others.
        self.non_forget_step_count = 0
        self.may_move_slots = self.is_full_sync_allowed = True
        #: When the last fault started. A node may act before it has detected the fault.
        self.last_fault_at = 0
        #: When an operator last moved slots manually.
        self.manual_move_at: int | None = None
        #: Whether a later fault may have erased the nodes' record of the manual move.
        self.may_have_forgotten_manual_move = False
        self._last_fully_connected_at = 0
        #: The spares that have joined a shard while a node was silent, and may leave it again.
        self._substitute_spare_ids: set[str] = set()
        #: Slots whose copies may be deleted, because their shard has continued without that data.
        self._slots_safe_to_delete = SlotSet()
        #: Slots whose keys were fully replicated at some point, and must be served at the end.
        self._slots_that_must_survive = SlotSet()
        #: The total number of steps.
        self._total_step_count = 0
        #: For each actor: when it asked, and each voter's ID with the step count at its consent.
        self._consent_rounds: dict[str, tuple[int, dict[Planner, tuple[str, int]]]] = {}
        #: The last step that used each voter's consent. A restarted node counts as a new voter.
        self._last_step_by_voter: dict[Planner, int] = {}

    def on_round(self) -> None:
        world = self._world
        if all(
            node.is_up and not node.partition_side and not node.link_lost_at_by_peer
            for node in world.nodes.values()
        ):
            self._last_fully_connected_at = world.now
            if self.is_full_sync_allowed and world.now > self.last_fault_at + world.node_timeout_ms:
                self.may_move_slots = self.is_full_sync_allowed = not world.are_all_in_state(
                    PlanState.DONE
                )
        elif self._is_long_outage():
            self.is_full_sync_allowed = True

    def on_write(self) -> None:
        """Record a write to all slots. Clients wait for the connected replicas."""
        nodes = self._world.nodes.values()
        if all(
            node.is_up and not node.is_saving and not node.link_lost_at_by_peer for node in nodes
        ):
            for node in nodes:
                self._slots_that_must_survive |= node.slots_with_data & node.myself.slots

    def on_disk_lost(self, node: Node) -> None:
        self._slots_that_must_survive -= self._slots_held_only_by(node, node.slots_with_data)

    def _slots_held_only_by(self, node: Node, slots: SlotSet) -> SlotSet:
        for holder in self._nodes_with_slot_data(slots):
            slots -= SlotSet() if holder is node else holder.slots_with_data
        return slots

    def check_no_data_lost(self, checker: str) -> None:
        lost = self._slots_that_must_survive
        for node in self._world.nodes.values():
            lost -= node.slots_with_data & node.myself.slots
        if lost:
            raise Violation(checker, f"the keys of the slots {lost.text()} are lost")

    def _is_long_outage(self) -> bool:
        world = self._world
        return (
            world.now - self._last_fully_connected_at
            >= world.options.replace_after_ms - world.node_timeout_ms
        )

    def _is_fault_recent(self) -> bool:
        return self._world.now - self.last_fault_at <= 2 * self._world.node_timeout_ms

    def on_cluster_formed(self, founder: Node) -> None:
        world = self._world
        self.may_move_slots = self.is_full_sync_allowed = True
        for node in world.nodes.values():
            if node.declaration is not None:
                is_listed = node.myself.address in founder.resolved_addresses
                if is_listed or len(world.nodes) <= world.options.shape.node_count:
                    raise Violation("one", f"{founder.name} founds a cluster beside {node.name}")
                raise UndetectableSplitError

    def on_link(self, node: BusNode, other: BusNode) -> None:
        ends = (self._world.nodes_by_id.get(each.node_id) for each in (node, other))
        ids = {end.declaration and end.declaration.cluster_id for end in ends if end is not None}
        if len(ids) > 1:
            text = f"{node.name} meets {other.name}, but they are not in the same cluster"
            raise Violation("one", text)

    def on_proposal(self, actor_id: str, proposal: Proposal) -> None:
        if proposal.step is None:
            self._consent_rounds.pop(actor_id, None)
        elif self._consent_rounds.get(actor_id, (-1,))[0] != proposal.sent_at:
            self._consent_rounds[actor_id] = (proposal.sent_at, {})

    def on_consent(self, voter: Node, actor_id: str, consent: Consent) -> None:
        asked_at, consents = self._consent_rounds.get(actor_id, (-1, {}))
        if consent.proposal_sent_at == asked_at:
            consents[voter.planner] = (voter.node_id, self._total_step_count)

    def _nodes_with_slot_data(self, slots: SlotSet) -> list[Node]:
        return [
            node
            for node in self._world.nodes.values()
            if not node.slots_with_data.is_disjoint(slots)
        ]

    def on_step(self, node: Node, step: Step) -> None:
        self.non_forget_step_count += step.kind is not StepKind.FORGET
        self._check_consent(node, step)
        self._check_step_is_needed(node, step)
        if isinstance(node, DurableNode) and not self._is_fault_recent():
            self._check_membership_step(node, step)
        if step.kind in (StepKind.TAKE_OVER, StepKind.REASSIGN_SLOTS):
            self._check_slot_takeover_step(node, step)
        elif (
            step.kind in (StepKind.REPLICATE, StepKind.LEAVE_SHARD, StepKind.LEAVE_LEADERLESS_SHARD)
            and node.slots_with_data
        ):
            self._check_node_may_leave_shard(node)
        elif step.kind is StepKind.MOVE_SLOTS and not self._is_fault_recent():
            self._check_slot_move_target(node, step)

    def _check_consent(self, node: Node, step: Step) -> None:
        """Check that a majority consented, and that no consent predates its voter's last step."""
        asked_at, consents = self._consent_rounds.pop(node.node_id, (0, {}))
        if self._world.now - asked_at > self._world.node_timeout_ms // 2:
            consents = {}
        self._total_step_count += 1
        for voter, (_, count) in consents.items():
            if count < self._last_step_by_voter.get(voter, 0):
                raise Violation("turns", f"{node.name} acts on consent from before the last step")
            self._last_step_by_voter[voter] = self._total_step_count
        voter_ids = node.planner.plan.voter_ids
        ids = {node.node_id, *(voter_id for voter_id, _ in consents.values())} & voter_ids
        needs_no_consent = step.kind is StepKind.REPLICATE and not node.slots_with_data
        if (
            2 * len(ids) <= len({node.known_nodes[each].name or each for each in voter_ids})
            and not needs_no_consent
        ):
            raise Violation("turns", f"{node.name} acts without the consent of a majority")

    def _check_step_is_needed(self, node: Node, step: Step) -> None:
        world = self._world
        if step.kind is StepKind.MOVE_SLOTS and not self.may_move_slots:
            raise Violation("still", f"{node.name} moves slots, though the shape is the same")
        shape = node.declaration and node.declaration.shape
        numbers = range(shape.node_count if shape else 0)
        active_ids = {world.nodes[each].node_id for each in numbers if each in world.nodes}
        is_costly = step.kind is StepKind.FORGET and not active_ids.isdisjoint(step.target_node_ids)
        if (
            step.kind is StepKind.REPLICATE
            and node.node_id not in active_ids
            and node.unresponsive_ids
        ):
            self._substitute_spare_ids.add(node.node_id)
        elif step.kind is StepKind.LEAVE_SHARD and node.node_id in self._substitute_spare_ids:
            self._substitute_spare_ids.remove(node.node_id)
        elif (
            is_costly or step.kind in (StepKind.REPLICATE, StepKind.LEAVE_SHARD)
        ) and not self.is_full_sync_allowed:
            raise Violation("still", f"{node.name} takes the step {step.kind.value} for no reason")
        at = self.manual_move_at
        is_operator_active = (
            at is not None
            and not self.may_have_forgotten_manual_move
            and at < world.now - world.node_timeout_ms
        )
        if is_operator_active and step.kind in (
            StepKind.MOVE_SLOTS,
            StepKind.FAILOVER,
            StepKind.LEAVE_SHARD,
        ):
            raise Violation("still", f"{node.name} acts while an operator is moving slots")

    def _check_slot_takeover_step(self, node: Node, step: Step) -> None:
        world, lost = self._world, node.known_nodes[step.target_node_ids[0]]
        has_proof = lost.node_id not in world.nodes_by_id
        if world.options.is_durable:
            raise Violation("owners", f"{node.name} takes the slots of a durable shard")
        owners = [each.node_id for each in node.known_nodes.values() if each.slots]
        is_minority = 2 * sum(each not in node.unresponsive_ids for each in owners) <= len(owners)
        if not has_proof and (step.kind is StepKind.TAKE_OVER or is_minority):
            raise Violation("owners", f"{node.name} replaces {lost.name}, which may be serving")
        holders = self._nodes_with_slot_data(
            lost.slots - node.slots_with_data - self._slots_safe_to_delete
        )
        if step.kind is StepKind.REASSIGN_SLOTS:
            # Without an AOF, a node that is unresponsive for too long is assumed to be empty.
            is_late = self._is_long_outage() and not world.options.has_aof
            if is_late:
                # A node that has returned counts again, but only once a link to it is open.
                since = world.now - world.node_timeout_ms
                holders = [
                    each
                    for each in holders
                    if node.can_reach(each)
                    and (each.started_at < since or each.node_id in node.outbound_links)
                ]
            if holders and holders[0].node_id in node.known_nodes:
                raise Violation("kept", f"{node.name} gives up what {holders[0].name} has")
            self._slots_safe_to_delete |= lost.slots
            for holder in self._nodes_with_slot_data(lost.slots):
                self._slots_that_must_survive -= holder.slots_with_data & lost.slots

    def _check_membership_step(self, node: DurableNode, step: Step) -> None:
        group, shape = node.shard_record, node.declaration and node.declaration.shape
        if group is None or shape is None:
            return
        is_counted_on = node.is_shard_member and not node.is_primary and node.has_quorum
        is_led = (
            group.primary_id in self._world.nodes_by_id and group.primary_id in node.outbound_links
        )
        if step.kind in (StepKind.REPLICATE, StepKind.LEAVE_SHARD) and is_counted_on and is_led:
            raise Violation("members", f"{node.name} leaves a shard that has not released it")
        if step.kind is StepKind.RELEASE_MEMBER and node.myself.slots:
            ids = {
                each.node_id
                for each in self._in_sync_nodes_of(node.node_id)
                if node.can_reach(each)
            }
            ids &= node.known_nodes.keys() & group.member_ids
            if step.target_node_ids[0] in ids and len(ids) <= min(2, shape.nodes_per_shard):
                raise Violation("members", f"{node.name} releases a member that it needs")

    def _check_members_and_witness(self, primary: DurableNode, active: list[Node]) -> None:
        shard, group = self._in_sync_nodes_of(primary.node_id), primary.shard_record
        if group is None or set(group.member_ids) != {node.node_id for node in shard}:
            raise Violation("members", f"the members of {primary.name} are not its replicas")
        others = [node for node in active if node not in shard]
        zones = {node.location.zone for node in shard} - {""}
        best = [node for node in others if node.location.zone not in zones] or others
        if len(shard) == 2 and best and group.witness_id not in [node.node_id for node in best]:
            raise Violation("members", f"the witness of {primary.name} is a spare, or too near")

    def _in_sync_nodes_of(self, primary_id: str) -> list[Node]:
        nodes = self._world.nodes.values()
        return [each for each in nodes if each.myself.primary_id == primary_id and each.is_in_sync]

    def _check_node_may_leave_shard(self, node: Node) -> None:
        if self._is_fault_recent() or node.declaration is None or node.declaration.shape is None:
            return
        slots = node.known_nodes[node.myself.primary_id].slots & node.slots_with_data
        others = [each for each in self._nodes_with_slot_data(slots) if each is not node]
        is_crowded = any(colocation_penalty(node.location, each.location) for each in others)
        copies = node.declaration.shape.nodes_per_shard
        if slots and len(others) < (min(2, copies) if is_crowded else copies):
            raise Violation("kept", f"{node.name} leaves a shard that has too few copies then")
        if not slots and (
            rest := self._slots_held_only_by(
                node, node.slots_with_data - self._slots_safe_to_delete
            )
        ):
            raise Violation("kept", f"{node.name} leaves with the last copy of {rest.text()}")

    def _check_slot_move_target(self, node: Node, step: Step) -> None:
        shape = node.declaration and node.declaration.shape
        target = self._world.nodes_by_id.get(step.target_node_ids[0])
        if shape is not None and target is not None and not target.myself.slots:
            nodes = self._world.nodes.values()
            if (
                sum(each.myself.primary_id == target.node_id for each in nodes)
                < shape.nodes_per_shard
            ):
                raise Violation("kept", f"{node.name} moves slots to a shard without its replicas")

    def check_final_shape(self, shape: Shape) -> None:
        """Check that the cluster has its shape, and survives a zone outage or warns
        that it won't.
        """
        world = self._world
        nodes = [world.nodes[number] for number in sorted(world.nodes)]
        active, owners = nodes[: shape.node_count], [node for node in nodes if node.myself.slots]
        shards = [self._in_sync_nodes_of(owner.node_id) for owner in owners]
        counts = [len(owner.myself.slots) for owner in owners]
        if len(owners) != shape.shards or any(
            len(shard) != shape.nodes_per_shard for shard in shards
        ):
            raise NotConverged("ends", f"the shards have {list(map(len, shards))} copies")
        if sum(counts) != len(world.all_slots) or max(counts) > 1.05 * min(counts) + 1:
            raise NotConverged("ends", f"the shards have {counts} slots")
        if any(
            node.slots_with_data or not node.is_primary or node in owners
            for node in nodes[shape.node_count :]
        ):
            raise NotConverged("ends", "a spare is not empty")
        self.check_no_data_lost("kept")
        for owner in [each for each in owners if isinstance(each, DurableNode)]:
            self._check_members_and_witness(owner, active)
        if not world.options.zone_count or not shape.replicas:
            return
        is_exposed = any(len({node.location.zone for node in shard}) == 1 for shard in shards)
        most = max(Counter(owner.location.zone for owner in owners).values())
        is_outvoted = 2 * most >= len(owners) and not world.options.is_durable
        if (is_exposed or is_outvoted) and not all(node.planner.plan.warnings for node in active):
            raise Violation("spread", "the loss of a zone would be fatal, and no plan says so")
        is_avoidable = world.options.zone_count == 3 and shape.shards > 2
        if shape.replicas == 1 and len(nodes) == shape.node_count:
            is_avoidable = False  # There is no spare to stand in.
        if is_avoidable and (is_exposed or (is_outvoted and shape.shards != 4)):
            raise Violation("spread", "the loss of a zone would be fatal, and need not be")
