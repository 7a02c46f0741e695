"""The source distribution, and the wheel that is built from it, contain all the required files."""

import os
import shutil
import subprocess
import sys
import tarfile
import zipfile
from collections.abc import Sequence
from pathlib import Path, PurePosixPath

import pytest

from clustrio.tools.dev.release.man_page import MAN_PAGE_PATH, write_man_page

ROOT = Path(__file__).resolve().parents[1]
#: Files with these suffixes aren't installed: they are documentation, or sources of the compiled
#: core.
NOT_INSTALLED_SUFFIXES = {".h", ".md", ".png", ".pxi", ".pyx", ".svg", ".txt"}
#: Files that setuptools generates.
GENERATED_FILES = {"PKG-INFO", "setup.cfg"}
_SMOKE_TEST_SCRIPT = """
import clustrio

with clustrio.LocalCluster(primaries=1, replicas=0) as cluster:
    cluster.client().set("key", "value")
    print(clustrio.__file__)
"""

#: Compiling the core takes a minute of CPU time, and far longer on a busy machine.
_TIMEOUT_S = 1800

pytestmark = [pytest.mark.slow, pytest.mark.timeout(_TIMEOUT_S)]


def _run(command: Sequence[str | Path], directory: Path, **variables: str) -> str:
    done = subprocess.run(
        command,
        cwd=directory,
        env={**os.environ, **variables},
        capture_output=True,
        text=True,
        timeout=_TIMEOUT_S,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.fixture(scope="module")
def tracked_files() -> set[str]:
    """The files that git tracks."""
    if not (ROOT / ".git").exists():
        pytest.skip("this is no clone")
    command = ["git", "-c", "safe.directory=*", "ls-files"]
    return {name for name in _run(command, ROOT).splitlines() if (ROOT / name).is_file()}


@pytest.fixture(scope="module")
def archive(tracked_files: set[str], tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The source distribution, with the man page that `make release` adds."""
    # setuptools leaves files in the tree that it is given.
    tree = tmp_path_factory.mktemp("tree")
    for name in tracked_files:
        (tree / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy2(ROOT / name, tree / name)
    write_man_page(tree)
    directory = tmp_path_factory.mktemp("archive")
    build = "import sys; from setuptools import build_meta; build_meta.build_sdist(sys.argv[1])"
    _run([sys.executable, "-c", build, directory], tree)
    (path,) = directory.iterdir()
    return path


def _build_and_unpack_wheel(archive: Path, directory: Path, *, is_compiled: bool) -> Path:
    """Build a wheel from the source distribution, unpack it, and return the directory with its
    contents.
    """
    # Optimizing would take twice the time of everything else.
    compiler = directory / "cc"
    compiler.write_text('#!/bin/sh\nexec cc "$@" -O0\n')
    compiler.chmod(0o755)
    command = [sys.executable, "-m", "pip", "--disable-pip-version-check", "wheel", "--quiet"]
    command += ["--no-build-isolation", "--no-deps", "--no-index", str(archive)]
    _run(command, directory, CC=str(compiler), CLUSTRIO_PURE="0" if is_compiled else "1")
    (wheel,) = directory.glob("clustrio-*.whl")
    with zipfile.ZipFile(wheel) as packed:
        packed.extractall(directory / "installed")
    return directory / "installed"


def test_sdist_contains_exactly_tracked_files_and_man_page(
    archive: Path, tracked_files: set[str]
) -> None:
    with tarfile.open(archive) as packed:
        names = {member.name.partition("/")[2] for member in packed if member.isfile()}
    generated = {
        name for name in names if name in GENERATED_FILES or name.startswith("clustrio.egg-info/")
    }
    assert names - generated == {*tracked_files, MAN_PAGE_PATH}


@pytest.mark.parametrize(
    "is_compiled", [False, pytest.param(True, marks=pytest.mark.nightly)], ids=["pure", "compiled"]
)
def test_wheel_contains_all_package_files_and_runs_cluster(
    archive: Path, tracked_files: set[str], tmp_path: Path, is_compiled: bool
) -> None:
    """This is a single test, because every pytest worker that runs a wheel test has to compile the
    core.
    """
    installed = _build_and_unpack_wheel(archive, tmp_path, is_compiled=is_compiled)
    packageable = {
        name
        for name in tracked_files - {"setup.py"}
        if name.endswith(".py") or "/" in name
        if not name.startswith(("tests/", "docs/", "tools/deploy/", "tools/dev/", "."))
    }
    expected = {
        name for name in packageable if PurePosixPath(name).suffix not in NOT_INSTALLED_SUFFIXES
    }
    package = installed / "clustrio"
    names = {path.relative_to(package).as_posix() for path in package.rglob("*") if path.is_file()}
    cores = {name for name in names if name.endswith(".so")}
    assert len(cores) == int(is_compiled)
    assert expected - names == set()
    assert names - {*cores, "py.typed"} - packageable == set()
    others = {path.name for path in installed.rglob("*")}
    assert others >= {"entry_points.txt", "METADATA", "LICENSE", "clustrio.1"}

    python = [sys.executable, "-m", "clustrio.node", "--version"]
    version = _run(python, tmp_path, PYTHONPATH=str(installed))
    assert ("core=compiled" in version) == is_compiled
    used = _run([sys.executable, "-c", _SMOKE_TEST_SCRIPT], tmp_path, PYTHONPATH=str(installed))
    assert Path(used.strip()).is_relative_to(installed)
    # Generating completions imports every subcommand that `--help` lists.
    python = [sys.executable, "-m", "clustrio.tools", "completion", "bash"]
    words = _run(python, tmp_path, PYTHONPATH=str(installed)).split()
    assert "chaos" in words
    assert "sim" not in words
