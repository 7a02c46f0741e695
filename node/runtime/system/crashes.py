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
from collections.abc import Iterator
from typing import Final, TextIO

from ...config import Config
from ...dispatch.context import Log
from ...platforms import files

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


@contextlib.contextmanager
def exit_on_out_of_memory(log: Log) -> Iterator[None]:
    """Log and exit with status 1 if memory runs out. trio would report an internal error."""
    try:
        with mmap.mmap(-1, _OOM_LOG_RESERVE_BYTES):
            yield
    except BaseException as failure:
        if not _is_out_of_memory(failure):
            raise
        log.warning("Fatal: out of memory. Set maxmemory well below what the process may use.")
        raise SystemExit(1) from None


def _is_out_of_memory(failure: BaseException | None) -> bool:
    if failure is None:
        return False
    if isinstance(failure, BaseExceptionGroup):
        return any(map(_is_out_of_memory, failure.exceptions))
    return (
        isinstance(failure, MemoryError)
        or (isinstance(failure, OSError) and failure.errno == errno.ENOMEM)
        or _is_out_of_memory(failure.__cause__)
    )
