"""Manage the connections to all instances, and send the periodic commands."""

from typing import Final

from ....slots.address import Address
from .failure import record_valid_reply, start_down_timer
from .messages import (
    CommandKind,
    ConnectionClosed,
    ConnectionOpened,
    InstanceReplyError,
    ReplyReceived,
)
from .state import (
    DataInstance,
    Instance,
    Link,
    PeerSentinel,
    Primary,
    ReconfState,
    Replica,
    SentinelState,
    primary_for,
)
from .turn import SentinelTurn

HELLO_CHANNEL: Final = "__sentinel__:hello"
#: Periodic commands are skipped while this many commands are pending.
MAX_PENDING_COMMANDS: Final = 100
#: The timeout for establishing a connection.
_CONNECT_TIMEOUT_MS: Final = 2_000
#: The reconnect interval. It is short, because an instance may come back at any moment.
_RECONNECT_INTERVAL_MS: Final = 100
#: The INFO interval while a failover is waiting for the result.
_INFO_PERIOD_FAILOVER_MS: Final = 100
_INFO_PERIOD_UNSTABLE_MS: Final = 1_000
_PERIODIC_TASK_TOLERANCE_MS: Final = 50
#: Error codes for authentication and ACL failures.
_AUTH_ERROR_CODES: Final = ("NOAUTH", "NOPERM", "WRONGPASS")


def instances_using_link(state: SentinelState, link: Link) -> list[Instance]:
    """Return the instances that use a link. Only links to other sentinels are shared."""
    return [instance for _, instance in state.instances() if instance.link is link]


# ---- connections ---------------------------------------------------------------------------------


def on_connection_opened(turn: SentinelTurn, event: ConnectionOpened) -> None:
    """Authenticate and name a new connection, then send its initial commands."""
    link = turn.state.link_by_connection_id.get(event.connection)
    users = instances_using_link(turn.state, link) if link is not None else []
    if link is None or not users:
        turn.close_connection(event.connection)
        return
    instance = users[0]
    is_pubsub = event.connection == link.pubsub_connection_id
    name = f"sentinel-{turn.state.my_id[:8]}-{'pubsub' if is_pubsub else 'cmd'}"
    setup_commands = [args for args in (_auth_command(turn.state, instance),) if args]
    setup_commands.append(("CLIENT", "SETNAME", name))
    if is_pubsub:
        link.pubsub_opened_at = turn.now
        link.pubsub_received_at = turn.now
        for args in setup_commands:
            turn.send_on_pubsub(event.connection, instance, CommandKind.OTHER, *args)
        turn.send_on_pubsub(
            event.connection, instance, CommandKind.SUBSCRIBE, "SUBSCRIBE", HELLO_CHANNEL
        )
        return
    link.command_opened_at = turn.now
    link.local_host = event.local_host
    link.pending_command_count = 0
    # The pub/sub connection still has to be opened.
    _schedule_reconnect(turn, link)
    for args in setup_commands:
        turn.send_command(instance, CommandKind.OTHER, *args)
    _ping(turn, instance)
    for user in users:
        if isinstance(user, DataInstance):
            request_info(turn, user)
        else:
            send_hello(turn, user)
        turn.mark_for_evaluation(primary_for(user))


def _auth_command(state: SentinelState, instance: Instance) -> tuple[str, ...]:
    """Return the AUTH command for an instance, or an empty tuple if none is needed."""
    if isinstance(instance, PeerSentinel):
        password = state.sentinel_pass or state.own_password
        user = state.sentinel_user if state.sentinel_pass else ""
    else:
        user = primary_for(instance).auth_user
        password = primary_for(instance).auth_pass
    if not password:
        return ()
    return ("AUTH", user, password) if user else ("AUTH", password)


def on_connection_closed(turn: SentinelTurn, event: ConnectionClosed) -> None:
    """Handle a lost connection, which is the first sign that an instance may be down."""
    link = turn.state.link_by_connection_id.pop(event.connection, None)
    if link is None:
        return
    if event.connection == link.pubsub_connection_id:
        _reset_pubsub_connection(turn, link)
    else:
        _reset_command_connection(turn, link)
        start_down_timer(link, turn.now)
    for instance in instances_using_link(turn.state, link):
        turn.mark_for_evaluation(primary_for(instance))


def _reset_pubsub_connection(turn: SentinelTurn, link: Link) -> None:
    link.pubsub_connection_id = None
    link.pubsub_opened_at = None
    link.is_subscribed = False
    _schedule_reconnect(turn, link)


