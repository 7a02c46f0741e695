"""Clocks, and sleeping.

The Unix time follows freezegun and time-machine, so that tests can make keys expire. The monotonic
clocks keep running, because the timers of an embedded server would stop otherwise. No clock follows
other mocks, which a test sets up for its own code and not for a server.
"""

import sys
import threading
import time
from collections.abc import Callable
from functools import partial
from importlib.machinery import BuiltinImporter
from importlib.util import module_from_spec, spec_from_loader
from typing import Any, Final


def _load_private_time_module() -> Any:
    """Return a second instance of the `time` module.

    freezegun replaces the functions of `time` in every module that has imported them, and may
    already be active. It compares by identity, so it leaves the functions of this instance alone.
    """
    loader: Any = BuiltinImporter
    spec: Any = spec_from_loader("time", loader)
    module = module_from_spec(spec)
    loader.exec_module(module)
    return module


_unpatched_time_module: Final = _load_private_time_module()

#: The compiled core's `now_ns` must read the same clock, because their values are compared.
monotonic: Callable[[], float] = _unpatched_time_module.monotonic
monotonic_ns: Callable[[], int] = _unpatched_time_module.monotonic_ns

#: A monotonic clock that also advances while the machine is suspended.
monotonic_with_suspend_ns: Callable[[], int]
if sys.platform == "win32":
    monotonic_with_suspend_ns = monotonic_ns
else:
    # macOS has no CLOCK_BOOTTIME, but its CLOCK_MONOTONIC includes the time spent suspended.
    monotonic_with_suspend_ns = partial(
        _unpatched_time_module.clock_gettime_ns,
        getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC),
    )

#: Unlike `unix_time_ns`, this ignores freezegun.
unix_time: Callable[[], float] = _unpatched_time_module.time
sleep: Callable[[float], None] = _unpatched_time_module.sleep
_process_cpu_time: Final[Callable[[], float]] = _unpatched_time_module.process_time
#: The CPU time of the calling thread, in seconds. Python in a browser has no such clock.
thread_cpu_time: Callable[[], float] = getattr(
    _unpatched_time_module, "thread_time", _process_cpu_time
)


def unix_time_ns() -> int:
    """Return the Unix time in nanoseconds."""
    # time-machine patches the C function, which both instances of the module share.
    read = time.time_ns
    if getattr(read, "__module__", None) != "freezegun.api":
        read = _unpatched_time_module.time_ns
    return read()


def format_local_time(pattern: str, unix_time_s: float) -> str:
    """Format a Unix time in the local time zone, with a pattern for `time.strftime`."""
    local_time = _unpatched_time_module.localtime(unix_time_s)
    text: str = _unpatched_time_module.strftime(pattern, local_time)
    return text


def cpu_clock_of_this_thread() -> Callable[[], float]:
    """Return a function with which other threads can read this thread's CPU time, in seconds.

    On macOS and Windows, the function returns the CPU time of the whole process instead.
    """
    if sys.platform == "win32" or sys.platform == "darwin":
        return _process_cpu_time
    clock = time.pthread_getcpuclockid(threading.get_ident())
    read_clock: Callable[[int], float] = _unpatched_time_module.clock_gettime

    def read() -> float:
        try:
            return read_clock(clock)
        except OSError:
            return 0.0  # The thread has exited.

    return read
