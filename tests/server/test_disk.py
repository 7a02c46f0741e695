"""Tests of atomic file replacement, and of the disk that injects faults."""

import errno
import os
import stat
from pathlib import Path

import pytest

from clustrio.node.runtime.system.config_files import replace_file
from clustrio.node.runtime.system.disk import Disk

from ..support.faulty_disk import SHORT_WRITE, FaultyDisk


def test_replace_file_writes_new_contents_and_leaves_no_temp_file(tmp_path: Path) -> None:
    path = tmp_path / "file"
    for data in (b"old", b"", b"new" * 100_000):
        replace_file(str(path), data)
        assert path.read_bytes() == data
    assert os.listdir(tmp_path) == ["file"]


@pytest.mark.posix
def test_replace_file_keeps_permissions_and_creates_new_file_as_0600(tmp_path: Path) -> None:
    path = tmp_path / "file"
    replace_file(str(path), b"secret")
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    for mode in (0o600, 0o640, 0o664, 0o644):
        path.chmod(mode)
        replace_file(str(path), b"secret")
        assert stat.S_IMODE(path.stat().st_mode) == mode


def test_disk_replace_calls_claim_callback_before_rename(tmp_path: Path) -> None:
    path = tmp_path / "file"
    path.write_bytes(b"old")
    seen: list[bytes] = []
    descriptor = Disk().replace_atomically(
        str(path), b"new", claim=lambda _: seen.append(path.read_bytes())
    )
    assert seen == [b"old"]
    assert os.fstat(descriptor).st_ino == path.stat().st_ino
    os.close(descriptor)


@pytest.mark.parametrize("fault", [SHORT_WRITE, "ENOSPC", "EIO"])
def test_failed_disk_replace_leaves_old_file_intact(fault: str, tmp_path: Path) -> None:
    codes: list[int | None] = []
    for at in range(1, 8):
        path = tmp_path / "file"
        path.write_bytes(b"old")
        disk = FaultyDisk(at, fault)
        before = len(codes)
        try:
            os.close(disk.replace_atomically(str(path), b"newer"))
        except OSError as failure:
            codes.append(failure.errno)
        is_old = path.read_bytes() == b"old"
        assert is_old == (len(codes) > before)
        assert is_old or path.read_bytes() == b"newer"
        assert os.listdir(tmp_path) == ["file"]
    # Open, write, sync and rename can each fail. A short write is completed by the next write.
    assert codes == [getattr(errno, fault, errno.ENOSPC)] * (3 if fault == SHORT_WRITE else 4)


def test_faulty_disk_recovers_after_configured_number_of_failures(tmp_path: Path) -> None:
    disk = FaultyDisk(2, "EIO", times=2)
    descriptor = disk.create(str(tmp_path / "file"))
    for _ in range(2):
        with pytest.raises(OSError, match="Input/output error"):
            disk.write(descriptor, b"x")
    assert disk.write(descriptor, b"x") == 1
    disk.close(descriptor)
