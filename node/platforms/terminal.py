"""The standard streams and the user's desktop, as a command-line program sees them.

On Windows, a pipe uses a legacy code page and CRLF, writing to a closed pipe fails with EINVAL, the
null device claims to be a terminal, and a console ignores escape sequences unless asked not to.
`normalize_standard_streams` removes these differences, so the rest of the program can ignore them.
"""

import codecs
import io
import os
import sys
from collections.abc import Mapping
from typing import Final

#: Whether a graphical session can be assumed, without a variable that names its display.
ALWAYS_HAS_DISPLAY: Final = sys.platform in ("darwin", "win32")

if sys.platform == "win32":
    import ctypes
    import errno
    import msvcrt
    from ctypes import wintypes
    from typing import Any

    #: ENABLE_PROCESSED_OUTPUT and ENABLE_VIRTUAL_TERMINAL_PROCESSING.
    _ESCAPE_SEQUENCE_MODE_FLAGS: Final = 0x1 | 0x4

    class _RedirectedStream(io.FileIO):
        """A standard stream that is a file, a pipe or the null device."""

        def isatty(self) -> bool:
            return False

        def write(self, data: Any, /) -> int:
            try:
                return super().write(data)
            except OSError as failure:
                if failure.errno != errno.EINVAL:
                    raise
                raise BrokenPipeError(errno.EPIPE, os.strerror(errno.EPIPE)) from None

    def _adapt_windows_stream(name: str) -> None:
        stream = getattr(sys, name)
        if stream is None or stream is not getattr(sys, f"__{name}__"):
            return
        kernel32 = ctypes.WinDLL("kernel32")
        handle = wintypes.HANDLE(msvcrt.get_osfhandle(stream.fileno()))
        mode = wintypes.DWORD()
        if kernel32.GetConsoleMode(handle, ctypes.byref(mode)):
            if name != "stdin":
                kernel32.SetConsoleMode(handle, mode.value | _ESCAPE_SEQUENCE_MODE_FLAGS)
            return
        stream.flush()
        raw = _RedirectedStream(stream.fileno(), "r" if name == "stdin" else "w", closefd=False)
        adapted = io.TextIOWrapper(
            io.BufferedReader(raw) if name == "stdin" else io.BufferedWriter(raw),
            encoding=stream.encoding if os.environ.get("PYTHONIOENCODING") else "utf-8",
            errors=stream.errors,
            newline="\n",
            line_buffering=stream.line_buffering or stream.write_through,
        )
        # `getpass` refuses to use the console if `sys.stdin` isn't `sys.__stdin__`.
        for attribute in (name, f"__{name}__"):
            setattr(sys, attribute, adapted)

else:

    def _adapt_windows_stream(name: str) -> None:
        """Do nothing: the streams already behave as the program expects."""


def normalize_standard_streams() -> None:
    """Make the standard streams behave alike on all systems. Call this before using them.

    Afterwards, printing never raises UnicodeEncodeError, and invalid input is decoded to surrogate
    escapes.
    """
    for name in ("stdin", "stdout", "stderr"):
        _adapt_windows_stream(name)
    stdin = sys.stdin
    stdout = sys.stdout
    if stdin is sys.__stdin__ and isinstance(stdin, io.TextIOWrapper):
        stdin.reconfigure(errors="surrogateescape")
    if stdout is sys.__stdout__ and isinstance(stdout, io.TextIOWrapper):
        # With UTF-8, surrogate escapes restore the bytes of a file name that isn't valid UTF-8.
        restores_bytes = is_unicode_encoding(stdout.encoding) and stdout.errors == "surrogateescape"
        stdout.reconfigure(errors="surrogateescape" if restores_bytes else "backslashreplace")


def is_unicode_encoding(encoding: str | None) -> bool:
    """Return whether a stream with this encoding can represent every character."""
    return encoding is None or codecs.lookup(encoding).name.startswith("utf")


def redirect_stdout_to_null() -> None:
    """Send standard output to the null device, so that flushing it at exit can't fail."""
    null = os.open(os.devnull, os.O_WRONLY)
    os.dup2(null, sys.stdout.fileno())
    os.close(null)


def has_display(environment: Mapping[str, str]) -> bool:
    """Return whether a program with these environment variables can open a window."""
    return ALWAYS_HAS_DISPLAY or "DISPLAY" in environment or "WAYLAND_DISPLAY" in environment
