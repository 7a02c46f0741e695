"""Tests of the node's random number generator: it is uniform, stays within bounds, and doesn't
repeat.
"""

from collections import Counter

import pytest

from clustrio.node.platforms.entropy import new_secure_rng


def test_random_generator_covers_range_without_exceeding_it() -> None:
    rng = new_secure_rng()
    assert {rng.randrange(3) for _ in range(200)} == {0, 1, 2}
    assert {rng.randrange(-1, 2) for _ in range(200)} == {-1, 0, 1}
    assert {rng.randrange(0, 10, 5) for _ in range(100)} == {0, 5}
    assert {rng.getrandbits(2) for _ in range(200)} == {0, 1, 2, 3}
    assert all(0 <= rng.random() < 1 for _ in range(2000))
    assert {rng.choice("ab") for _ in range(100)} == {"a", "b"}
    assert 1 << 80 < max(rng.randrange(1 << 100) for _ in range(100)) < 1 << 100
    assert 1 << 150 < max(rng.getrandbits(160) for _ in range(100)) < 1 << 160


def test_randrange_is_uniformly_distributed() -> None:
    rng = new_secure_rng()
    counts = Counter(rng.randrange(10) for _ in range(20_000))
    assert len(counts) == 10
    # Six standard deviations: fails once in a hundred million runs.
    assert all(1740 < count < 2260 for count in counts.values())


@pytest.mark.parametrize("arguments", [(0,), (5, 5), (-3,)])
def test_randrange_rejects_empty_range(arguments: tuple[int, ...]) -> None:
    with pytest.raises(ValueError, match="empty range"):
        new_secure_rng().randrange(*arguments)


def test_random_generators_do_not_repeat_64_bit_values() -> None:
    rng = new_secure_rng()
    other = new_secure_rng()
    drawn = [rng.getrandbits(64) for _ in range(3000)] + [other.getrandbits(64) for _ in range(99)]
    assert len(set(drawn)) == len(drawn)
