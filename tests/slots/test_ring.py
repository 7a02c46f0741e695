"""Consistent and rendezvous hashing: how keys are distributed, and which keys move when the servers
change.
"""

from collections import Counter
from itertools import islice

import pytest

from clustrio.slots.ring import Rendezvous, Ring

KEYS = [b"key:%d" % number for number in range(5_000)]
SERVERS = {f"cache{number}:6379": 1.0 for number in range(5)}
HashingClass = type[Ring] | type[Rendezvous]
for_both_algorithms = pytest.mark.parametrize("kind", [Ring, Rendezvous])


@pytest.mark.slow
@for_both_algorithms
def test_removing_server_from_hash_ring_moves_only_its_keys(kind: HashingClass) -> None:
    before = kind(SERVERS)
    left = "cache2:6379"
    after = kind({server: weight for server, weight in SERVERS.items() if server != left})
    for key in KEYS:
        order = list(before.servers_by_preference(key))
        assert sorted(order) == sorted(SERVERS)
        assert order[0] == before.owner(key)
        # The server that takes over is the next in the key's order, so it may already have a copy.
        assert after.owner(key) == (order[1] if order[0] == left else order[0])


@for_both_algorithms
def test_hash_ring_distributes_keys_in_proportion_to_weights(kind: HashingClass) -> None:
    counts = Counter(map(kind({"small": 1, "large": 3}).owner, KEYS))
    assert 0.70 < counts["large"] / len(KEYS) < 0.80
    even = Counter(map(kind(SERVERS).owner, KEYS))
    assert max(even.values()) < 1.25 * len(KEYS) / len(SERVERS)


@for_both_algorithms
def test_hash_ring_owners_are_independent_of_server_order(kind: HashingClass) -> None:
    reordered = dict(reversed(SERVERS.items()))
    assert list(map(kind(SERVERS).owner, KEYS)) == list(map(kind(reordered).owner, KEYS))


def test_hash_ring_owners_are_stable_across_releases() -> None:
    # A change here means that an update of the package would move most keys.
    assert [Ring(SERVERS).owner(key)[5] for key in islice(KEYS, 12)] == list("404342323124")
    assert [Rendezvous(SERVERS).owner(key)[5] for key in islice(KEYS, 12)] == list("010100334300")


@for_both_algorithms
@pytest.mark.parametrize("weights", [{}, {"a": 0}, {"a": -1.0}, {"a": float("nan")}])
def test_hash_ring_rejects_empty_or_non_positive_weights(
    kind: HashingClass, weights: dict[str, float]
) -> None:
    with pytest.raises(ValueError, match=r"at least one server|positive"):
        kind(weights)
