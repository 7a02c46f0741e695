"""Report how much memory value compression saves, or estimate how much it would save.

The estimate reads some of the values in the memory sample, and trains a dictionary as a node would.
It measures the dictionary on other values, because it contains parts of its training values. Only
sizes leave this module: the values and the dictionary are discarded.
"""

import random
import threading
import time
from collections import Counter, defaultdict, deque
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from attrs import frozen

from ...node.core.state import KEY_BYTES, LIFETIME_BYTES
from ...node.core.store.dictionaries import (
    HEADER_BYTES,
    VALUE_MIN_BYTES,
    Dictionary,
    MissingLibraryError,
    is_worthwhile,
    load_zstd,
    train,
)
from ..admin.failures import AdminError
from ..admin.load_samples import Sample
from ..admin.screen import Json
from .keys import BATCH_KEYS, BUDGET_KEYS, NOT_HOT, Measured
from .memory import MemorySample, Weighted
from .nodes import Node, from_each
from .packed_forms import inline_form, may_be_inline, reading

#: Reading stops after this many bytes. Two thirds, as much as a node samples, are for training.
READ_BYTES: Final = 3 << 20
_TESTED_PART: Final = 3
_BATCH_BYTES: Final = 256 * 1024
#: The header of an entry, and the multiple to which the allocator rounds its size.
_ENTRY_BYTES: Final = 8
_CHUNK_BYTES: Final = 16
#: The parts into which the memory without compression is divided.
PARTS: Final = ("saved", "compressed", "keys", "too_short", "incompressible", "not_inline")


def actual_saving(samples: Sequence[Sample]) -> dict[str, Json] | None:
    """Sum up the primaries' INFO. Return None if they don't support compression."""
    if not any("compression_enabled" in each.info for each in samples):
        return None

    def total(name: str) -> int:
        return sum(each.number(name) for each in samples)

    saved_bytes, data_bytes = total("compression_saved_bytes"), total("used_memory_dataset")
    return {
        "is_enabled": total("compression_enabled") > 0,
        "values": total("compression_values"),
        "bytes": data_bytes,
        "saved_bytes": saved_bytes,
        "ratio": round(1 + saved_bytes / max(1, data_bytes), 2),
    }


@frozen
class _Value:
    """A value that was read. `form` is None if it is too large to be stored inline."""

    key: Measured
    weight: float
    form: bytes | None


