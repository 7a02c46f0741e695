"""Free large objects in small steps.

Freeing a million keys takes Python 100 ms or more, which would block all clients. Instead, large
objects are detached from the data set, which is fast, and this module's chore frees them later.

An object is only dismantled if nothing else refers to it. This protects old values that a snapshot
is still reading, and settings that are shared between values.
"""

from collections import deque
from collections.abc import Callable, Iterable
from sys import getrefcount
from typing import Final

from ..core import RemovedKeys
from .chores import Chores
from .value_types import element_count

#: Values with fewer elements are freed immediately.
LAZYFREE_MIN_ELEMENTS: Final = 4096
#: With this many elements waiting, the chore gets the maximum share of time.
_HIGH_BACKLOG: Final = 1_000_000
#: Elements released between two reads of the clock.
_BATCH_ELEMENTS: Final = 256
#: Types that are freed immediately when they are released.
_LEAF_TYPES: Final = frozenset({bytes, bytearray, int, float, bool, str, tuple, type(None)})
#: Only inspect the `__dict__` of our own classes. In an extension's class, it could run arbitrary
#: code.
_OWN_MODULE_PREFIX: Final = "clustrio.node."


def _refcount_of_last_item(items: list[object]) -> int:
    """Return the reference count of a list's last item, including temporary references."""
    return getrefcount(items[-1])


#: The count for an object that only the list refers to. It is measured, because versions of Python
#: differ in which temporary references they count.
_UNSHARED_REFCOUNT: Final = _refcount_of_last_item([object()])


class LazyFree:
    """A node's queue of objects that are waiting to be freed."""

    def __init__(self, chores: Chores) -> None:
        self._garbage: list[object] = []
        #: The approximate number of elements that are waiting to be freed.
        self.pending_element_count = 0
        self._chore = chores.add(
            "freeing", self.step, lambda: self.pending_element_count, high_backlog=_HIGH_BACKLOG
        )

    @property
    def has_pending_objects(self) -> bool:
        """Whether any objects are waiting to be freed."""
        return bool(self._garbage)

    def enqueue_removed_keys(self, removed: RemovedKeys) -> None:
        """Free keys that were removed together, for example by flushing a database."""
        if len(removed):
            self.pending_element_count += len(removed)
            self.enqueue_object(removed)

    def free_later(self, value: object) -> None:
        """Free a value that is about to be deleted, in small steps if it's large."""
        if element_count(value) >= LAZYFREE_MIN_ELEMENTS:
            self.enqueue_value(value)

    def free_many(self, values: Iterable[object]) -> None:
        """Free values that were removed together, in small steps if their total is large."""
        elements = 0
        for value in values:
            elements += element_count(value)
            if elements >= LAZYFREE_MIN_ELEMENTS:
                self.enqueue_value(value)

    def enqueue_value(self, value: object) -> None:
        """Free a value that has been removed from its database."""
        self.pending_element_count += element_count(value)
        self.enqueue_object(value)

    def enqueue_object(self, item: object) -> None:
        """Free any object in small steps, such as an index."""
        self._garbage.append(item)
        self._chore.wake()

    def step(self, is_time_up: Callable[[], bool]) -> bool:
        """Free objects until time is up, and return whether any remain."""
        garbage = self._garbage
        steps = 0
        while garbage:
            if _refcount_of_last_item(garbage) <= _UNSHARED_REFCOUNT:
                steps += self._free_partially(garbage.pop())
            else:
                garbage.pop()
                steps += 1
            if steps >= _BATCH_ELEMENTS and garbage:
                steps = 0
                if is_time_up():
                    return True
        self.pending_element_count = 0
        return False

    def _free_partially(self, item: object) -> int:
        """Release part of an object's contents, queuing any that might be large."""
        garbage = self._garbage
        if isinstance(item, RemovedKeys):
            count = min(len(item), _BATCH_ELEMENTS)
            self.pending_element_count = max(0, self.pending_element_count - count)
            if count < len(item):
                garbage.append(item)
            garbage += item.free(count)
            return count
        crumble: Callable[[int], int] | None = getattr(item, "crumble", None)
        if crumble is not None:  # A native collection.
            count = crumble(_BATCH_ELEMENTS)
            self.pending_element_count = max(0, self.pending_element_count - count)
            if len(item):  # type: ignore[arg-type]
                garbage.append(item)
            return max(1, count)
        if not isinstance(item, (dict, list, set, deque)) or not item:
            _enqueue_attributes(item, garbage)
            return 1
        count = min(len(item), _BATCH_ELEMENTS)
        self.pending_element_count = max(0, self.pending_element_count - count)
        if count == len(item) and _LEAF_TYPES.issuperset(
            map(type, item.values() if isinstance(item, dict) else item)
        ):
            return count  # It is small and contains nothing large, so free it now.
        garbage.append(item)
        if isinstance(item, dict):
            for _ in range(count):
                _, element = item.popitem()
                if type(element) not in _LEAF_TYPES:
                    garbage.append(element)
        elif isinstance(item, list):
            garbage += [element for element in item[-count:] if type(element) not in _LEAF_TYPES]
            del item[-count:]
        else:
            for _ in range(count):
                element = item.pop()
                if type(element) not in _LEAF_TYPES:
                    garbage.append(element)
        return count


def _enqueue_attributes(item: object, garbage: list[object]) -> None:
    """Queue the attributes of an object that isn't a container, or is an empty one."""
    if type(item).__module__.startswith(_OWN_MODULE_PREFIX) and hasattr(item, "__dict__"):
        garbage += [each for each in vars(item).values() if type(each) not in _LEAF_TYPES]
    for kind in type(item).__mro__:
        names = kind.__dict__.get("__slots__", ())
        for name in (names,) if isinstance(names, str) else names:
            element = None if name.startswith("__") else getattr(item, name, None)
            if type(element) not in _LEAF_TYPES:
                object.__delattr__(item, name)
                garbage.append(element)
