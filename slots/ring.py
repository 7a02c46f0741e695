"""Client-side sharding across independent servers, without a shared slot table.

`Ring` implements consistent hashing: each server has many points on a circle, and a key belongs to
the server at the next point. `Rendezvous` computes a score for each pair of key and server, and the
highest score wins. Its distribution is perfectly even, but lookups get slower with each server.
With both, adding or removing a server only moves that server's keys.

All processes with the same servers and weights get the same results, regardless of server order,
Python version or machine. Weights are relative.
"""

import math
from bisect import bisect
from collections.abc import Iterator, Mapping
from hashlib import blake2b
from typing import Final

#: The number of points for a server of average weight. With this default, the fullest of ten
#: servers holds 10% more than the mean; with 1,000 points, it holds 4% more.
DEFAULT_POINTS_PER_SERVER: Final = 160
_HASH_BYTES: Final = 8
_HASH_MASK: Final = (1 << (8 * _HASH_BYTES)) - 1


def _hash(data: bytes) -> int:
    return int.from_bytes(blake2b(data, digest_size=_HASH_BYTES).digest(), "big")


def _splitmix64(number: int) -> int:
    """Mix the bits of a number as SplitMix64 does, which is much faster than rehashing."""
    number = (number ^ (number >> 30)) * 0xBF58476D1CE4E5B9 & _HASH_MASK
    number = (number ^ (number >> 27)) * 0x94D049BB133111EB & _HASH_MASK
    return number ^ (number >> 31)


def _validate_weights(weights: Mapping[str, float]) -> dict[str, float]:
    if not weights:
        raise ValueError("there must be at least one server")
    for server, weight in weights.items():
        if not 0 < weight < math.inf:
            raise ValueError(f"the weight of {server} must be positive and finite, not {weight!r}")
    return dict(sorted(weights.items()))


class Ring:
    """Consistent hashing with weights."""

    def __init__(
        self, weights: Mapping[str, float], points: int = DEFAULT_POINTS_PER_SERVER
    ) -> None:
        """Build the ring, with `points` points for a server of average weight."""
        if points < 1:
            raise ValueError("a server needs at least one point")
        checked = _validate_weights(weights)
        mean = sum(checked.values()) / len(checked)
        circle = sorted(
            (_hash(b"%d %b" % (number, server.encode())), server)
            for server, weight in checked.items()
            for number in range(max(1, round(points * weight / mean)))
        )
        self._points = [point for point, _ in circle]
        self._servers = [server for _, server in circle]

    def owner(self, key: bytes) -> str:
        """Return the server that owns a key."""
        return self._servers[bisect(self._points, _hash(key)) % len(self._servers)]

    def servers_by_preference(self, key: bytes) -> Iterator[str]:
        """Yield all servers in order of preference for a key, starting with its owner.

        Use this to choose replicas, or to skip servers that are full.
        """
        start = bisect(self._points, _hash(key))
        around = (self._servers[start:], self._servers[:start])
        yield from dict.fromkeys(server for part in around for server in part)


class Rendezvous:
    """Rendezvous hashing with weights."""

    def __init__(self, weights: Mapping[str, float]) -> None:
        self._servers = [
            (server, _hash(server.encode()), weight)
            for server, weight in _validate_weights(weights).items()
        ]

    def owner(self, key: bytes) -> str:
        """Return the server that owns a key."""
        return max(self._scores(key))[1]

    def servers_by_preference(self, key: bytes) -> Iterator[str]:
        """Yield all servers in order of preference for a key, starting with its owner."""
        yield from (server for _, server in sorted(self._scores(key), reverse=True))

    def _scores(self, key: bytes) -> Iterator[tuple[float, str]]:
        hashed = _hash(key)
        for server, own, weight in self._servers:
            # Strictly between 0 and 1, so that the logarithm is finite and nonzero.
            draw = ((_splitmix64(hashed ^ own) >> 12) + 0.5) / 2**52
            yield -weight / math.log(draw), server
