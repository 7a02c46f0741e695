"""Keyspace notifications."""

import pytest

from clustrio.node.features.notifications import KeyspaceNotifications

from ...support.memory_node import (
    DecodedReply,
    MemoryClient,
    MemoryNode,
    node_without_effect_recording,
)


def connect_subscriber(node: MemoryNode, pattern: str = "__key*") -> MemoryClient:
    client = node.connect()
    client.call("PSUBSCRIBE", pattern)
    return client


def take_notifications(client: MemoryClient) -> list[tuple[DecodedReply, DecodedReply]]:
    return [(message[2], message[3]) for message in client.take_pushed()]


def test_keyspace_notification_precedes_keyevent_notification() -> None:
    node = MemoryNode(notify_keyspace_events="KEA")
    client = connect_subscriber(node)
    node.call("SET", "k", "v")
    assert take_notifications(client) == [
        (b"__keyspace@0__:k", b"set"),
        (b"__keyevent@0__:set", b"k"),
    ]


@pytest.mark.parametrize(
    ("flags", "command", "events"),
    [
        ("E$", ("SET", "k", "v"), [b"set"]),
        ("El", ("SET", "k", "v"), []),
        ("$", ("SET", "k", "v"), []),
        ("K", ("SET", "k", "v"), []),
        ("Em", ("GET", "nope"), [b"keymiss"]),
        ("EA", ("GET", "nope"), []),
        ("En", ("SET", "new", "v"), [b"new"]),
        ("Eo$", ("SET", "old", "v"), [b"overwritten", b"set"]),
        ("Ec$", ("SET", "list", "v"), [b"type_changed", b"set"]),
        ("Eoc", ("SET", "list", "v"), [b"overwritten", b"type_changed"]),
        ("Eoc", ("SET", "list", "v", "KEEPTTL"), [b"overwritten", b"type_changed"]),
        ("Eo$", ("MSETEX", 1, "old", "v", "KEEPTTL"), [b"overwritten", b"set"]),
        ("Eoc", ("APPEND", "old", "v"), []),
        ("EA", ("SET", "old", "v"), [b"set"]),
        ("EnA", ("RPUSH", "new", "v"), [b"new", b"rpush"]),
        ("Eg", ("DEL", "old"), [b"del"]),
        ("El", ("LPOP", "list"), [b"lpop"]),
        ("EA", ("LPOP", "list"), [b"lpop", b"del"]),
    ],
)
def test_notifications_are_sent_only_for_enabled_event_classes(
    flags: str, command: tuple[str, ...], events: list[bytes]
) -> None:
    node = MemoryNode()
    node.send(("SET", "old", "1"), ("RPUSH", "list", "1"))
    node.call("CONFIG", "SET", "notify-keyspace-events", flags)
    client = connect_subscriber(node, "__keyevent*")
    node.call(*command)
    assert [channel.rpartition(b":")[2] for channel, _ in take_notifications(client)] == events


def test_hset_publishes_field_names_on_all_four_subkey_channels() -> None:
    node = MemoryNode(notify_keyspace_events="hSTIV")
    client = connect_subscriber(node, "*")
    node.call("HSET", "k", "f1", 1, "abc", 2)
    assert take_notifications(client) == [
        (b"__subkeyspace@0__:k", b"hset|2:f1,3:abc"),
        (b"__subkeyevent@0__:hset", b"1:k|2:f1,3:abc"),
        (b"__subkeyspaceitem@0__:k\nf1", b"hset"),
        (b"__subkeyspaceitem@0__:k\nabc", b"hset"),
        (b"__subkeyspaceevent@0__:hset|k", b"2:f1,3:abc"),
    ]
    node.call("HSET", "two\nlines", "f", 1)
    assert not any(
        channel.startswith(b"__subkeyspaceitem") for channel, _ in take_notifications(client)
    )


