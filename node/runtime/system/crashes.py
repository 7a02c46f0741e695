"""Log why the process crashed: thread tracebacks on a fatal signal, or out-of-memory errors.

Tracebacks are written by faulthandler from inside the signal handler, where nothing else is safe to
use.
"""

import contextlib
import errno
import faulthandler
import mmap
import os
import sys
from collections.abc import Awaitable, Callable, Iterator
from typing import Final, TextIO

import trio

from ...config import Config
from ...dispatch.context import Log
from ...platforms import files, process

#: Address space held in reserve and released so that the final log line can be written.
_OOM_LOG_RESERVE_BYTES: Final = 2 * 1024 * 1024
_LOG_FILE_OPEN_FLAGS: Final = os.O_WRONLY | os.O_CREAT | os.O_APPEND


def enable_crash_reports(config: Config) -> None:
    """Enable crash reports according to `crash-log-enabled`.

    The log file stays open, because it cannot be opened during a crash.
    """
    file: TextIO | int = sys.stdout
    if config.logfile:
        # If the file cannot be opened, nothing else can be logged either, which is reported
        # elsewhere.
        with contextlib.suppress(OSError):
            file = files.open_descriptor(config.logfile, _LOG_FILE_OPEN_FLAGS, 0o666)

    def apply() -> None:
        if config.crash_log_enabled:
            faulthandler.enable(file)
        else:
            faulthandler.disable()

    apply()
    config.on_change("crash-log-enabled", apply)


def run_or_exit_without_memory(
    main: Callable[[], Awaitable[int]], log: Log, clock: trio.abc.Clock | None = None
) -> int:
    """Call `trio.run`. If memory runs out, log that and exit with status 1."""
    reserve = mmap.mmap(-1, _OOM_LOG_RESERVE_BYTES)

    @contextlib.contextmanager
    def exit_on_out_of_memory() -> Iterator[None]:
        try:
            yield
        except BaseException as failure:
            reserve.close()
            if not _is_out_of_memory(failure):
                raise
            log.warning("Fatal: out of memory. Set maxmemory well below what the process may use.")
            process.exit_now(1)

    async def watch_trio() -> None:
        # When one of trio's internal tasks fails, all other tasks are canceled. A shielded wait for
        # a thread then never ends, so the exception would never reach `run_main`.
        with exit_on_out_of_memory():
            await trio.sleep_forever()

    async def run_main() -> int:
        trio.lowlevel.spawn_system_task(watch_trio)
        # Exit before trio shuts down: without memory, it can wait forever for one of its own tasks.
        with exit_on_out_of_memory():
            return await main()

    with reserve, exit_on_out_of_memory():
        return trio.run(run_main, clock=clock)


def _is_out_of_memory(failure: BaseException | None) -> bool:
    if failure is None:
        return False
    if isinstance(failure, BaseExceptionGroup):
        return any(map(_is_out_of_memory, failure.exceptions))
    if isinstance(failure, trio.Cancelled):
        # The reason names the exception of the task whose failure caused the cancellation.
        return MemoryError.__name__ in (failure.reason or "")
    return (
        isinstance(failure, MemoryError)
        or (isinstance(failure, OSError) and failure.errno == errno.ENOMEM)
        or _is_out_of_memory(failure.__cause__)
    )
