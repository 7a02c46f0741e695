"""Which core is chosen."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from clustrio.node.core import IS_COMPILED
from clustrio.tools.dev import ROOT

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not IS_COMPILED, reason="there is no compiled core"),
]
_WARNING = "the compiled core is older than its sources"


@pytest.fixture
def clone(tmp_path: Path) -> Path:
    package = tmp_path / "clustrio"
    for directory in ("node", "slots"):
        shutil.copytree(ROOT / directory, package / directory, ignore=shutil.ignore_patterns("*.c"))
    (package / "__init__.py").touch()
    return package


def _start(clone: Path) -> tuple[str, bool]:
    """Import the core of a clone; returns whether it is compiled, and whether it has warned."""
    script = "import clustrio.node.core as core; print(core.IS_COMPILED, end='')"
    environment = {**os.environ, "PYTHONPATH": str(clone.parent)}
    found = subprocess.run(
        [sys.executable, "-c", script], env=environment, capture_output=True, text=True, check=True
    )
    return found.stdout, _WARNING in found.stderr


@pytest.mark.parametrize("source", ["commands/lists.py", "core/state.pxi", "core/compiled.pyx"])
def test_a_stale_core_does_not_run(clone: Path, source: str) -> None:
    assert _start(clone) == ("True", False)
    path = clone / "node" / source
    path.write_text(path.read_text() + "# A comment doesn't change the build.\n")
    assert _start(clone) == ("True", False)
    # Only part of a command module is compiled, so the change must be in that part.
    path.write_text(path.read_text().replace("def lpush(", "def changed(") + "CHANGED = True\n")
    assert _start(clone) == ("False", True)


def test_line_endings_do_not_make_the_core_stale(clone: Path) -> None:
    for pattern in ("commands/*.py", "core/**/*.p[xy]", "core/**/*.p[xy][ix]", "core/*.h"):
        for path in (clone / "node").glob(pattern):
            path.write_text(path.read_text(encoding="utf-8"), encoding="utf-8", newline="\r\n")
    assert _start(clone) == ("True", False)


def test_a_change_to_the_header_makes_the_core_stale(clone: Path) -> None:
    path = clone / "node/core/system.h"
    path.write_bytes(path.read_bytes() + b"#define CHANGED\n")
    assert _start(clone) == ("False", True)


def test_a_wheel_needs_no_sources(clone: Path) -> None:
    for path in [*clone.rglob("*.pxi"), *clone.rglob("*.pyx")]:
        path.unlink()
    assert _start(clone) == ("True", False)