class CompressionEstimate:
    """One estimate, which only makes progress during calls to `step`."""

    def __init__(self, sample: MemorySample) -> None:
        try:
            load_zstd()
        except MissingLibraryError as missing:
            raise AdminError("can't estimate the gain from compression", str(missing)) from None
        self._sample = sample
        self._lock = threading.Lock()
        self._notes: list[str] = []
        #: The keys to read, in random order. None until the memory sample is complete.
        self._waiting: deque[Weighted] | None = None
        #: The current memory of all keys, and of those that may be stored inline.
        self._total_bytes = self._inline_bytes = 0.0
        self._values: list[_Value] = []
        self._read_bytes = 0
        self._result: dict[str, Json] | None = None

    def step(self, seconds: float) -> dict[str, Json]:
        """Work for about `seconds`. The result is complete once `is_growing` is false."""
        with self._lock:
            deadline_s = time.monotonic() + seconds
            if self._waiting is None:
                self._waiting = self._maybe_keys(seconds)
            while self._waiting and self._read_bytes < READ_BYTES:
                self._read_batch(self._waiting)
                if time.monotonic() > deadline_s:
                    break
            if self._waiting is None or (self._waiting and self._read_bytes < READ_BYTES):
                return {"is_growing": True, "read_keys": len(self._values)}
            if self._result is None:
                self._result, self._values = self._estimate(), []
            return self._result

    def _maybe_keys(self, seconds: float) -> deque[Weighted] | None:
        memory = self._sample.overview(seconds)
        if memory["is_growing"]:
            return None
        assert isinstance(memory["bytes"], int)
        assert isinstance(memory["notes"], list)
        if not memory["bytes"]:
            raise AdminError(
                "there are no keys whose size is known",
                "choose a database with data, and a user that may run MEMORY USAGE",
            )
        keys = [pair for pair in self._sample.weighted() if may_be_inline(pair[0])]
        self._notes += map(str, memory["notes"])
        self._total_bytes = memory["bytes"]
        self._inline_bytes = sum((key.size or 0) * weight for key, weight in keys)
        return deque(random.Random(0).sample(keys, min(len(keys), BUDGET_KEYS)))

    def _read_batch(self, waiting: deque[Weighted]) -> None:
        batches = defaultdict[Node, list[Weighted]](list)
        size_bytes = 0
        while waiting and size_bytes < _BATCH_BYTES:
            key = waiting[0][0]
            if len(batches[key.node]) == BATCH_KEYS:
                break
            batches[key.node].append(waiting.popleft())
            size_bytes += key.size or 0
        self._read_bytes += size_bytes
        read = dict(from_each(list(batches), lambda it: _read(it, batches[it]), self._notes))
        for values in read.values():
            self._values += values
        if failed := batches.keys() - read.keys():
            others = [pair for pair in waiting if pair[0].node not in failed]
            waiting.clear()
            waiting += others

    def _estimate(self) -> dict[str, Json]:
        values, notes = self._values, self._notes
        if self._inline_bytes and not values:
            raise AdminError("no value could be read", "use a user with the permission +@read")
        tests = values[::_TESTED_PART]
        samples = [
            each.form
            for index, each in enumerate(values)
            if index % _TESTED_PART and each.form and len(each.form) >= VALUE_MIN_BYTES
        ]
        content = train(samples) if samples else None
        if samples and content is None:
            notes.append("There are too few values to train a compression dictionary.")
        dictionary = None if content is None else Dictionary(content)
        scale = self._inline_bytes / max(1, sum((it.key.size or 0) * it.weight for it in tests))
        parts = Counter(not_inline=round(self._total_bytes - self._inline_bytes))
        for each in tests:
            for name, size_bytes in _parts_of(each, dictionary).items():
                parts[name] += round(size_bytes * each.weight * scale)
        plain_bytes = parts.total()
        return {
            "is_growing": False,
            "read_keys": len(values),
            "current_bytes": round(self._total_bytes),
            "plain_bytes": plain_bytes,
            "compressed_bytes": plain_bytes - parts["saved"],
            "ratio": round(plain_bytes / (plain_bytes - parts["saved"]), 2),
            "parts": {name: parts[name] for name in PARTS},
            "notes": list(dict.fromkeys(notes)),
        }


def _read(node: Node, keys: Sequence[Weighted]) -> list[_Value]:
    _, *replies = node.batch([NOT_HOT, *(reading(key) for key, _ in keys)])
    values = []
    for (key, weight), reply in zip(keys, replies, strict=True):
        # The key may have been deleted, replaced or moved since it was sampled.
        with suppress(ValueError):
            values.append(_Value(key, weight, inline_form(key.type, reply)))
    return values


def _parts_of(value: _Value, dictionary: Dictionary | None) -> dict[str, int]:
    """Divide the memory that a key would need in Clustrio without compression into `PARTS`."""
    key, form = value.key, value.form
    if form is None:
        return {"not_inline": key.size or 0}
    size, plain_bytes = len(form), _memory_bytes(key, len(form))
    if size < VALUE_MIN_BYTES:
        return {"too_short": size, "keys": plain_bytes - size}
    block = None if dictionary is None else dictionary.compress(form)
    if block is None or not is_worthwhile(size, len(block)):
        return {"incompressible": size, "keys": plain_bytes - size}
    size = HEADER_BYTES + len(block)
    new_bytes = _memory_bytes(key, size)
    return {"saved": plain_bytes - new_bytes, "compressed": size, "keys": new_bytes - size}


def _memory_bytes(key: Measured, value_bytes: int) -> int:
    size = _ENTRY_BYTES + LIFETIME_BYTES * (key.left_ms is not None) + len(key.key) + value_bytes
    return size + -size % _CHUNK_BYTES + KEY_BYTES
