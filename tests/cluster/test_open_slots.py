"""A failover during a slot migration preserves the MIGRATING and IMPORTING states, so the migration
can be completed.
"""

from collections.abc import Iterator
from functools import partial

import pytest

from clustrio.tools.common.wire import CallError
from clustrio.tools.dev.bootstrap import (
    running_node_processes,
    wait_for_agreement,
    wait_until_ready,
)
from clustrio.tools.local.node import Node, myself_of
from clustrio.tools.local.views import wait_while_pending

from .test_replicas import out_of_sync_reason

pytestmark = pytest.mark.slow

KEYS = [f"{{b}}{number}" for number in range(40)]


@pytest.fixture
def nodes() -> Iterator[list[Node]]:
    """Three primaries and their replicas."""
    with running_node_processes(clustrio_count=6, replicas=1, timeout_ms=1500) as nodes:
        yield nodes


def migrate_first_half(nodes: list[Node]) -> tuple[int, list[str]]:
    """Migrate half of a slot's keys from the first node to the second. Return the slot and the
    migrated keys.
    """
    source, target = nodes[:2]
    slot = source.call_int("CLUSTER", "KEYSLOT", KEYS[0])
    assert source.serves(slot)
    for key in KEYS:
        source.call("SET", key, key)
    target.call("CLUSTER", "SETSLOT", slot, "IMPORTING", source.node_id)
    source.call("CLUSTER", "SETSLOT", slot, "MIGRATING", target.node_id)
    migrated = KEYS[:20]
    source.call("MIGRATE", "127.0.0.1", target.port, "", 0, 20_000, "KEYS", *migrated)
    return slot, migrated


def has_open_slot(node: Node) -> bool:
    line = myself_of(node)
    return bool(line.migrating or line.importing)


def slot_state_mismatch(node: Node, slot: int, *, target: str = "", source: str = "") -> str:
    """Return an error message unless the node is a primary that migrates the slot to `target` or
    imports it from `source`.
    """
    line = myself_of(node)
    if line.is_replica:
        return "it is a replica"
    has_mark = line.migrating.get(slot, "") == target and line.importing.get(slot, "") == source
    return "" if has_mark else str(line)


def finish_migration(nodes: list[Node], slot: int, source: Node, target: Node) -> None:
    """Migrate the remaining keys, and check that the target has all keys."""
    source.call("MIGRATE", "127.0.0.1", target.port, "", 0, 20_000, "KEYS", *KEYS[20:])
    for node in (target, *nodes):
        if node.role == "primary":
            node.call("CLUSTER", "SETSLOT", slot, "NODE", target.node_id)
    wait_until_ready(nodes)
    assert [target.call("GET", key) for key in KEYS] == [key.encode() for key in KEYS]
    assert not has_open_slot(source)
    assert not has_open_slot(target)


@pytest.mark.parametrize("victim", [0, 1], ids=["source", "target"])
def test_open_slot_migration_survives_failover_of_source_or_target(
    nodes: list[Node], victim: int
) -> None:
    slot, migrated = migrate_first_half(nodes)
    lost = nodes[victim]
    successor = nodes[victim + 3]
    wait_while_pending("in step", partial(out_of_sync_reason, successor, lost), nodes)
    lost.kill()
    living = [node for node in nodes if node is not lost]
    source, target = (successor if node is lost else node for node in nodes[:2])
    wait_while_pending(
        "the source's mark",
        partial(slot_state_mismatch, source, slot, target=target.node_id),
        living,
    )
    wait_while_pending(
        "the target's mark",
        partial(slot_state_mismatch, target, slot, source=source.node_id),
        living,
    )
    wait_until_ready(living)
    with pytest.raises(CallError, match=f"ASK {slot} 127.0.0.1:{target.port}"):
        source.call("GET", migrated[0])
    finish_migration(living, slot, source, target)


def test_setslot_migrating_succeeds_even_if_replica_is_paused(nodes: list[Node]) -> None:
    source, target, _, replica, *_ = nodes
    slot = next(slot for slot in range(16_384) if source.serves(slot))
    # SETSLOT doesn't wait for a replica whose link isn't up yet.
    wait_while_pending("in step", partial(out_of_sync_reason, replica, source), nodes)
    replica.pause()
    try:
        # This returns once the replica has been marked as failed.
        source.call("CLUSTER", "SETSLOT", slot, "MIGRATING", target.node_id)
        assert has_open_slot(source)
    finally:
        replica.resume()
    wait_for_agreement(nodes)


def test_replica_answers_ask_for_already_migrated_key(nodes: list[Node]) -> None:
    source, target, _, replica, *_ = nodes
    slot, migrated = migrate_first_half(nodes)
    wait_while_pending("in step", partial(out_of_sync_reason, replica, source), nodes)
    replica.call("READONLY")
    assert replica.call("GET", KEYS[-1]) == KEYS[-1].encode()
    with pytest.raises(CallError, match=f"ASK {slot} 127.0.0.1:{target.port}"):
        replica.call("GET", migrated[0])
