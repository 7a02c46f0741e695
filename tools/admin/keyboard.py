"""Read individual key presses from a terminal, without waiting for Enter.

The terminal mode is changed while keys are being read, and restored afterwards.
"""

import contextlib
import sys
import threading
import time
from collections.abc import Iterable, Iterator
from typing import Final

from prompt_toolkit.input import Input, create_input
from prompt_toolkit.key_binding import KeyPress
from prompt_toolkit.keys import Keys

#: No system call can wait for both a Windows console and a thread, so the terminal is polled.
_POLL_INTERVAL_S: Final = 0.03
_KEY_NAMES: Final[dict[str, str]] = {
    Keys.Up: "up",
    Keys.Down: "down",
    Keys.PageUp: "page up",
    Keys.PageDown: "page down",
    Keys.Escape: "escape",
    Keys.Enter: "enter",
    Keys.ControlJ: "enter",
    Keys.Backspace: "backspace",
}


def key_names(presses: Iterable[KeyPress]) -> Iterator[str]:
    """Yield a key name or a character for each key press. Raise KeyboardInterrupt for Ctrl-C."""
    for press in presses:
        if press.key == Keys.ControlC:
            raise KeyboardInterrupt
        if press.key in _KEY_NAMES:
            yield _KEY_NAMES[press.key]
        elif press.key == Keys.BracketedPaste or not isinstance(press.key, Keys):
            # On Windows, text and Enter count as pasted if they arrive together.
            letters = ("enter" if letter in "\r\n" else letter for letter in press.data)
            yield from filter(str.isprintable, letters)


class Keyboard:
    """The keys of a terminal."""

    def __init__(self, source: Input | None) -> None:
        self._terminal_input = source

    def wait_for_keys(self, timeout_s: float, wake: threading.Event) -> list[str]:
        """Wait for key presses and return them. Return early if `wake` is set, and clear it."""
        deadline_s = time.monotonic() + timeout_s
        while True:
            is_woken = wake.wait(_POLL_INTERVAL_S)
            if is_woken:
                wake.clear()
            keys = self._read()
            if keys or is_woken or time.monotonic() >= deadline_s:
                return keys

    def _read(self) -> list[str]:
        if self._terminal_input is None:
            return []
        # A terminal sends a whole sequence at a time, so a trailing escape is the Escape key.
        presses = [*self._terminal_input.read_keys(), *self._terminal_input.flush_keys()]
        if self._terminal_input.closed:
            # Once the terminal is gone, there is no other way to quit.
            return ["q"]
        return list(key_names(presses))


@contextlib.contextmanager
def raw_keyboard() -> Iterator[Keyboard]:
    """Put the terminal in raw mode, so that single keys can be read without echo."""
    if not sys.stdin.isatty():
        yield Keyboard(None)
        return
    with contextlib.closing(create_input()) as source, source.raw_mode():
        yield Keyboard(source)
