"""Detaches from the terminal, so that the shell gets its prompt back.

Owns the fork. Rules: the caller learns the exit code as soon as it is known whether all is well;
until then errors and progress reach the terminal, and afterwards nothing holds on to it.
"""

import os
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NoReturn

_OUTPUTS: Final = {1: "stdout", 2: "stderr"}


def run_in_background(serve: Callable[[Callable[[], None]], int]) -> int:
    """Run `serve` in a background process.

    Returns 0 when `serve` calls its argument, or its exit code if it ends earlier.
    """
    news, ours = os.pipe()
    if os.fork() == 0:
        os.close(news)
        _serve(serve, ours)
    os.close(ours)
    with open(news, "rb") as reader:
        return int(reader.read() or b"1")


def _serve(serve: Callable[[Callable[[], None]], int], news: int) -> NoReturn:
    """In the child: run `serve`; never returns."""
    told: list[int] = []

    def report(code: int) -> None:
        if not told:
            told.append(code)
            _redirect(os.open(os.devnull, os.O_WRONLY))
            os.write(news, b"%d" % code)
            os.close(news)

    code = 1
    try:
        os.setsid()
        _keep_terminal_for_ourselves()
        code = serve(lambda: report(0))
    finally:
        report(code)
        os._exit(code)


def _keep_terminal_for_ourselves() -> None:
    """Print to the original output, but don't let other processes inherit it: they would keep a
    pipe open.
    """
    null = os.open(os.devnull, os.O_RDWR)
    for number, name in _OUTPUTS.items():
        getattr(sys, name).flush()
        setattr(sys, name, os.fdopen(os.dup(number), "w", buffering=1))
        os.dup2(null, number)
    os.dup2(null, 0)
    os.close(null)


def _redirect(target: int) -> None:
    """Redirect standard output and error."""
    for name in _OUTPUTS.values():
        stream = getattr(sys, name)
        with suppress(BrokenPipeError):  # The reader has seen enough.
            stream.flush()
        os.dup2(target, stream.fileno(), inheritable=False)
    os.close(target)
