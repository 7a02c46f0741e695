"""The invariants of durable shards that involve several nodes, or a node and its disk."""

from collections.abc import Iterator
from typing import Final

from clustrio.node.durable.raft import messages
from clustrio.node.durable.raft.leader import may_commit_alone
from clustrio.node.durable.raft.records import LogPosition
from clustrio.node.durable.raft.state import MemberState
from clustrio.node.durable.raft.turn import BecamePrimary
from clustrio.node.protocol_events import Committed, ProtocolEvent, ShardMessageSent

from ..cluster import Cluster, Node
from ..swarm import Settings
from . import stored_writes
from .ledger import WriteLedger
from .report import ViolationReporter
from .stored_writes import TRACKED_SLOTS, TRACKED_TAGS, synced_nodes_conf_variable

_ZERO_POSITION: Final = LogPosition(0, 0)
#: Clocks have a resolution of a millisecond.
_CLOCK_RESOLUTION_S: Final = 0.001
#: A primary may only use this part of a promise, because real clocks don't run at the same rate.
_USABLE_PROMISE_FRACTION: Final = 0.9


class ConsensusChecks:
    """Keeps the true record of each shard's votes, acknowledgments, promises and commits."""

    def __init__(
        self, cluster: Cluster, settings: Settings, ledger: WriteLedger, report: ViolationReporter
    ) -> None:
        self._cluster = cluster
        self._settings = settings
        self._ledger = ledger
        self._report_violation = report.fail_job
        # The keys of these tables start with the ID of the shard.
        self._primary_by_term: dict[tuple[str, int], str] = {}
        self._votes: dict[tuple[str, str, int], str] = {}
        self._last_vote_terms: dict[tuple[str, str], int] = {}
        self._acknowledged_positions: dict[tuple[str, str], LogPosition] = {}
        self._follower_last_promised_at: dict[tuple[str, str], float] = {}
        self._candidate_log_positions: dict[tuple[str, str, int], LogPosition] = {}
        self._commit_position_by_term: dict[str, dict[int, LogPosition]] = {}
        self._last_power_loss_at = -1e9

    def on_event(self, node: Node, event: ProtocolEvent) -> None:
        """Check an election, a commit or a message."""
        match event:
            case ShardMessageSent():
                self._on_message(node, event)
            case Committed(offset):
                self._on_commit(node, _member_state(node), offset)
            case BecamePrimary(term) if node.shard.shard_id:
                self._on_election(node, _member_state(node), term)

    def on_exit(self, node: Node) -> None:
        """Record a power failure, which may take acknowledged writes off one disk."""
        if not node.is_powered_on and not self._settings.syncs_every_write:
            self._last_power_loss_at = self._cluster.now

    def check_primary_leases(self) -> None:
        """Check the leases of all primaries, and audit those that may serve reads."""
        for node, state in self._members():
            if state.primary_state is None:
                continue
            usable_s = (
                _USABLE_PROMISE_FRACTION * self._settings.node_timeout_s + _CLOCK_RESOLUTION_S
            )
            for follower_id, progress in state.primary_state.followers.items():
                promised_at = self._follower_last_promised_at.get((state.shard_id, follower_id))
                if (
                    promised_at
                    and _to_simulation_time(node, progress.promise_expires_at)
                    > promised_at + usable_s
                ):
                    self._report_violation(
                        "lease within promise", f"{node} relies on a promise for too long"
                    )
            with node.in_process_context():
                now_ms = node.shard.read_monotonic_ms()
                has_lease = node.shard.has_leader_lease()
            if (
                has_lease
                and now_ms > state.primary_state.lease_expires_at
                and not may_commit_alone(state)
            ):
                self._report_violation(
                    "lease within promise", f"{node} uses a lease that has expired"
                )
            may_serve = has_lease and state.primary_state.commit_offset
            for tag in TRACKED_TAGS if may_serve else ():
                if node.shard.served_slots >> TRACKED_SLOTS[tag] & 1:
                    self._ledger.check_owner_has_required_writes(node, tag)

    def check_acked_write_on_disk(self, node: Node, token: bytes) -> None:
        """Check that an acknowledged write is in the files that were promised."""
        if self._cluster.now < self._last_power_loss_at + 4 * self._settings.node_timeout_s:
            return
        is_synced = self._settings.syncs_every_write
        disks = self._ledger.disk_by_node_id
        for config in (entry.config for entry in _member_state(node).config_history[-2:]):
            members = (disks[member_id] for member_id in config.members)
            count = sum(
                self._ledger.was_written_to_aof(disk, token, is_synced=is_synced)
                for disk in members
            )
            if count >= max(2, config.quorum):
                return
            may_be_alone = len(config.members) == 1 or config.witness is not None
            if may_be_alone and stored_writes.is_in_aof(node.disk, token, is_synced=True):
                return
        self._report_violation(
            "reply on disk", f"{node} acknowledged {token.decode()} without enough copies"
        )

    def _members(self, shard_id: str | None = None) -> Iterator[tuple[Node, MemberState]]:
        for node in self._cluster.nodes:
            member = node.shard.member if node.has_opened_ports else None
            if member is not None and shard_id in (None, member.state.shard_id):
                yield node, member.state

    # --- elections --------------------------------------------------------------------------------

    def _on_election(self, node: Node, state: MemberState, term: int) -> None:
        shard_id = state.shard_id
        config = state.config
        if self._primary_by_term.setdefault((shard_id, term), state.node_id) != state.node_id:
            self._report_violation(
                "one winner per term", f"{node} is the second primary of term {term}"
            )
        for entry in self._commit_position_by_term.get(shard_id, {}).values():
            if entry.term < term and not _log_contains_position(state, entry):
                self._report_violation(
                    "complete leader", f"{node} won term {term} without the entry {entry}"
                )
        was_candidate = (shard_id, state.node_id, term) in self._candidate_log_positions
        is_takeover = not was_candidate and node.has_logged("TAKEOVER makes this node")
        if config is not None and not is_takeover:
            votes = (self._votes.get((shard_id, voter, term)) for voter in config.voters)
            count = sum(vote == state.node_id for vote in votes)
            if len(config.voters) > 1 and 2 * count <= len(config.voters):
                self._report_violation(
                    "elected by a majority", f"{node} won term {term} with {count} votes"
                )

    def _on_message(self, node: Node, sent: ShardMessageSent) -> None:
        sender = sent.shard_id, node.node_id
        match sent.message:
            case messages.Ack(term, offset, True):
                if term < self._last_vote_terms.get(sender, 0):
                    text = f"{node} acknowledged a write of term {term} after a later vote"
                    self._report_violation("no acknowledgment after a vote", text)
                last = self._acknowledged_positions.get(sender, _ZERO_POSITION)
                # A replica that is catching up acknowledges entries of earlier terms.
                entry = LogPosition(_term_at_offset(_member_state(node), offset) or term, offset)
                self._acknowledged_positions[sender] = max(last, entry)
            case messages.HeartbeatReply():
                self._follower_last_promised_at[sender] = node.process.local_time_s
            case messages.VoteRequest(term, position) if term:
                self._candidate_log_positions[*sender, term] = position
                self._on_vote(node, sent.shard_id, node.node_id, term)
            case messages.Vote(term) if term:
                self._on_vote(node, sent.shard_id, sent.receiver, term)
            case messages.WitnessAck():
                self._check_witness(node, sent.shard_id)

    def _on_vote(self, node: Node, shard_id: str, candidate_id: str, term: int) -> None:
        voter_id = node.node_id
        text = f"{node} voted for {self._cluster.node_with_id(candidate_id)} in term {term}"
        if self._votes.setdefault((shard_id, voter_id, term), candidate_id) != candidate_id:
            self._report_violation("one vote per term", text)
        is_member = shard_id == node.shard.shard_id and node.shard.promised_term == term
        name = "durable-member" if is_member else f"durable-witness/{shard_id}"
        if int(synced_nodes_conf_variable(node.disk, f"{name}/promised")) < term:
            self._report_violation("vote on disk", f"{text} before saving that")
        if not is_member:
            return
        self._last_vote_terms[shard_id, voter_id] = term
        acknowledged = self._acknowledged_positions.get((shard_id, voter_id), _ZERO_POSITION)
        committed = self._commit_position_by_term.get(shard_id, {}).get(
            acknowledged.term, _ZERO_POSITION
        )
        position = self._candidate_log_positions[shard_id, candidate_id, term]
        if position < min(acknowledged, committed):
            self._report_violation(
                "no vote for an older log", f"{text}, whose log ends at {position}"
            )
        if _member_state(node).log_position < min(acknowledged, committed):
            self._report_violation(
                "no vote with an incomplete log", f"{text}, but has lost committed entries"
            )
        newest = max((term for each, term in self._primary_by_term if each == shard_id), default=0)
        for other, state in self._members(shard_id):
            followers = state.primary_state.followers if state.primary_state else {}
            is_relying = voter_id in followers and state.term >= newest
            ends_at = (
                _to_simulation_time(other, followers[voter_id].promise_expires_at)
                if is_relying
                else 0
            )
            if state.node_id != candidate_id and ends_at > node.process.local_time_s:
                self._report_violation(
                    "no vote during a promise", f"{text}, but {other} relies on its promise"
                )

    def _check_witness(self, witness: Node, shard_id: str) -> None:
        """Check that each member for which a witness would vote has all committed entries."""
        ahead = synced_nodes_conf_variable(witness.disk, f"durable-witness/{shard_id}/ahead")
        entry = max(
            self._commit_position_by_term.get(shard_id, {}).values(), default=_ZERO_POSITION
        )
        members = [*self._members(shard_id)]
        configs = [state.config for _, state in members if state.config is not None]
        latest = max(configs, key=lambda config: config.version, default=None)
        if latest is None or latest.witness is None or latest.witness.node_id != witness.node_id:
            return
        for node, state in members:
            is_eligible = ahead in ("-", state.node_id) and state.node_id in latest.members
            is_appointed = state.config is not None and state.config.witness == latest.witness
            if (
                is_eligible
                and is_appointed
                and state.has_complete_data
                and not _log_contains_position(state, entry)
            ):
                self._report_violation(
                    "witness", f"{witness} would elect {node}, which is missing {entry}"
                )

    # --- commits ----------------------------------------------------------------------------------

    def _on_commit(self, node: Node, state: MemberState, offset: int) -> None:
        entry = LogPosition(state.term, offset)
        config = state.config_history[-1].config
        self._commit_position_by_term.setdefault(state.shard_id, {})[state.term] = entry
        if _term_at_offset(state, offset) != state.term:
            self._report_violation(
                "commit in the current term", f"{node} committed {offset} in {state.term}"
            )
        others = (each for each in config.members if each != state.node_id)
        acknowledged = (
            self._acknowledged_positions.get((state.shard_id, each), _ZERO_POSITION)
            for each in others
        )
        count = (state.written_offset >= offset) + sum(
            each.term >= entry.term and each.offset >= offset for each in acknowledged
        )
        if 2 * count > len(config.voters):
            return
        variable = f"durable-witness/{state.shard_id}/ahead"
        disk = (
            None if config.witness is None else self._ledger.disk_by_node_id[config.witness.node_id]
        )
        if disk is None or synced_nodes_conf_variable(disk, variable) != state.node_id:
            self._report_violation(
                "commit on a quorum", f"{node} committed {entry} with {count} copies"
            )


def _member_state(node: Node) -> MemberState:
    return node.shard.driver.member.state


def _to_simulation_time(node: Node, monotonic_ms: int) -> float:
    return monotonic_ms / 1000 - node.monotonic_offset_s


def _term_at_offset(state: MemberState, offset: int) -> int | None:
    """Return the term of the byte before `offset`, or None if the history doesn't reach it."""
    earlier = (entry for entry in reversed(state.config_history) if entry.start_offset < offset)
    return next((entry.config.version.term for entry in earlier), None)


def _log_contains_position(state: MemberState, entry: LogPosition) -> bool:
    return state.log_end >= entry.offset and _term_at_offset(state, entry.offset) in (
        entry.term,
        None,
    )
