"""Unpacking a tar file never writes outside the target directory."""

import io
import tarfile
from pathlib import Path

import pytest

from clustrio.tools.common.archives import extract_tar

from ..support.platforms import IS_WINDOWS


@pytest.mark.parametrize("outside", ["../outside", "{}/outside"])
def test_tar_unpack_skips_symlinks_and_rejects_paths_outside_directory(
    tmp_path: Path, outside: str
) -> None:
    link = tarfile.TarInfo("link")
    link.type = tarfile.SYMTYPE
    link.linkname = ".."
    with tarfile.open(tmp_path / "a.tar", "w") as archive:
        archive.addfile(link)
        for name in ("link/file", outside.format(tmp_path)):
            member = tarfile.TarInfo(name)
            member.size = 4
            member.mode = 0o4777
            member.mtime = 1000
            archive.addfile(member, io.BytesIO(b"text"))
    with pytest.raises(tarfile.TarError, match="outside its directory"):
        extract_tar(tmp_path / "a.tar", tmp_path / "directory")
    file = tmp_path / "directory/link/file"
    assert file.read_bytes() == b"text"
    mode = 0o666 if IS_WINDOWS else 0o755
    assert (file.stat().st_mode & 0o7777, file.stat().st_mtime) == (mode, 1000)
    assert {path.name for path in tmp_path.iterdir()} == {"a.tar", "directory"}
