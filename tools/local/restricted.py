"""Keep track of the local nodes that hide commands, in the process that has started them."""

import contextlib
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from ..common.wire import restricted_ports
from .errors import NotSupportedError

#: An entry of `options` that is not a directive. `emulation.py` implements it.
EMULATE_OPTION: Final = "emulate"
#: Starts the log message about a request that only failed because of that option.
REJECTION_PREFIX: Final = "The emulate option rejected "

#: How many bytes of each node's log have been searched for these messages.
_offset_by_log: Final[dict[Path, int]] = {}
_rejections: Final[set[str]] = set()


def may_hide_commands(options: Mapping[str, str]) -> bool:
    """Return whether a node with these options may reject the requests of our own tools."""
    return any(map(options.get, (EMULATE_OPTION, "rename-command", "include")))


def reject_emulation(options: Mapping[str, str], servers: str) -> None:
    """Raise NotSupportedError if the options ask `servers` to emulate another version."""
    if setting := options.get(EMULATE_OPTION):
        raise NotSupportedError(f"{servers} cannot emulate {setting!r}: remove the emulate option")


def register_node(port: int, options: Mapping[str, str], until: contextlib.ExitStack) -> None:
    """Record a node that is about to start or restart, if it may hide commands."""
    if not may_hide_commands(options):
        return
    log = Path(options["dir"], options["logfile"])
    if log not in _offset_by_log:
        until.callback(restricted_ports.discard, port)
        until.callback(_offset_by_log.pop, log)
        until.callback(_read_rejections, log)
    restricted_ports.add(port)
    _read_rejections(log)


def take_rejections() -> list[str]:
    """Return the distinct messages about rejected requests since the last call."""
    for log in list(_offset_by_log):
        _read_rejections(log)
    messages = sorted(_rejections)
    _rejections.clear()
    return messages


def _read_rejections(log: Path) -> None:
    if not log.is_file():  # The node hasn't started yet, or a reset has deleted its files.
        _offset_by_log[log] = 0
        return
    with log.open("rb") as file:
        file.seek(_offset_by_log.get(log, 0))
        lines = file.read().decode(errors="replace").splitlines()
        _offset_by_log[log] = file.tell()
    _rejections.update(line.partition(" # ")[2] for line in lines if REJECTION_PREFIX in line)