def _reset_command_connection(turn: SentinelTurn, link: Link) -> None:
    link.command_connection_id = None
    link.command_opened_at = None
    link.pending_command_count = 0
    _schedule_reconnect(turn, link)


def _schedule_reconnect(turn: SentinelTurn, link: Link) -> None:
    turn.schedule_tick(max(turn.now + 1, link.connect_attempted_at + _RECONNECT_INTERVAL_MS))


def close_command_connection(turn: SentinelTurn, link: Link) -> None:
    """Close the command connection, and schedule a reconnect."""
    turn.close_connection(link.command_connection_id)
    _reset_command_connection(turn, link)


def close_pubsub_connection(turn: SentinelTurn, link: Link) -> None:
    """Close the pub/sub connection, and schedule a reconnect."""
    turn.close_connection(link.pubsub_connection_id)
    _reset_pubsub_connection(turn, link)


def release_link(turn: SentinelTurn, instance: Instance) -> None:
    """Close an instance's connections, unless its link is shared with another primary."""
    if not instances_using_link(turn.state, instance.link):
        close_command_connection(turn, instance.link)
        close_pubsub_connection(turn, instance.link)


def force_reconnect(turn: SentinelTurn, instance: Instance) -> None:
    """Close both connections and reconnect immediately, for example to use a new password."""
    close_command_connection(turn, instance.link)
    close_pubsub_connection(turn, instance.link)
    instance.link.connect_attempted_at = turn.now - turn.state.timings.ping_period


def _open_missing_connections(turn: SentinelTurn, instance: Instance) -> None:
    """Open any missing connections, limiting the rate of attempts."""
    link = instance.link
    now = turn.now
    if instance.address.port == 0:
        return
    is_connecting = link.command_connection_id is not None and link.command_opened_at is None
    if is_connecting and now - link.connect_attempted_at > _CONNECT_TIMEOUT_MS:
        close_command_connection(turn, link)
    needs_events = not isinstance(instance, PeerSentinel) and link.pubsub_connection_id is None
    if link.command_connection_id is not None and not (
        needs_events and link.command_opened_at is not None
    ):
        return
    is_down = instance.sdown_since is not None and now - instance.sdown_since > 10_000
    period = turn.state.timings.ping_period if is_down else _RECONNECT_INTERVAL_MS
    if now - link.connect_attempted_at < period:
        turn.schedule_tick(link.connect_attempted_at + period)
        return
    link.connect_attempted_at = now
    if link.command_connection_id is None:
        link.command_connection_id = turn.connect(link, instance.address)
    else:
        link.pubsub_connection_id = turn.connect(link, instance.address)


def _reconnect_if_silent(turn: SentinelTurn, instance: Instance) -> None:
    """Reconnect if nothing has been received for too long, since the connection may be dead."""
    link = instance.link
    timings = turn.state.timings
    now = turn.now
    oldest = now - timings.min_link_reconnect_period
    half = instance.down_after // 2
    if (
        link.command_opened_at is not None
        and link.command_opened_at < oldest
        and link.ping_pending_since is not None
        and now - link.ping_pending_since > half
        and now - link.last_ping_reply_at > half
    ):
        close_command_connection(turn, link)
    if (
        link.pubsub_opened_at is not None
        and link.pubsub_opened_at < oldest
        and now - link.pubsub_received_at > 3 * timings.publish_period
    ):
        close_pubsub_connection(turn, link)


# --- periodic commands ----------------------------------------------------------------------------


