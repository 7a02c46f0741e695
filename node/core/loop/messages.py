"""Deliver Pub/Sub messages to local subscribers. Both cores share this, like `frames.py`."""

from collections.abc import Callable
from typing import Any

__all__ = ["Subscriptions", "deliver_to_subscribers", "publish_message"]

#: A session. The compiled core reads the fields of its base class directly.
SessionBase = Any


class Subscriptions:
    """The subscription state that PUBLISH needs."""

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
