"""Deletes temporary files of processes that no longer exist.

Without this, a node that crashes repeatedly while it loads a snapshot would fill the disk. The
names contain the process ID of the writer; files of running processes are kept.
"""

import contextlib
import os
from collections.abc import Iterator
from typing import Final

from ...machine import Machine
from ...platforms import files, process
from ..system.disk import Disk, temporary_path
from .snapshots import (
    temporary_aof_base_path,
    temporary_full_sync_path,
    temporary_snapshot_path,
    temporary_spill_path,
)

#: The placeholder for a process ID in a pattern; no path contains it.
_PID_WILDCARD: Final = "\0"


def remove_stale_temporary_files(machine: Machine, disk: Disk) -> None:
    """Delete stale temporary files. Call this at startup, before writing any files."""
    for pattern in _temporary_file_patterns(machine):
        for path, pid in _find_matching_files(pattern):
            if not _is_other_process_running(pid):
                machine.log.notice(f"Removing temporary file {path} of terminated process {pid}")
                disk.unlink_ignoring_errors(path)


def _temporary_file_patterns(machine: Machine) -> Iterator[str]:
    config = machine.config
    file = machine.process.config_file
    yield temporary_snapshot_path(config.dbfilename, _PID_WILDCARD)
    yield temporary_spill_path(config.dbfilename, _PID_WILDCARD)
    yield temporary_full_sync_path(config.dbfilename, _PID_WILDCARD)
    yield temporary_aof_base_path(config.appenddirname, _PID_WILDCARD)
    replaced = [config.cluster_config_file, config.aclfile, "" if file is None else file.path]
    yield from (temporary_path(path, _PID_WILDCARD) for path in replaced if path)


def _find_matching_files(pattern: str) -> Iterator[tuple[str, int]]:
    directory, name = os.path.split(pattern)
    prefix, suffix = name.split(_PID_WILDCARD)
    found: list[str] = []
    with contextlib.suppress(OSError):  # The code that uses the directory will report the error.
        found = files.list_directory(directory or ".")
    for each in found:
        middle = each.removeprefix(prefix).removesuffix(suffix)
        if each == f"{prefix}{middle}{suffix}" and middle.isdecimal():
            yield os.path.join(directory, each), int(middle)


def _is_other_process_running(pid: int) -> bool:
    """Return whether another process has this ID. In a container, we may have reused it."""
    return pid != process.current_pid() and process.is_running(pid)
