"""The cache of connections that MIGRATE keeps."""

import math
from typing import Any

import trio
import trio.testing

from clustrio.node.runtime.migration.key_transfer import KeySender, _Connection
from clustrio.slots.address import Address

from ...support.memory_node import MemoryNode


async def test_migrate_connection_cache_can_be_cleared_while_connection_closes(
    autojump_clock: trio.testing.MockClock,
) -> None:
    plane: Any = None
    sender = KeySender(MemoryNode().machine, plane, lambda: None)
    stream, _ = trio.testing.memory_stream_pair()
    closed = trio.Event()

    def on_close() -> None:
        sender._cached_connections.clear()
        closed.set()

    stream.send_stream.close_hook = on_close
    unused = _Connection(stream)
    unused.last_used_s = -math.inf
    sender._cached_connections[Address("target", 6379)] = [unused]
    async with trio.open_nursery() as nursery:
        nursery.start_soon(sender.run)
        await closed.wait()
        await trio.testing.wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
    assert sender.count_connections() == 0
