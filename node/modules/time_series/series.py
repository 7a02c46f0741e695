"""The time series value type."""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator
from math import isnan
from sys import getsizeof
from typing import Final

from ....extension import Error, SavedParts, Value
from ....extension.unstable import size_of
from . import snapshots
from .samples import SeriesData

DUPLICATE_POLICY_LAST: Final = b"last"
#: Object overhead per series and per rule, and the label index's memory use per series and per
#: label that no other series shares.
_SERIES_OVERHEAD_BYTES = 400
_RULE_OVERHEAD_BYTES = 260
_LABEL_INDEX_BYTES_PER_SERIES = 200
_LABEL_INDEX_BYTES_PER_LABEL = 340
_TOO_OLD_ERROR: Final = "TSDB: Timestamp is older than retention"
_DUPLICATE_BLOCKED_ERROR: Final = (
    "TSDB: Error at upsert, update is not supported when DUPLICATE_POLICY is set to BLOCK mode, or "
    "either current or new value is NaN and DUPLICATE_POLICY is MAX/MIN/SUM"
)
#: Combines the old and new values of a duplicate timestamp, by policy.
_DUPLICATE_RESOLVERS: Final[dict[bytes, Callable[[float, float], float]]] = {
    b"last": lambda old, new: new,
    b"first": lambda old, new: old,
    b"min": min,
    b"max": max,
    b"sum": lambda old, new: old + new,
}


class Series(SeriesData, Value, name="TSDB-TYPE", version=snapshots.ENCODING_VERSION):
    """A time series."""

    __slots__ = ()

    # --- writing ---------------------------------------------------------------------------------

    def rename(self, name: bytes) -> None:
        """Record the key's new name."""
        self.key_name = name

    def set_compaction_source(self, source: bytes | None) -> None:
        """Set the source series whose rules may write to this one."""
        self.compaction_source_key = source

    def add_sample(self, time: int, value: float, policy: bytes = b"") -> bool:
        """Add a sample. Return False if it is ignored for being too close to the last one."""
        settings = self.settings
        last = self.last_sample_time
        if settings.retention_ms and last - time > settings.retention_ms:
            raise Error(_TOO_OLD_ERROR)
        policy = policy or settings.duplicate_policy
        if (
            policy == DUPLICATE_POLICY_LAST
            and last >= 0
            and 0 <= time - last <= settings.ignore_max_time_diff_ms
            and abs(value - self.values[-1]) <= settings.ignore_max_value_diff
        ):
            return False
        if time > last:
            self.times.append(time)
            self.values.append(value)
            return True
        index = bisect_left(self.times, time)
        if self.times[index] == time:
            value = _resolve_duplicate(policy, self.values[index], value)
        self.overwrite_sample(time, value)
        return True

    def overwrite_sample(self, time: int, value: float) -> None:
        """Set the value at a timestamp, regardless of the duplicate policy."""
        index = bisect_left(self.times, time)
        if index < len(self.times) and self.times[index] == time:
            self.values[index] = value
        else:
            self.times.insert(index, time)
            self.values.insert(index, value)

    def delete(self, start: int, end: int) -> int:
        """Delete the samples from `start` to `end` and return how many there were."""
        low, high = bisect_left(self.times, start), bisect_right(self.times, end)
        # Samples beyond the retention period are already invisible to clients.
        count = max(high - max(low, self.first_retained_index()), 0)
        del self.times[low:high], self.values[low:high]
        return count

    def trim_to_retention(self) -> None:
        """Free the samples beyond the retention period once enough have accumulated."""
        if not self.settings.retention_ms:
            return
        oldest = self.first_retained_index()
        last = self.last_sample_time
        for rule in self.compaction_rules:
            # Keep the open bucket, which hasn't been written yet, and the sample before it.
            bucket_start = rule.bucket_grid.bucket_start(last)
            oldest = min(oldest, max(bisect_left(self.times, bucket_start) - 1, 0))
        if oldest * 8 > len(self.times):
            del self.times[:oldest], self.values[:oldest]

    # --- the Value interface ----------------------------------------------------------------------

    def save(self) -> Iterator[int | float | bytes]:
        return snapshots.save(self)

    @classmethod
    def load(cls, parts: SavedParts, version: int) -> Series:
        self = cls()
        snapshots.load(self, parts, version)
        return self

    def estimate_bytes(self, samples: int) -> int:
        labels = self.settings.labels
        size = (
            _SERIES_OVERHEAD_BYTES
            + len(self.key_name)
            + getsizeof(self.times)
            + getsizeof(self.values)
        )
        if labels:
            size += (
                _LABEL_INDEX_BYTES_PER_SERIES
                + _LABEL_INDEX_BYTES_PER_LABEL * len(labels)
                + size_of([*labels, *labels.values()])
            )
        return size + sum(
            _RULE_OVERHEAD_BYTES + len(rule.destination_key) for rule in self.compaction_rules
        )


def _resolve_duplicate(policy: bytes, old: float, new: float) -> float:
    merge = _DUPLICATE_RESOLVERS.get(policy)
    if merge is None or (isnan(old) != isnan(new) and policy in (b"min", b"max", b"sum")):
        raise Error(_DUPLICATE_BLOCKED_ERROR)
    if isnan(old) or isnan(new):
        return old if isnan(new) else new
    return merge(old, new)
