"""The simulated process. Its memory and CPU time are constants."""

from typing import Final, NoReturn

from clustrio.node.platforms.process import CpuTime

from ..system.world import ProcessKilled, calling_process

__all__ = [
    "CpuTime",
    "boot_id",
    "can_measure_memory",
    "cgroup_memory_limit_bytes",
    "cpu_times",
    "current_pid",
    "exit_now",
    "is_running",
    "resident_bytes",
    "system_name",
    "total_memory_bytes",
]

_TOTAL_MEMORY_BYTES: Final = 4 << 30
_RESIDENT_BYTES: Final = 50_000 * 1024


def current_pid() -> int:
    return calling_process().pid


def is_running(pid: int) -> bool:
    # Each host runs one process at a time, so any other process ID is that of a dead one.
    return pid == calling_process().pid


def exit_now(status: int) -> NoReturn:
    calling_process().exit(status)
    raise ProcessKilled


def boot_id() -> str:
    host = calling_process().host
    return f"{host.name}-boot-{host.boot_count}"


def system_name() -> str:
    return "Simulated 1 x86_64"


def cpu_times() -> tuple[CpuTime, CpuTime, CpuTime]:
    idle = CpuTime(0.0, 0.0)
    return idle, idle, idle


def total_memory_bytes() -> int:
    return _TOTAL_MEMORY_BYTES


def resident_bytes() -> int:
    return _RESIDENT_BYTES


def can_measure_memory() -> bool:
    return False


def cgroup_memory_limit_bytes() -> int:
    return 0
