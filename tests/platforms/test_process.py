"""Tests of the memory, CPU and system information that a process reports about itself."""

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


def test_resident_bytes_reports_current_usage_not_peak() -> None:
    with mmap.mmap(-1, 64 * _MB) as block:
        for _ in range(64):
            block.write(bytes([1]) * _MB)
        peak_bytes = process.resident_bytes()
    assert 0 < process.resident_bytes() < peak_bytes - 32 * _MB < process.total_memory_bytes()


def test_memory_gauge_tracks_allocations() -> None:
    process.release_free_memory()
    with closing(process.MemoryGauge()) as gauge:
        before = gauge.measure_used_bytes()
        block = bytes([1]) * (64 * _MB)
        assert gauge.measure_used_bytes() > before + len(block) // 2


def test_cpu_use_system_name_and_boot_id_are_available() -> None:
    own, _, thread = process.cpu_times()
    assert sum(own) > 0
    assert sum(thread) > 0
    assert len(process.system_name().split()) == 3
    assert process.boot_id() == process.boot_id()


@pytest.mark.slow
def test_is_running_check_does_not_disturb_process() -> None:
    with subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as child:
        assert process.is_running(child.pid)
        child.communicate(b"\n")
    assert child.returncode == 0
    assert process.is_running(os.getpid())
    assert not process.is_running((1 << 31) - 4)
    assert not process.is_running(10**30)


@pytest.mark.slow
def test_importing_server_does_not_import_setproctitle() -> None:
    modules = "sys, clustrio.node.__main__, clustrio.node.runtime.main"
    code = f"import {modules}; sys.exit('setproctitle' in sys.modules)"
    subprocess.run([sys.executable, "-c", code], check=True)


def test_log_escapes_characters_that_stdout_cannot_encode(monkeypatch: pytest.MonkeyPatch) -> None:
    output = io.BytesIO()
    monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(output, "cp1252"))
    RedisLog().warning("key \u6570")
    assert b"# key \\u6570" in output.getvalue()


@pytest.mark.slow
def test_process_crash_exits_with_segmentation_fault_report() -> None:
    code = "from clustrio.node.platforms import process; process.crash(); print('alive')"
    ended = subprocess.run(
        [sys.executable, "-X", "faulthandler", "-c", code], capture_output=True, check=False
    )
    assert ended.returncode
    assert b"Segmentation fault" in ended.stderr
    assert not ended.stdout
