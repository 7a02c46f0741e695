"""The interface of the seeded random number generator that is passed to pure code."""

from collections.abc import MutableSequence, Sequence
from typing import Protocol


class RandomGenerator(Protocol):
    """A subset of `random.Random`. The pure packages never create their own generator."""

    def random(self) -> float:
        """Return a float in [0, 1)."""

    def randrange(self, start: int, stop: int = ..., /) -> int:
        """Return an integer in [0, start), or in [start, stop) if `stop` is given."""

    def getrandbits(self, count: int, /) -> int:
        """Return an integer with `count` random bits."""

    def choice[T](self, items: Sequence[T], /) -> T:
        """Return a random item."""

    def choices[T](self, population: Sequence[T], weights: Sequence[int], /) -> list[T]:
        """Return a list containing one item, chosen by weight."""

    def sample[T](self, population: Sequence[T], k: int) -> list[T]:
        """Return `k` distinct items in random order."""

    def shuffle[T](self, items: MutableSequence[T], /) -> None:
        """Shuffle the items in place."""
