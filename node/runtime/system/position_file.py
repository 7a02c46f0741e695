"""A small file next to nodes.conf that records a durable member's minimum AOF position.

A truncated log is indistinguishable from one that was never longer, so a member records its
position here before acknowledging anything. The file is overwritten in place and never synced. That
only costs a microsecond or two, and an outdated position is still a valid lower bound.
"""

import os
from typing import Final

from ...durable.raft.encoding import encode_number_pair, parse_number_pair
from ...durable.raft.records import LogPosition
from ...durable.raft.state import EMPTY_LOG_POSITION
from ...platforms import files
from .disk import Disk
from .log import RedisLog

#: The contents are padded to this size, so that each write fully overwrites the previous one.
_PADDED_FILE_BYTES: Final = 128


class AofPositionFile:
    """The position file of one node, created when the first position is recorded."""

    def __init__(self, nodes_path: str, boot_id: str, disk: Disk, log: RedisLog) -> None:
        self._path = f"{nodes_path}.position"
        self._boot_id = boot_id
        self._disk = disk
        self._log = log
        self._descriptor: int | None = None
        self._has_last_write_failed = False

    def read(self) -> tuple[LogPosition, bool]:
        """Return the recorded position, and whether it is guaranteed to be the latest."""
        try:
            with files.open_for_reading(self._path) as file:
                text = file.read(_PADDED_FILE_BYTES).decode("ascii")
            numbers, _, boot_id = text.strip().partition(" ")
            return LogPosition(*parse_number_pair(numbers)), bool(
                boot_id
            ) and boot_id == self._boot_id
        except FileNotFoundError:
            return EMPTY_LOG_POSITION, False
        except (OSError, ValueError) as failure:
            # The file may be empty after a power failure.
            self._log.warning(f"Ignoring {self._path}: {failure}")
            return EMPTY_LOG_POSITION, False

    def write(self, position: LogPosition) -> None:
        """Record a position that the AOF has reached."""
        text = (
            f"{encode_number_pair(position)} {self._boot_id}".ljust(_PADDED_FILE_BYTES - 1) + "\n"
        )
        try:
            if self._descriptor is None:
                self._descriptor = self._disk.open(self._path, os.O_WRONLY | os.O_CREAT)
            self._disk.overwrite_file_start(self._descriptor, text.encode())
        except OSError as failure:
            if not self._has_last_write_failed:
                self._log.warning(
                    f"Cannot write {self._path}: {failure.strerror}. Until that works again, a "
                    "truncated AOF may go unnoticed."
                )
            self._has_last_write_failed = True
        else:
            self._has_last_write_failed = False

    def close(self) -> None:
        """Release the descriptor."""
        if self._descriptor is not None:
            files.close(self._descriptor)
            self._descriptor = None
