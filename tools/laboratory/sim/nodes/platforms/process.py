"""The simulated process. Its memory and CPU time are constants."""

from typing import Final, NoReturn

from ......node.platforms.process import CpuUse
from ..system.world import Killed, caller

__all__ = [
    "CpuUse",
    "boot_id",
    "can_measure_memory",
    "cpu_use",
    "exit_now",
    "group_limit_bytes",
    "is_running",
    "own_id",
    "resident_bytes",
    "system_name",
    "total_memory_bytes",
]

_TOTAL_BYTES: Final = 4 << 30
_RESIDENT_BYTES: Final = 50_000 * 1024


def own_id() -> int:
    return caller().pid


def is_running(pid: int) -> bool:
    # Each host runs one process at a time, so any other process ID is that of a dead one.
    return pid == caller().pid


def exit_now(status: int) -> NoReturn:
    caller().exit(status)
    raise Killed


def boot_id() -> str:
    host = caller().host
    return f"{host.name}-boot-{host.boot_count}"


def system_name() -> str:
    return "Simulated 1 x86_64"


def cpu_use() -> tuple[CpuUse, CpuUse, CpuUse]:
    idle = CpuUse(0.0, 0.0)
    return idle, idle, idle


def total_memory_bytes() -> int:
    return _TOTAL_BYTES


def resident_bytes() -> int:
    return _RESIDENT_BYTES


def can_measure_memory() -> bool:
    return False


def group_limit_bytes() -> int:
    return 0
