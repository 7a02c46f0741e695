"""Tests that concurrent loads are combined into one batch."""

from collections.abc import Mapping
from typing import cast

import trio
import trio.testing

from clustrio import ABSENT
from clustrio.tools.cache.storage.batches import LoadBatcher


async def test_concurrent_cache_loads_are_combined_into_one_batch() -> None:
    requested_batches: list[list[object]] = []
    started = trio.Event()
    may_finish = trio.Event()

    async def load(ids: list[object]) -> Mapping[object, object]:
        requested_batches.append(list(ids))
        started.set()
        await may_finish.wait()
        return {id: f"row {id}" for id in ids if id != 3}

    batches = LoadBatcher(load)
    found: dict[int, object] = {}

    async def ask(id: int) -> None:
        found[id] = await batches.load(id)

    async with trio.open_nursery() as nursery:
        for id in (1, 2, 3):
            nursery.start_soon(ask, id)
        await started.wait()
        # The first batch is in flight, so this load starts a second batch.
        nursery.start_soon(ask, 4)
        may_finish.set()
    assert [sorted(map(str, ids)) for ids in requested_batches] == [["1", "2", "3"], ["4"]]
    assert found == {1: "row 1", 2: "row 2", 3: ABSENT, 4: "row 4"}


async def test_another_caller_loads_the_batch_if_its_first_caller_is_cancelled(
    autojump_clock: trio.testing.MockClock,
) -> None:
    started = trio.Event()

    async def load(ids: list[object]) -> Mapping[object, object]:
        started.set()
        if 1 in ids:
            await trio.sleep_forever()
        return dict.fromkeys(ids, "row")

    batches = LoadBatcher(load)
    leaving = trio.CancelScope()

    async def leave() -> None:
        with leaving:
            await batches.load(1)

    async def stay() -> None:
        assert await batches.load(2) == "row"

    async with trio.open_nursery() as nursery:
        nursery.start_soon(leave)
        await trio.testing.wait_all_tasks_blocked()
        nursery.start_soon(stay)
        await started.wait()
        leaving.cancel()


async def test_batch_load_waits_for_pending_cache_lookups(
    autojump_clock: trio.testing.MockClock,
) -> None:
    requested_batches: list[list[object]] = []

    async def load(ids: list[object]) -> Mapping[object, object]:
        requested_batches.append(sorted(ids, key=str))
        return dict.fromkeys(ids, "row")

    batches = LoadBatcher(load)

    async def find(id: object) -> object:
        # Simulate the latency of a cache lookup. Only the last ID is a hit.
        await trio.sleep_until(trio.current_time() + 0.02 * cast("int", id))
        return await batches.load(id) if id != 4 else "row"

    async with trio.open_nursery() as nursery:
        for id in range(5):
            nursery.start_soon(batches.look_up_while_batch_waits, id, find)
    assert requested_batches == [[0, 1, 2, 3]]
