"""Discovery of the control ports and tokens of running clusters.

Each cluster has a file that only its owner can read. If the port in a file no longer accepts
connections, the file was left behind by a crash and is removed.
"""

import contextlib
import json
import os
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import urlsplit

from attrs import asdict, frozen

from ...node.platforms import connecting
from .errors import LocalServerError
from .state_files import DEFAULT_CLUSTER_NAME, running_clusters, state_path


@frozen
class ControlAddress:
    """The address of a control port."""

    #: The base URL, with a trailing slash.
    url: str
    token: str
    #: The password of the nodes.
    password: str | None = None

    @property
    def page_url(self) -> str:
        """The URL of the live page. The token is in the fragment, which browsers don't send."""
        return f"{self.url}#{self.token}"


def _address_file_path(name: str) -> Path:
    """Return the path of a cluster's file, or raise StateFileError if the name is invalid."""
    path = state_path(name)
    return path.parent / "control" / path.name


@contextlib.contextmanager
def publish_address(name: str, address: ControlAddress) -> Iterator[str]:
    """Publish a cluster's address to this user's other programs, and yield its unique name."""
    _address_file_path(name).parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    for other in _published_cluster_names():
        # Remove stale files with our URL. They look alive only because we now use their port.
        if (found := _maybe_live_address(other)) is not None and found.url == address.url:
            _address_file_path(other).unlink(missing_ok=True)
    chosen = name
    number = 1
    while True:
        path = _address_file_path(chosen)
        try:
            descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
            break
        except FileExistsError:
            if _maybe_live_address(chosen) is not None:
                number += 1
                chosen = f"{name}-{number}"
    with open(descriptor, "w", encoding="utf-8") as file:
        json.dump(asdict(address), file)
    try:
        yield chosen
    finally:
        path.unlink(missing_ok=True)


def find_control_address(name: str | None = None) -> ControlAddress:
    """Return the control address of a running cluster, or raise LocalServerError."""
    if name is None:
        running = [
            each for each in _published_cluster_names() if _maybe_live_address(each) is not None
        ]
        if len(running) > 1 and DEFAULT_CLUSTER_NAME not in running:
            raise LocalServerError(
                f"several clusters are running; choose one with --name: {', '.join(running)}"
            )
        name = (
            DEFAULT_CLUSTER_NAME if DEFAULT_CLUSTER_NAME in running or not running else running[0]
        )
    address = _maybe_live_address(name)
    if address is None:
        if any(each.is_standalone and each.name == name for each in running_clusters()):
            raise LocalServerError(
                "this command needs a cluster, but a standalone server is running; "
                "use 'clustrio browse' to view its data"
            )
        raise LocalServerError(
            f"no cluster named {name!r} is running; start one with 'clustrio up'"
        )
    return address


def _published_cluster_names() -> list[str]:
    return sorted(path.stem for path in _address_file_path("any").parent.glob("*.json"))


def _maybe_live_address(name: str) -> ControlAddress | None:
    path = _address_file_path(name)
    try:
        address = ControlAddress(**json.loads(path.read_text(encoding="utf-8")))
        parts = urlsplit(address.url)
        connecting.connect(parts.hostname or "", parts.port or 0, 2.0).close()
    except FileNotFoundError:
        return None
    except OSError, ValueError, TypeError:
        path.unlink(missing_ok=True)
        return None
    return address