def run_periodic_tasks(turn: SentinelTurn, instance: Instance) -> None:
    """Run the periodic work that is due for an instance: connect, PING, INFO and hello."""
    _reconnect_if_silent(turn, instance)
    _open_missing_connections(turn, instance)
    link = instance.link
    timings = turn.state.timings
    if link.command_opened_at is None or link.pending_command_count >= MAX_PENDING_COMMANDS:
        return
    ping_period = min(timings.ping_period, max(100, instance.down_after // 4))
    if _is_due(turn, link.ping_sent_at, ping_period):
        _ping(turn, instance)
    if isinstance(instance, DataInstance) and _is_due(
        turn, instance.info_requested_at, _info_period(turn, instance)
    ):
        request_info(turn, instance)
    if _is_due(turn, instance.hello_sent_at, timings.publish_period):
        send_hello(turn, instance)


def _is_due(turn: SentinelTurn, last_at: int, period: int) -> bool:
    """Return whether a periodic action is due, or so nearly due that it can share this tick."""
    is_due = turn.now - last_at >= period - min(period // 4, _PERIODIC_TASK_TOLERANCE_MS)
    turn.schedule_tick((turn.now if is_due else last_at) + period)
    return is_due


def _ping(turn: SentinelTurn, instance: Instance) -> None:
    if turn.send_command(instance, CommandKind.PING, "PING"):
        instance.link.ping_sent_at = turn.now
        if instance.link.ping_pending_since is None:
            instance.link.ping_pending_since = turn.now


def _info_period(turn: SentinelTurn, instance: DataInstance) -> int:
    """Return the interval between INFO requests, which is much shorter during a failover."""
    usual = turn.state.timings.info_period
    if isinstance(instance, Primary):
        is_new = turn.now - instance.topology_changed_at < usual
        return min(usual, _INFO_PERIOD_UNSTABLE_MS) if is_new else usual
    assert isinstance(instance, Replica)
    primary = instance.primary
    failover = primary.failover
    followed = Address(instance.primary_host, instance.primary_port)
    if failover is not None and (
        instance is failover.promoted_replica
        or instance.reconf_state in (ReconfState.SENT, ReconfState.IN_PROGRESS)
    ):
        return min(usual, _INFO_PERIOD_FAILOVER_MS)
    if (
        primary.sdown_since is not None
        or failover is not None
        or instance.primary_link_down_ms
        or not instance.primary_link_up
        or instance.reported_role != "slave"
        or not turn.state.is_same_address(followed, primary.address)
    ):
        return min(usual, _INFO_PERIOD_UNSTABLE_MS)
    return usual


def request_info(turn: SentinelTurn, instance: DataInstance) -> None:
    """Request an instance's INFO."""
    if turn.send_command(instance, CommandKind.INFO, "INFO"):
        instance.info_requested_at = turn.now


def format_hello(state: SentinelState, primary: Primary, local_host: str) -> str:
    """Return a hello message: eight comma-separated fields about us and the primary."""
    address = state.announced_address(primary.address_for_clients)
    own = (state.announce_ip or local_host, state.announce_port or state.own_port, state.my_id)
    fields = (*own, state.current_epoch, primary.name, address.host, address.port)
    return ",".join(map(str, (*fields, primary.config_epoch)))


def send_hello(turn: SentinelTurn, instance: Instance) -> None:
    """Publish a hello message on an instance, for all sentinels subscribed to it."""
    text = format_hello(turn.state, primary_for(instance), instance.link.local_host)
    if turn.send_command(
        instance, CommandKind.HELLO, "PUBLISH", HELLO_CHANNEL, text, requires_saved_state=True
    ):
        instance.hello_sent_at = turn.now


def send_hello_to_all(turn: SentinelTurn, primary: Primary) -> None:
    """Send a hello to all instances immediately, to propagate a new configuration."""
    for instance in (primary, *primary.replicas.values(), *primary.peer_sentinels.values()):
        send_hello(turn, instance)


# ---- replies -------------------------------------------------------------------------------------


def on_pong(turn: SentinelTurn, event: ReplyReceived) -> None:
    """Handle a reply to PING. Only some replies count as a sign that the instance is up."""
    instance = event.instance
    link = instance.link
    link.last_ping_reply_at = turn.now
    text = _reply_text(event.reply)
    if text.startswith(("PONG", "LOADING", "MASTERDOWN")):
        record_valid_reply(link, turn.now)
        if isinstance(instance, Primary) and text.startswith("PONG"):
            instance.rebooted_at = None
        if instance.sdown_since is not None:
            turn.mark_for_evaluation(primary_for(instance))
            turn.schedule_tick(turn.now + 1)
    elif text.startswith(_AUTH_ERROR_CODES):
        # Reconnect, because a password that has changed in the meantime is only sent on a new
        # connection.
        close_command_connection(turn, link)
        close_pubsub_connection(turn, link)
    elif text.startswith("BUSY") and isinstance(instance, Primary | Replica):
        # Only try once: a script that has written data can't be killed.
        if instance.sdown_since is None or instance.we_sent_script_kill:
            return
        instance.we_sent_script_kill = turn.send_command(
            instance, CommandKind.OTHER, "SCRIPT", "KILL"
        )


def on_subscribed(turn: SentinelTurn, event: ReplyReceived) -> None:
    """Handle the reply to SUBSCRIBE."""
    link = event.instance.link
    link.is_subscribed = isinstance(event.reply, list)
    if not link.is_subscribed:
        close_pubsub_connection(turn, link)
        return
    # Announce ourselves now, so that sentinels that are already subscribed discover us and respond.
    send_hello(turn, event.instance)


def _reply_text(reply: object) -> str:
    if isinstance(reply, InstanceReplyError):
        return str(reply)
    return reply.decode("utf-8", "replace") if isinstance(reply, bytes) else ""
