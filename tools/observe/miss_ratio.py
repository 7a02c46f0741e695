"""Compute a cluster's miss ratio curve from the INFO of its primaries."""

import math
from collections.abc import Iterable, Mapping, Sequence
from itertools import pairwise

from attrs import frozen


@frozen
class MissRatioCurve:
    """The fraction of reads that miss, as a function of the total memory of all primaries."""

    #: Pairs of (multiple of `memory_bytes`, miss ratio), in ascending order of the multiple.
    points: Sequence[tuple[float, float]]
    memory_bytes: int
    #: The miss ratio that LRU would have at the current memory size.
    lru_miss_ratio: float
    read_count: int

    @property
    def current_miss_ratio(self) -> float:
        """The miss ratio at the current memory size."""
        return dict(self.points)[1]

    def memory_multiple_for(self, miss_ratio: float) -> float | None:
        """Return the smallest memory multiple that achieves `miss_ratio`, or None if none does.

        Values between two points are interpolated logarithmically, assuming that each doubling of
        memory has the same effect. The result is never smaller than the first point, since there is
        no data below it.
        """
        if self.points[0][1] <= miss_ratio:
            return self.points[0][0]
        for (smaller, more), (larger, fewer) in pairwise(self.points):
            if fewer <= miss_ratio:
                return float(smaller * (larger / smaller) ** ((more - miss_ratio) / (more - fewer)))
        return None


def parse_curve(info: Mapping[str, str]) -> MissRatioCurve | None:
    """Parse the curve from the INFO stats fields. Return None if it is missing or invalid."""
    try:
        pairs = (each.split("=") for each in info["miss_ratio_curve"].split(","))
        points = sorted((float(multiple), float(ratio)) for multiple, ratio in pairs)
        curve = MissRatioCurve(
            points,
            int(info["miss_ratio_memory"]),
            float(info["miss_ratio_lru"]),
            int(info["miss_ratio_reads"]),
        )
    except KeyError, ValueError:
        return None
    is_sane = all(0 < multiple < math.inf and 0 <= ratio <= 1 for multiple, ratio in points)
    return curve if is_sane and 1 in dict(points) and curve.read_count > 0 else None


def combine_curves(curves: Iterable[MissRatioCurve]) -> MissRatioCurve | None:
    """Combine the curves of several primaries, assuming that their memory is scaled equally."""
    curves = list(curves)
    if not curves:
        return None
    reads = sum(each.read_count for each in curves)
    shared = set.intersection(*({multiple for multiple, _ in each.points} for each in curves))
    points = [
        (multiple, sum(dict(each.points)[multiple] * each.read_count for each in curves) / reads)
        for multiple in sorted(shared)
    ]
    lru = sum(each.lru_miss_ratio * each.read_count for each in curves) / reads
    return MissRatioCurve(points, sum(each.memory_bytes for each in curves), lru, reads)
