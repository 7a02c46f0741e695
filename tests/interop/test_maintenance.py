"""redis-py's cluster client is notified of slot moves, and finds the new owner without a
redirect.
"""

from collections.abc import Callable

import pytest
from redis.cluster import RedisCluster
from redis.maint_notifications import MaintNotificationsConfig

from clustrio.slots.hashing import key_slot
from clustrio.tools.dev.bootstrap import finish_slot_migration, start_slot_migration
from clustrio.tools.local.node import Node
from clustrio.tools.local.views import wait_while_pending

pytestmark = pytest.mark.slow


def move_by_hand(nodes: list[Node], slot: int) -> None:
    _, target = start_slot_migration(nodes, slot)
    finish_slot_migration(nodes, slot, target)


def move_atomically(nodes: list[Node], slot: int) -> None:
    source = next(node for node in nodes if node.serves(slot))
    target = next(node for node in nodes if node is not source)
    source.call("CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", slot, slot, "NODE", target.node_id)


@pytest.mark.parametrize("move", [move_by_hand, move_atomically])
def test_maintenance_notification_updates_redis_py_slot_cache(
    nodes: list[Node], move: Callable[[list[Node], int], None]
) -> None:
    slot = key_slot(b"wanderer")
    source = next(node for node in nodes if node.serves(slot))
    other = next(f"settled:{n}" for n in range(99) if source.serves(key_slot(b"settled:%d" % n)))
    target = next(node for node in nodes if node is not source)
    with RedisCluster(
        "127.0.0.1",
        source.port,
        protocol=3,
        # With enabled=True, the test fails if a node doesn't support the subcommand.
        maint_notifications_config=MaintNotificationsConfig(enabled=True),
    ) as client:
        client.set(other, "x")

        def known_port() -> int:
            found = client.nodes_manager.slots_cache[slot][0].port
            assert isinstance(found, int)
            return found

        assert known_port() == source.port
        move(nodes, slot)

        def complaint() -> str:
            # Don't access the moved slot, so that the client gets no redirect.
            assert client.get(other) == b"x"
            return "" if known_port() == target.port else "the client knows the old owner"

        wait_while_pending("the news", complaint, nodes)
        assert client.set("wanderer", "there")
        # `move_by_hand` can only move an empty slot.
        assert client.delete("wanderer") == 1
