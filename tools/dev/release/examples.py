"""Runs the README's examples on an installed package, using `tests/test_guides.py`."""

import os
import shlex
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from .. import REPOSITORY_ROOT
from .building import run_command
from .smoke_test_install import expected_core, install

#: The programs of the installation that the examples call.
PROGRAMS: Final = ("python", "clustrio")


def write_wrapper_script(path: Path, command: Sequence[str]) -> None:
    """Write a shell script that runs a command with the script's arguments."""
    path.parent.mkdir(exist_ok=True)
    path.write_text(f'#!/bin/sh\nexec {shlex.join(command)} "$@"\n', encoding="utf-8")
    path.chmod(0o755)


def run_readme_examples(programs: Path) -> bool:
    """Run the examples with the `PROGRAMS` in a directory, and return whether they passed."""
    write_wrapper_script(programs / "pytest", [str(programs / "python"), "-m", "pytest"])
    tests = ["tests/test_guides.py", "-k", "README"]
    variables = os.environ | {"CLUSTRIO_README_PROGRAMS": str(programs)}
    command = [sys.executable, "-m", "pytest", *tests]
    return subprocess.call(command, cwd=REPOSITORY_ROOT, env=variables) == 0


def check_examples_without_compiler(wheel: Path) -> None:
    """Install a wheel with the `all` extra, and run the examples. Raise SystemExit on failure.

    pip and Clustrio only have the new environment on their PATH, so they can't find a compiler.
    """
    with TemporaryDirectory(prefix="clustrio-examples-") as name:
        work = Path(name)
        scripts = work / "venv" / "bin"
        wrappers = work / "wrappers"
        install(wheel, scripts.parent, lock="all", has_compiler=False)
        isolated = ["env", "-u", "CLUSTRIO_PURE", "-u", "PYTHONPATH", f"PATH={scripts}"]
        for program in PROGRAMS:
            write_wrapper_script(wrappers / program, [*isolated, str(scripts / program)])
        core = f"core={expected_core(wheel)}"
        version = run_command([*isolated, scripts / "clustrio-server", "--version"], work)
        if core not in version:
            raise SystemExit(f"expected {core} from {wheel.name}, but got: {version}")
        if not run_readme_examples(wrappers):
            raise SystemExit(f"the README's examples failed with {wheel.name}")
    print(f"{wheel.name} runs the README's examples without a compiler ({core})", flush=True)
