"""Request traces: the file format, synthetic traces, and a lower bound on misses.

A trace is a text file, optionally compressed with xz. The first line is `seconds N`, the duration
over which the requests are evenly spread. Every other line is a request:

    +200    a new key with a 200-byte value; keys are numbered 0, 1, 2, ...
    17      another request for key 17
"""

import lzma
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from itertools import accumulate
from pathlib import Path
from random import Random
from typing import Final

from attrs import frozen

#: The length of a key name, and the memory overhead per key.
KEY_BYTES: Final = 16
_KEY_OVERHEAD_BYTES: Final = 34


@frozen
class Trace:
    name: str
    seconds: float
    #: The key of each request, and the size of each key's value.
    requested_keys: Sequence[int]
    value_sizes: Sequence[int]

    @property
    def footprint_bytes(self) -> int:
        """The approximate memory usage of all keys."""
        return sum(self.value_sizes) + len(self.value_sizes) * (KEY_BYTES + _KEY_OVERHEAD_BYTES)


def read_trace(path: Path) -> Trace:
    """Read a trace file. Raise OSError if it is unreadable, or ValueError if it is malformed."""
    data = path.read_bytes()
    tokens = (lzma.decompress(data) if path.suffix == ".xz" else data).split()
    if tokens[:1] != [b"seconds"] or len(tokens) < 3:
        raise ValueError("the trace doesn't start with 'seconds N' and a request")
    requests = []
    sizes = list[int]()
    for token in tokens[2:]:
        if token.startswith(b"+"):
            requests.append(len(sizes))
            sizes.append(int(token))
        elif 0 <= (key := int(token)) < len(sizes):
            requests.append(key)
        else:
            raise ValueError(f"key {key} is requested before it has a size")
    return Trace(path.name.partition(".")[0], float(tokens[1]), requests, sizes)


def _zipf(rng: Random, keys: int, count: int) -> list[int]:
    weights = list(accumulate(rank**-0.9 for rank in range(1, keys + 1)))
    return rng.choices(range(keys), cum_weights=weights, k=count)


def _each_key_twice(rng: Random, count: int) -> list[Hashable]:
    """Return a trace in which each key is requested twice in quick succession."""
    times = [
        (key + wait, key) for key in range(count // 2) for wait in (0, rng.expovariate(200 / count))
    ]
    return [("twice", key) for _, key in sorted(times)]


#: Synthetic traces, each hard for some policy. They take an RNG and the number of requests.
SYNTHETIC_TRACES: Final[Mapping[str, Callable[[Random, int], Iterable[Hashable]]]] = {
    "zipf": lambda rng, count: _zipf(rng, count // 5, count),
    "uniform": lambda rng, count: rng.choices(range(count // 10), k=count),
    "loop": lambda _, count: (index % (count // 20) for index in range(count)),
    "scans": lambda rng, count: (
        ("scan", index) if index * 20 // count % 4 == 3 else key
        for index, key in enumerate(_zipf(rng, count // 10, count))
    ),
    "shifts": lambda rng, count: (
        (index * 10 // count, key) for index, key in enumerate(_zipf(rng, count // 50, count))
    ),
    "recent": _each_key_twice,
    "flips": lambda rng, count: (
        *_zipf(rng, count // 10, count // 3),
        *_each_key_twice(rng, count // 3),
        *_zipf(rng, count // 10, count // 3),
    ),
}


def synthetic_trace(name: str, count: int, value_bytes: int = 500) -> Trace:
    """Generate a deterministic one-hour trace from `SYNTHETIC_TRACES`."""
    numbers: dict[Hashable, int] = {}
    requests = [
        numbers.setdefault(key, len(numbers)) for key in SYNTHETIC_TRACES[name](Random(1), count)
    ]
    return Trace(name, 3600, requests, [value_bytes] * len(numbers))


def miss_ratio_lower_bounds(trace: Trace, limits_bytes: Iterable[int]) -> list[float]:
    """Return a lower bound on the miss ratio of any policy, even a clairvoyant one, per limit.

    The cost of a hit is the size of its key multiplied by the time since the previous request. The
    bound selects the cheapest hits until they fill the memory on average.
    """
    import numpy as np

    keys = np.array(trace.requested_keys)
    order = np.argsort(keys, kind="stable")
    is_repeat = keys[order[1:]] == keys[order[:-1]]
    sizes = np.array(trace.value_sizes)[keys[order[1:]]] + KEY_BYTES
    spent = np.cumsum(np.sort((np.diff(order) * sizes)[is_repeat]), dtype=float)
    return [1 - int(np.searchsorted(spent, each * len(keys))) / len(keys) for each in limits_bytes]
