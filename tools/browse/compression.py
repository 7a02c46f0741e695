"""Report how much memory value compression saves, or estimate how much it would save.

The estimate reads some of the values in the memory sample, and trains a dictionary as a node would.
It measures the dictionary on other values, because it contains parts of its training values. Only
sizes leave this module: the values and the dictionary are discarded.
"""

import random
import threading
import time
from collections import Counter, defaultdict, deque
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final

from attrs import define, field, frozen

from ...node.core.state import KEY_OVERHEAD_BYTES, TTL_OVERHEAD_BYTES
from ...node.core.store.dictionaries import (
    COMPRESSIBLE_MIN_BYTES,
    HEADER_BYTES,
    Dictionary,
    MissingLibraryError,
    is_compression_worthwhile,
    load_zstd,
    train,
)
from ..admin.failures import AdminError
from ..admin.load_samples import NodeInfoSample
from ..admin.screen import Json
from .keys import BATCH_KEYS, HOT_KEY_SAMPLING_DECOY_COMMAND, KEYS_EXAMINED_PER_REQUEST, KeyMetadata
from .memory import MemorySample, WeightedKey
from .nodes import Node, run_on_each_node
from .packed_forms import encode_inline, may_be_inline, value_read_command

#: Reading stops after this many bytes. Two thirds, as much as a node samples, are for training.
READ_BUDGET_BYTES: Final = 3 << 20
#: Every third value is held out from training, and used to measure the dictionary.
_HOLDOUT_SAMPLE_STRIDE: Final = 3
_BATCH_BYTES: Final = 256 * 1024
#: The header of an entry, and the multiple to which the allocator rounds its size.
_ENTRY_HEADER_BYTES: Final = 8
_ALLOCATION_ALIGNMENT_BYTES: Final = 16
#: The parts into which the memory without compression is divided.
MEMORY_CATEGORIES: Final = (
    "saved",
    "compressed",
    "keys",
    "too_short",
    "incompressible",
    "not_inline",
)


def actual_compression_saving(samples: Sequence[NodeInfoSample]) -> dict[str, Json] | None:
    """Sum up the primaries' INFO. Return None if they don't support compression."""
    if not any("compression_enabled" in each.info for each in samples):
        return None

    def total(name: str) -> int:
        return sum(each.info_int(name) for each in samples)

    saved_bytes = total("compression_saved_bytes")
    data_bytes = total("used_memory_dataset")
    return {
        "is_enabled": total("compression_enabled") > 0,
        "values": total("compression_values"),
        "bytes": data_bytes,
        "saved_bytes": saved_bytes,
        "ratio": round(1 + saved_bytes / max(1, data_bytes), 2),
    }


@frozen
class _SampledValue:
    """A sampled value. `inline_encoded_value` is None if it is too large to be stored inline."""

    key: WeightedKey
    inline_encoded_value: bytes | None


class CompressionEstimate:
    """One estimate, which only makes progress during calls to `continue_estimate`.

    It first completes the memory sample, then reads values, and finally computes the result.
    """

    def __init__(self, sample: MemorySample) -> None:
        try:
            load_zstd()
        except MissingLibraryError as missing:
            raise AdminError("can't estimate the gain from compression", str(missing)) from None
        self._lock = threading.Lock()
        self._phase: MemorySample | _ValueSample | _Result = sample

    def continue_estimate(self, seconds: float) -> dict[str, Json]:
        """Work for about `seconds`. The result is complete once `is_growing` is false."""
        with self._lock:
            deadline_s = time.monotonic() + seconds
            if isinstance(self._phase, MemorySample):
                overview = self._phase.overview(seconds)
                if overview["is_growing"]:
                    return {"is_growing": True, "read_keys": 0}
                self._phase = _start_value_sample(overview, self._phase.weighted_keys())
            if isinstance(self._phase, _ValueSample):
                self._phase.grow(deadline_s)
                if not self._phase.is_complete:
                    return {"is_growing": True, "read_keys": len(self._phase.values)}
                self._phase = _compute_result(self._phase)
            return self._phase.as_json()


@define
class _ValueSample:
    """The values of some of the keys that may be stored inline."""

    #: The current memory of all keys.
    all_keys_bytes: int
    #: The current memory of the keys that may be stored inline.
    inline_candidate_bytes: float
    #: The keys to read, in random order.
    unread_keys: deque[WeightedKey]
    notes: list[str]
    values: list[_SampledValue] = field(factory=list)
    read_bytes: int = 0

    @property
    def is_complete(self) -> bool:
        return not self.unread_keys or self.read_bytes >= READ_BUDGET_BYTES

    def grow(self, deadline_s: float) -> None:
        """Read until the sample is complete or the deadline has passed, but at least one batch."""
        while not self.is_complete:
            self._read_batch(self._take_batch())
            if time.monotonic() > deadline_s:
                return

    def _take_batch(self) -> dict[Node, list[WeightedKey]]:
        keys_by_node = defaultdict[Node, list[WeightedKey]](list)
        size_bytes = 0
        while self.unread_keys and size_bytes < _BATCH_BYTES:
            metadata = self.unread_keys[0].metadata
            if len(keys_by_node[metadata.node]) == BATCH_KEYS:
                break
            keys_by_node[metadata.node].append(self.unread_keys.popleft())
            size_bytes += metadata.memory_bytes or 0
        self.read_bytes += size_bytes
        return keys_by_node

    def _read_batch(self, keys_by_node: Mapping[Node, Sequence[WeightedKey]]) -> None:
        def read(node: Node) -> list[_SampledValue]:
            return _read_values(node, keys_by_node[node])

        values_by_node = dict(run_on_each_node(list(keys_by_node), read, self.notes))
        for values in values_by_node.values():
            self.values += values
        if failed_nodes := keys_by_node.keys() - values_by_node.keys():
            self.unread_keys = deque(
                key for key in self.unread_keys if key.metadata.node not in failed_nodes
            )


