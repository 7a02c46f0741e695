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

from .. import ROOT
from ..release.building import ZIG, run

VERSION: Final = "3.13"
#: Exact versions, because a new release may call a function that Wine lacks.
_PACKAGES: Final = (f"python=={VERSION}.15", "pip==26.2.1", "ucrt==10.0.26100.0")
_INSTALLER: Final = "micromamba"
_BRIDGES: Final = Path(__file__).with_name("bridges.py")
_LIBRARY: Final = Path(__file__).with_name("bcryptprimitives.c")
#: pip evaluates markers for the machine that it runs on, even with --platform.
_MARKERS: Final = {
    "implementation_name": "cpython",
    "os_name": "nt",
    "platform_machine": "AMD64",
    "platform_python_implementation": "CPython",
    "platform_system": "Windows",
    "python_full_version": f"{VERSION}.0",
    "python_version": VERSION,
    "sys_platform": "win32",
}
#: Large tools that no quick test uses, and a pytest plugin that doesn't work on Windows.
_LEFT_OUT: Final = ("codespell", "cython", "mypy", "pytest-redis", "ruff", "zensical")


def requirements_for_windows(lock: str) -> Iterator[str]:
    """Yield the entries of a lock file that apply to Windows, with hashes but without markers."""
    for line in lock.replace("\\\n", "").splitlines():
        requirement, option, hashes = line.partition("--hash")
        pin, _, marker = requirement.partition(";")
        is_wanted = hashes and not pin.startswith(_LEFT_OUT)
        if is_wanted and (not marker or Marker(marker).evaluate(_MARKERS)):
            yield f"{pin.strip()} {option}{hashes}"


def install_python() -> Path:
    """Return the directory of python.exe. It is cached until the requirements change."""
    lock = (ROOT / "tools/dev/locks/dev.txt").read_text()
    requirements = "\n".join(requirements_for_windows(lock))
    inputs = [requirements.encode(), _BRIDGES.read_bytes(), _LIBRARY.read_bytes()]
    digest = sha256(b"".join([*inputs, *map(str.encode, _PACKAGES)])).hexdigest()[:12]
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "clustrio", "windows")
    home = cache / f"python-{VERSION}-{digest}"
    if home.exists():
        return home
    if shutil.which(_INSTALLER) is None:
        raise SystemExit(
            f"{_INSTALLER} isn't on PATH, and is needed to get Python for Windows from "
            "conda-forge: see https://mamba.readthedocs.io"
        )
    print(f"installing Python {VERSION} for Windows into {home}", flush=True)
    cache.mkdir(parents=True, exist_ok=True)
    with TemporaryDirectory(dir=cache) as name:
        work = Path(name)
        new, packages = work / "python", work / "python/Lib/site-packages"
        create = [_INSTALLER, "create", "--yes", "--quiet", "--channel", "conda-forge"]
        wanted = ["--platform", "win-64", "--prefix", str(new), *_PACKAGES]
        run([*create, *wanted], work, CONDA_OVERRIDE_WIN="10")
        (work / "requirements.txt").write_text(requirements)
        pip = [sys.executable, "-m", "pip", "install", "--no-compile", "--no-deps", "--upgrade"]
        target = ["--platform", "win_amd64", "--python-version", VERSION, "--target", str(packages)]
        run([*pip, *target, "--require-hashes", "--requirement", "requirements.txt"], work)
        shutil.copyfile(_BRIDGES, packages / "sitecustomize.py")
        _adapt_trio(packages / "trio/_core/_io_windows.py")
        compiler = [*ZIG, "cc", "-target", "x86_64-windows-gnu", "-shared", "-nostdlib", "-O1"]
        run([*compiler, "-s", _LIBRARY, "-ladvapi32", "-o", f"{_LIBRARY.stem}.dll"], new)
        new.rename(home)
    return home


def _adapt_trio(path: Path) -> None:
    """Remove trio's check for layered socket providers, which Wine 8 rejects with error 10045."""
    source = path.read_text(encoding="utf-8")
    source = source.replace("WSAIoctls.SIO_BSP_HANDLE_SELECT", "WSAIoctls.SIO_BASE_HANDLE")
    path.write_text(source, encoding="utf-8")
