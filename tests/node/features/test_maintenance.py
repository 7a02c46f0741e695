"""CLIENT MAINT_NOTIFICATIONS: subscribed clients are notified of slot migrations, both manual and
atomic.
"""

from clustrio.gossip.model import commands as ask
from clustrio.node.features.maintenance import MaintenanceNotifier, format_slots

from ...support.memory_node import Failure, MemoryClient, MemoryNode
from ...support.migration_pair import MigrationPair

_ENABLE_NOTIFICATIONS = (
    "CLIENT",
    "MAINT_NOTIFICATIONS",
    "ON",
    "moving-endpoint-type",
    "internal-ip",
)


def connect_subscribed_client(node: MemoryNode) -> MemoryClient:
    client = node.connect_resp3()
    assert client.call(*_ENABLE_NOTIFICATIONS) == "OK"
    return client


def advance_time(node: MemoryNode, milliseconds: int) -> None:
    node.advance(milliseconds)
    node.machine.clock.monotonic_ms += milliseconds
    node.tick()


def take_notifications(client: MemoryClient) -> list[list[object]]:
    """Return the notifications that a client received, without their sequence numbers."""
    return [[message[0], *message[2:]] for message in client.take_pushed()]


def test_maint_notifications_are_sent_only_while_enabled(node: MemoryNode) -> None:
    client = node.connect_resp3()
    assert node.call(*_ENABLE_NOTIFICATIONS).startswith("ERR")  # RESP2 has no pushes.
    maintenance = node.machine.parts[MaintenanceNotifier]
    maintenance.announce_migrating([1])
    assert client.take_pushed() == []
    assert client.call(*_ENABLE_NOTIFICATIONS) == "OK"
    assert not client.session.features
    maintenance.announce_migrating([7, 5, 8, 9])
    assert take_notifications(client) == [[b"SMIGRATING", b"5,7-9"]]
    assert client.call("CLIENT", "MAINT_NOTIFICATIONS", "OFF") == "OK"
    advance_time(node, 5000)
    maintenance.announce_migrating([1])
    assert client.take_pushed() == []


def test_client_maint_notifications_rejects_invalid_arguments(node: MemoryNode) -> None:
    node.call("HELLO", "3")
    for args in (("MAYBE",), ("ON", "x", "y"), ("ON", "moving-endpoint-type", "nowhere")):
        assert isinstance(node.call("CLIENT", "MAINT_NOTIFICATIONS", *args), Failure)


def test_maint_notification_ids_increase_and_differ_between_nodes() -> None:
    # A client treats messages with the same sequence number as duplicates, even if they come from
    # different nodes.
    pair = MigrationPair()
    numbers = []
    for node in (pair.a, pair.b):
        client = connect_subscribed_client(node)
        for slot in (1, 2, 3):
            node.machine.parts[MaintenanceNotifier].announce_migrating([slot])
            advance_time(node, 5000)
        numbers += [message[1] for message in client.take_pushed()]
    assert len(set(numbers)) == 6
    assert all(0 < number < 2**53 for number in numbers)
    assert numbers[:3] == list(range(numbers[0], numbers[0] + 3))


def test_manual_setslot_migration_sends_smigrating_and_smigrated() -> None:
    pair = MigrationPair()
    client = connect_subscribed_client(pair.a)
    assert pair.a.call("CLUSTER", "SETSLOT", 7, "MIGRATING", pair.b.id) == "OK"
    assert take_notifications(client) == [[b"SMIGRATING", b"7"]]
    assert pair.a.call("CLUSTER", "SETSLOT", 7, "NODE", pair.b.id) == "OK"
    assert take_notifications(client) == [[b"SMIGRATED", [[b":6379", b"127.0.0.1:7000", b"7"]]]]


def test_many_single_slot_migrations_are_batched_into_one_notification() -> None:
    # Each notification makes clients refresh their slot map, so thousands of moves must not cause
    # one each.
    pair = MigrationPair()
    client = connect_subscribed_client(pair.a)
    for slot in range(100):
        assert pair.a.call("CLUSTER", "SETSLOT", slot, "MIGRATING", pair.b.id) == "OK"
        assert pair.a.call("CLUSTER", "SETSLOT", slot, "NODE", pair.b.id) == "OK"
    first = take_notifications(client)
    assert [message[0] for message in first] == [b"SMIGRATING", b"SMIGRATED"]
    advance_time(pair.a, 500)
    assert take_notifications(client) == []
    advance_time(pair.a, 600)
    # Slots that have already migrated in the meantime aren't announced with SMIGRATING.
    assert take_notifications(client) == [[b"SMIGRATED", [[b":6379", b"127.0.0.1:7000", b"1-99"]]]]
    advance_time(pair.a, 5000)
    assert take_notifications(client) == []


def test_atomic_slot_migration_notifies_at_start_and_end() -> None:
    pair = MigrationPair()
    client = connect_subscribed_client(pair.a)
    elsewhere = connect_subscribed_client(pair.b)
    pair.begin(0, 99)
    assert take_notifications(client) == [[b"SMIGRATING", b"0-99"]]
    pair.send_all_chunks()
    pair.hand_over()
    assert take_notifications(client) == [[b"SMIGRATED", [[b":6379", b"127.0.0.1:7000", b"0-99"]]]]
    assert take_notifications(elsewhere) == []


def test_smigrated_uses_same_addresses_as_redirects() -> None:
    pair = MigrationPair()
    plain = connect_subscribed_client(pair.a)
    encrypted = connect_subscribed_client(pair.a)
    encrypted.session.uses_tls = True
    settings = (
        "cluster-announce-hostname",
        "a.test",
        "cluster-preferred-endpoint-type",
        "hostname",
    )
    assert pair.a.call("CONFIG", "SET", *settings, "cluster-announce-tls-port", 6479) == "OK"
    pair.a.cluster.core.state.nodes[pair.b.id].hostname = "b.test"
    assert pair.a.call("CLUSTER", "SETSLOT", 7, "NODE", pair.b.id) == "OK"
    assert take_notifications(plain) == [[b"SMIGRATED", [[b"a.test:6379", b"b.test:7000", b"7"]]]]
    assert take_notifications(encrypted) == [
        [b"SMIGRATED", [[b"a.test:6479", b"b.test:7000", b"7"]]]
    ]


def test_imported_or_unassigned_slots_send_no_maint_notification() -> None:
    pair = MigrationPair()
    client = connect_subscribed_client(pair.a)
    pair.a.cluster.run_command(ask.DelSlots((5,)))
    pair.a.call("CLUSTER", "SETSLOT", 9000, "IMPORTING", pair.b.id)
    pair.a.send(("CLUSTER", "SETSLOT", 9000, "NODE", pair.a.id))
    pair.exchange_packets()
    assert pair.a.take_pushed() == ["OK"]
    advance_time(pair.a, 5000)
    assert take_notifications(client) == []


def test_slots_text_formats_slots_as_sorted_ranges() -> None:
    assert format_slots([]) == b""
    assert format_slots([3, 1, 2, 16383, 0, 9]) == b"0-3,9,16383"
