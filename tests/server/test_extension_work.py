"""Tests of how long a node waits for replies from other shards, in simulated time."""

from collections.abc import Sequence
from math import inf
from types import SimpleNamespace
from typing import Any

import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from clustrio.node.runtime.extensions.work import ExtensionJobRunner
from clustrio.slots.address import Address

from ..support.memory_node import MemoryNode


@pytest.mark.parametrize(
    ("work_s", "dies_s", "expected", "waited_s"),
    [
        (9, inf, "done", 9),  # It loads numpy on a busy machine, for example.
        (9, 0, "ERR the node did not reply: it is unreachable", 2),
        (9, 3, "ERR the node did not reply: it is unreachable", 6),
        (inf, inf, "ERR the node did not reply: the request timed out", 60),
    ],
)
def test_extension_waits_for_slow_shard_until_unreachable_or_timed_out(
    work_s: float, dies_s: float, expected: str, waited_s: float
) -> None:
    plane: Any = SimpleNamespace(
        machine=MemoryNode(cluster_node_timeout=500).machine, flush_woken_clients=None
    )
    clock = MockClock()
    is_done = trio.Event()
    address = Address("other", 1)
    replies = dict[Address, Any]()

    async def call(commands: Sequence[Any]) -> list[str]:
        await is_done.wait()
        return ["done"]

    def silence_ms() -> float:
        return 1000 * (clock.current_time() - dies_s)

    async def ask() -> None:
        link: Any = SimpleNamespace(call=call)
        work = ExtensionJobRunner(plane, lambda: None)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(work._query_primary, address, link, silence_ms, [], replies)
            await wait_all_tasks_blocked()
            while not replies:
                clock.jump(1)
                if clock.current_time() == work_s:
                    is_done.set()
                await wait_all_tasks_blocked()

    trio.run(ask, clock=clock)
    assert (str(replies[address]), clock.current_time()) == (expected, waited_s)
