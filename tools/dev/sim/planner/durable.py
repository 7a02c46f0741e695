"""A model of a node in a durable shard, limited to the behavior that affects the planner.

All nodes of a shard share one record object, so they see changes immediately. The consensus
protocol that would replicate the record is simulated in `sim/durable`.
"""

from typing import Final, cast

from attrs import Factory, define

from .....gossip.planner.host import LocalStatus
from .....slots.address import Address
from .....slots.planner.shape import DurableMembership, Step, StepKind
from .node import Node

#: The number of node timeouts for which a primary announces that it has released a replica.
_REPLICA_RELEASE_NOTICE_TIMEOUTS: Final = 2


@define(eq=False)
class ShardRecord:
    """The latest record of a shard."""

    shard_id: str
    primary_id: str
    member_ids: list[str]
    witness_id: str = ""
    #: When each replica was released. The primary keeps this only in memory.
    replica_released_at: dict[str, int] = Factory(dict)

    @property
    def voter_ids(self) -> list[str]:
        return [*self.member_ids, self.witness_id] if self.witness_id else self.member_ids


class DurableNode(Node):
    """A node whose shard elects its own primary. Members can't leave a shard that has slots."""

    shard_record: ShardRecord | None = None
    #: When the node last heard from a primary of its shard that had a quorum.
    _last_primary_contact_at = 0

    def start(self, address: Address) -> None:
        self._last_primary_contact_at = self.world.now
        if self.shard_record is not None and self.shard_record.primary_id == self.node_id:
            self.shard_record.replica_released_at.clear()
        super().start(address)

    @property
    def is_shard_member(self) -> bool:
        return self.shard_record is not None and self.node_id in self.shard_record.member_ids

    def _is_voter_available(self, node_id: str) -> bool:
        node = cast("DurableNode | None", self.world.nodes_by_id.get(node_id))
        if node is None or self.shard_record is None or not self.can_reach(node):
            return False
        return node.shard_record is self.shard_record or node_id == self.shard_record.witness_id

    def _is_majority_available(self, voter_ids: list[str]) -> bool:
        return 2 * sum(map(self._is_voter_available, voter_ids)) > len(voter_ids)

    @property
    def has_quorum(self) -> bool:
        return self.shard_record is not None and self._is_majority_available(
            self.shard_record.voter_ids
        )

    def _replicas(self) -> list["DurableNode"]:
        nodes = cast("list[DurableNode]", self.world.nodes.values())
        others = [
            node for node in nodes if node.node_id in self.outbound_links and self.can_reach(node)
        ]
        return [node for node in others if node.myself.primary_id == self.node_id]

    def tick(self) -> None:
        record = self.shard_record
        if record is None and self.is_primary and (self.myself.slots or self._replicas()):
            self.shard_record = ShardRecord(
                f"{self.node_id} {self.world.now}", self.node_id, [self.node_id]
            )
        elif record is not None and record.primary_id == self.node_id:
            self._tick_as_primary(record)
        elif record is not None and self.myself.primary_id != record.primary_id:
            self._follow_primary(record.primary_id)
        if record is None or (self.has_quorum and self._is_voter_available(record.primary_id)):
            self._last_primary_contact_at = self.world.now
        super().tick()

    def _follow_primary(self, primary_id: str) -> None:
        if self._is_voter_available(primary_id) and primary_id in self.outbound_links:
            self.process_heartbeat(self.world.nodes_by_id[primary_id])
            self.replicate(primary_id)

    def _tick_as_primary(self, record: ShardRecord) -> None:
        world = self.world
        oldest = world.now - (_REPLICA_RELEASE_NOTICE_TIMEOUTS + 1) * world.node_timeout_ms
        record.replica_released_at = {
            each: at for each, at in record.replica_released_at.items() if at > oldest
        }
        for node in self._replicas() if self.has_quorum else ():
            node.shard_record = node.shard_record if node.is_shard_member else record
            if (
                node.is_in_sync
                and not node.is_shard_member
                and node.node_id not in record.replica_released_at
            ):
                self._change_members([*record.member_ids, node.node_id])
        is_needless = not self._is_voter_available(
            record.witness_id
        ) and self._is_majority_available(record.member_ids)
        if len(record.member_ids) == 2 and is_needless:
            others = [each for each in self.outbound_links if each not in record.member_ids]
            record.witness_id = min(others, default="")

    def _change_members(self, member_ids: list[str]) -> None:
        if (
            self.shard_record is not None
            and self.has_quorum
            and self._is_majority_available(member_ids)
        ):
            self.shard_record.member_ids, self.shard_record.witness_id = member_ids, ""

    def _would_win_election(self, *, is_manual: bool = False) -> bool:
        is_current = (
            self.shard_record is not None and self.shard_record.primary_id == self.myself.primary_id
        )
        return is_current and self.is_shard_member and self.has_quorum

    def promote(self) -> None:
        if self.shard_record is not None:
            self.shard_record.primary_id, self.shard_record.replica_released_at = self.node_id, {}
        super().promote()

    def local_status(self) -> LocalStatus:
        local, record = super().local_status(), self.shard_record
        if record is None:
            return local._replace(report=local.report._replace(is_in_sync=False))
        is_leading = record.primary_id == self.node_id
        oldest = self.world.now - _REPLICA_RELEASE_NOTICE_TIMEOUTS * self.world.node_timeout_ms
        recent = [
            each for each, at in record.replica_released_at.items() if is_leading and at > oldest
        ]
        released = tuple(each for each in recent if each not in record.member_ids)
        known = DurableMembership(
            record.shard_id,
            tuple(record.member_ids),
            record.witness_id,
            released,
            slot_count=len(self.myself.slots) if is_leading else 0,
            is_leaderless=self.world.now - self._last_primary_contact_at
            > 2 * self.world.node_timeout_ms,
        )
        is_in_sync = self.is_in_sync and self.is_shard_member and self.has_quorum
        is_in_sync = is_in_sync and record.primary_id == self.myself.primary_id
        return local._replace(
            report=local.report._replace(is_in_sync=is_in_sync, durable_membership=known)
        )

    def run_step_commands(self, step: Step) -> None:
        record, other_id = self.shard_record, "".join(step.target_node_ids[:1])
        if step.kind is StepKind.LEAVE_LEADERLESS_SHARD:
            self.shard_record, step = None, step._replace(kind=StepKind.LEAVE_SHARD)
        elif step.kind in (StepKind.REPLICATE, StepKind.LEAVE_SHARD):
            primary = cast("DurableNode | None", self.world.nodes_by_id.get(self.myself.primary_id))
            has_left = primary is not None and primary.shard_record is not record
            if (
                self.is_shard_member
                and self.known_nodes[self.myself.primary_id].slots
                and not has_left
            ):
                return
            self.shard_record = None
        elif record is not None and record.primary_id == self.node_id:
            if step.kind is StepKind.RELEASE_MEMBER:
                record.replica_released_at[other_id] = self.world.now
                if other_id in record.member_ids:
                    self._change_members([each for each in record.member_ids if each != other_id])
            elif step.kind is StepKind.APPOINT_WITNESS and self._is_majority_available(
                record.member_ids
            ):
                record.witness_id = other_id if len(record.member_ids) == 2 else ""
        super().run_step_commands(step)


def has_lost_majority(node: Node) -> bool:
    """Return whether a node legitimately needs an operator, even with all nodes up."""
    if not isinstance(node, DurableNode):
        return False
    records = [each.shard_record for each in cast("list[DurableNode]", node.world.nodes.values())]
    alive = {
        *node.world.nodes_by_id,
        *(each for record in records if record for each in record.member_ids),
    }
    is_all_lost = any(
        each.slots and each.node_id not in alive for each in node.known_nodes.values()
    )
    if node.shard_record is None:
        return is_all_lost
    # A witness won't vote for a member that was down while its primary continued alone.
    is_behind = node.shard_record.primary_id not in node.world.nodes_by_id and not node.is_in_sync
    return is_all_lost or is_behind or not node.has_quorum
