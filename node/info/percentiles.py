"""Computes latency percentiles from the histogram of a command.

Bucket `i` counts the calls that took from 2**(i-1) up to, but not including, 2**i microseconds.
"""

from collections.abc import Sequence
from math import ceil


def percentile_us(histogram: Sequence[int], percentile: float) -> float:
    """Return the latency at a percentile, interpolated within its bucket."""
    total = sum(histogram)
    if not total:
        return 0.0
    rank = max(1, ceil(total * percentile / 100))
    cumulative_count = 0
    for bucket, count in enumerate(histogram):
        if count and cumulative_count + count >= rank:
            low = (1 << bucket) >> 1
            return low + ((1 << bucket) - low) * (rank - cumulative_count) / count
        cumulative_count += count
    raise AssertionError("a rank beyond the last call")


def cumulative_histogram(histogram: Sequence[int]) -> list[tuple[int, int]]:
    """Return (upper bound in microseconds, cumulative count) for each non-empty bucket."""
    steps: list[tuple[int, int]] = []
    cumulative_count = 0
    for bucket, count in enumerate(histogram):
        if count:
            cumulative_count += count
            steps.append((1 << bucket, cumulative_count))
    return steps
