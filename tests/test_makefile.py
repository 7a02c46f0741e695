"""The Makefile's help, and its rule for the compiled core."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from clustrio.node.core import inputs

pytestmark = [pytest.mark.slow, pytest.mark.posix]

ROOT = inputs.DIRECTORY.parents[1]
IMPORT_CORE = [sys.executable, "-c", "import clustrio.node.core.compiled"]
SMALL_INPUTS = """
from pathlib import Path
TRANSLATION_OUTPUT_PATH = Path("node/core/commands.pxi")
translate_to_cython = source_digest = str
"""
#: Leaves an empty core behind, and kills the build. setup.py also runs it to test the compiler.
KILLED_LINKER = """#!/bin/sh
for output; do :; done
case $output in *compiled*) : >"$output"; kill -KILL $PPID ;; esac
"""


@pytest.mark.skipif(shutil.which("make") is None, reason="make is not installed")
@pytest.mark.parametrize("is_compiled", [True, False])
def test_make_install_compiles_core_only_if_source_digest_is_outdated(
    is_compiled: bool, tmp_path: Path
) -> None:
    """Timestamps must not matter: the first run leaves every stamp file newer than the sources."""

    def install(is_compiled: bool) -> str:
        variables = {
            "VENV": tmp_path,
            "IS_COMPILED": str(is_compiled).lower(),
            "CAN_COMPILE": "true",
            "COMPILE": "echo built",
            "VERIFY_CORE": "true",
        }
        command = ["make", "install", *(f"{name}={value}" for name, value in variables.items())]
        return subprocess.check_output(command, cwd=ROOT, text=True)

    for stamp in (".builds", ".runs", ".tests", ".installed"):
        (tmp_path / stamp).touch()
    install(True)
    assert ("built" not in install(is_compiled)) == is_compiled


@pytest.fixture
def tree(tmp_path: Path) -> Path:
    """A project with our Makefile and setup.py, whose core only takes a second to compile."""
    if not (shutil.which("make") and shutil.which("cc")):
        pytest.skip("make or a C compiler is not installed")
    for name in ("Makefile", "setup.py"):
        shutil.copy(ROOT / name, tmp_path)
    core = tmp_path / "node/core"
    core.mkdir(parents=True)
    (core / "inputs.py").write_text(SMALL_INPUTS)
    (core / "compiled.pyx").write_text("")
    (core / "__init__.py").write_text("from . import compiled\nIS_COMPILED = True\n")
    (tmp_path / "setup.cfg").write_text("[options]\npackage_dir =\n  clustrio = .\n")
    # With an __init__.py, this takes precedence over the installed package.
    (tmp_path / "clustrio").mkdir()
    (tmp_path / "clustrio/__init__.py").touch()
    (tmp_path / "clustrio/node").symlink_to(tmp_path / "node")
    return tmp_path


def make_core(tree: Path, **variables: str) -> subprocess.CompletedProcess[str]:
    """Run `make core` with the packages that are already installed."""
    overrides = [f"BIN={Path(sys.executable).parent}", "RUNTIME=", "BUILD_TOOLS="]
    return subprocess.run(
        ["make", "core", *overrides],
        cwd=tree,
        env=os.environ | {"CLUSTRIO_OPTIMIZATION": "-O0"} | variables,
        capture_output=True,
        text=True,
        check=False,
    )


@pytest.mark.parametrize("incomplete_file", ["build/lib*/**/compiled*.so", "node/core/compiled.c"])
def test_build_replaces_incomplete_file_of_interrupted_build(
    tree: Path, incomplete_file: str
) -> None:
    linker = tree / "linker"
    linker.write_text(KILLED_LINKER)
    linker.chmod(0o755)
    assert make_core(tree, LDSHARED=str(linker)).returncode != 0
    (path,) = tree.glob(incomplete_file)
    path.write_bytes(path.read_bytes()[:1000])

    assert make_core(tree).returncode == 0
    subprocess.run(IMPORT_CORE, cwd=tree, check=True)
    # Every supported Python must find the core, whichever has built it.
    assert [each.name for each in tree.glob("node/core/*.so")] == ["compiled.abi3.so"]


def test_build_fails_with_reason_if_core_cannot_be_imported(tree: Path) -> None:
    (tree / "node/core/compiled.pyx").write_text("raise ImportError('no such symbol')")
    result = make_core(tree)
    assert result.returncode != 0
    assert "no such symbol" in result.stderr


def test_core_sources_script_prints_source_digest() -> None:
    printed = subprocess.check_output([sys.executable, "-P", inputs.__file__], text=True)
    assert printed.strip() == inputs.source_digest()


@pytest.mark.skipif(shutil.which("make") is None, reason="make is not installed")
def test_make_help_lists_every_target_that_has_a_description() -> None:
    """The groups of `make help` name their targets, so a new target could be left out."""
    makefile = (ROOT / "Makefile").read_text(encoding="utf-8")
    described = re.findall(r"^([a-z-]+):.*## (.+)", makefile, re.MULTILINE)
    output = subprocess.check_output(["make", "help"], cwd=ROOT, text=True)
    listed = re.findall(r"^  make (\S+) +(.*)", output, re.MULTILINE)
    assert described
    assert sorted(listed) == sorted(described)
