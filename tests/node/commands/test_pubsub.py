"""Tests for SUBSCRIBE, PUBLISH and PUBSUB, as seen by clients."""

import pytest

from ...support.memory_node import MemoryNode


def test_subscriber_is_woken_once_for_multiple_messages(node: MemoryNode) -> None:
    subscriber = node.connect()
    subscriber.call("SUBSCRIBE", "a")
    node.machine.clients.sessions_to_process.clear()
    for _ in range(3):
        node.call("PUBLISH", "a", "x")
    assert node.machine.clients.sessions_to_process == [subscriber.session]
    assert len(subscriber.take_pushed()) == 3


@pytest.mark.parametrize("is_observed", [False, True])
def test_pubsub_messages_are_delivered_after_exec_reply(is_observed: bool) -> None:
    """Inside the reply to EXEC, the messages would be mistaken for its elements."""
    node = MemoryNode()
    node.set_effect_recording(is_observed)
    client = node.connect_resp3()
    client.call("SUBSCRIBE", "a")
    publish_script = ("EVAL", "redis.call('PUBLISH', 'a', 'y') return {1, 2}", 0)
    replies = client.send(
        ("MULTI",), ("PUBLISH", "a", "x"), publish_script, ("GET", "k"), ("EXEC",), ("PING",)
    )
    messages = [[b"message", b"a", text] for text in (b"x", b"y")]
    assert replies[-4:] == [[1, [1, 2], None], *messages, "PONG"]


def test_publish_and_spublish_are_propagated_to_replicas(node: MemoryNode) -> None:
    node.send(("PUBLISH", "a", "x"), ("SPUBLISH", "b", "y"))
    assert node.take_propagated() == [[b"PUBLISH", b"a", b"x"], [b"SPUBLISH", b"b", b"y"]]


def test_client_list_and_info_report_subscription_counts(node: MemoryNode) -> None:
    subscriber = node.connect()
    subscriber.send(("SUBSCRIBE", "a", "b"), ("PSUBSCRIBE", "c"), ("SSUBSCRIBE", "d"))
    line = node.call("CLIENT", "LIST", "TYPE", "pubsub")
    assert b" flags=P " in line
    assert b" sub=2 psub=1 ssub=1 " in line
    stats = node.call("INFO", "stats")
    for field in (b"pubsub_channels:2", b"pubsub_patterns:1", b"pubsubshard_channels:1"):
        assert field in stats
