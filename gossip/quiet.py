"""A shortcut for the heartbeats of a cluster in which nothing happens.

A *quiet period* starts after a tick if `is_quiet` finds nothing but pings pending, and the core has
produced nothing but heartbeats for a second. During it:

* A heartbeat that repeats the last one on its link only updates times and offsets, and a ping gets
  the same reply as the last one. The core must have processed that heartbeat once without effect.
* The node sleeps until the next ping is due. The core still ticks every few seconds.
* Pings are only frequent where that speeds up a failover: within a shard, and between voters. Other
  pairs wait for half the node timeout, like Redis.

Any input that could change the state ends the period. So does a reply that takes longer than a
tick, a silent primary, or a late timer. The core then ticks every 100 ms again, and makes all
decisions.

**A rule that depends on time must make `is_quiet` return False while it is pending.** Simulations
give the skipped ticks and heartbeats to a copy of the core, and check that they change nothing.
"""

from collections.abc import Callable
from operator import attrgetter
from typing import Final

from . import heartbeat
from .actions import packets, succession
from .elections import replica_lag
from .failure_detection.host_checks import SILENCE_BEFORE_CHECK_MS
from .model.config import TICK_MS
from .model.failover_state import Phase, ShardNodeDataReport
from .model.inputs import LinkId
from .model.outputs import DeliverPlanMessage, Outputs
from .model.state import FAILING_FLAGS, ClusterState, Link, Node
from .model.turn import GossipTurn
from .ownership import unannounced_winners
from .protocol import limits, wire
from .protocol.extensions import decode_extensions_untrusted, encode_extension
from .protocol.messages import (
    BadPacket,
    ForgottenNode,
    Header,
    HistoryTipExtension,
    MessageFlag,
    MessageType,
    NodeFlag,
    Ping,
    PlanMessage,
    Pong,
    Publish,
)
from .protocol.repeats import GOSSIP_ENTRY_PARTS, Template
from .serving import lease

#: How long the core must have been uneventful before a quiet period starts.
_SETTLE_MS: Final = 1000
#: The longest time between two ticks of the core, unless a third of the node timeout is shorter.
_TICK_INTERVAL_MAX_MS: Final = 5000
#: A tick may be this early, in order to share a wakeup with a ping.
_TICK_EARLY_MS: Final = 100
_SHARD_PING_INTERVAL_MS: Final = heartbeat.SHARD_PING_TICKS * TICK_MS
#: A ping may be this fraction of its interval early, in order to share a wakeup.
_EARLY_DIVISOR: Final = 3
_UNHEALTHY_FLAGS: Final = int(FAILING_FLAGS | NodeFlag.HANDSHAKE | NodeFlag.NOADDR | NodeFlag.MEET)
_PING: Final = int(MessageType.PING)
_PONG: Final = int(MessageType.PONG)
_IP_BYTES: Final = limits.IP_ALPHABET + b"\0"
_ENDORSED_AT: Final = attrgetter("endorsed_us_at")


def is_quiet(turn: GossipTurn) -> bool:
    """Return whether the cluster is healthy, and no rule of this node waits for anything."""
    state, config, now = turn.state, turn.config, turn.now
    elections, ownership, membership = state.elections, state.ownership, state.membership
    for node in state.heartbeats.gossip_order:
        if (
            node.flags & _UNHEALTHY_FLAGS
            or not node.reports_cluster_ok
            or not node.supports_data_history
            or node.is_unreachable
            or node.requests_replacement
            or (node.ping_sent_at is not None and now - node.ping_sent_at >= TICK_MS)
        ):
            return False
    primary = state.primary_of(state.myself) if elections.may_have_orphaned_primaries else None
    may_migrate = primary and config.migrates_replicas and len(state.replicas_of(primary)) > 1
    return (
        state.availability.phase is Phase.SERVING
        and state.has_slot_coverage
        and not (
            config.is_durable
            or state.is_large_cluster
            or state.save_is_due
            or state.traffic.dropped_packet_types
            or state.manual_failover
            or state.migrating_to
            or state.importing_from
            or state.slot_record.is_unfinished
            or state.unclaimed_slots
            or max(state.banned_until.values(), default=0) > now
            or any(state.failures.reports.values())
            or membership.unlinked_nodes
            or membership.has_members_to_introduce
            or membership.bans_against_myself
            or turn.local_data.has_slot_migration_jobs()
            or elections.has_returned
            or elections.candidacy
            or elections.deferred_vote_requests
            or elections.former_voters
            or elections.promise_request.pending_id
            or may_migrate
            or ownership.withheld_slots
            or ownership.unconfirmed_claims
            or ownership.epoch_collision
            or (ownership.reported_votes and unannounced_winners.unresolved_votes(turn))
        )
    )


