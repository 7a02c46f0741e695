"""Virtual clocks. Each reading costs the calling process a few microseconds."""

import time
from collections.abc import Callable

from ..system.world import START_UNIX_TIME_S, CurrentProcess, calling_process

__all__ = [
    "cpu_clock_of_this_thread",
    "format_local_time",
    "monotonic",
    "monotonic_ns",
    "monotonic_with_suspend_ns",
    "sleep",
    "thread_cpu_time",
    "unix_time",
    "unix_time_ns",
]


def monotonic() -> float:
    process = CurrentProcess.process
    return process.now() + process.host.monotonic_offset_s


def monotonic_ns() -> int:
    process = CurrentProcess.process
    return int((process.now() + process.host.monotonic_offset_s) * 1e9)


monotonic_with_suspend_ns = monotonic_ns
thread_cpu_time = monotonic


def cpu_clock_of_this_thread() -> Callable[[], float]:
    return thread_cpu_time


def unix_time() -> float:
    process = CurrentProcess.process
    return process.now() + process.host.wall_clock_offset_s + START_UNIX_TIME_S


def unix_time_ns() -> int:
    return int(unix_time() * 1e9)


def sleep(seconds: float) -> None:
    calling_process().block(seconds)


def format_local_time(pattern: str, unix_time_s: float) -> str:
    return time.strftime(pattern, time.gmtime(unix_time_s))
