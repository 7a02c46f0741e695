"""Pure-Python unions, intersections and differences of sorted sets.

Members of regular sets have a score of 1. Scores are summed in the same order as in Redis, smallest
set first, because the order affects the last digit of the result. A sum that is NaN becomes 0.
"""

from collections.abc import Iterable
from math import isnan
from typing import Final

from ...errors import WRONG_TYPE
from ..call.call import Call
from ..state import EncodingLimits
from .sets import SetValue
from .zsets import ZSetValue

#: How a member's scores are aggregated: sum, minimum, maximum, or the number of sets.
AGGREGATE_SUM: Final = 0
AGGREGATE_MIN: Final = 1
AGGREGATE_MAX: Final = 2
AGGREGATE_COUNT: Final = 3


class ZSetOperation:
    """The input sets of a union, intersection or difference.

    Pass `is_stored` if the result will be stored, to normalize negative zeros as Redis does.
    """

    def __init__(self, values: list[ZSetValue | SetValue], limits: EncodingLimits) -> None:
        self.input_count = len(values)
        self.aggregate = AGGREGATE_SUM
        self._input_sets = values
        self._weights = [1.0] * self.input_count
        self._encoding_limits = limits

    def set_weight(self, index: int, weight: float) -> None:
        """Set the weight of an input. Weights and `aggregate` must be set before the operation."""
        self._weights[index] = weight

    def union(self, is_stored: bool) -> ZSetValue:
        """Return the members that are in any of the sets."""
        scores: dict[bytes, float] = {}
        for index in self._input_indexes_by_size():
            for member, score in self._weighted_scores_of_input(index):
                scores[member] = (
                    self._aggregate_scores(scores[member], score) if member in scores else score
                )
        return self._build_result(scores, is_stored)

    def intersection(self, is_stored: bool) -> ZSetValue:
        """Return the members that are in all of the sets."""
        return self._build_result(self._intersect(0), is_stored)

    def intersection_size(self, limit: int) -> int:
        """Return the size of the intersection, up to `limit` (0 for no limit)."""
        return len(self._intersect(limit))

    def difference(self, is_stored: bool) -> ZSetValue:
        """Return the members of the first set that aren't in any other set."""
        others = self._input_sets[1:]
        scores = {
            member: score
            for member, score in self._weighted_scores_of_input(0)
            if not any(member in other for other in others)
        }
        return self._build_result(scores, is_stored)

    def _intersect(self, limit: int) -> dict[bytes, float]:
        first, *others = self._input_indexes_by_size()
        found: dict[bytes, float] = {}
        for member, score in self._weighted_scores_of_input(first):
            if all(member in self._input_sets[other] for other in others):
                for other in others:
                    score = self._aggregate_scores(score, self._weighted_score(other, member))
                found[member] = score
                if len(found) == limit:
                    break
        return found

    def _input_indexes_by_size(self) -> list[int]:
        return sorted(range(self.input_count), key=lambda index: len(self._input_sets[index]))

    def _weighted_scores_of_input(self, index: int) -> Iterable[tuple[bytes, float]]:
        for member in self._input_sets[index]:
            score = self._weighted_score(index, member)
            yield member, 0.0 if isnan(score) else score

    def _weighted_score(self, index: int, member: bytes) -> float:
        value = self._input_sets[index]
        has_score = isinstance(value, ZSetValue) and self.aggregate != AGGREGATE_COUNT
        return self._weights[index] * (value[member] if has_score else 1.0)  # type: ignore[index]

    def _aggregate_scores(self, score: float, other: float) -> float:
        if self.aggregate == AGGREGATE_MIN:
            return other if other < score else score
        if self.aggregate == AGGREGATE_MAX:
            return other if other > score else score
        return 0.0 if isnan(score + other) else score + other

    def _build_result(self, scores: dict[bytes, float], is_stored: bool) -> ZSetValue:
        result = ZSetValue(scores, self._encoding_limits)
        if is_stored and result.is_compact:
            # In a listpack, Redis stores whole scores as integers, so -0.0 becomes 0.
            positive = {member: score or 0.0 for member, score in scores.items()}
            return ZSetValue(positive, self._encoding_limits)
        return result


def operation_on_key_args(call: Call, first: int, count: int) -> ZSetOperation:
    """Return a `ZSetOperation` of the `count` keys starting at argument `first`."""
    store = call._store
    values = [store.get(key) for key in call.args[first : first + count]]
    if any(value is not None and not isinstance(value, ZSetValue | SetValue) for value in values):
        raise WRONG_TYPE
    return ZSetOperation(
        [ZSetValue() if value is None else value for value in values], store.encoding_limits
    )
