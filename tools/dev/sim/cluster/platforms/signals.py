"""The signals that a scenario sends with `TrioProcess.send_signal`."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext

import trio

from clustrio.node.platforms.signals import is_interrupt

from ..system.trio_process import TrioProcess
from ..system.world import ProcessKilled, calling_process

__all__ = ["block_all_signals", "handling_interrupts", "is_interrupt", "open_stop_signal_receiver"]


@contextmanager
def open_stop_signal_receiver() -> Iterator[trio.MemoryReceiveChannel[int]]:
    process = calling_process()
    if not isinstance(process, TrioProcess):
        raise ProcessKilled
    process.signal_channel, arrivals = trio.open_memory_channel[int](100)
    yield arrivals


def handling_interrupts(action: Callable[[], None]) -> AbstractContextManager[None]:
    # Signals only arrive between steps, so the receiver gets all of them.
    return nullcontext()


def block_all_signals() -> AbstractContextManager[None]:
    return nullcontext()
