"""A monotonic clock that includes the time skipped by `Server.advance_clock` in this process.

`clustrio.Cache` uses it to expire local copies, since an invalidation from the server would arrive
too late. The clock is shared by all servers and caches, which is harmless because it's always safe
to expire a local copy early.
"""

import time

_skipped_s = 0.0


def skip_time(seconds: float) -> None:
    global _skipped_s
    _skipped_s += seconds


def monotonic() -> float:
    return time.monotonic() + _skipped_s
