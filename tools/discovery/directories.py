"""The data directory of a local cluster.

A temporary directory is removed with the cluster, even if the calling process is killed. A
directory specified by the caller is kept.
"""

import os
import shutil
import tempfile
from pathlib import Path
from typing import Final

from ...node.platforms import children
from .errors import LocalServerError

MARKER_FILE: Final = ".clustrio"
LOG_FILE: Final = "node.log"


def node_directories(path: Path) -> list[Path]:
    """Return the node directories in `path`, ignoring any other files."""
    return [each for each in path.glob("node-*") if each.name[5:].isdigit() and each.is_dir()]


def delete_data(directory: Path) -> None:
    """Delete all of a node's files except its log, which a user may be tailing."""
    for each in directory.iterdir():
        if each.is_dir():
            shutil.rmtree(each)
        elif each.name != LOG_FILE:
            each.unlink()


class ClusterDirectory:
    """A directory that is removed after use, if it is temporary."""

    def __init__(self, requested_path: Path | None, *, prefix: str = "clustrio-local-") -> None:
        self.is_temporary = requested_path is None
        self._directory_remover: children.DirectoryRemover | None = None
        if requested_path is not None:
            self.path = requested_path.absolute()
            try:
                self.path.mkdir(parents=True, exist_ok=True)
            except OSError as failure:
                raise LocalServerError(f"cannot write to {self.path}: {failure.strerror}") from None
            return
        self.path = Path(tempfile.gettempdir(), prefix + os.urandom(6).hex()).absolute()
        # Start the remover first, since this process can be killed at any moment.
        self._directory_remover = children.DirectoryRemover(self.path)
        self.path.mkdir(mode=0o700)
        (self.path / MARKER_FILE).touch()

    def delete_node_files(self) -> None:
        """Delete the files of the nodes."""
        for directory in node_directories(self.path):
            shutil.rmtree(directory)

    def close(self) -> None:
        """Remove the directory if it is temporary."""
        if self._directory_remover is not None:
            self._directory_remover.remove()