def _start_value_sample(overview: Mapping[str, Json], keys: Sequence[WeightedKey]) -> _ValueSample:
    """Choose the keys to read, given the overview and the keys of a complete memory sample."""
    assert isinstance(overview["bytes"], int)
    assert isinstance(overview["notes"], list)
    if not overview["bytes"]:
        raise AdminError(
            "there are no keys whose size is known",
            "choose a database with data, and a user that may run MEMORY USAGE",
        )
    candidates = [key for key in keys if may_be_inline(key.metadata)]
    count = min(len(candidates), KEYS_EXAMINED_PER_REQUEST)
    return _ValueSample(
        all_keys_bytes=overview["bytes"],
        inline_candidate_bytes=sum(key.represented_bytes for key in candidates),
        unread_keys=deque(random.Random(0).sample(candidates, count)),
        notes=list(map(str, overview["notes"])),
    )


@frozen
class _Result:
    read_key_count: int
    current_bytes: int
    #: The memory that Clustrio would need without compression, by `MEMORY_CATEGORIES`.
    bytes_by_category: Counter[str]
    notes: Sequence[str]

    def as_json(self) -> dict[str, Json]:
        plain_bytes = self.bytes_by_category.total()
        compressed_bytes = plain_bytes - self.bytes_by_category["saved"]
        return {
            "is_growing": False,
            "read_keys": self.read_key_count,
            "current_bytes": self.current_bytes,
            "plain_bytes": plain_bytes,
            "compressed_bytes": compressed_bytes,
            "ratio": round(plain_bytes / compressed_bytes, 2),
            "parts": {name: self.bytes_by_category[name] for name in MEMORY_CATEGORIES},
            "notes": list(dict.fromkeys(self.notes)),
        }


def _compute_result(sample: _ValueSample) -> _Result:
    if sample.inline_candidate_bytes and not sample.values:
        raise AdminError("no value could be read", "use a user with the permission +@read")
    notes = list(sample.notes)
    training_values = _training_values(sample.values)
    content = train(training_values) if training_values else None
    if training_values and content is None:
        notes.append("There are too few values to train a compression dictionary.")
    dictionary = None if content is None else Dictionary(content)
    bytes_by_category = _extrapolate_breakdown(sample, dictionary)
    return _Result(len(sample.values), sample.all_keys_bytes, bytes_by_category, notes)


def _training_values(values: Sequence[_SampledValue]) -> list[bytes]:
    """Return the compressible values, except for those that are held out for measuring."""
    forms = [
        value.inline_encoded_value
        for index, value in enumerate(values)
        if index % _HOLDOUT_SAMPLE_STRIDE
    ]
    return [form for form in forms if form and len(form) >= COMPRESSIBLE_MIN_BYTES]


def _extrapolate_breakdown(sample: _ValueSample, dictionary: Dictionary | None) -> Counter[str]:
    """Measure the held-out values, and scale them up to all keys that may be stored inline."""
    held_out = sample.values[::_HOLDOUT_SAMPLE_STRIDE]
    held_out_bytes = sum(value.key.represented_bytes for value in held_out)
    scale = sample.inline_candidate_bytes / max(1, held_out_bytes)
    totals = Counter(not_inline=round(sample.all_keys_bytes - sample.inline_candidate_bytes))
    for value in held_out:
        for name, size_bytes in _memory_breakdown(value, dictionary).items():
            totals[name] += round(size_bytes * value.key.weight * scale)
    return totals


def _read_values(node: Node, keys: Sequence[WeightedKey]) -> list[_SampledValue]:
    _, *replies = node.rate_limited_pipeline(
        [HOT_KEY_SAMPLING_DECOY_COMMAND, *(value_read_command(key.metadata) for key in keys)]
    )
    values = []
    for key, reply in zip(keys, replies, strict=True):
        # The key may have been deleted, replaced or moved since it was sampled.
        with suppress(ValueError):
            values.append(_SampledValue(key, encode_inline(key.metadata.type, reply)))
    return values


def _memory_breakdown(value: _SampledValue, dictionary: Dictionary | None) -> dict[str, int]:
    """Divide the memory that a key would need in Clustrio into `MEMORY_CATEGORIES`.

    The parts add up to the memory that the key would need without compression.
    """
    key = value.key.metadata
    form = value.inline_encoded_value
    if form is None:
        return {"not_inline": key.memory_bytes or 0}
    size = len(form)
    plain_bytes = _entry_memory_bytes(key, len(form))
    if size < COMPRESSIBLE_MIN_BYTES:
        return {"too_short": size, "keys": plain_bytes - size}
    block = None if dictionary is None else dictionary.compress(form)
    if block is None or not is_compression_worthwhile(size, len(block)):
        return {"incompressible": size, "keys": plain_bytes - size}
    size = HEADER_BYTES + len(block)
    new_bytes = _entry_memory_bytes(key, size)
    return {"saved": plain_bytes - new_bytes, "compressed": size, "keys": new_bytes - size}


def _entry_memory_bytes(key: KeyMetadata, value_bytes: int) -> int:
    size = (
        _ENTRY_HEADER_BYTES
        + (0 if key.ttl_ms is None else TTL_OVERHEAD_BYTES)
        + len(key.key)
        + value_bytes
    )
    return size + -size % _ALLOCATION_ALIGNMENT_BYTES + KEY_OVERHEAD_BYTES
