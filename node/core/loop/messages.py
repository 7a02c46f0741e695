"""Subscribe clients and deliver their messages. Both cores share this, like `frames.py`."""

from collections.abc import Callable
from typing import Any

__all__ = [
    "Subscriptions",
    "add_subscription",
    "count_subscriptions",
    "deliver_to_subscribers",
    "publish_message",
    "remove_subscription",
]

#: A session. The compiled core reads the fields of its base class directly.
SessionBase = Any


class Subscriptions:
    """The subscription state that the core needs."""

    #: The subscribers of each channel, shard channel and pattern.
    by_channel: dict[bytes, Any]
    by_shard_channel: dict[bytes, Any]
    by_pattern: dict[bytes, Any]
    #: Sends a message to the pattern subscribers and returns their number.
    deliver_to_pattern_subscribers: Callable[[bytes, bytes], int]
    #: Forwards a message to the other nodes. None outside a cluster.
    forward_to_cluster: Callable[[bytes, bytes], None] | None
    #: The clients with pending output for the runtime to send.
    clients_with_output: list[Any]
    #: The encoder of clients that receive messages as ordinary arrays rather than pushes.
    resp2_encoder: Any
    #: The `SubscriberTable` for channels.
    channel_table: Any
    #: Returns a new `Session.subscriber_state`.
    create_subscriber_state: Callable[[], Any]
    #: The values of `Session.kind` for ordinary clients without and with subscriptions.
    normal_kind: Any
    subscriber_kind: Any


def add_subscription(shared: Subscriptions, session: SessionBase, table: Any, name: bytes) -> None:
    """Subscribe a session to a name in a `SubscriberTable`, and enter subscriber mode."""
    if session.subscriber_state is None:
        session.subscriber_state = shared.create_subscriber_state()
    state = session.subscriber_state
    table.get_subscribed_names(state)[name] = None
    table.subscribers_by_name.setdefault(name, {})[session] = None
    session.features[type(state)] = state
    session.is_subscribed = True
    if session.kind is shared.normal_kind:
        session.kind = shared.subscriber_kind


def remove_subscription(
    shared: Subscriptions, session: SessionBase, table: Any, name: bytes
) -> None:
    """Remove a subscription if it exists, and leave subscriber mode after the last one."""
    state = session.subscriber_state
    if state is None or name not in table.get_subscribed_names(state):
        return
    del table.get_subscribed_names(state)[name]
    listeners = table.subscribers_by_name[name]
    del listeners[session]
    if not listeners:
        del table.subscribers_by_name[name]
    if not (state.channels or state.patterns or state.shard_channels):
        session.features.pop(type(state), None)
        session.is_subscribed = False
        if session.kind is shared.subscriber_kind:
            session.kind = shared.normal_kind


def count_subscriptions(session: SessionBase, table: Any) -> int:
    """Return the count for a confirmation, in which channels and patterns are counted together."""
    state = session.subscriber_state
    if state is None:
        return 0
    if table.get_subscribed_names(state) is state.shard_channels:
        return len(state.shard_channels)
    return len(state.channels) + len(state.patterns)


def deliver_to_subscribers(
    channels: Subscriptions, listeners: dict[Any, None], packed: bytes
) -> int:
    """Add an encoded message to each subscriber's outbox, and return their number."""
    pushed: bytes = b""
    session: SessionBase
    for session in listeners:
        if not session.outbox:
            # A client with a non-empty outbox is already in the list.
            channels.clients_with_output.append(session)
        if session.push_encoder is channels.resp2_encoder:
            session.outbox.append(packed)
        else:
            pushed = pushed or b">" + packed[1:]
            session.outbox.append(pushed)
    return len(listeners)


def publish_message(channels: Subscriptions, channel: bytes, text: bytes) -> int:
    """Send a message to the subscribers on this node, and return their number."""
    count: int = 0
    listeners = channels.by_channel.get(channel)
    if listeners is not None:
        form = b"*3\r\n$7\r\nmessage\r\n$%d\r\n%b\r\n$%d\r\n%b\r\n"
        count = deliver_to_subscribers(
            channels, listeners, form % (len(channel), channel, len(text), text)
        )
    if channels.by_pattern:
        count += channels.deliver_to_pattern_subscribers(channel, text)
    return count
