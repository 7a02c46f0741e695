"""`python launch.py COMMAND...` runs a Wine command, and relays its output.

Python doesn't start under Wine if its standard streams are Linux files, so it gets pipes. Wine
passes its standard error on to every descendant, even a detached one, so the output ends when the
command exits, rather than when the pipe is closed.
"""

import os
import subprocess
import sys
from collections.abc import Sequence
from selectors import EVENT_READ, DefaultSelector
from typing import Final

_POLL_S: Final = 0.1


def main(command: Sequence[str]) -> int:
    """Run a command, and return its exit code."""
    pipe = subprocess.PIPE
    process = subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=subprocess.STDOUT)
    assert process.stdin is not None
    assert process.stdout is not None
    process.stdin.close()
    with DefaultSelector() as selector:
        selector.register(process.stdout, EVENT_READ)
        while True:
            has_exited = process.poll() is not None
            if selector.select(0 if has_exited else _POLL_S):
                data = os.read(process.stdout.fileno(), 1 << 16)
                if not data:
                    return process.wait()
                sys.stdout.buffer.write(data.replace(b"\r\n", b"\n"))
                sys.stdout.buffer.flush()
            elif has_exited:
                return process.returncode


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
