"""What the process reports about itself."""

import io
import mmap
import os
import subprocess
import sys
from contextlib import closing

import pytest

from clustrio.node.platforms import process
from clustrio.node.runtime.system.log import RedisLog

_MB = 1 << 20


def test_memory_is_the_current_amount_rather_than_the_peak() -> None:
    with mmap.mmap(-1, 64 * _MB) as block:
        for _ in range(64):
            block.write(bytes([1]) * _MB)
        peak_bytes = process.resident_bytes()
    assert 0 < process.resident_bytes() < peak_bytes - 32 * _MB < process.total_memory_bytes()


def test_the_gauge_follows_allocations() -> None:
    process.release_free_memory()
    with closing(process.MemoryGauge()) as gauge:
        before = gauge.read_bytes()
        block = bytes([1]) * (64 * _MB)
        assert gauge.read_bytes() > before + len(block) // 2


def test_facts_are_available() -> None:
    own, _, thread = process.cpu_use()
    assert sum(own) > 0
    assert sum(thread) > 0
    assert len(process.system_name().split()) == 3
    assert process.boot_id() == process.boot_id()


@pytest.mark.slow
def test_checking_for_a_process_does_not_disturb_it() -> None:
    with subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as child:
        assert process.is_running(child.pid)
        child.communicate(b"\n")
    assert child.returncode == 0
    assert process.is_running(os.getpid())
    assert not process.is_running((1 << 31) - 4)
    assert not process.is_running(10**30)


@pytest.mark.slow
def test_the_server_can_fork_before_the_title_library_is_loaded() -> None:
    code = "import sys, clustrio.node.__main__; sys.exit('setproctitle' in sys.modules)"
    subprocess.run([sys.executable, "-c", code], check=True)


def test_log_lines_survive_a_legacy_encoding(monkeypatch: pytest.MonkeyPatch) -> None:
    output = io.BytesIO()
    monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(output, "cp1252"))
    RedisLog().warning("key \u6570")
    assert b"# key \\u6570" in output.getvalue()


@pytest.mark.slow
def test_a_crash_is_reported_and_ends_the_process() -> None:
    code = "from clustrio.node.platforms import process; process.crash(); print('alive')"
    ended = subprocess.run(
        [sys.executable, "-X", "faulthandler", "-c", code], capture_output=True, check=False
    )
    assert ended.returncode
    assert b"Segmentation fault" in ended.stderr
    assert not ended.stdout
