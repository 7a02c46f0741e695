"""A private PostgreSQL server in a temporary directory."""

import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory

from .waiting import wait_for


@cache
def _postgres_bin_directory() -> Path | None:
    """The directory of PostgreSQL's programs, which Debian doesn't put on PATH."""
    if shutil.which("setpriv") is None:
        return None
    found = shutil.which("initdb")
    if found is not None:
        return Path(found).resolve().parent
    versions = Path("/usr/lib/postgresql").glob("*/bin/initdb")
    return max((each.parent for each in versions), default=None)


def has_postgres() -> bool:
    """Whether PostgreSQL is installed."""
    return _postgres_bin_directory() is not None


def restart_postgres(address: str) -> None:
    """Make a server close all connections and recover, as it does after one of them has crashed."""
    import psycopg

    def is_closed() -> bool:
        with suppress(psycopg.OperationalError):
            witness.execute("select")
        return witness.closed

    def is_ready() -> bool:
        with suppress(psycopg.OperationalError), psycopg.connect(address):
            return True
        return False

    with (
        closing(psycopg.connect(address, autocommit=True)) as witness,
        closing(psycopg.connect(address)) as victim,
    ):
        os.kill(victim.info.backend_pid, signal.SIGKILL)
        wait_for(is_closed)
    wait_for(is_ready)


@contextmanager
def start_postgres() -> Iterator[str]:
    """Start a server with an empty database, and yield its connection string for
    `psycopg.connect`.
    """
    programs = _postgres_bin_directory()
    assert programs is not None
    # PostgreSQL refuses to run as root, and must exit when this process does.
    user = "postgres" if os.geteuid() == 0 else None
    switch_user_args = ["--reuid", user, "--regid", user, "--clear-groups"] if user else []
    with TemporaryDirectory(prefix="pg") as directory:
        if user is not None:
            shutil.chown(directory, user)
        data = str(Path(directory) / "data")
        address = f"host={directory} user=shop dbname=postgres"
        create = [str(programs / "initdb"), "-D", data, "-U", "shop", "-A", "trust", "--no-sync"]
        subprocess.run(create, user=user, cwd=directory, check=True, stdout=subprocess.DEVNULL)
        settings = [
            f"-c{each}" for each in ("fsync=off", "listen_addresses=", "max_connections=50")
        ]
        start = ["setpriv", "--pdeathsig", "KILL", *switch_user_args, str(programs / "postgres")]
        with open(Path(directory) / "log", "wb") as log:
            command = [*start, "-D", data, "-k", directory, *settings]
            server = subprocess.Popen(command, cwd=directory, stdout=log, stderr=log)
        try:
            ready_command = [str(programs / "pg_isready"), "-q", "-h", directory]
            wait_for(lambda: subprocess.run(ready_command, check=False).returncode == 0)
            yield address
        finally:
            server.terminate()
            server.wait()
