"""`make release` builds the source distribution and a wheel for each platform into dist/.

It then installs the packages that this machine can run into a clean environment for each Python
version, and starts a cluster in each. The release notes are extracted from the changelog to
build/release/notes.md, and the checksums of the packages are written to dist/SHA256SUMS.
"""

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from hashlib import sha256
from pathlib import Path
from typing import Final

from ....node.version import __version__
from .. import ROOT
from .building import run
from .wheels import build_source, build_wheels

PYTHONS: Final = ("3.11", "3.12", "3.13", "3.14", "3.15")
_DIST: Final = ROOT / "dist"
_WORK: Final = ROOT / "build" / "release"
_TRIAL: Final = Path(__file__).with_name("trial.py")


def notes(changelog: str, version: str) -> str:
    """Return the changelog section for a version, or else the "Unreleased" section."""
    sections = re.findall(r"^## \[?([^]\s]+).*\n((?:(?!## ).*\n?)*)", changelog, re.MULTILINE)
    texts = dict(sections)
    return str(texts.get(version) or texts["Unreleased"]).strip() + "\n"


def write_checksums(directory: Path) -> None:
    """Write the checksums of all files in a directory, in the format of `sha256sum`."""
    paths = sorted(directory.iterdir())
    lines = [f"{sha256(path.read_bytes()).hexdigest()}  {path.name}\n" for path in paths]
    (directory / "SHA256SUMS").write_text("".join(lines), encoding="utf-8")


def interpreters(directory: Path) -> Iterator[Path]:
    """Yield an interpreter for each supported Python version, from conda-forge or PATH."""
    installer = shutil.which("micromamba")
    for version in PYTHONS:
        if installer:
            target = directory / version
            command = [installer, "create", "--yes", "--quiet", "--channel", "conda-forge"]
            run([*command, "--prefix", target, f"python={version}"], directory)
            yield target / "bin" / "python"
        elif found := shutil.which(f"python{version}"):
            yield Path(found)
        else:
            print(f"skipping the test on Python {version}, which is not installed", flush=True)


def main() -> int:
    """Build and test all packages."""
    for directory in (_DIST, _WORK):
        shutil.rmtree(directory, ignore_errors=True)
        directory.mkdir(parents=True)
    changelog = (ROOT / "CHANGELOG.md").read_text(encoding="utf-8")
    (_WORK / "notes.md").write_text(notes(changelog, __version__), encoding="utf-8")
    print("building; this takes a few minutes", flush=True)
    source = build_source(_DIST, _WORK)
    build_wheels(source, _DIST, _WORK / "wheels")
    for path in sorted(_DIST.iterdir()):
        print(f"{path.stat().st_size / 1e6:5.1f} MB  {path.relative_to(ROOT)}", flush=True)
    write_checksums(_DIST)
    for python in interpreters(_WORK):
        subprocess.run([python, _TRIAL, _DIST], check=True)
    (fallback,) = _DIST.glob("*-none-any.whl")
    subprocess.run([sys.executable, _TRIAL, fallback], check=True)
    subprocess.run(
        [sys.executable, _TRIAL, source], env={**os.environ, "CLUSTRIO_PURE": "0"}, check=True
    )
    return 0


if __name__ == "__main__":
    sys.exit(main())
