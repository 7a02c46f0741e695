"""Finds reference cycles, which a server leaks if they outlive a garbage collection."""

import gc
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def collections_disabled() -> Iterator[None]:
    """Disable the garbage collector as a server does, so that all new objects stay young."""
    was_enabled = gc.isenabled()
    gc.disable()
    gc.collect(0)
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


def collect_young_cycles() -> set[str]:
    """Return the types of the objects that only the garbage collector can free."""
    gc.set_debug(gc.DEBUG_SAVEALL)
    try:
        gc.collect(0)
        return {f"{type(each).__module__}.{type(each).__name__}" for each in gc.garbage}
    finally:
        gc.set_debug(0)
        gc.garbage.clear()
