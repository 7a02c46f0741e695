"""Run inside an application's process, without depending on its settings or changing them.

`threads.start` applies the settings of this module to every thread. Code that runs in one of the
application's own threads uses the context managers instead.
"""

import locale
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache, partial
from types import FrameType
from typing import Any, Final

#: While automatic garbage collection is suspended, this is added to the application's threshold.
#: It isn't a round number, because an application might choose one of those.
SUSPENDED_GC_THRESHOLD_OFFSET: Final = 1_000_003


def find_green_thread_library() -> str | None:
    """Return "gevent" or "eventlet" if it has replaced the threads and sockets that trio needs."""
    gevent = sys.modules.get("gevent.monkey")
    if gevent is not None and gevent.is_anything_patched():
        return "gevent"
    eventlet = sys.modules.get("eventlet.patcher")
    if eventlet is not None and eventlet.already_patched:
        return "eventlet"
    return None


# --- the locale and SIGPIPE -----------------------------------------------------------------------

if sys.platform == "win32":
    _ENABLE_PER_THREAD_LOCALE: Final = 1

    @contextmanager
    def standard_locale() -> Iterator[None]:
        import ctypes

        configure = ctypes.cdll.ucrtbase._configthreadlocale
        mode = configure(_ENABLE_PER_THREAD_LOCALE)
        categories = (locale.LC_NUMERIC, locale.LC_COLLATE, locale.LC_TIME)
        before = {category: locale.setlocale(category) for category in categories}
        try:
            for category in categories:
                locale.setlocale(category, "C")
            yield
        finally:
            for category, name in before.items():
                locale.setlocale(category, name)
            configure(mode)

    def set_sigpipe_blocked(*, is_blocked: bool) -> None:
        """Do nothing, because Windows has no SIGPIPE."""

    @contextmanager
    def ignoring_sigpipe() -> Iterator[None]:
        yield

else:
    _LC_CTYPE_MASK: Final = 1 if sys.platform == "linux" else 2

    @cache
    def _load_locale_functions() -> tuple[Any, Any]:
        """Return `uselocale`, and the locale that a Python program starts with."""
        import ctypes

        # These calls keep the GIL, because getting it back could take milliseconds.
        libc = ctypes.PyDLL(None)
        pointer = ctypes.c_void_p
        use = ctypes.PYFUNCTYPE(pointer, pointer)(("uselocale", libc))
        create = ctypes.PYFUNCTYPE(pointer, ctypes.c_int, ctypes.c_char_p, pointer)(
            ("newlocale", libc)
        )
        # Keep LC_CTYPE, from which Python derives the default encoding of files.
        character_type = locale.setlocale(locale.LC_CTYPE).encode()
        return use, create(_LC_CTYPE_MASK, character_type, None) or create(
            _LC_CTYPE_MASK, b"C", None
        )

    @contextmanager
    def standard_locale() -> Iterator[None]:
        """Use the C locale in this thread, whatever the application passes to `setlocale`.

        Otherwise, the compiled core and Lua could write 1.5 as "1,5", or fail to parse it.
        """
        use_locale, standard = _load_locale_functions()
        before = use_locale(standard)
        try:
            yield
        finally:
            use_locale(before)

    def set_sigpipe_blocked(*, is_blocked: bool) -> None:
        """Block or unblock SIGPIPE in this thread. Its new threads and processes inherit that."""
        action = signal.SIG_BLOCK if is_blocked else signal.SIG_UNBLOCK
        signal.pthread_sigmask(action, [signal.SIGPIPE])

    @contextmanager
    def ignoring_sigpipe() -> Iterator[None]:
        """Make a write to a closed pipe raise an exception, even if SIGPIPE would end the process.

        Python ignores the signal, but many command-line programs restore its default action.
        """
        before = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGPIPE])
        try:
            yield
        finally:
            if signal.SIGPIPE in signal.sigpending():
                signal.sigwait([signal.SIGPIPE])
            signal.pthread_sigmask(signal.SIG_SETMASK, before)


# --- calls in the main thread ---------------------------------------------------------------------


class MainThreadCall:
    """A function that the main thread calls on request, as it would call a signal handler.

    The function receives the interrupted frame. The call waits for as long as the main thread is
    blocked, and never happens in a subinterpreter, as under mod_wsgi. An instance is never freed.
    """

    def __init__(self, function: Callable[[FrameType | None], object]) -> None:
        import ctypes

        self._function = function
        #: Not empty while a request is in Python's queue, which only has room for a few.
        self._queued_marker: set[None] = set()
        # Indexing returns private function objects, whose types the application can't have changed.
        api = ctypes.pythonapi
        queue_call = api["Py_AddPendingCall"]
        # Clear the marker in C. A KeyboardInterrupt or RecursionError could skip Python code.
        self._queue_clearing = partial(
            queue_call, api["PySet_Clear"], ctypes.py_object(self._queued_marker)
        )
        # PyObject_IsTrue calls `__bool__`. A ctypes callback would swallow a KeyboardInterrupt.
        self._queue_function = partial(queue_call, api["PyObject_IsTrue"], ctypes.py_object(self))
        # The queue holds no references, and may be processed while the interpreter shuts down.
        api["Py_IncRef"](ctypes.py_object(self))
        self._is_main_interpreter = (
            api["PyInterpreterState_Get"]() == api["PyInterpreterState_Main"]()
        )

    def request(self) -> None:
        """Ask for a call, unless one is already queued."""
        if self._queued_marker or not self._is_main_interpreter:
            return
        self._queued_marker.add(None)
        if self._queue_clearing() == 0:
            self._queue_function()
        else:
            self._queued_marker.clear()

    def __bool__(self) -> bool:
        self._function(sys._getframe().f_back)
        return False
