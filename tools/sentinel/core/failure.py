"""Failure detection: subjectively down (S_DOWN), and objectively down by a quorum (O_DOWN)."""

from typing import Final

from .messages import CommandKind, LogLevel, ReplyReceived
from .state import DataInstance, FailoverStage, Instance, Link, PeerSentinel, Primary
from .turn import SentinelTurn

#: How often to poll the other sentinels until they agree, since they may detect the failure at any
#: moment.
_PEER_DOWN_POLL_INTERVAL_MS: Final = 100
#: A PING that has been outstanding for less than this is not a sign of trouble.
_PING_GRACE_MS: Final = 100


def start_down_timer(link: Link, now: int) -> None:
    """Start an instance's down-after timer, unless it is already running."""
    if link.ping_pending_since is None:
        link.ping_pending_since = now


def record_valid_reply(link: Link, now: int) -> None:
    """Record a valid reply, and stop the instance's down-after timer."""
    link.last_valid_reply_at = now
    link.ping_pending_since = None


def exclude_stall_from_timers(link: Link, stall_ms: int) -> None:
    """Exclude the time that this sentinel was stalled from an instance's timers."""
    if link.ping_pending_since is not None:
        link.ping_pending_since += stall_ms
    link.pubsub_received_at += stall_ms


# --- subjectively down ----------------------------------------------------------------------------


def check_subjectively_down(turn: SentinelTurn, instance: Instance) -> None:
    """Update an instance's S_DOWN state, and emit an event if it changes."""
    is_down = _is_subjectively_down(turn, instance)
    if is_down and instance.sdown_since is None:
        instance.sdown_since = turn.now
        instance.sdown_changed_at = turn.now
        turn.emit_instance_event(LogLevel.WARNING, "+sdown", instance)
    elif not is_down and instance.sdown_since is not None:
        instance.sdown_since = None
        instance.sdown_changed_at = turn.now
        if isinstance(instance, DataInstance):
            instance.we_sent_script_kill = False
        turn.emit_instance_event(LogLevel.WARNING, "-sdown", instance)


def _is_subjectively_down(turn: SentinelTurn, instance: Instance) -> bool:
    now = turn.now
    waiting_since = instance.link.ping_pending_since
    if waiting_since is not None:
        if now - waiting_since >= instance.down_after:
            return True
        turn.schedule_tick(waiting_since + instance.down_after)
    if not isinstance(instance, Primary):
        return False
    if instance.rebooted_at is not None:
        turn.schedule_tick(instance.rebooted_at + instance.reboot_down_after + 1)
        return now - instance.rebooted_at > instance.reboot_down_after
    # A primary that reports the replica role counts as down, but only after a grace period in which
    # a newer configuration may arrive.
    grace_ms = instance.down_after + 2 * turn.state.timings.info_period
    return instance.reported_role == "slave" and now - instance.reported_role_changed_at > grace_ms


def is_responsive(turn: SentinelTurn, primary: Primary) -> bool:
    """Return whether a primary is connected and is replying to PINGs promptly."""
    link = primary.link
    if primary.sdown_since is not None or link.command_opened_at is None:
        return False
    return link.ping_pending_since is None or turn.now - link.ping_pending_since < _PING_GRACE_MS


# --- objectively down -----------------------------------------------------------------------------


def check_objectively_down(turn: SentinelTurn, primary: Primary) -> None:
    """Update a primary's O_DOWN state, which requires a quorum of sentinels."""
    count = 0
    if primary.sdown_since is not None:
        count = 1 + sum(peer.reports_primary_down for peer in primary.peer_sentinels.values())
    if count >= primary.quorum:
        if primary.odown_since is None:
            primary.odown_since = turn.now
            quorum = f"#quorum {count}/{primary.quorum}"
            turn.emit_instance_event(LogLevel.WARNING, "+odown", primary, quorum)
    elif primary.odown_since is not None:
        primary.odown_since = None
        primary.failover_attempts = 0
        turn.emit_instance_event(LogLevel.WARNING, "-odown", primary)


def ask_peers_if_down(turn: SentinelTurn, primary: Primary, *, immediately: bool = False) -> None:
    """Ask the other sentinels whether the primary is down and, in an election, for votes."""
    now = turn.now
    failover = primary.failover
    period = turn.state.timings.ask_period
    is_election = failover is not None and failover.stage is FailoverStage.ELECTION
    is_urgent = is_election or primary.odown_since is None
    for peer in primary.peer_sentinels.values():
        if now - peer.down_reply_received_at > 5 * period:
            peer.reports_primary_down = False
        if primary.sdown_since is None and not is_election:
            continue
        is_answered = peer.down_reply_received_at >= peer.down_query_sent_at
        urgent_ms = min(period, _PEER_DOWN_POLL_INTERVAL_MS)
        wait_ms = urgent_ms if is_answered and is_urgent else period
        if immediately or now - peer.down_query_sent_at >= wait_ms:
            _send_is_master_down(turn, primary, peer)
        turn.schedule_tick(peer.down_query_sent_at + wait_ms)


def _send_is_master_down(turn: SentinelTurn, primary: Primary, peer: PeerSentinel) -> None:
    state = turn.state
    failover = primary.failover
    address = state.announced_address(primary.address)
    epoch = state.current_epoch if failover is None else failover.epoch
    if turn.send_command(
        peer,
        CommandKind.IS_MASTER_DOWN,
        "SENTINEL",
        "is-master-down-by-addr",
        address.host,
        str(address.port),
        str(epoch),
        "*" if failover is None else state.my_id,
        requires_saved_state=True,
    ):
        peer.down_query_sent_at = turn.now


def on_is_master_down_reply(turn: SentinelTurn, event: ReplyReceived) -> None:
    """Record another sentinel's opinion of the primary, and its vote if it sent one."""
    peer = event.instance
    reply = event.reply
    if not isinstance(peer, PeerSentinel) or not isinstance(reply, list) or len(reply) != 3:
        return
    reports_down, vote, epoch = reply
    if not isinstance(vote, bytes) or not isinstance(epoch, int):
        return
    peer.down_reply_received_at = turn.now
    peer.reports_primary_down = reports_down == 1
    if vote != b"*":
        peer.voted_leader_id = vote.decode("ascii", "replace")
        peer.vote_epoch = epoch
    turn.mark_for_evaluation(peer.primary)


def on_is_master_down_request(turn: SentinelTurn, primary: Primary) -> None:
    """Handle a peer's query. If we also see the primary as down, poll the peers again now."""
    if primary.sdown_since is None or primary.odown_since is not None:
        return
    for peer in primary.peer_sentinels.values():
        if (
            not peer.reports_primary_down
            and peer.down_reply_received_at >= peer.down_query_sent_at < turn.now
        ):
            _send_is_master_down(turn, primary, peer)
