"""The miss-ratio curve of a cluster, from the INFO of its primaries."""

import math
from collections.abc import Iterable, Mapping, Sequence
from itertools import pairwise

from attrs import frozen


@frozen
class MissRatios:
    """The share of the reads that miss, by the memory of all primaries together."""

    #: Pairs of a multiple of `memory_bytes` and a ratio, from the smallest multiple on.
    points: Sequence[tuple[float, float]]
    memory_bytes: int
    #: With LRU, at the present size.
    lru: float
    reads: int

    @property
    def now(self) -> float:
        """At the present size."""
        return dict(self.points)[1]

    def multiple_for(self, miss_ratio: float) -> float | None:
        """The least multiple with at most these misses; None if it is beyond the curve.

        Between two points, each doubling is taken to bring the same. Below the first point, nothing
        is known, so that is the least result.
        """
        if self.points[0][1] <= miss_ratio:
            return self.points[0][0]
        for (smaller, more), (larger, fewer) in pairwise(self.points):
            if fewer <= miss_ratio:
                return float(smaller * (larger / smaller) ** ((more - miss_ratio) / (more - fewer)))
        return None


def maybe_curve(info: Mapping[str, str]) -> MissRatios | None:
    """The curve in the fields of INFO stats; None if there is none, or it makes no sense."""
    try:
        pairs = (each.split("=") for each in info["miss_ratio_curve"].split(","))
        points = sorted((float(multiple), float(ratio)) for multiple, ratio in pairs)
        curve = MissRatios(
            points,
            int(info["miss_ratio_memory"]),
            float(info["miss_ratio_lru"]),
            int(info["miss_ratio_reads"]),
        )
    except (KeyError, ValueError):
        return None
    is_sane = all(0 < multiple < math.inf and 0 <= ratio <= 1 for multiple, ratio in points)
    return curve if is_sane and 1 in dict(points) and curve.reads > 0 else None


def combined(curves: Iterable[MissRatios]) -> MissRatios | None:
    """The curve of several primaries, if all of them get the same multiple of their memory."""
    curves = list(curves)
    if not curves:
        return None
    reads = sum(each.reads for each in curves)
    shared = set.intersection(*({multiple for multiple, _ in each.points} for each in curves))
    points = [
        (multiple, sum(dict(each.points)[multiple] * each.reads for each in curves) / reads)
        for multiple in sorted(shared)
    ]
    lru = sum(each.lru * each.reads for each in curves) / reads
    return MissRatios(points, sum(each.memory_bytes for each in curves), lru, reads)
