"""Installs Python for Windows with the locked dependencies, without running a Windows program."""

import os
import shutil
import sys
from collections.abc import Iterator
from hashlib import sha256
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from packaging.markers import Marker

from .. import REPOSITORY_ROOT
from ..release.building import ZIG_COMMAND, run_command

PYTHON_VERSION: Final = "3.14"
#: Exact versions, because a new release may call a function that Wine lacks.
_CONDA_PACKAGES: Final = (f"python=={PYTHON_VERSION}.6", "pip==26.2.1", "ucrt==10.0.26100.0")
_CONDA_PROGRAM: Final = "micromamba"
_SITECUSTOMIZE_SOURCE: Final = Path(__file__).with_name("wine_workarounds.py")
_BCRYPT_SHIM_SOURCE: Final = Path(__file__).with_name("bcryptprimitives.c")
#: pip evaluates markers for the machine that it runs on, even with --platform.
_WINDOWS_PIP_MARKER_VALUES: Final = {
    "implementation_name": "cpython",
    "os_name": "nt",
    "platform_machine": "AMD64",
    "platform_python_implementation": "CPython",
    "platform_system": "Windows",
    "python_full_version": f"{PYTHON_VERSION}.0",
    "python_version": PYTHON_VERSION,
    "sys_platform": "win32",
}
#: Large tools that no quick test uses, and a pytest plugin that doesn't work on Windows.
_EXCLUDED_PACKAGES: Final = ("codespell", "cython", "mypy", "pytest-redis", "ruff", "zensical")


def requirements_for_windows(lock: str) -> Iterator[str]:
    """Yield the entries of a lock file that apply to Windows, with hashes but without markers."""
    for line in lock.replace("\\\n", "").splitlines():
        requirement, option, hashes = line.partition("--hash")
        pin, _, marker = requirement.partition(";")
        is_included = hashes and not pin.startswith(_EXCLUDED_PACKAGES)
        if is_included and (not marker or Marker(marker).evaluate(_WINDOWS_PIP_MARKER_VALUES)):
            yield f"{pin.strip()} {option}{hashes}"


def install_python() -> Path:
    """Return the directory of python.exe. It is cached until the requirements change."""
    lock = (REPOSITORY_ROOT / "tools/dev/locks/dev.txt").read_text()
    requirements = "\n".join(requirements_for_windows(lock))
    inputs = [
        requirements.encode(),
        _SITECUSTOMIZE_SOURCE.read_bytes(),
        _BCRYPT_SHIM_SOURCE.read_bytes(),
    ]
    digest = sha256(b"".join([*inputs, *map(str.encode, _CONDA_PACKAGES)])).hexdigest()[:12]
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "clustrio", "windows")
    home = cache / f"python-{PYTHON_VERSION}-{digest}"
    if home.exists():
        return home
    if shutil.which(_CONDA_PROGRAM) is None:
        raise SystemExit(
            f"{_CONDA_PROGRAM} isn't on PATH, and is needed to get Python for Windows from "
            "conda-forge: see https://mamba.readthedocs.io"
        )
    print(f"installing Python {PYTHON_VERSION} for Windows into {home}", flush=True)
    cache.mkdir(parents=True, exist_ok=True)
    with TemporaryDirectory(dir=cache) as name:
        work = Path(name)
        new = work / "python"
        packages = work / "python/Lib/site-packages"
        create = [_CONDA_PROGRAM, "create", "--yes", "--quiet", "--channel", "conda-forge"]
        create_args = ["--platform", "win-64", "--prefix", str(new), *_CONDA_PACKAGES]
        run_command([*create, *create_args], work, CONDA_OVERRIDE_WIN="10")
        (work / "requirements.txt").write_text(requirements)
        pip = [sys.executable, "-m", "pip", "install", "--no-compile", "--no-deps", "--upgrade"]
        target = [
            "--platform",
            "win_amd64",
            "--python-version",
            PYTHON_VERSION,
            "--target",
            str(packages),
        ]
        run_command([*pip, *target, "--require-hashes", "--requirement", "requirements.txt"], work)
        shutil.copyfile(_SITECUSTOMIZE_SOURCE, packages / "sitecustomize.py")
        _patch_trio_for_wine(packages / "trio/_core/_io_windows.py")
        compiler = [
            *ZIG_COMMAND,
            "cc",
            "-target",
            "x86_64-windows-gnu",
            "-shared",
            "-nostdlib",
            "-O1",
        ]
        run_command(
            [
                *compiler,
                "-s",
                _BCRYPT_SHIM_SOURCE,
                "-ladvapi32",
                "-o",
                f"{_BCRYPT_SHIM_SOURCE.stem}.dll",
            ],
            new,
        )
        new.rename(home)
    return home


def _patch_trio_for_wine(path: Path) -> None:
    """Remove trio's check for layered socket providers, which Wine 8 rejects with error 10045."""
    source = path.read_text(encoding="utf-8")
    source = source.replace("WSAIoctls.SIO_BSP_HANDLE_SELECT", "WSAIoctls.SIO_BASE_HANDLE")
    path.write_text(source, encoding="utf-8")
