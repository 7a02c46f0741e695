"""Keeps Python's garbage collector from traversing the whole data set.

With its default settings, the collector visits all containers from time to time, which takes a
second with millions of keys. Keys and values never form cycles. So only young objects are examined,
and those that survive are excluded for good.
"""

import gc
from collections.abc import Callable
from typing import ClassVar, Final

from ...data.chores import Chores
from ...data.effects import Effects

#: The number of young objects that justifies a collection, which takes about a millisecond.
_ENOUGH: Final = 10_000


def tune_garbage_collector() -> None:
    """Disable automatic collections; `YoungGarbage` replaces them."""
    gc.collect()
    gc.freeze()
    gc.disable()
    YoungGarbage.is_in_charge = True


class YoungGarbage:
    """The chore that collects the young objects, if there are many."""

    #: False in a program that embeds a node: its objects must not be excluded from collections.
    is_in_charge: ClassVar[bool] = False

    def __init__(self, chores: Chores, effects: Effects) -> None:
        self._effects = effects
        #: The number of changes when the young objects were last counted.
        self._counted_at = 0
        chores.add("garbage_collection", self._step, self._backlog, high_backlog=_ENOUGH)

    def _backlog(self) -> int:
        """The number of young objects that there may be, if it is large.

        Python's count goes down for each object that is freed, even an old one. In a full cache it
        stays near zero while millions of young values replace old ones, so changes count, too.
        """
        most = gc.get_count()[0] + abs(self._effects.dirty - self._counted_at)
        return most if most > _ENOUGH and self.is_in_charge else 0

    def _step(self, is_time_up: Callable[[], bool]) -> bool:
        self._counted_at = self._effects.dirty
        if gc.get_count()[0] > _ENOUGH or len(gc.get_objects(0)) > _ENOUGH:
            gc.collect(0)
            gc.freeze()
        return False
