"""Programs that run until they are asked to stop, possibly after their terminal has closed."""

import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Final, NoReturn

from . import children

_SIGNAL_CHECK_INTERVAL_S: Final = 0.2

if sys.platform == "win32":
    _STOP_SIGNALS: Final = (signal.SIGTERM, signal.SIGBREAK)
else:
    _STOP_SIGNALS: Final = (signal.SIGTERM, signal.SIGHUP)


@contextmanager
def interrupted_by_stop_requests() -> Iterator[None]:
    """Raise KeyboardInterrupt in the main thread on `children.stop`, or if the terminal closes."""
    with ExitStack() as stack:
        for signal_number in _STOP_SIGNALS:
            previous = signal.getsignal(signal_number)
            # Under nohup, SIGHUP must stay ignored.
            if signal_number == signal.SIGTERM or previous is not signal.SIG_IGN:
                stack.callback(signal.signal, signal_number, previous)
                signal.signal(signal_number, signal.default_int_handler)
        children.accept_stop_requests()
        yield


def wait_for_interrupt() -> NoReturn:
    """Sleep until a signal handler raises an exception."""
    # A signal that is delivered to another thread doesn't end the main thread's sleep.
    while True:
        time.sleep(_SIGNAL_CHECK_INTERVAL_S)


def start_detached(command: Sequence[str]) -> subprocess.Popen[bytes]:
    """Start a program that isn't affected by this process or its terminal ending.

    Its standard input is a pipe. So is its standard output, which also carries its errors.
    """
    pipe = subprocess.PIPE
    return children.start_outliving_parent(
        command, stdin=pipe, stdout=pipe, stderr=subprocess.STDOUT
    )
