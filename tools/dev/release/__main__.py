"""`make release` builds the source distribution and a wheel for each platform into dist/.

It then runs the README's examples on the Linux wheel, installs the packages that this machine can
run into a clean environment for each Python version, and starts a cluster in each. The release
notes are extracted from the changelog to build/release/notes.md, and the checksums of the packages
are written to dist/SHA256SUMS.
"""

import os
import platform
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from hashlib import sha256
from pathlib import Path
from typing import Final

from clustrio.node.version import __version__

from .. import REPOSITORY_ROOT
from ..locks.check_wheels import PYTHON_VERSIONS
from .building import install_python
from .examples import check_examples_without_compiler
from .wheels import build_sdist, build_wheels

_DIST_DIRECTORY: Final = REPOSITORY_ROOT / "dist"
_WORK_DIRECTORY: Final = REPOSITORY_ROOT / "build" / "release"
_SMOKE_TEST_SCRIPT: Final = Path(__file__).with_name("smoke_test_install.py")


def release_notes(changelog: str, version: str) -> str:
    """Return the changelog section for a version, or else the "Unreleased" section."""
    sections = re.findall(r"^## \[?([^]\s]+).*\n((?:(?!## ).*\n?)*)", changelog, re.MULTILINE)
    texts = dict(sections)
    return str(texts.get(version) or texts["Unreleased"]).strip() + "\n"


def write_checksums(directory: Path) -> None:
    """Write the checksums of all files in a directory, in the format of `sha256sum`."""
    paths = sorted(directory.iterdir())
    lines = [f"{sha256(path.read_bytes()).hexdigest()}  {path.name}\n" for path in paths]
    (directory / "SHA256SUMS").write_text("".join(lines), encoding="utf-8")


def python_interpreters(directory: Path) -> Iterator[Path]:
    """Yield an interpreter for each supported Python version, from conda-forge or PATH."""
    for version in PYTHON_VERSIONS:
        if shutil.which("micromamba"):
            yield install_python(version, directory)
        elif found := shutil.which(f"python{version}"):
            yield Path(found)
        else:
            print(f"skipping the test on Python {version}, which is not installed", flush=True)


def main() -> int:
    """Build and test all packages."""
    for directory in (_DIST_DIRECTORY, _WORK_DIRECTORY):
        shutil.rmtree(directory, ignore_errors=True)
        directory.mkdir(parents=True)
    changelog = (REPOSITORY_ROOT / "CHANGELOG.md").read_text(encoding="utf-8")
    (_WORK_DIRECTORY / "notes.md").write_text(
        release_notes(changelog, __version__), encoding="utf-8"
    )
    print("building; this takes a few minutes", flush=True)
    source = build_sdist(_DIST_DIRECTORY, _WORK_DIRECTORY)
    build_wheels(source, _DIST_DIRECTORY, _WORK_DIRECTORY / "wheels")
    for path in sorted(_DIST_DIRECTORY.iterdir()):
        print(
            f"{path.stat().st_size / 1e6:5.1f} MB  {path.relative_to(REPOSITORY_ROOT)}", flush=True
        )
    write_checksums(_DIST_DIRECTORY)
    (linux_wheel,) = _DIST_DIRECTORY.glob(f"*-manylinux_*_{platform.machine()}.whl")
    check_examples_without_compiler(linux_wheel)
    for python in python_interpreters(_WORK_DIRECTORY):
        subprocess.run([python, _SMOKE_TEST_SCRIPT, _DIST_DIRECTORY], check=True)
    (fallback,) = _DIST_DIRECTORY.glob("*-none-any.whl")
    subprocess.run([sys.executable, _SMOKE_TEST_SCRIPT, fallback], check=True)
    subprocess.run(
        [sys.executable, _SMOKE_TEST_SCRIPT, source],
        env={**os.environ, "CLUSTRIO_PURE": "0"},
        check=True,
    )
    return 0


if __name__ == "__main__":
    sys.exit(main())
