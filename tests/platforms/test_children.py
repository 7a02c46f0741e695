"""Child processes and reservations behave alike on every system."""

import os
import socket
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from clustrio.node.platforms import children, launching, reservations
from clustrio.tools.local.forks import shared_fork_server
from clustrio.tools.local.ports import HOST, reserve_port

from ..support.waiting import GENEROUS_TIMEOUT_S, wait_for

pytestmark = pytest.mark.slow

_PYTHON_COMMAND = (sys.executable, "-I", "-S", "-c")
_ECHO_SCRIPT = "import os\nwhile data := os.read(0, 1): os.write(1, data)"
_EXIT_MAIN_THREAD_SCRIPT = """
import ctypes, os, threading
threading.Thread(target=lambda: (os.read(0, 1), os._exit(0))).start()
ctypes.CDLL(None).pthread_exit(None)
"""
_START_GRANDCHILD_SCRIPT = """
import subprocess, sys, time
print(subprocess.Popen([sys.executable, "-c", "import time; time.sleep(600)"]).pid, flush=True)
time.sleep(600)
"""
_DYING_PARENT_SCRIPT = """
import os, subprocess, sys
from clustrio.node.platforms import children

def start_and_die(child, *args, **options):
    subprocess.Popen.__init__(child, *args, **options)
    print(child.pid, flush=True)
    os._exit(0)

children.Child.__init__ = start_and_die
children.start([sys.executable, "-c", "import time; time.sleep(600)"], **{sys.argv[1]: True})
"""


def test_paused_child_process_continues_after_resume() -> None:
    with children.start(
        [*_PYTHON_COMMAND, _ECHO_SCRIPT], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as child:
        assert child.stdin is not None
        assert child.stdout is not None
        children.pause(child.pid)
        with child.stdin:
            child.stdin.write(b"x")
        with pytest.raises(subprocess.TimeoutExpired):
            child.wait(0.3)
        assert children.is_alive(child.pid)
        children.resume(child.pid)
        assert child.stdout.read() == b"x"
    assert not children.is_alive(child.pid)


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports such a process as a zombie")
def test_process_is_alive_until_its_last_thread_exits() -> None:
    with children.start(
        [*_PYTHON_COMMAND, _EXIT_MAIN_THREAD_SCRIPT], stdin=subprocess.PIPE
    ) as child:
        wait_for(lambda: psutil.Process(child.pid).status() == psutil.STATUS_ZOMBIE)
        assert children.is_alive(child.pid)
        children.kill(child.pid)
        wait_for(lambda: not children.is_alive(child.pid))


def test_killing_child_process_also_kills_descendants() -> None:
    with children.start(
        [*_PYTHON_COMMAND, _START_GRANDCHILD_SCRIPT], stdout=subprocess.PIPE
    ) as child:
        assert child.stdout is not None
        grandchild = int(child.stdout.readline())
        assert children.is_alive(grandchild)
        child.kill()
    wait_for(lambda: not children.is_alive(grandchild))


@pytest.mark.skipif(sys.platform == "win32", reason="the child would stay suspended, and never run")
@pytest.mark.parametrize("option", ["shares_terminal", "saves_data"])
def test_child_process_is_killed_if_parent_dies_while_starting_it(option: str) -> None:
    command = [sys.executable, "-c", _DYING_PARENT_SCRIPT, option]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as parent:
        assert parent.stdout is not None
        pid = int(parent.stdout.readline())
    wait_for(lambda: not children.is_alive(pid))


def test_terminate_stops_child_process_without_stop_request_handler() -> None:
    with children.start([*_PYTHON_COMMAND, "import time; time.sleep(600)"]) as child:
        child.terminate()
        assert child.wait(GENEROUS_TIMEOUT_S) != 0


def test_starting_missing_program_raises_and_leaves_no_process() -> None:
    before = set(psutil.Process().children())
    with pytest.raises(FileNotFoundError):
        children.start(["clustrio-no-such-program"])
    assert set(psutil.Process().children()) <= before


@pytest.mark.posix
def test_child_process_runs_in_separate_process_group() -> None:
    with children.start([*_PYTHON_COMMAND, _ECHO_SCRIPT], stdin=subprocess.PIPE) as child:
        assert os.getpgid(child.pid) != os.getpgrp()


def test_directory_lock_is_exclusive(tmp_path: Path) -> None:
    with (
        reservations.locked_directory(tmp_path),
        pytest.raises(BlockingIOError),
        reservations.locked_directory(tmp_path / ".." / tmp_path.name),
    ):
        pass
    with reservations.locked_directory(tmp_path):
        assert not list(tmp_path.iterdir())


def test_port_reservation_is_exclusive() -> None:
    reserved = reserve_port()
    try:
        with pytest.raises(BlockingIOError), reservations.reserved_port(HOST, reserved.port):
            pass
    finally:
        reserved.release()


def test_port_with_wildcard_listener_cannot_be_reserved() -> None:
    with (
        socket.create_server(("", 0)) as listener,
        pytest.raises(OSError, match=r"in use|one usage|10048"),
        reservations.reserved_port(HOST, listener.getsockname()[1]),
    ):
        pass


@pytest.mark.skipif(sys.platform != "win32", reason="only Windows has stop events")
def test_preexisting_windows_stop_event_is_ignored() -> None:
    """Otherwise, another user could stop a server, or keep it from starting."""
    program = """
import os, threading
from clustrio.node.platforms import _windows_objects, children
_windows_objects.create_event(children._stop_event(os.getpid()))
children.accept_stop_requests()
assert threading.active_count() == 1
"""
    subprocess.run([sys.executable, "-c", program], check=True)


def test_launched_module_imports_from_original_directory_after_chdir(tmp_path: Path) -> None:
    """A node changes to its data directory, whose files must never be imported."""
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / "wanted.py").write_bytes(b"CODE = 1")
    (tmp_path / "wanted.py").write_bytes(b"CODE = 7")
    main = b"import os\ndef main(): os.chdir('data'); import wanted; return wanted.CODE"
    (tmp_path / "program.py").write_bytes(main)
    with pytest.MonkeyPatch.context() as patch, open(os.devnull, "r+b") as null:
        patch.setattr(launching, "USES_LINUX_FEATURES", False)
        patch.chdir(tmp_path)
        patch.syspath_prepend("")
        child = shared_fork_server.start("program", [], [null.fileno()] * 3)
    assert child.wait(GENEROUS_TIMEOUT_S) == 7
