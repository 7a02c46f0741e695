"""The fork server: a process that forks on request. Its standard input is the request socket.

* A child runs a module's `main` with the arguments, standard streams, working directory and
  environment that a new process would have.
* A request is a line of JSON with four file descriptors: the three standard streams, and a socket
  for the exit code. The response is the process ID.
* The server exits when its client does, which closes the request socket. It first gives children
  with `saves_data` time to shut down. The kernel kills the rest when the server exits.
"""

import contextlib
import ctypes
import gc
import json
import os
import select
import signal
import socket
import sys
import time
import traceback
from importlib import import_module
from typing import Final, NoReturn

from setproctitle import setproctitle

from .children import SAVE_TIMEOUT_S

assert sys.platform == "linux"

#: Standard input, output and error, and the socket for the exit code.
_DESCRIPTORS: Final = 4
_SET_DEATH_SIGNAL: Final = 1


class _Forks:
    """The running processes, and the sockets for their exit codes."""

    def __init__(self) -> None:
        self._orders = socket.socket(fileno=os.dup(0))
        self._lines: dict[int, socket.socket] = {}
        self._saving: set[int] = set()
        self._alarm, self._bell = socket.socketpair()
        self._bell.setblocking(False)
        signal.signal(signal.SIGCHLD, lambda number, frame: None)
        signal.signal(signal.SIGTERM, lambda number, frame: sys.exit())
        signal.set_wakeup_fd(self._bell.fileno(), warn_on_full_buffer=False)

    def serve(self) -> None:
        """Handle requests and exit codes until the connection is closed."""
        while True:
            ready, _, _ = select.select([self._orders, self._alarm], [], [])
            if self._alarm in ready:
                self._alarm.recv(1 << 12)
                self._reap()
            if self._orders in ready and not self._obey():
                return

    def _obey(self) -> bool:
        text, descriptors, _, _ = socket.recv_fds(self._orders, 1 << 16, _DESCRIPTORS)
        if not text:
            return False
        while not text.endswith(b"\n"):
            text += self._orders.recv(1 << 16)
        order = json.loads(text)
        # Import before forking, so that later children share the module.
        import_module(order["module"])
        gc.freeze()
        *files, line = descriptors
        parent = os.getpid()
        pid = os.fork()
        if pid == 0:
            os.close(line)
            self._become(order, files, parent)
        for file in files:
            os.close(file)
        self._lines[pid] = socket.socket(fileno=line)
        if order["saves_data"]:
            self._saving.add(pid)
        return True

    def _reap(self) -> None:
        while self._lines:
            pid, status = os.waitpid(-1, os.WNOHANG)
            if not pid:
                return
            self._saving.discard(pid)
            # The client may have gone away.
            with self._lines.pop(pid) as line, contextlib.suppress(BrokenPipeError):
                line.sendall(b"%d" % os.waitstatus_to_exitcode(status))

    def end(self) -> None:
        """Stop the children, and give those that have data time to save it."""
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        for pid in self._lines:
            for number in (
                (signal.SIGTERM, signal.SIGCONT) if pid in self._saving else (signal.SIGKILL,)
            ):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, number)
        deadline_s = time.monotonic() + SAVE_TIMEOUT_S
        while self._saving and time.monotonic() < deadline_s:
            time.sleep(0.01)
            self._reap()

    def _become(self, order: dict[str, object], files: list[int], parent: int) -> NoReturn:
        """Run the requested program in the child process. This never returns."""
        code: object = 1
        try:
            os.setsid()
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            ctypes.CDLL(None).prctl(_SET_DEATH_SIGNAL, signal.SIGKILL)
            if os.getppid() != parent:
                os._exit(1)
            signal.set_wakeup_fd(-1)
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            # Reply only after creating a process group, which the client needs to stop the child.
            self._orders.sendall(b"%d" % os.getpid())
            for end in (self._orders, self._alarm, self._bell, *self._lines.values()):
                end.close()
            code = _run(order, files)
        except SystemExit as end_of_it:
            code = end_of_it.code
        except BaseException:
            traceback.print_exc()
        finally:
            with contextlib.suppress(OSError, ValueError):
                sys.stdout.flush()
            os._exit(code if isinstance(code, int) else int(code is not None))


def _run(order: dict[str, object], files: list[int]) -> object:
    """Run a module's `main` function as `python -m` would."""
    words, environment = order["words"], order["environment"]
    assert isinstance(words, list)
    assert isinstance(environment, dict)
    os.chdir(str(order["directory"]))
    for number, file in enumerate(files):
        os.dup2(file, number)
        os.close(file)
    sys.stdin = open(0, encoding="utf-8", closefd=False)  # noqa: SIM115
    sys.stdout = open(1, "w", encoding="utf-8", closefd=False)  # noqa: SIM115
    sys.stderr = open(2, "w", buffering=1, encoding="utf-8", closefd=False)  # noqa: SIM115
    os.environ.clear()
    os.environ.update(environment)
    module = import_module(str(order["module"]))
    sys.argv = [str(module.__file__), *words]
    setproctitle(" ".join(["python", "-m", module.__name__, *words]))
    return module.main()


def main() -> None:
    # Set the title before changing the environment, which is adjacent to it in memory.
    setproctitle("clustrio-forge")
    forks = _Forks()
    try:
        forks.serve()
    finally:
        forks.end()
