"""Run a command under a small process that kills everything that the command leaves behind.

A command that shares our terminal also shares our process group, so its descendants can't be killed
as a group. The reaper is the command's parent, and Linux makes it the parent of every descendant
that becomes an orphan. It kills them all when the command exits, or when the reaper's own parent
does. Until then, it forwards signals to the command.

This file is also the reaper's program, so only `start` may import from the package.
"""

import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Final

assert sys.platform == "linux"

_PR_SET_PDEATHSIG: Final = 1
_PR_SET_CHILD_SUBREAPER: Final = 36
#: Shells add this to the number of the signal that ended a program.
_SIGNAL_EXIT_CODE_BASE: Final = 128


def start(
    args: Sequence[str], environment: Mapping[str, str], *, spared_script: str
) -> subprocess.Popen[bytes]:
    """Start a command, and return its reaper. May raise OSError, like `Popen`.

    spared_script: a shell that runs this script isn't killed, because it cleans up after a killed
        process and then exits.
    """
    from .children import python_command

    program = f"import runpy; runpy.run_path({__file__!r}, run_name='__main__')"
    python = python_command(program, is_isolated=True)
    reader, writer = os.pipe()
    with open(reader, "rb") as errors:
        with open(writer, "wb"):
            os.set_inheritable(writer, True)
            command = [*python, str(os.getpid()), str(writer), spared_script, *args]
            reaper = subprocess.Popen(command, env=environment, close_fds=False)
        if error_number := int(errors.read() or 0):
            reaper.wait()
            raise OSError(error_number, os.strerror(error_number), args[0])
    return reaper


def _main(parent_pid: int, error_descriptor: int, spared_script: str, args: Sequence[str]) -> int:
    """Return the command's exit code as a shell would. An errno is written to the descriptor."""
    original_mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    import ctypes

    prctl = ctypes.CDLL(None).prctl
    prctl(_PR_SET_CHILD_SUBREAPER, 1)
    # The signal only has to end the wait in `_supervise`.
    prctl(_PR_SET_PDEATHSIG, signal.SIGCHLD)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    os.set_inheritable(error_descriptor, False)
    with open(error_descriptor, "wb") as errors:
        try:
            prepare = partial(_prepare_command, prctl, original_mask)
            command = subprocess.Popen(args, close_fds=False, preexec_fn=prepare)
        except OSError as failure:
            errors.write(str(failure.errno).encode())
            return 1
        # Leave the command's group, to survive if it is killed, and not to repeat a Ctrl-C.
        os.setsid()
    try:
        command.returncode = _supervise(command.pid, parent_pid)
    finally:
        _kill_descendants(spared_script)
    code = command.returncode
    return _SIGNAL_EXIT_CODE_BASE - code if code < 0 else code


def _prepare_command(prctl: Callable[[int, int], int], mask: set[int | signal.Signals]) -> None:
    prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _supervise(command_pid: int, parent_pid: int) -> int:
    """Forward signals until the command or our parent exits, and return a `returncode`."""
    while os.getppid() == parent_pid:
        pid, status = os.waitpid(-1, os.WNOHANG)
        if pid == command_pid:
            return os.waitstatus_to_exitcode(status)
        if not pid and (number := signal.sigwait(signal.valid_signals())) != signal.SIGCHLD:
            os.kill(command_pid, number)
    return -signal.SIGKILL


def _kill_descendants(spared_script: str) -> None:
    """Kill one generation after the other: the children of a killed child become ours."""
    while killed := [pid for pid in _child_pids(spared_script) if _kill(pid)]:
        for pid in killed:
            os.waitpid(pid, 0)


def _child_pids(spared_script: str) -> list[int]:
    pids = []
    for name in filter(str.isdigit, os.listdir("/proc")):
        # The process may have exited in the meantime.
        with contextlib.suppress(OSError):
            fields = Path("/proc", name, "stat").read_bytes().rpartition(b")")[2].split()
            if int(fields[1]) == os.getpid() and not _runs_script(name, spared_script):
                pids.append(int(name))
    return pids


def _runs_script(pid: str, script: str) -> bool:
    args = Path("/proc", pid, "cmdline").read_bytes().split(b"\0")
    return args[1:3] == [b"-c", os.fsencode(script)]


def _kill(pid: int) -> bool:
    """Kill a child. Return False if it has become another user's, as with sudo."""
    try:
        os.kill(pid, signal.SIGKILL)
    except PermissionError:
        return False
    return True


if __name__ == "__main__":
    sys.exit(_main(int(sys.argv[1]), int(sys.argv[2]), sys.argv[3], sys.argv[4:]))
