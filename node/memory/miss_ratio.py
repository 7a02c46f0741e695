"""The miss-ratio curve: how often reads would miss with less or more memory.

`core/store/reuse.py` estimates the number of LRU misses from a sample of the keys. The estimate is
divided by the actual number of reads, so it doesn't matter whether the sample includes the hottest
keys. The curve is then scaled to the node's actual misses, regardless of its eviction policy.
"""

from collections.abc import Sequence
from typing import Final

from attrs import frozen

from ..core import ReuseSample
from ..dispatch.context import NodeContext

#: The points on the curve, as multiples of the current memory size.
MEMORY_SIZE_MULTIPLES: Final = (0.25, 0.5, 1, 2, 4)
_READ_WEIGHT_HALF_LIFE_MS: Final = 3_600_000
_SAMPLED_READS_MIN: Final = 1000
#: Without a limit, small datasets are sampled as if they had this size, because tracking every key
#: is expensive.
_MIN_ASSUMED_DATASET_BYTES: Final = 32 << 20


@frozen
class MissRatioCurve:
    """Estimated miss ratios for several memory sizes."""

    #: The miss ratio at each of `MEMORY_SIZE_MULTIPLES`.
    miss_ratios_by_size: Sequence[float]
    #: The miss ratio of LRU at the current size.
    lru_miss_ratio: float
    #: The size that `MEMORY_SIZE_MULTIPLES` refers to: `maxmemory` if set, otherwise the size of
    #: the data.
    current_size_bytes: int
    #: The number of reads that the curve is based on, with older reads weighted less.
    weighted_read_count: int


class MissRatioEstimator:
    """Maintains the size of the key sample and accumulates its results."""

    def __init__(self, context: NodeContext) -> None:
        self._context = context
        self._reuse_sample: ReuseSample | None = None
        self._last_hits_and_misses = (0, 0)
        self.reset_counts()

    def configure(self) -> None:
        """Apply `miss-ratio-curve`, and discard results from a previous limit or policy."""
        is_on = self._context.config.miss_ratio_curve
        self._reuse_sample = (self._reuse_sample or ReuseSample()) if is_on else None
        self._context.keyspace.set_reuse_sample(self._reuse_sample)
        self.reset_counts()

    def reset_counts(self) -> None:
        """Reset the counters, but keep the recency order of the sampled keys."""
        self._reads = 0.0
        self._misses = 0.0
        self._lru_misses = [0.0] * len(MEMORY_SIZE_MULTIPLES)
        self._last_hits_and_misses = self._hits_and_misses()
        self._last_counted_ms = self._context.clock.monotonic_ms
        if self._reuse_sample is not None:
            self._reuse_sample.take_misses()
            self._reuse_sample.reads = 0

    def _hits_and_misses(self) -> tuple[int, int]:
        databases = self._context.keyspace.existing_databases()
        return sum(each.hits for each in databases), sum(each.misses for each in databases)

    def check(self) -> None:
        """Count the reads since the last check, and adapt the sample to the size of the data."""
        keyspace = self._context.keyspace
        sample = self._reuse_sample
        if sample is None:
            return
        if not sample.sampling_hash_threshold:
            self._last_hits_and_misses = self._hits_and_misses()
        elif (counted := self._hits_and_misses()) != self._last_hits_and_misses:
            now_ms = self._context.clock.monotonic_ms
            decay = 0.5 ** ((now_ms - self._last_counted_ms) / _READ_WEIGHT_HALF_LIFE_MS)
            self._reads = decay * self._reads + sum(counted) - sum(self._last_hits_and_misses)
            self._misses = decay * self._misses + counted[1] - self._last_hits_and_misses[1]
            pairs = zip(self._lru_misses, sample.take_misses(), strict=True)
            self._lru_misses = [decay * old + new for old, new in pairs]
            self._last_hits_and_misses = counted
            self._last_counted_ms = now_ms
        budget = keyspace.budget
        if budget.used_bytes > keyspace.extension_metadata_bytes and (
            count := keyspace.key_count()
        ):
            data_bytes = budget.used_bytes - keyspace.extension_metadata_bytes
            if budget.is_limited:
                capacity_bytes = max(
                    data_bytes, budget.limit_bytes - keyspace.extension_metadata_bytes
                )
                span_bytes = capacity_bytes
            else:
                capacity_bytes = data_bytes
                span_bytes = max(data_bytes, _MIN_ASSUMED_DATASET_BYTES)
            sample.fit_sampling_rate(
                capacity_bytes, data_bytes / count, MEMORY_SIZE_MULTIPLES[-1] * span_bytes
            )

    def curve(self) -> MissRatioCurve | None:
        """Return the current curve, or None if too few reads have been sampled."""
        self.check()
        if (
            self._reuse_sample is None
            or self._reuse_sample.reads < _SAMPLED_READS_MIN
            or self._reads < 1
        ):
            return None
        lru = [min(1.0, misses / self._reads) for misses in self._lru_misses]
        real = self._misses / self._reads
        lru_now = lru[MEMORY_SIZE_MULTIPLES.index(1)]
        ratios = [min(1.0, each * real / lru_now) if lru_now else max(each, real) for each in lru]
        if real > lru_now > lru[-1]:
            # A policy that is worse than exact LRU has no extra misses once all keys fit.
            worse = (real - lru[-1]) / (lru_now - lru[-1])
            ratios = [
                min(each, lru[-1] + (exact - lru[-1]) * worse) if exact <= lru_now else each
                for each, exact in zip(ratios, lru, strict=True)
            ]
        memory_bytes = self._context.config.maxmemory or self._context.keyspace.budget.used_bytes
        return MissRatioCurve(ratios, lru_now, memory_bytes, round(self._reads))
