"""Locks on the majority of independent servers."""

from contextlib import AsyncExitStack, ExitStack

import pytest
import trio

from clustrio import Cache
from clustrio.tools.cache.errors import LockLostError, LockTimeoutError
from clustrio.tools.cache.redlock import redlock

from ...support.servers import start_clustrio

pytestmark = pytest.mark.slow


async def test_redlock_is_exclusive_with_majority_and_is_lost_without_it() -> None:
    with ExitStack() as stack:
        servers = [stack.enter_context(start_clustrio()) for _ in range(3)]
        async with AsyncExitStack() as opened:

            async def open_all() -> list[Cache]:
                urls = [f"redis://127.0.0.1:{server.port}" for server in servers]
                return [await opened.enter_async_context(Cache(url)) for url in urls]

            ours, theirs = await open_all(), await open_all()
            holders = 0
            peak = 0

            async def work(caches: list[Cache]) -> None:
                nonlocal holders, peak
                async with redlock(caches, "job", lease="10s"):
                    holders += 1
                    peak = max(peak, holders)
                    await trio.lowlevel.checkpoint()
                    holders -= 1

            servers[0].stop()
            with trio.fail_after(100):
                async with trio.open_nursery() as nursery:
                    for caches in (ours, theirs, ours):
                        nursery.start_soon(work, caches)
            assert peak == 1
            async with redlock(ours, "job"):
                with pytest.raises(LockTimeoutError):
                    await redlock(theirs, "job", wait="10ms").__aenter__()

            async def lose() -> None:
                async with redlock(ours, "job", lease="2s"):
                    servers[1].stop()
                    await trio.sleep_forever()

            with pytest.raises(LockLostError, match="majority"):
                await lose()
