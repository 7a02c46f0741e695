"""Signals that stop this process, and interrupting the main thread from another thread.

Windows has no way to send SIGTERM. Ctrl-Break and `children.stop` take its place there, and Ctrl-C
is SIGINT.
"""

import _thread
import signal
import sys
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from types import FrameType
from typing import Final

import trio

from . import children

if sys.platform == "win32":
    _STOP_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT, signal.SIGBREAK)
    #: Of the few signals that exist, this is the only one where a handler does no harm: `abort`
    #: ends the process regardless.
    _ALARM_SIGNAL: Final = signal.SIGABRT
    _THREAD_INTERRUPT_SIGNAL: Final = signal.SIGABRT

    def interrupt_main_thread() -> None:
        """Trigger `handling_thread_interrupts`, once the main thread runs Python code again."""
        _thread.interrupt_main(_THREAD_INTERRUPT_SIGNAL)

    def block_all_signals() -> AbstractContextManager[None]:
        """Block all signals, so that threads started in this context never receive any."""
        return nullcontext()  # Windows starts a new thread for each signal.

    def ignore_hangups() -> None:
        """Keep running when the terminal closes, which needs a signal that Windows doesn't have."""

else:
    _STOP_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT)
    _ALARM_SIGNAL: Final = signal.SIGALRM
    #: Unlike SIGALRM, applications rarely use this signal, and it is ignored by default.
    _THREAD_INTERRUPT_SIGNAL: Final = signal.SIGURG

    def interrupt_main_thread() -> None:
        """Trigger `handling_thread_interrupts`, even during a blocking call."""
        main_thread_id = threading.main_thread().ident
        assert main_thread_id is not None
        signal.pthread_kill(main_thread_id, _THREAD_INTERRUPT_SIGNAL)

    @contextmanager
    def block_all_signals() -> Iterator[None]:
        """Block all signals, so that threads started in this context never receive any."""
        before = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        try:
            yield
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, before)

    def ignore_hangups() -> None:
        """Keep running when the terminal closes, or when a tool such as logrotate sends SIGHUP."""
        signal.signal(signal.SIGHUP, signal.SIG_IGN)


def open_stop_signal_receiver() -> AbstractContextManager[AsyncIterator[int]]:
    """Receive the signals that ask this process to stop. This only works in the main thread."""
    children.accept_stop_requests()
    return trio.open_signal_receiver(*_STOP_SIGNALS)


def is_interrupt(signal_number: int) -> bool:
    """Return whether a stop signal is SIGINT. All others should be treated as SIGTERM."""
    return signal_number == signal.SIGINT


@contextmanager
def handling_interrupts(action: Callable[[], None]) -> Iterator[None]:
    """Call a function on Ctrl-C, even while a long operation blocks the event loop."""
    before = signal.signal(signal.SIGINT, lambda *_: action())
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, before)


@contextmanager
def handling_thread_interrupts(handler: Callable[[FrameType | None], None]) -> Iterator[None]:
    """Call `handler` with the main thread's current frame after each `interrupt_main_thread`."""
    before = signal.signal(_THREAD_INTERRUPT_SIGNAL, lambda _, frame: handler(frame))
    try:
        yield
    finally:
        signal.signal(_THREAD_INTERRUPT_SIGNAL, before)


def set_alarm_handler(handler: Callable[[FrameType | None], None]) -> None:
    """Set the handler for `send_alarm_to_main_thread`. This only works in the main thread."""
    signal.signal(_ALARM_SIGNAL, lambda _, frame: handler(frame))


def send_alarm_to_main_thread() -> None:
    """Make the main thread call the alarm handler with the frame that it is executing."""
    _thread.interrupt_main(_ALARM_SIGNAL)
