"""No call that begins after `invalidate_tag` has returned gets the old value."""

from collections.abc import Iterable, Mapping

import pytest
import trio
import trio.testing

from clustrio import Cache
from clustrio.tools.cache.storage.store import Store

from .polling import wait_until


@pytest.mark.parametrize("local", [None, "1h"])
@pytest.mark.parametrize("is_batch", [False, True])
async def test_tag_invalidated_between_check_and_store_discards_loaded_value(
    monkeypatch: pytest.MonkeyPatch, local: str | None, is_batch: bool
) -> None:
    has_checked = trio.Event()
    may_fill = trio.Event()
    generations = Store.tag_generations

    async def delayed(store: Store, tags: Iterable[str], began_at: float) -> object:
        found = await generations(store, tags, began_at)
        has_checked.set()
        await may_fill.wait()
        return found

    monkeypatch.setattr(Store, "tag_generations", delayed)
    row = "old"
    async with Cache("memory:", timeout="1m") as cache, trio.open_nursery() as nursery:

        @cache.of("value:{id}", ttl="1h", tags=["all"], local_ttl=local)
        async def value(id: int) -> str:
            return row

        async def values(ids: list[object]) -> Mapping[object, str]:
            return dict.fromkeys(ids, row)

        async def fill_when_joined() -> None:
            await wait_until(lambda: value.stats.waits)
            may_fill.set()

        if is_batch:
            value.load_many(values)
        nursery.start_soon(value, 1)
        await has_checked.wait()
        row = "new"
        await cache.invalidate_tag("all")
        nursery.start_soon(fill_when_joined)
        assert await value.get_many([1, 2]) == {1: "new", 2: "new"}
        assert await value(1) == "new"


async def test_tag_invalidated_right_after_check_prevents_stale_local_copy(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    row = "old"
    generation = Store.tag_generation
    async with Cache("memory:", timeout="1m") as cache:

        @cache.of("value:{id}", ttl="1h", tags=["all"], local_ttl="1h")
        async def value(id: int) -> str:
            return row

        async def overtaken(store: Store, tag: str, *, is_tracked: bool) -> object:
            nonlocal row
            found = await generation(store, tag, is_tracked=is_tracked)
            row = "new"
            await cache.invalidate_tag(tag)
            return found

        await value(1)
        await trio.testing.wait_all_tasks_blocked()
        with monkeypatch.context() as patch:
            patch.setattr(Store, "tag_generation", overtaken)
            assert await value(1) == "old"
        assert await value(1) == "new"
