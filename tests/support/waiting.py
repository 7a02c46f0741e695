"""Waiting for what happens elsewhere: the one place where tests sleep."""

import time
from collections.abc import Callable
from typing import Final

#: Far longer than anything takes, even on a machine with too much to do. Only failures cost time.
PATIENCE_S: Final = 120.0
_POLL_S: Final = 0.02


def wait_for(condition: Callable[[], object], poll_s: float = _POLL_S) -> None:
    """Return as soon as the condition is true; fail if it never is."""
    ends_s = time.monotonic() + PATIENCE_S
    while True:
        looked_s = time.monotonic()
        if condition():
            return
        assert looked_s < ends_s, f"still not true after {PATIENCE_S:g} s"
        # Leave at least half of the time to those who are waited for.
        time.sleep(max(poll_s, time.monotonic() - looked_s))
