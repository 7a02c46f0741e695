"""`clustrio logs`: print the logs of a local cluster's nodes.

Exit codes: 0 success, 1 no such cluster or node, 2 usage error.
"""

import argparse
import contextlib
import heapq
import sys
import time
from collections.abc import Sequence
from datetime import datetime
from operator import itemgetter
from pathlib import Path
from typing import Final

from ..common.argument_parsing import Parser
from ..discovery.directories import LOG_FILE, node_directories
from ..discovery.node_names import ID_PREFIX_CHARS_MIN, NODE_FORMS, is_target
from ..discovery.remote import RemoteCluster
from ..discovery.state_files import (
    RunningCluster,
    StateFileError,
    find_running_cluster,
    is_owner_running,
    state_path,
)
from ..local.errors import LocalServerError

_POLL_INTERVAL_S: Final = 0.2


def make_parser() -> argparse.ArgumentParser:
    parser = Parser(
        prog="clustrio logs",
        description="Print the log of one node of a local cluster, or the logs of all nodes in "
        "chronological order. They include tracebacks from extensions.",
    )
    add = parser.add_argument
    add("node", nargs="?", metavar="NODE", help=f"{NODE_FORMS} (default: all)")
    add("-f", "--follow", action="store_true", help="keep printing new lines, until Ctrl-C")
    add("-n", "--lines", type=int, metavar="N", help="start with the last N lines; default: all")
    add("--name", help="cluster name; only needed if several are running")
    return parser


class LogReader:
    """Reads the logs of a cluster incrementally."""

    def __init__(self, state: RunningCluster, node: int | None) -> None:
        self._running_cluster = state
        self._node_number = node
        self._read_offset_by_path: dict[Path, int] = {}
        if node is not None and node not in (numbers := self._node_directories()):
            raise StateFileError(f"there is no node {node}: the nodes are 1 to {len(numbers)}")

    def _node_directories(self) -> dict[int, Path]:
        """Return the directories by node number. Not cached, since nodes may be added."""
        directory = Path(self._running_cluster.directory)
        if self._running_cluster.is_standalone:
            return {1: directory}
        return {int(each.name.removeprefix("node-")): each for each in node_directories(directory)}

    def new_lines(self) -> list[str]:
        """Return new complete lines chronologically, prefixed by node if there are several."""
        directories = self._node_directories()
        if self._node_number is not None:
            directories = {
                number: each for number, each in directories.items() if number == self._node_number
            }
        logs = [
            self._read_new_lines(
                each / LOG_FILE, f"node {number} | " if len(directories) > 1 else ""
            )
            for number, each in sorted(directories.items())
        ]
        return [line for _, line in heapq.merge(*logs, key=itemgetter(0))]

    def _read_new_lines(self, path: Path, prefix: str) -> list[tuple[datetime, str]]:
        try:
            with path.open("rb") as file:
                file.seek(self._read_offset_by_path.get(path, 0))
                data = file.read()
        except FileNotFoundError:
            # The node hasn't started yet, or the cluster has just stopped.
            return []
        data = data[: data.rfind(b"\n") + 1]
        self._read_offset_by_path[path] = self._read_offset_by_path.get(path, 0) + len(data)
        timestamp = datetime.min
        lines = []
        for line in data.decode(errors="replace").splitlines():
            # Lines without a timestamp, such as tracebacks, inherit that of the previous line.
            with contextlib.suppress(ValueError):
                timestamp = datetime.strptime(" ".join(line.split()[1:5]), "%d %b %Y %H:%M:%S.%f")
            lines.append((timestamp, prefix + line))
        return lines


def _node_number(state: RunningCluster, name: str) -> int:
    if name.isdecimal() and len(name) < ID_PREFIX_CHARS_MIN:
        return int(name)
    if is_target(name):
        from ..local.cluster import LocalCluster

        with LocalCluster.attach(state.name) as cluster:
            return cluster.node(name).number
    return RemoteCluster.find(state.name).node_number(name)


def main(arguments: Sequence[str]) -> int:
    parser = make_parser()
    options = parser.parse_args(arguments)
    if options.lines is not None and options.lines < 0:
        parser.error("--lines cannot be negative")
    try:
        state = find_running_cluster(options.name)
        logs = LogReader(state, None if options.node is None else _node_number(state, options.node))
    except LocalServerError as failure:
        print(f"clustrio logs: {failure}", file=sys.stderr)
        return 1
    lines = logs.new_lines()
    _print_lines(lines if options.lines is None else lines[max(0, len(lines) - options.lines) :])
    while options.follow and is_owner_running(state_path(state.name)):
        time.sleep(_POLL_INTERVAL_S)
        _print_lines(logs.new_lines())
    return 0


def _print_lines(lines: Sequence[str]) -> None:
    sys.stdout.writelines(f"{line}\n" for line in lines)
    sys.stdout.flush()
