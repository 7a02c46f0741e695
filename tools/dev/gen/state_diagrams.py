"""Draws transition tables, of the type `Mapping[State, Mapping[Event, State]]`, in Markdown files.

To add a diagram to any page, insert two markers with the name of its table:

    <!-- gossip.availability.PHASE_TRANSITIONS: drawn by tools/dev/gen/state_diagrams.py -->
    <!-- end of gossip.availability.PHASE_TRANSITIONS -->

`python -m clustrio.tools.dev.gen.state_diagrams` updates all diagrams. With `--check`, it writes
nothing, and exits with 1 if any of them is outdated. The diagrams are plain text, because Mermaid
would make the documentation site load a script from another server.
"""

import pkgutil
import re
import sys
from collections.abc import Iterable, Iterator, Mapping
from enum import Enum
from pathlib import Path
from typing import Final

from .. import REPOSITORY_ROOT
from ..check.sources import project_files
from . import replace_between_markers, write_or_check

_MARKER_PATTERN: Final = re.compile(r"<!-- ([\w.]+): drawn by tools/dev/gen/state_diagrams\.py -->")
#: A state's vertical line, and the gap before the next one.
_LANE: Final = "|     "
_LEGEND: Final = "Each event leads from any state marked o to the state at its arrowhead."


def draw[State: Enum, Event: Enum](table: Mapping[State, Mapping[Event, State]]) -> str:
    """Return a diagram with a vertical line for each state, and an arrow for each event."""
    rows = table.values()
    states = _in_declaration_order([*table, *(state for row in rows for state in row.values())])
    columns = {state: index * len(_LANE) for index, state in enumerate(states)}
    lines = [_LANE * index + state.name for index, state in enumerate(states)]
    lanes = _LANE * len(states)
    lines.append(lanes.rstrip())
    for event in _in_declaration_order(event for row in rows for event in row):
        for target in states:
            if sources := [columns[state] for state in table if table[state].get(event) is target]:
                lines.append(_draw_arrow(lanes, sources, columns[target]) + event.name)
    return "\n".join(lines)


def _in_declaration_order[State: Enum](members: Iterable[State]) -> list[State]:
    used = set(members)
    return [member for enum in {type(each) for each in used} for member in enum if member in used]


def _draw_arrow(lanes: str, sources: list[int], target: int) -> str:
    """Return a row in which an arrow leads from the source columns to the target column."""
    left, right = min(target, *sources), max(target, *sources)
    row = list(lanes)
    row[left:right] = "-" * (right - left)
    row[target] = "|"
    for source in sources:
        row[source] = "o"
    if left < target:
        row[target - 1] = ">"
    if right > target or left == right:
        row[target + 1] = "<"
    return "".join(row)


def updated_pages(root: Path) -> Iterator[tuple[Path, str]]:
    """Yield the path and the updated text of each Markdown file that has diagrams."""
    for path in project_files(root):
        page = path.read_text(encoding="utf-8") if path.suffix == ".md" else ""
        if markers := list(_MARKER_PATTERN.finditer(page)):
            for marker in markers:
                diagram = draw(pkgutil.resolve_name(f"clustrio.{marker[1]}"))
                text = f"```text\n{diagram}\n\n{_LEGEND}\n```"
                page = replace_between_markers(
                    page, marker[0], f"<!-- end of {marker[1]} -->", text
                )
            yield path, page


if __name__ == "__main__":
    pages = updated_pages(REPOSITORY_ROOT)
    sys.exit(max((write_or_check(*each, sys.argv[1:], __spec__.name) for each in pages), default=0))
