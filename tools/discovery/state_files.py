"""Track running local clusters, using one locked state file per cluster.

A cluster counts as running only while its file is locked, so a stale file left by a crash is
detected and removed by the next command. The lock is held by `clustrio up`, which stops its cluster
when it is asked to exit (`children.stop`).
"""

import contextlib
import json
import os
import re
import shutil
import tempfile
import time
from collections.abc import Iterator
from itertools import count
from pathlib import Path
from typing import Final

from attrs import asdict, frozen

from ...node.platforms import children, files, shell
from .directories import MARKER_FILE, node_directories
from .errors import LocalServerError

DEFAULT_CLUSTER_NAME: Final = "default"
#: Replaces the state directory. `clustrio run --cluster` sets it for its command.
STATE_DIRECTORY_ENV_VAR: Final = "CLUSTRIO_STATE_DIR"
_NAME_PATTERN: Final = re.compile(r"[A-Za-z0-9_.-]{1,64}")
_STOP_TIMEOUT_S: Final = 15.0


class StateFileError(LocalServerError):
    """A cluster doesn't exist, already exists, or has an unusable state file."""


@frozen
class RunningCluster:
    """The contents of a running cluster's state file."""

    name: str
    #: The process that stops the cluster when it receives SIGTERM.
    supervisor_pid: int
    directory: str
    ports: list[int]
    #: 0 for a standalone server.
    primaries: int
    #: Lets the owner's other commands log in. Only the owner can read the file.
    password: str | None = None

    @property
    def is_standalone(self) -> bool:
        return not self.primaries


def state_directory() -> Path:
    """Return the directory for state files, using a temporary one if home is read-only.

    Raises StateFileError if the temporary one belongs to another user. State files name processes
    to stop and directories to delete, so they must not even be read from there.
    """
    if chosen := os.environ.get(STATE_DIRECTORY_ENV_VAR):
        return Path(chosen)
    if base := os.environ.get("XDG_STATE_HOME"):
        return Path(base) / "clustrio"
    with contextlib.suppress(RuntimeError):
        directory = Path.home() / ".local" / "state" / "clustrio"
        existing = next(each for each in (directory, *directory.parents) if each.exists())
        if os.access(existing, os.W_OK):
            return directory
    directory = Path(tempfile.gettempdir()) / f"clustrio{files.per_user_temp_suffix()}"
    # Create the directory now, so that nobody else can after the check.
    with contextlib.suppress(FileExistsError):
        directory.mkdir(mode=0o700)
    if directory.is_symlink() or not files.is_owned_by_current_user(directory):
        raise _foreign_owner_error(directory)
    return directory


def _foreign_owner_error(directory: Path) -> StateFileError:
    return StateFileError(f"{directory} belongs to another user: set XDG_STATE_HOME")


def make_state_directory() -> None:
    """Create the state directory, or raise StateFileError if it belongs to another user."""
    directory = state_directory()
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    if not files.is_owned_by_current_user(directory):
        raise _foreign_owner_error(directory)


def state_path(name: str) -> Path:
    """Return the path of a cluster's state file, or raise StateFileError for an invalid name."""
    if _NAME_PATTERN.fullmatch(name) is None or name.startswith("."):
        raise StateFileError(f"{name!r} is not a valid name: use letters, digits, dots and dashes")
    return state_directory() / f"{name}.json"


def is_owner_running(path: Path) -> bool:
    """Return whether a state file's owner is running. If it isn't, remove the file."""
    try:
        descriptor = files.open_descriptor(path, os.O_RDWR)
    except FileNotFoundError:
        return False
    try:
        files.try_lock(descriptor)
    except BlockingIOError:
        return True
    else:
        _remove_stale_state(path)
        return False
    finally:
        os.close(descriptor)


def _remove_stale_state(path: Path) -> None:
    """Remove the state file and temporary directory of a cluster that was killed."""
    with contextlib.suppress(StateFileError):
        directory = Path(read_state(path).directory)
        if (directory / MARKER_FILE).exists():
            shutil.rmtree(directory, ignore_errors=True)
    with contextlib.suppress(FileNotFoundError):
        files.unlink(path)


