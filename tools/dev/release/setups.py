"""`make test-setups` follows the README in fresh copies of the last commit, as a newcomer would.

It runs `make up`, `make test` and the README's examples on the oldest and the newest supported
Python, each with and without a C compiler. If it is started as root, it runs them as `nobody`.
"""

import argparse
import os
import re
import shutil
import subprocess
import sys
import time
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from .. import REPOSITORY_ROOT
from ..locks.check_wheels import PYTHON_VERSIONS
from .building import install_python, run_command

_SETUPS: Final = {
    f"{version}-{'compiler' if has_compiler else 'bare'}": (version, has_compiler)
    for version in (PYTHON_VERSIONS[0], PYTHON_VERSIONS[-1])
    for has_compiler in (False, True)
}
#: The programs that a bare setup doesn't have.
_DEVELOPER_PROGRAM_PATTERN: Final = re.compile(r"\b(g?cc|clang|git|redis|valkey)\b|\+\+")
#: The settings that pip may need to reach a package index.
_INHERITED_VARIABLE_PATTERN: Final = re.compile(r"(PIP|SSL)_.*|.*_PROXY", re.IGNORECASE)
_NOBODY_ID: Final = 65534


class SetupError(Exception):
    """A command didn't do what the README promises."""


class Newcomer:
    """An unprivileged user whose home directory only contains a copy of the repository."""

    def __init__(self, home: Path, archive: Path, python: Path, *, has_compiler: bool) -> None:
        self._clone = home / "clustrio"
        programs = home / "bin"
        shutil.unpack_archive(archive, self._clone)
        programs.mkdir()
        for program in Path("/usr/bin").iterdir():
            if has_compiler or not _DEVELOPER_PROGRAM_PATTERN.search(program.name):
                (programs / program.name).symlink_to(program)
        self._variables = {
            name: os.environ[name]
            for name in filter(_INHERITED_VARIABLE_PATTERN.fullmatch, os.environ)
        }
        self._variables |= {"HOME": str(home), "PATH": f"{python.parent}:{programs}"}
        self._user_id = _NOBODY_ID if home.stat().st_uid == 0 else None
        if self._user_id:
            run_command(["chown", "-R", "--no-dereference", str(self._user_id), home], home)

    def run(self, command: str, *, prints: str = "") -> None:
        """Run a shell command in the copy. Raise SetupError if its result isn't as expected."""
        started_s = time.monotonic()
        done = subprocess.run(
            ["sh", "-c", command],
            cwd=self._clone,
            env=self._variables,
            user=self._user_id,
            group=self._user_id,
            extra_groups=[] if self._user_id else None,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
        )
        if done.returncode or prints not in done.stdout:
            raise SetupError(
                f"{done.stdout}\n`{command}` exited with {done.returncode}; expected 0 "
                f"and the output {prints!r}"
            )
        last_line = re.findall(r"^(?!make\b).+", done.stdout, re.MULTILINE)[-1]
        print(f"{time.monotonic() - started_s:5.0f} s  {command}: {last_line}", flush=True)


def follow_readme(newcomer: Newcomer, version: str, *, has_compiler: bool) -> None:
    """Run the README's commands."""
    start_cluster = "make up UP_ARGUMENTS=--detach && .venv/bin/clustrio down"
    steps = [
        (start_cluster, "6 nodes are ready"),
        ("make test", "on the compiled core" if has_compiler else "slower pure-Python core"),
    ]
    # Each command has its own way to compile the core, so each comes first in one setup.
    if has_compiler and version == PYTHON_VERSIONS[-1]:
        steps.reverse()
    for command, output in steps:
        newcomer.run(command, prints=output)
    core = "compiled" if has_compiler else "python"
    newcomer.run(".venv/bin/clustrio-server --version", prints=f"core={core}")
    newcomer.run(".venv/bin/python -m pytest tests/test_guides.py -k README", prints="1 passed")


def main() -> int:
    """Test the selected setups, and return 1 if any fails."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", nargs="+", choices=_SETUPS, default=[*_SETUPS])
    names = parser.parse_args().only
    if shutil.which("micromamba") is None:
        raise SystemExit("micromamba isn't on PATH: see https://mamba.readthedocs.io")
    failed = []
    for name in names:
        print(f"== {name}", flush=True)
        version, has_compiler = _SETUPS[name]
        with TemporaryDirectory(prefix="clustrio-setup-") as directory:
            work = Path(directory)
            archive = Path(directory, "source.tar")
            work.chmod(0o755)
            run_command(["git", "archive", "--output", archive, "HEAD"], REPOSITORY_ROOT)
            python = install_python(version, work)
            newcomer = Newcomer(work / "home", archive, python, has_compiler=has_compiler)
            try:
                follow_readme(newcomer, version, has_compiler=has_compiler)
            except SetupError as error:
                print(error, flush=True)
                failed.append(name)
    print(f"failed: {' '.join(failed)}" if failed else "all setups work as documented")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
