"""The versions of redis-server and valkey-server that Clustrio is compared with, and helm.

    python -m clustrio.tests.support.engines [--emulated]

installs those that are missing from conda-forge, into a cache outside the repository. `--emulated`
adds the older servers of the `emulate` option, which only nightly tests need.
"""

import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Final

from attrs import frozen

from clustrio.tools.dev.server_process import ServerProcess

INSTALL_COMMAND: Final = "python -m clustrio.tests.support.engines"
_INSTALLER: Final = "micromamba"


class _Redis6Process(ServerProcess):
    """Redis 6 always allows DEBUG, and doesn't start with the directive that enables it."""

    def _build_server_args(self) -> list[str]:
        args = super()._build_server_args()
        position = args.index("--enable-debug-command")
        return args[:position] + args[position + 2 :]


@frozen
class Engine:
    """One server or tool, and the packages that contain it."""

    name: str
    package: str
    program: str = "redis-server"
    extra_packages: tuple[str, ...] = ()

    @property
    def directory(self) -> Path:
        """The directory with the engine's programs. Valkey's server is also called `redis-server`
        there.
        """
        return self._prefix / "bin"

    @property
    def is_installed(self) -> bool:
        """Whether the engine is installed."""
        return (self.directory / self.program).exists()

    def start(self, *arguments: str) -> ServerProcess:
        """Start a server."""
        kind = _Redis6Process if self.name.startswith("redis-6") else ServerProcess
        return kind([str(self.directory / "redis-server")], arguments, name=self.name)

    @property
    def _prefix(self) -> Path:
        cache = os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache"
        return Path(cache) / "clustrio" / "engines" / self.package

    def install(self) -> None:
        """Install the engine. Raises subprocess.CalledProcessError if that fails."""
        shutil.rmtree(self._prefix, ignore_errors=True)
        command = (_INSTALLER, "create", "--yes", "--quiet", "--channel", "conda-forge")
        try:
            packages = (self.package, *self.extra_packages)
            subprocess.run([*command, "--prefix", self._prefix, *packages], check=True)
        except BaseException:
            shutil.rmtree(self._prefix, ignore_errors=True)
            raise


#: The oldest server with hash field expiration. It is only used to exchange data with Clustrio.
REDIS_7_4: Final = Engine("redis-7.4", "redis-server=7.4.7")
#: The reference version: Clustrio reports it in INFO, and matches its replies.
REDIS_8_8: Final = Engine("redis-8.8", "redis-server=8.8.0")
VALKEY_9_1: Final = Engine("valkey-9.1", "valkey-server=9.1.0")
NEWEST_ENGINES: Final = (REDIS_8_8, VALKEY_9_1)
#: The servers of the `emulate` option that conda-forge offers.
EMULATED_ENGINES: Final = (
    Engine("redis-6.2", "redis-server=6.2.6"),
    Engine("redis-7.0", "redis-server=7.0.12"),
    Engine("redis-7.2", "redis-server=7.2.11"),
    REDIS_7_4,
    Engine("redis-8.6", "redis-server=8.6.2"),
    REDIS_8_8,
    Engine("valkey-9.0", "valkey-server=9.0.3"),
    VALKEY_9_1,
)
#: Helm and docker-compose validate the files in tools/deploy.
HELM: Final = Engine("helm", "kubernetes-helm=4", "helm", ("docker-compose",))


def are_all_installed() -> bool:
    """Return whether all the Redis and Valkey versions are installed."""
    return all(engine.is_installed for engine in (REDIS_7_4, *NEWEST_ENGINES))


def main() -> int:
    """Install the missing engines, and return the exit code, which is 1 if an installation
    fails.
    """
    servers = EMULATED_ENGINES if "--emulated" in sys.argv else (REDIS_7_4, *NEWEST_ENGINES)
    missing = [engine for engine in (*servers, HELM) if not engine.is_installed]
    if missing and shutil.which(_INSTALLER) is None:
        names = ", ".join(engine.name for engine in missing)
        print(f"can't install {names}: install {_INSTALLER} first", file=sys.stderr)
        return 1
    for engine in missing:
        try:
            engine.install()
        except subprocess.CalledProcessError as failure:
            print(f"{engine.name} cannot be installed: {failure}", file=sys.stderr)
            return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
