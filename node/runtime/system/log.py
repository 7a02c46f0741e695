"""Writes log lines in Redis' format, which operators' tools and test harnesses parse.

    12345:M 21 Nov 2026 09:20:01.123 * Ready to accept connections tcp

Process ID, role (C during startup, M primary, S replica, X sentinel), time,
level, text.
"""

import re
import sys
import traceback
from typing import Final, TextIO

from ...platforms import clocks, files, process
from .clock import unix_time_us

LEVELS: Final = ("debug", "verbose", "notice", "warning", "nothing")
_CONTROL_CHARACTERS: Final = re.compile(r"[\x00-\x08\x0a-\x1f\x7f-\x9f]")
_LEVEL_MARKS: Final = {"debug": ".", "verbose": "-", "notice": "*", "warning": "#"}
_RECURRING_WARNING_INTERVAL_S: Final = 60


class RedisLog:
    """Logs to a file, which is opened for each line so it can be rotated, or to stdout."""

    def __init__(self, path: str = "", level: str = "notice") -> None:
        self.path = path
        self.level = level
        #: C, M, S or X; set by the server.
        self.role = "C"
        #: For each recent recurring warning, when it may be logged again.
        self._muted_until_s: dict[str, float] = {}

    def write(self, level: str, text: str) -> None:
        """Write a line, if its level is enabled."""
        if LEVELS.index(level) < LEVELS.index(self.level):
            return
        now = unix_time_us() / 1e6
        stamp = clocks.format_local_time("%d %b %Y %H:%M:%S", now)
        line = (
            f"{process.current_pid()}:{self.role} {stamp}.{int(now * 1000) % 1000:03d} "
            f"{_LEVEL_MARKS[level]} {_escape_control_characters(text)}\n"
        )
        self.write_raw(line)

    def write_raw(self, text: str) -> None:
        """Write text without a prefix. Errors are ignored so that they can't stop the server."""
        if self.path:
            try:
                files.write_bytes(self.path, text.encode("utf-8", "replace"), append=True)
            except OSError as failure:
                _write_to_stream(
                    sys.stderr, f"Cannot write the log {self.path}: {failure.strerror}\n{text}"
                )
        else:
            _write_to_stream(sys.stdout, text)

    def debug(self, text: str) -> None:
        """Log a debugging message."""
        self.write("debug", text)

    def verbose(self, text: str) -> None:
        """Log details that are rarely needed."""
        self.write("verbose", text)

    def notice(self, text: str) -> None:
        """Log an event that operators usually want to see."""
        self.write("notice", text)

    def warning(self, text: str) -> None:
        """Log a problem that operators must see."""
        self.write("warning", text)

    def recurring_warning(self, text: str, *, detail: str = "") -> None:
        """Log a problem that every retry runs into. The same text appears once a minute.

        Pass anything that a peer can vary as `detail`, or that peer could flood the log.
        """
        now_s = clocks.monotonic()
        if now_s < self._muted_until_s.get(text, now_s):
            return
        self._muted_until_s = {
            muted: until_s for muted, until_s in self._muted_until_s.items() if now_s < until_s
        }
        self._muted_until_s[text] = now_s + _RECURRING_WARNING_INTERVAL_S
        self.warning(f"{text}: {detail}" if detail else text)

    def exception(self, text: str, failure: BaseException) -> None:
        """Log an unexpected exception with its traceback."""
        self.write("warning", text)
        self.write_raw("".join(traceback.format_exception(failure)))


def _escape_control_characters(text: str) -> str:
    """Keep a client's text from forging log lines, or from controlling the reader's terminal."""
    return _CONTROL_CHARACTERS.sub(lambda found: f"\\x{ord(found[0]):02x}", text)


def _write_to_stream(stream: TextIO | None, text: str) -> None:
    """Write to a standard stream, which the parent process may have closed."""
    if stream is None:
        return
    try:
        try:
            stream.write(text)
        except UnicodeEncodeError:
            # For example, pipes use a legacy encoding on Windows.
            stream.write(text.encode("ascii", "backslashreplace").decode())
        stream.flush()
    except OSError, ValueError:
        # The stream has no reader anymore.
        return
