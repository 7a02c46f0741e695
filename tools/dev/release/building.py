"""Runs the build tools."""

import os
import shlex
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

ZIG_COMMAND: Final = (sys.executable, "-m", "ziglang")


def run_command(command: Sequence[str | Path], directory: Path, **variables: str) -> str:
    """Run a command and return its output. Raise SystemExit with the output if it fails."""
    done = subprocess.run(
        command,
        cwd=directory,
        env={**os.environ, **variables},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
    if done.returncode:
        raise SystemExit(f"{done.stdout}\nfailed: {shlex.join(map(str, command))}")
    return done.stdout


def install_python(version: str, directory: Path) -> Path:
    """Install a Python version from conda-forge below a directory, and return the interpreter."""
    command = ["micromamba", "create", "--yes", "--quiet", "--channel", "conda-forge"]
    run_command([*command, "--prefix", directory / version, f"python={version}"], directory)
    return directory / version / "bin" / "python"


def bdist_wheel(tree: Path, directory: Path, platform: str, **variables: str) -> Path:
    """Build the wheel with a platform tag from a source tree, and return it."""
    command = [sys.executable, "setup.py", "--quiet", "bdist_wheel"]
    run_command([*command, "--plat-name", platform, "--dist-dir", directory], tree, **variables)
    return max(directory.glob(f"clustrio-*-{platform}.whl"), key=os.path.getmtime)
