"""Tests for choosing between the compiled core and the pure-Python core."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from clustrio.node.core import IS_COMPILED
from clustrio.tools.dev import REPOSITORY_ROOT

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not IS_COMPILED, reason="there is no compiled core"),
]
_STALE_CORE_WARNING = "the compiled core is older than its sources"


@pytest.fixture
def clone(tmp_path: Path) -> Path:
    package = tmp_path / "clustrio"
    for directory in ("node", "slots"):
        shutil.copytree(
            REPOSITORY_ROOT / directory, package / directory, ignore=shutil.ignore_patterns("*.c")
        )
    (package / "__init__.py").touch()
    return package


def _import_core_in_subprocess(clone: Path) -> tuple[str, bool]:
    """Import the core from a copy of the package. Return its IS_COMPILED as a string, and whether
    it warned that the build is stale.
    """
    script = "import clustrio.node.core as core; print(core.IS_COMPILED, end='')"
    environment = {**os.environ, "PYTHONPATH": str(clone.parent)}
    found = subprocess.run(
        [sys.executable, "-c", script], env=environment, capture_output=True, text=True, check=True
    )
    return found.stdout, _STALE_CORE_WARNING in found.stderr


@pytest.mark.ci_cases("commands/*", "*.pxi")
@pytest.mark.parametrize("source", ["commands/lists.py", "core/state.pxi", "core/compiled.pyx"])
def test_stale_compiled_core_falls_back_to_pure_core_with_warning(clone: Path, source: str) -> None:
    assert _import_core_in_subprocess(clone) == ("True", False)
    path = clone / "node" / source
    path.write_text(path.read_text() + "# A comment doesn't change the build.\n")
    assert _import_core_in_subprocess(clone) == ("True", False)
    # Only part of a command module is compiled, so the change must be in that part.
    path.write_text(path.read_text().replace("def lpush(", "def changed(") + "CHANGED = True\n")
    assert _import_core_in_subprocess(clone) == ("False", True)


def test_crlf_line_endings_do_not_make_compiled_core_stale(clone: Path) -> None:
    for pattern in ("commands/*.py", "core/**/*.p[xy]", "core/**/*.p[xy][ix]", "core/*.h"):
        for path in (clone / "node").glob(pattern):
            path.write_text(path.read_text(encoding="utf-8"), encoding="utf-8", newline="\r\n")
    assert _import_core_in_subprocess(clone) == ("True", False)


def test_changing_c_header_makes_compiled_core_stale(clone: Path) -> None:
    path = clone / "node/core/system.h"
    path.write_bytes(path.read_bytes() + b"#define CHANGED\n")
    assert _import_core_in_subprocess(clone) == ("False", True)


def test_compiled_core_loads_without_cython_sources(clone: Path) -> None:
    for path in [*clone.rglob("*.pxi"), *clone.rglob("*.pyx")]:
        path.unlink()
    assert _import_core_in_subprocess(clone) == ("True", False)