@pytest.mark.parametrize(
    ("line", "messages"),
    [
        ("HSET h a 5 c 6 a 7", "hset|1:a,1:c,1:a"),
        ("HMSET h a 5", "hset|1:a"),
        ("HSETNX h a 5", ""),
        ("HSETNX h c 5", "hset|1:c"),
        ("HINCRBY h a 5", "hincrby|1:a"),
        ("HINCRBYFLOAT h a 5", "hincrbyfloat|1:a"),
        ("HDEL h a z volatile", "hdel|1:a,8:volatile"),
        ("HGETDEL h FIELDS 2 z a", "hdel|1:a"),
        ("HEXPIRE h 5 FIELDS 2 z a", "hexpire|1:a"),
        ("HEXPIRE h 0 FIELDS 2 z a", "hdel|1:a"),
        ("HPERSIST h FIELDS 2 a volatile", "hpersist|8:volatile"),
        ("HGETEX h EX 5 FIELDS 2 z a", "hexpire|1:a"),
        ("HGETEX h PERSIST FIELDS 2 a volatile", "hpersist|8:volatile"),
        ("HSETEX h EX 5 FIELDS 2 a 1 c 2", "hset|1:a,1:c hexpire|1:a,1:c"),
        ("HSETEX h PXAT 1 FIELDS 1 a 1", "hset|1:a hdel|1:a"),
        ("EVAL return{redis.call('HDEL','h','a'),redis.call('HSET','h','c','3')} 0",
         "hdel|1:a hset|1:c"),
        ("DEL h", ""),
    ],
)  # fmt: skip
def test_subkey_notifications_list_fields_changed_by_hash_commands(
    line: str, messages: str
) -> None:
    node = MemoryNode(notify_keyspace_events="AS")
    node.send(("HSET", "h", "a", 1, "volatile", 2), ("HPEXPIRE", "h", 9, "FIELDS", 1, "volatile"))
    client = connect_subscriber(node, "*")
    node.call(*line.split())
    assert b" ".join(message for _, message in take_notifications(client)) == messages.encode()


def test_expired_hash_fields_are_reported_in_one_notification() -> None:
    node = MemoryNode(notify_keyspace_events="hS")
    client = connect_subscriber(node, "*")
    node.send(("HSET", "h", "a", 1, "b", 2, "c", 3), ("HPEXPIRE", "h", 9, "FIELDS", 2, "a", "b"))
    take_notifications(client)
    node.advance(9)
    node.tick()
    assert take_notifications(client) == [(b"__subkeyspace@0__:h", b"hexpired|1:a,1:b")]


def test_transaction_sends_keyspace_notifications_only_at_exec() -> None:
    node = MemoryNode(notify_keyspace_events="KA")
    client = connect_subscriber(node)
    node.send(("SELECT", "3"), ("MULTI",), ("SET", "a", "1"), ("DEL", "a"))
    assert take_notifications(client) == []
    node.call("EXEC")
    assert take_notifications(client) == [
        (b"__keyspace@3__:a", b"set"),
        (b"__keyspace@3__:a", b"del"),
    ]


def test_key_expiry_publishes_expired_event() -> None:
    node = MemoryNode(notify_keyspace_events="Ex")
    client = connect_subscriber(node)
    node.call("SET", "a", "1", "PX", "10")
    node.advance(11)
    node.tick()
    assert take_notifications(client) == [(b"__keyevent@0__:expired", b"a")]


def is_recording_effects(node: MemoryNode) -> bool:
    return node.machine.keyspace.effects.has_consumers


def test_effects_are_recorded_only_while_notifications_are_enabled() -> None:
    node = node_without_effect_recording()
    effects = node.machine.keyspace.effects
    assert not is_recording_effects(node)
    node.call("CONFIG", "SET", "notify-keyspace-events", "KEA")
    assert is_recording_effects(node)
    node.call("CONFIG", "SET", "notify-keyspace-events", "AK")
    assert effects.consumers == [node.machine.parts[KeyspaceNotifications]]
    for flags in ("A", "KSTIV"):
        node.call("CONFIG", "SET", "notify-keyspace-events", flags)
        assert not is_recording_effects(node)
    node.call("CONFIG", "SET", "notify-keyspace-events", "")
    assert not is_recording_effects(node)


def test_subscriber_gets_notification_of_own_write_after_reply() -> None:
    node = MemoryNode(notify_keyspace_events="KA")
    client = node.connect_resp3()
    client.call("PSUBSCRIBE", "*")
    replies = client.send(("SET", "a", "1"))
    assert replies == ["OK", [b"pmessage", b"*", b"__keyspace@0__:a", b"set"]]
