"""Polling for a condition with a timeout. This is the only place where tests sleep."""

import time
from collections.abc import Callable
from typing import Final

import trio
import trio.testing

from clustrio.tools.common.polling import sleep_after_poll

#: Far longer than any operation takes, even on an overloaded machine. Only a failing test waits
#: this long.
GENEROUS_TIMEOUT_S: Final = 120.0
#: The node timeout for tests that don't detect failures. With a short one, a stall on a busy
#: machine makes the nodes reply with CLUSTERDOWN.
LONG_NODE_TIMEOUT_MS: Final = 120_000
_POLL_INTERVAL_S: Final = 0.02


def wait_for(condition: Callable[[], object], poll_s: float = _POLL_INTERVAL_S) -> None:
    """Return as soon as the condition is true; fail if it never is."""
    started_s = time.monotonic()
    while True:
        polled_s = time.monotonic()
        if condition():
            return
        assert polled_s < started_s + GENEROUS_TIMEOUT_S, (
            f"still not true after {GENEROUS_TIMEOUT_S:g} s"
        )
        sleep_after_poll(started_s, polled_s, poll_s)


async def wait_until(condition: Callable[[], bool]) -> None:
    """Poll until `condition` returns true."""
    with trio.fail_after(120):
        while True:
            if condition():
                return
            await trio.sleep(0.01)
