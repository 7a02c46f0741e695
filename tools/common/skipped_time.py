"""A monotonic clock that includes the time that `Server.advance` has skipped in this process.

The local copies of `clustrio.Cache` use it, because no server can tell them in time that they have
aged. It is shared by all servers and caches, which is harmless: a copy may always end early.
"""

import time

_skipped_s = 0.0


def skip(seconds: float) -> None:
    global _skipped_s
    _skipped_s += seconds


def monotonic() -> float:
    return time.monotonic() + _skipped_s