def is_uneventful(outputs: Outputs) -> bool:
    """Return whether a step has done nothing but send heartbeats, and pass on others' messages."""
    if outputs.state_to_save or outputs.link_actions:
        return False
    for change in outputs.node_state_changes:
        if type(change) is not DeliverPlanMessage:
            return False
    for packet in outputs.packets_to_send:
        if type(packet.message) not in (Ping, Pong, Publish, PlanMessage):
            return False
    return not outputs.events


class _KnownHeartbeat:
    """The last heartbeat on a link, and the reply to it."""

    __slots__ = (
        "endorses",
        "is_from_primary",
        "link",
        "reply",
        "sender",
        "template",
        "tip",
        "tip_bytes",
    )

    def __init__(self, link: Link, header: Header, template: Template, reply: Template | None):
        assert link.node is not None
        self.link, self.sender, self.template, self.reply = link, link.node, template, reply
        self.endorses = not header.message_flags & MessageFlag.NO_ENDORSEMENT
        self.is_from_primary = header.replica_of is None
        self.tip: HistoryTipExtension | None = None
        self.tip_bytes = b""


class QuietPeriod:
    """Sends and receives a node's heartbeats while the cluster is quiet."""

    def __init__(self, state: ClusterState, now: int) -> None:
        self._state = state
        #: Called when a period ends.
        self.on_end: Callable[[], object] = bool
        #: When `send_pings` has to be called next.
        self.due_at = 0
        #: When the core has to tick. Both times are only valid during a period.
        self.core_tick_at = 0
        #: When this node last proved that it isn't stalled.
        self.last_run_at = now
        #: The turn that started the current period, or None outside of one.
        self._turn: GossipTurn | None = None
        self._last_event_at = now
        self._known_by_link: dict[LinkId, _KnownHeartbeat] = {}
        self._ping_templates: dict[Node, Template] = {}
        #: The variable parts of this node's heartbeats. The tip belongs to the offset.
        self._gossip, self._tip, self._offset = b"", b"", -1
        #: The other extensions, which can change without any output of the core.
        self._extensions = b""
        self._members_by_id: dict[bytes, Node] = {}
        #: Each member, its ping interval, and whether only a reply to this node counts.
        self._schedule: list[tuple[Node, int, bool]] = []
        self._next_ping_or_tick_at = 0
        #: On a primary: the nodes that renew its lease, and those that receive its stream.
        self._candidates: list[Node] = []
        self._connected_replicas: list[Node] = []
        self._lease_ms = 0
        #: On a replica: the primary whose silence starts a host check.
        self._watched_primary: Node | None = None

    # ---- starting and ending ----

    def set_end_listener(self, listener: Callable[[], object]) -> None:
        """Set `on_end`."""
        self.on_end = listener

    def try_start(self, turn: GossipTurn) -> None:
        """After a tick, start or continue a period if the cluster is quiet, or else end it."""
        is_possible = turn.now - self._last_event_at >= _SETTLE_MS and is_quiet(turn)
        if not (is_possible and self._plan_lease(turn)):
            self.end()
            return
        gossip = wire.encode_gossip_section(packets.gossip_section(turn))
        extensions = b""
        for node in self._state.heartbeats.gossip_order[:1]:
            ping = packets.build_ping(turn, node)
            extensions = Template(wire.encode(ping), ping).extensions
        if len(gossip) != len(self._gossip) or extensions != self._extensions:
            self._forget_heartbeats()
        self._turn, self._gossip, self._extensions, self._offset = turn, gossip, extensions, -1
        self.core_tick_at = turn.now + min(_TICK_INTERVAL_MAX_MS, turn.config.node_timeout_ms // 3)
        self._plan_pings(turn)
        self._state.heartbeats.is_quiet = True
        self._select_pings(turn.now, may_send=False)
        self._update_due_at()

    def _plan_lease(self, turn: GossipTurn) -> bool:
        """Return whether the regular pings are enough to keep this node's lease."""
        state = self._state
        self._candidates, self._connected_replicas, self._lease_ms = [], [], 0
        if not lease.is_needed(turn):
            return True
        if not lease.renew(turn) or state.lease.starts_at is None:
            return False
        self._lease_ms = state.lease.ends_at - state.lease.starts_at
        self._candidates = lease.candidates(state)
        self._connected_replicas = [
            node for node in state.heartbeats.gossip_order if node.replicated_us_at == turn.now
        ]
        for node in self._candidates + self._connected_replicas:
            if node.replica_of != state.myself.node_id:
                return False
        renewed_at = min(map(_ENDORSED_AT, self._candidates), default=turn.now)
        is_renewed = turn.now - renewed_at < lease.renewal_interval_ms(self._lease_ms) + TICK_MS
        return is_renewed and self._lease_ms >= lease.SHORT_LEASE_MS

    def _plan_pings(self, turn: GossipTurn) -> None:
        state, config, myself = self._state, turn.config, self._state.myself
        voters, frequent_ms = state.voters, heartbeat.ping_interval_ms(turn)
        rare_ms = config.ping_interval_ms or config.node_timeout_ms // 2
        shard_ms = replica_ms = min(frequent_ms, _SHARD_PING_INTERVAL_MS)
        if self._lease_ms:
            replica_ms = min(shard_ms, lease.renewal_interval_ms(self._lease_ms))
            if config.allows_fast_failover and not config.prefers_restart_to_failover:
                replica_ms = min(replica_ms, replica_lag.ANNOUNCE_INTERVAL_MS)
        self._schedule, self._members_by_id = [], {myself.node_id.encode(): myself}
        for node in state.heartbeats.gossip_order:
            self._members_by_id[node.node_id.encode()] = node
            if node.replica_of == myself.node_id:
                self._schedule.append((node, replica_ms, True))
            elif succession.is_in_own_shard(state, node):
                self._schedule.append((node, shard_ms, True))
            else:
                are_voters = node.node_id in voters and myself.node_id in voters
                self._schedule.append((node, frequent_ms if are_voters else rare_ms, False))
        primary = state.primary_of(myself)
        is_watched = primary and primary.slot_mask and not primary.prefers_restart_to_failover
        self._watched_primary = primary if is_watched and config.allows_fast_failover else None

    def end(self) -> None:
        """End the current period, if there is one."""
        if self._turn is not None:
            self._turn, self._state.heartbeats.is_quiet = None, False
            self.on_end()

    def on_event(self, now: int) -> None:
        """End the period, because something has happened that may change any heartbeat."""
        self._last_event_at = now
        self._forget_heartbeats()
        self.end()

    def _forget_heartbeats(self) -> None:
        self._known_by_link.clear()
        self._ping_templates.clear()

    def learn(self, link_id: LinkId, frame: bytes, message: Ping | Pong, outputs: Outputs) -> None:
        """Remember a heartbeat that the core has just processed, and its reply."""
        known, link = self._known_by_link.get(link_id), self._state.links.get(link_id)
        if known is not None:
            if known.template.match(frame) is None:
                # The other heartbeats of this sender may now be outdated, too.
                self._forget_heartbeats()
            return
        header, is_ping = message.header, type(message) is Ping
        if (
            not self._gossip  # Don't waste time on a cluster that has never been quiet.
            or link is None
            or link.node is None
            or link is not (link.node.inbound_link if is_ping else link.node.outbound_link)
            or not is_uneventful(outputs)
            or len(outputs.packets_to_send) != is_ping
            or header.promise_request_id
            or header.granted_promise_id
            or header.replica_of != link.node.replica_of
            or header.current_epoch != self._state.current_epoch
            or ForgottenNode in map(type, message.extensions)
        ):
            return
        template, reply = Template(frame, message), None
        has_tip = template.tip_start < template.size
        if has_tip != succession.is_in_own_shard(self._state, link.node):
            return
        if is_ping:
            pong = outputs.packets_to_send[0].message
            assert isinstance(pong, Pong)
            # A refusal to endorse a primary ends after some time.
            if header.replica_of is None and pong.header.message_flags & MessageFlag.NO_ENDORSEMENT:
                return
            if (reply := self._own_template(pong, link.node)) is None:
                return
        self._known_by_link[link_id] = _KnownHeartbeat(link, header, template, reply)

    def _own_template(self, message: Ping | Pong, receiver: Node) -> Template | None:
        """Return the template for one of this node's heartbeats, unless it is unusual."""
        template = Template(wire.encode(message), message)
        has_tip = template.tip_start < template.size
        is_usual = (
            template.gossip_end == limits.HEADER_BYTES + len(self._gossip)
            and has_tip == succession.is_in_own_shard(self._state, receiver)
            and template.extensions == self._extensions
        )
        return template if is_usual else None

    # ---- during a period ----

    def _refresh_offset_and_tip(self, turn: GossipTurn, now: int) -> bool:
        """Return False, and end the period, if this node has no history tip to report."""
        offset = turn.local_data.replication_offset()
        if offset != self._offset:
            turn.now, tip = now, turn.local_data.history_tip()
            if tip is None:
                self.end()
                return False
            was_following = turn.state.myself.replica_of and succession.was_following_primary(turn)
            self._tip = encode_extension(HistoryTipExtension(tip, bool(was_following)))
            self._offset = offset
        return True

    def send_pings(self, now: int) -> list[tuple[LinkId, bytes]]:
        """Return the pings that are due, or end the period if a reply or this call is late.

        Afterward, the core must tick if the period has ended or `core_tick_at` has been reached.
        """
        turn, state = self._turn, self._state
        if turn is None:
            return []
        is_overdue = self.due_at <= now and self.due_at < self._next_ping_or_tick_at
        if is_overdue or now > self.due_at + TICK_MS or not self._refresh_offset_and_tip(turn, now):
            self.end()
            return []
        self.last_run_at, frames = now, []
        if now >= self.core_tick_at - _TICK_EARLY_MS:
            self.core_tick_at = now
        for node in self._connected_replicas:
            node.replicated_us_at = now
        if self._lease_ms and not self._candidates:
            state.lease.starts_at, state.lease.ends_at = now, now + self._lease_ms
        for node in self._select_pings(now, may_send=True):
            template = self._ping_templates.get(node)
            if template is None:
                template = self._own_template(packets.build_ping(turn, node), node)
            if template is None or node.outbound_link is None:
                self.end()
                break
            self._ping_templates[node] = template
            frame = template.fill(self._offset, now, self._gossip, self._tip)
            frames.append((node.outbound_link.link_id, frame))
            state.traffic.sent_counts[_PING] += 1
            state.start_awaiting_pong(node, now)
            if node.replica_of == state.myself.node_id:
                next_check_at = now + replica_lag.ANNOUNCE_INTERVAL_MS
                state.elections.offset_announcements.next_check_at = next_check_at
        self._update_due_at()
        return frames

    def _select_pings(self, now: int, *, may_send: bool) -> list[Node]:
        """Return the members to ping now, and record when the next ping or tick is due."""
        selected, next_at = [], self.core_tick_at
        if self._lease_ms and not self._candidates:
            next_at = min(next_at, now + self._lease_ms // 2)
        for node, interval_ms, needs_own_reply in self._schedule:
            last_at = node.replied_to_us_at if needs_own_reply else node.pong_received_at or 0
            if node.ping_sent_at is not None:
                last_at = node.ping_sent_at
            elif may_send and now >= last_at + interval_ms - interval_ms // _EARLY_DIVISOR:
                last_at = now
                selected.append(node)
            next_at = min(next_at, last_at + interval_ms)
        self._next_ping_or_tick_at = max(next_at, now)
        return selected

    def _update_due_at(self) -> None:
        due_at = self._next_ping_or_tick_at
        for node in self._state.failures.awaiting_pong:
            due_at = min(due_at, (node.ping_sent_at or 0) + TICK_MS)
        if self._watched_primary is not None:
            heard_at = self._watched_primary.data_received_at or 0
            due_at = min(due_at, heard_at + SILENCE_BEFORE_CHECK_MS)
        self.due_at = due_at

    def receive(self, link_id: LinkId, frame: bytes, now: int) -> bytes | None:
        """Process untrusted data if it is a repeated heartbeat, and return the reply, if any.

        If this returns None, nothing has changed, and the core has to process the data.
        """
        turn, state, known = self._turn, self._state, self._known_by_link.get(link_id)
        if turn is None or known is None or now > self.due_at + TICK_MS:
            return None
        template, sender = known.template, known.sender
        if (numbers := template.match(frame)) is None:
            return None
        gossip = []
        section = frame[limits.HEADER_BYTES : template.gossip_end]
        for node_id, replied_s, ip, flags in GOSSIP_ENTRY_PARTS.iter_unpack(section):
            node = self._members_by_id.get(node_id)
            if node is None or flags & _UNHEALTHY_FLAGS or ip.translate(None, _IP_BYTES):
                return None
            gossip.append((node, replied_s * 1000 - state.wall_offset_ms))
        if frame[template.tip_start :] != known.tip_bytes and not _decode_tip(known, frame):
            return None
        offset, ping_time = numbers
        reply = b""
        if known.reply is None:
            self._record_reply(known, min(ping_time, now), now)
        elif self._refresh_offset_and_tip(turn, now):
            reply = known.reply.fill(self._offset, ping_time, self._gossip, self._tip)
            state.traffic.received_counts[_PING] += 1
            state.traffic.sent_counts[_PONG] += 1
        else:
            return None
        self.last_run_at = known.link.data_received_at = sender.data_received_at = now
        sender.replication_offset, sender.offset_received_at = offset, now
        if known.is_from_primary:
            sender.announced_offset = offset
        if (tip := known.tip) is not None:
            sender.data_report = ShardNodeDataReport(tip.tip, tip.was_following_primary, now)
        latest = now + heartbeat.CLOCK_TOLERANCE_MS
        for node, replied_at in gossip:
            is_news = (node.pong_received_at or 0) < replied_at <= latest
            if is_news and node.ping_sent_at is None and node is not state.myself:
                node.pong_received_at = min(replied_at, now)
        if not reply or sender is self._watched_primary:
            self._update_due_at()
        return reply

    def _record_reply(self, known: _KnownHeartbeat, sent_at: int, now: int) -> None:
        """Do what `lease.record_reply`, `failure.on_pong` and `lease.renew` would do."""
        state, sender = self._state, known.sender
        state.traffic.received_counts[_PONG] += 1
        if sender.ping_sent_at is not None:
            sender.consecutive_slow_links = 0
        state.record_pong(sender, now)
        sender.replied_to_us_at = max(sent_at, sender.replied_to_us_at)
        if known.endorses:
            sender.endorsed_us_at = max(sent_at, sender.endorsed_us_at)
        elif sender in self._candidates:
            self.end()
        if self._candidates:
            starts_at = min(map(_ENDORSED_AT, self._candidates))
            if starts_at > (state.lease.starts_at or 0):
                state.lease.starts_at, state.lease.ends_at = starts_at, starts_at + self._lease_ms


def _decode_tip(known: _KnownHeartbeat, frame: bytes) -> bool:
    """Store the history tip at the end of a frame, or return False if it is invalid."""
    try:
        (tip,) = decode_extensions_untrusted(frame, known.template.tip_start, 1)
    except BadPacket:
        return False
    if not isinstance(tip, HistoryTipExtension):
        return False
    known.tip, known.tip_bytes = tip, frame[known.template.tip_start :]
    return True
