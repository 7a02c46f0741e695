"""The miss-ratio curve: how often reads would miss with less or more memory.

`core/store/reuse.py` estimates the misses of LRU from a sample of the keys. They are divided by the
true number of reads, so it doesn't matter whether the hottest keys are in the sample. The curve is
then scaled to the misses that the node really has, whatever its policy is.
"""

from collections.abc import Sequence
from typing import Final

from attrs import frozen

from ..core import ReuseSample
from ..dispatch.kernel import Kernel

#: The sizes of the curve, as multiples of the memory.
MULTIPLES: Final = (0.25, 0.5, 1, 2, 4)
_HALF_LIFE_MS: Final = 3_600_000
_SAMPLED_READS_MIN: Final = 1000
#: Without a limit, little data is sampled as if it were this much: following each key costs time.
_UNLIMITED_MIN_BYTES: Final = 32 << 20


@frozen
class Curve:
    """The share of the reads that miss."""

    #: At each of `MULTIPLES`.
    ratios: Sequence[float]
    #: With LRU, at the present size.
    lru: float
    #: What the multiple 1 stands for: `maxmemory`, or else the data.
    memory_bytes: int
    #: The reads behind these figures; older ones count less.
    reads: int


class MissRatio:
    """Keeps the sample at the right size, and adds up what it finds."""

    def __init__(self, kernel: Kernel) -> None:
        self._kernel = kernel
        self._sample: ReuseSample | None = None
        self._counted = (0, 0)
        self.reset_counts()

    def configure(self) -> None:
        """Apply `miss-ratio-curve`, and forget what was found with another limit or policy."""
        is_on = self._kernel.config.miss_ratio_curve
        self._sample = (self._sample or ReuseSample()) if is_on else None
        self._kernel.keyspace.report_to(self._sample)
        self.reset_counts()

    def reset_counts(self) -> None:
        """Begin to count again; the order of the sampled keys stays."""
        self._reads = self._misses = 0.0
        self._lru_misses = [0.0] * len(MULTIPLES)
        self._counted, self._counted_ms = self._lookups(), self._kernel.clock.monotonic_ms
        if self._sample is not None:
            self._sample.take_misses()
            self._sample.reads = 0

    def _lookups(self) -> tuple[int, int]:
        databases = self._kernel.keyspace.existing()
        return sum(each.hits for each in databases), sum(each.misses for each in databases)

    def on_tick(self) -> None:
        """Count the reads since the last tick, and follow the size of the data."""
        keyspace, sample = self._kernel.keyspace, self._sample
        if sample is None:
            return
        if not sample.threshold:
            self._counted = self._lookups()
        elif (counted := self._lookups()) != self._counted:
            now_ms = self._kernel.clock.monotonic_ms
            kept = 0.5 ** ((now_ms - self._counted_ms) / _HALF_LIFE_MS)
            self._reads = kept * self._reads + sum(counted) - sum(self._counted)
            self._misses = kept * self._misses + counted[1] - self._counted[1]
            pairs = zip(self._lru_misses, sample.take_misses(), strict=True)
            self._lru_misses = [kept * old + new for old, new in pairs]
            self._counted, self._counted_ms = counted, now_ms
        budget = keyspace.budget
        if budget.used_bytes > keyspace.metadata_bytes and (count := keyspace.key_count()):
            data_bytes = budget.used_bytes - keyspace.metadata_bytes
            if budget.is_limited:
                room_bytes = span_bytes = max(
                    data_bytes, budget.limit_bytes - keyspace.metadata_bytes
                )
            else:
                room_bytes, span_bytes = data_bytes, max(data_bytes, _UNLIMITED_MIN_BYTES)
            sample.fit(room_bytes, data_bytes / count, MULTIPLES[-1] * span_bytes)

    def curve(self) -> Curve | None:
        """None as long as too few reads were sampled."""
        self.on_tick()
        if self._sample is None or self._sample.reads < _SAMPLED_READS_MIN or self._reads < 1:
            return None
        lru = [min(1.0, misses / self._reads) for misses in self._lru_misses]
        real, lru_now = self._misses / self._reads, lru[MULTIPLES.index(1)]
        ratios = [min(1.0, each * real / lru_now) if lru_now else max(each, real) for each in lru]
        if real > lru_now > lru[-1]:
            # A policy that is worse than exact LRU loses nothing once the keys fit.
            worse = (real - lru[-1]) / (lru_now - lru[-1])
            ratios = [
                min(each, lru[-1] + (exact - lru[-1]) * worse) if exact <= lru_now else each
                for each, exact in zip(ratios, lru, strict=True)
            ]
        memory_bytes = self._kernel.config.maxmemory or self._kernel.keyspace.budget.used_bytes
        return Curve(ratios, lru_now, memory_bytes, round(self._reads))
