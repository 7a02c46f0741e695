"""Run `clustrio up` in a process that is detached from the terminal.

The background process never has access to the terminal or the user's pipes, so it can't keep them
open. During startup, it sends its output to the original process as lines of JSON. That process
prints the output, and exits as soon as startup has succeeded or failed.

Each line is `["stdout", text]`, `["stderr", text]` or, at the end, `["code", exit_code]`.
"""

import argparse
import io
import json
import os
import sys
import traceback
from collections.abc import Callable, Mapping
from contextlib import suppress
from importlib import import_module
from typing import IO, Any, Final

from ...node.platforms import children, detaching, terminal

#: Receives the options, and a callback to call once startup has succeeded. Returns the exit code.
ServeFunction = Callable[[argparse.Namespace, Callable[[], None]], int]

_OUTPUT_STREAM_NAMES: Final = ("stdout", "stderr")
_BOOTSTRAP_CODE: Final = (
    f"import json, sys, {__name__} as background; "
    "sys.exit(background.run_launch_spec(json.loads(input())))"
)


def run_in_background(serve: ServeFunction, options: argparse.Namespace) -> int:
    """Call a module-level function in a background process.

    Return 0 as soon as `serve` calls the readiness callback that it receives. If it exits before
    that, return its exit code.
    """
    launch_spec = {
        "argv": sys.argv,
        "serve": [serve.__module__, serve.__name__],
        "options": vars(options),
        "terminals": [name for name in _OUTPUT_STREAM_NAMES if getattr(sys, name).isatty()],
    }
    process = detaching.start_detached(children.python_command(_BOOTSTRAP_CODE))
    # Nobody will wait for the process. Without a return code, Popen would warn about that.
    process.returncode = 0
    assert process.stdin is not None
    assert process.stdout is not None
    with process.stdin as pipe:
        pipe.write(json.dumps(launch_spec).encode() + b"\n")
    with process.stdout as pipe:
        for line in pipe:
            # The interpreter's own warnings and errors aren't JSON.
            text = line.decode(errors="replace")
            kind, value = json.loads(text) if text.startswith('["') else ("stderr", text)
            if kind == "code":
                return int(value)
            _print_forwarded_output(kind, value)
    print("clustrio up: the background process exited unexpectedly", file=sys.stderr)
    return 1


def _print_forwarded_output(name: str, text: str) -> None:
    try:
        print(text, end="", file=getattr(sys, name), flush=True)
    except BrokenPipeError:
        # The cluster still starts, and the exit code must report that.
        terminal.redirect_stdout_to_null()


class _StartupPipe:
    """The background process's end of the pipe."""

    def __init__(self, pipe: IO[bytes]) -> None:
        self._pipe = pipe
        self.is_startup_over = False

    def send(self, kind: str, value: object) -> None:
        """Send a message, unless startup is over or the original process has exited."""
        with suppress(OSError, ValueError):
            self._pipe.write(json.dumps([kind, value]).encode() + b"\n")
            self._pipe.flush()

    def make_parent_exit(self, code: int) -> None:
        """Make the original process exit. Later messages are discarded."""
        self.send("code", code)
        self.is_startup_over = True
        with suppress(OSError):
            self._pipe.close()


class _ForwardedStream(io.TextIOBase):
    """Stands in for the original process's standard output or error."""

    def __init__(self, startup_pipe: _StartupPipe, name: str, *, is_terminal: bool) -> None:
        self._startup_pipe = startup_pipe
        self._name = name
        self._is_terminal = is_terminal

    def isatty(self) -> bool:
        return self._is_terminal and not self._startup_pipe.is_startup_over

    def write(self, text: str) -> int:
        self._startup_pipe.send(self._name, text)
        return len(text)


def run_launch_spec(launch_spec: Mapping[str, Any]) -> int:
    """Run the function that `run_in_background` names. This runs in the background process."""
    # Keep a private copy of the standard output, which is the pipe to the original process.
    startup_pipe = _StartupPipe(os.fdopen(os.dup(1), "wb"))
    # The nodes must not inherit the pipes.
    null = os.open(os.devnull, os.O_RDWR)
    for standard_descriptor in (0, 1, 2):
        os.dup2(null, standard_descriptor)
    os.close(null)
    for name in _OUTPUT_STREAM_NAMES:
        setattr(
            sys,
            name,
            _ForwardedStream(startup_pipe, name, is_terminal=name in launch_spec["terminals"]),
        )
    sys.argv = launch_spec["argv"]
    module, function = launch_spec["serve"]
    code = 1
    try:
        serve: ServeFunction = getattr(import_module(module), function)
        code = serve(
            argparse.Namespace(**launch_spec["options"]), lambda: startup_pipe.make_parent_exit(0)
        )
    except Exception:
        traceback.print_exc()
    finally:
        startup_pipe.make_parent_exit(code)
    return code
