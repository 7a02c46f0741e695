"""The time that has been skipped by `Server.advance_clock` in this process.

`clustrio.Cache` uses it to expire local copies, since an invalidation from the server would arrive
too late. The total is shared by all servers and caches, which is harmless because it's always safe
to expire a local copy early.
"""

skipped_s = 0.0


def skip_time(seconds: float) -> None:
    global skipped_s
    skipped_s += seconds
