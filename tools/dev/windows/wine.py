"""A private Wine installation, which is discarded with all its processes after use."""

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from attrs import frozen

from ..release.building import run_command

#: Debian's own `wine` script asks for 32-bit support, so prefer the programs behind it.
_DEBIAN_WINE_DIRECTORY: Final = "/usr/lib/wine"
_APT_PACKAGES: Final = ("wine", "wine64")
_LAUNCHER_PATH: Final = Path(__file__).with_name("launch.py")
#: Don't offer to download Mono or Gecko, open a debugger, or add entries to the user's menus.
_DISABLED_DLL_OVERRIDES: Final = "mscoree,mshtml,winedbg.exe,winemenubuilder.exe="
#: Use Microsoft's C library, which comes with Python. Wine's lacks functions that NumPy needs.
_NATIVE_DLL_OVERRIDES: Final = "ucrtbase=n,b"
#: How long Wine's server outlives its last program. It only matters if this process is killed.
_WINESERVER_LINGER_S: Final = 120
#: The variables that are passed on. Others, such as XDG_CACHE_HOME, refer to Linux programs.
_INHERITED_VARIABLES: Final = ("CLUSTRIO_PURE", "COLUMNS", "LD_LIBRARY_PATH", "PATH")


def windows_path(path: Path) -> str:
    """Return the name under which Windows programs find a file."""
    return "Z:" + str(path).replace("/", "\\")


def _find_program(*names: str) -> str | None:
    search = os.pathsep.join([_DEBIAN_WINE_DIRECTORY, *os.get_exec_path()])
    return next(filter(None, (shutil.which(name, path=search) for name in names)), None)


def _find_or_install_wine() -> tuple[str, str]:
    """Return Wine's loader and server, and install them first if that is possible."""
    if _find_program("wine64", "wine") is None and shutil.which("apt-get") and os.geteuid() == 0:
        print(f"installing {' '.join(_APT_PACKAGES)}", flush=True)
        install = ["apt-get", "install", "--yes", "--no-install-recommends", *_APT_PACKAGES]
        run_command(["apt-get", "update"], Path.cwd())
        run_command(install, Path.cwd(), DEBIAN_FRONTEND="noninteractive")
    loader = _find_program("wine64", "wine")
    server = _find_program("wineserver64", "wineserver")
    if loader is None or server is None:
        hint = f"apt-get install --no-install-recommends {' '.join(_APT_PACKAGES)}"
        raise SystemExit(f"Wine isn't installed (Debian and Ubuntu: {hint})")
    return loader, server


@frozen
class Wine:
    """Builds the commands that run Windows programs."""

    loader_path: str
    environment_variables: dict[str, str]

    @property
    def env_args(self) -> list[str]:
        """The environment, as arguments for `env`."""
        return [f"{name}={value}" for name, value in self.environment_variables.items()]

    def command(self, *args: str | Path) -> list[str]:
        """Return the Linux command that runs a Windows command."""
        launch = [sys.executable, "-I", str(_LAUNCHER_PATH), self.loader_path]
        return ["env", "-i", *self.env_args, *launch, *map(str, args)]


@contextmanager
def running_wine(directory: Path, search: Sequence[Path]) -> Iterator[Wine]:
    """Set up Windows 10 in a directory, with `search` on its PATH."""
    loader, server = _find_or_install_wine()
    prefix = directory / "prefix"
    prefix.mkdir()
    variables = {name: os.environ[name] for name in _INHERITED_VARIABLES if name in os.environ} | {
        "HOME": str(directory),
        # Windows programs then get code page 1252, as in an English installation.
        "LC_ALL": "C.UTF-8",
        "WINEDEBUG": "-all",
        "WINEDLLOVERRIDES": f"{_NATIVE_DLL_OVERRIDES};{_DISABLED_DLL_OVERRIDES}",
        "WINEPATH": ";".join(map(windows_path, search)),
        "WINEPREFIX": str(prefix),
    }
    wine = Wine(loader, variables)

    def control(option: str) -> None:
        devnull = subprocess.DEVNULL
        subprocess.run([server, option], env=variables, stdout=devnull, stderr=devnull, check=False)

    try:
        control(f"--persistent={_WINESERVER_LINGER_S}")
        run_command(wine.command("wineboot", "--init"), directory)
        run_command(wine.command("winecfg", "-v", "win10"), directory)
        yield wine
    finally:
        # This only affects the programs in our own prefix.
        control("--kill")
        control("--wait")