@contextlib.contextmanager
def claim_state_file(name: str | None) -> Iterator[Path]:
    """Create a cluster's state file, and keep it locked until the context exits.

    If no name is given, use the first available one of "default", "default-2", "default-3" and so
    on.
    """
    names = (
        [name]
        if name
        else (f"{DEFAULT_CLUSTER_NAME}-{i}" if i > 1 else DEFAULT_CLUSTER_NAME for i in count(1))
    )
    for each in names:
        path = state_path(each)
        if is_owner_running(path):
            continue
        make_state_directory()
        descriptor = files.open_descriptor(path, os.O_RDWR | os.O_CREAT, 0o600)
        try:
            files.try_lock(descriptor)
            if not path.exists() or not os.path.samestat(os.fstat(descriptor), path.stat()):
                # Another process considered the file stale, and has just removed it.
                raise BlockingIOError
        except BlockingIOError:
            os.close(descriptor)
            continue
        try:
            yield path
        finally:
            with contextlib.suppress(FileNotFoundError):
                files.unlink(path)
            os.close(descriptor)
        return
    raise StateFileError(
        f"a cluster named {name!r} is already running; stop it with 'clustrio down'"
    )


def write_state(path: Path, state: RunningCluster) -> None:
    """Write a state file, which the caller must already have created and locked."""
    with open(files.open_descriptor(path, os.O_RDWR), "r+", encoding="utf-8") as file:
        file.truncate()
        json.dump(asdict(state), file)


def read_state(path: Path) -> RunningCluster:
    try:
        # On Windows, a plain `open` would prevent the owner from removing the file.
        with files.open_for_reading(path) as file:
            return RunningCluster(**json.load(file))
    except (OSError, ValueError, TypeError) as failure:
        raise StateFileError(f"cannot read {path}: {failure}") from None


def running_clusters() -> list[RunningCluster]:
    """Return all running clusters, except those that are still starting."""
    try:
        paths = sorted(state_directory().glob("*.json"))
    except StateFileError, OSError:
        return []  # No cluster can have been started without a usable state directory.
    return [read_state(path) for path in paths if is_owner_running(path) and path.stat().st_size]


def find_running_cluster(name: str | None) -> RunningCluster:
    """Return the named cluster, or else the only or default one. May raise StateFileError."""
    running = {state.name: state for state in running_clusters()}
    if not running:
        raise StateFileError("no cluster is running; start one with 'clustrio up'")
    chosen = name or (next(iter(running)) if len(running) == 1 else DEFAULT_CLUSTER_NAME)
    if chosen not in running:
        raise StateFileError(f"choose a cluster with --name: {', '.join(running)}")
    return running[chosen]


def stop_cluster(name: str) -> RunningCluster:
    """Stop a cluster, wait for it to exit, and return its last state. May raise StateFileError."""
    path = state_path(name)
    if not is_owner_running(path):
        running = [state.name for state in running_clusters()]
        others = f"; running: {', '.join(running)}" if running else ""
        raise StateFileError(f"no cluster named {name!r} is running{others}")
    state = read_state(path)
    if not children.stop(state.supervisor_pid):
        children.kill(state.supervisor_pid)
    deadline_s = time.monotonic() + _STOP_TIMEOUT_S
    while is_owner_running(path):
        if time.monotonic() > deadline_s:
            raise StateFileError(f"the cluster {name!r} did not stop within {_STOP_TIMEOUT_S:g} s")
        time.sleep(0.01)
    return state


def resume_hint(directory: str | Path) -> str:
    """Return a hint on how to resume a stopped cluster, or "" if its data was removed."""
    if not Path(directory).exists():
        return ""
    command = f"clustrio up{'' if node_directories(Path(directory)) else ' --single'}"
    quoted = shell.quote(str(directory))
    return f"its data is in {directory}; to resume: {command} --dir {quoted}"
