"""Synthetic request traces, and a lower bound on their misses."""

from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from itertools import accumulate
from random import Random
from typing import Final

from attrs import frozen

#: The length of a key name.
KEY_BYTES: Final = 16


@frozen
class Trace:
    #: The key of each request, and the size of each key's value.
    requested_keys: Sequence[int]
    value_sizes: Sequence[int]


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
    "loop": lambda _, count: (index % (count // 20) for index in range(count)),
    "scans": lambda rng, count: (
        ("scan", index) if index * 20 // count % 4 == 3 else key
        for index, key in enumerate(_zipf(rng, count // 10, count))
    ),
    "shifts": lambda rng, count: (
        (index * 10 // count, key) for index, key in enumerate(_zipf(rng, count // 50, count))
    ),
    "recent": _each_key_twice,
}


def synthetic_trace(name: str, count: int, value_bytes: int = 500) -> Trace:
    """Generate a deterministic trace from `SYNTHETIC_TRACES`."""
    numbers: dict[Hashable, int] = {}
    requests = [
        numbers.setdefault(key, len(numbers)) for key in SYNTHETIC_TRACES[name](Random(1), count)
    ]
    return Trace(requests, [value_bytes] * len(numbers))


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
