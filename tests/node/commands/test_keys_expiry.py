"""Tests for key expiration on replicas, and for extreme expiration times."""

import pytest

from ...support.memory_node import START_MS, MemoryNode


@pytest.fixture
def node() -> MemoryNode:
    node = MemoryNode()
    node.call("SET", "k", "v")
    node.take_batches()
    return node


def test_replica_hides_expired_key_without_deleting_it(node: MemoryNode) -> None:
    node.machine.keyspace.set_is_replica(True)
    db = node.session.db
    assert node.call("PEXPIREAT", "k", START_MS - 5) == 1
    assert db.get_even_if_expired(b"k") == b"v"
    assert db.expiry(b"k") == START_MS - 5
    assert node.call("GET", "k") is None
    assert node.take_propagated() == [[b"PEXPIREAT", b"k", b"%d" % (START_MS - 5)]]


def test_writable_replica_actively_expires_only_locally_written_keys(node: MemoryNode) -> None:
    node.call("PEXPIRE", "k", 10)
    node.machine.keyspace.set_is_replica(True)
    node.call("SET", "mine", "v", "PX", 10)
    node.call("SET", "later", "v", "PX", 1000)
    node.take_propagated()
    node.advance(11)
    node.tick()
    assert node.take_propagated() == [[b"DEL", b"mine"]]
    assert node.call("DBSIZE") == 2
    # A new value doesn't inherit the TTL of the expired one.
    assert node.call("INCR", "k") == 1
    assert node.call("TTL", "k") == -1


@pytest.mark.parametrize(
    ("milliseconds", "seconds"),
    [
        (9_223_372_036_854_775_499, 9_223_372_036_854_775),
        (9_223_372_036_854_775_500, 9_223_372_036_854_776),
        (2**63 - 1, 9_223_372_036_854_776),
    ],
)
def test_expiretime_rounds_maximum_timestamps_without_overflow(
    node: MemoryNode, milliseconds: int, seconds: int
) -> None:
    assert node.call("PEXPIREAT", "k", milliseconds) == 1
    assert node.call("PEXPIRETIME", "k") == milliseconds
    assert node.call("EXPIRETIME", "k") == seconds
