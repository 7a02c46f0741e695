"""The signals that a scenario sends with `TrioProcess.send_signal`."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext

import trio

from ......node.platforms.signals import is_interrupt
from ..system.trio_process import TrioProcess
from ..system.world import Killed, caller

__all__ = ["all_blocked", "handling_interrupts", "is_interrupt", "open_stop_receiver"]


@contextmanager
def open_stop_receiver() -> Iterator[trio.MemoryReceiveChannel[int]]:
    process = caller()
    if not isinstance(process, TrioProcess):
        raise Killed
    process.signals, arrivals = trio.open_memory_channel[int](100)
    yield arrivals


def handling_interrupts(action: Callable[[], None]) -> AbstractContextManager[None]:
    # Signals only arrive between steps, so the receiver gets all of them.
    return nullcontext()


def all_blocked() -> AbstractContextManager[None]:
    return nullcontext()
