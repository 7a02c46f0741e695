"""A startup progress indicator, with one symbol per node that is colored by its state."""

import shutil
import sys
from typing import Final, Self

from ..admin.screen import supports_color
from ..local.views import NodeView

_ANSI_DIM = "2"
_ANSI_YELLOW = "33"
_ANSI_GREEN = "32"
_SYMBOL_BY_COLOR: Final = {_ANSI_DIM: "·", _ANSI_YELLOW: "◐", _ANSI_GREEN: "●"}


class StartupProgress:
    """Shows the progress on a line of standard error, if that is a terminal."""

    def __init__(self, *, is_shown: bool) -> None:
        self._is_shown = is_shown and sys.stderr.isatty()
        self._displayed_line = ""
        self._color_by_node: dict[int, str] = {}

    def __enter__(self) -> Self:
        self._redraw_line("starting the nodes")
        return self

    def __exit__(self, *exc_info: object) -> None:
        if self._is_shown:
            sys.stderr.write("\r\033[K")
            sys.stderr.flush()

    def update_node(self, view: NodeView, node_count: int) -> None:
        """Update the state of a node, and redraw the line."""
        self._color_by_node[view.index] = _node_color(view)
        ready = list(self._color_by_node.values()).count(_ANSI_GREEN)
        width = shutil.get_terminal_size().columns - 1
        text = f"starting the nodes: {ready} of {node_count} ready "
        marks = ""
        for index in range(min(node_count, max(width - len(text), 0))):
            color = self._color_by_node.get(index, _ANSI_DIM)
            mark = _SYMBOL_BY_COLOR[color]
            marks += f"\033[{color}m{mark}\033[0m" if supports_color(sys.stderr) else mark
        self._redraw_line(text[:width] + marks)

    def _redraw_line(self, line: str) -> None:
        if self._is_shown and line != self._displayed_line:
            self._displayed_line = line
            sys.stderr.write(f"\r{line}\033[K")
            sys.stderr.flush()


def _node_color(view: NodeView) -> str:
    if not view.cluster_info:
        return _ANSI_DIM
    return _ANSI_GREEN if view.cluster_info.get("cluster_state") == "ok" else _ANSI_YELLOW
