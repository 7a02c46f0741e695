"""Draw a map of the slots and their owners. Each cell represents several adjacent slots.

A letter identifies the owner. + marks a cell with several owners, ! a cell with an open slot, and ?
a cell with an unassigned slot.
"""

import argparse
import shutil
import string
import sys
from collections.abc import Mapping, Sequence
from typing import Final

from ....slots.hashing import SLOT_COUNT
from ....slots.slotset import SlotSet
from ..diagnosis import open_slots
from ..options import add_address_argument, open_cluster
from ..screen import (
    CommandOutput,
    CommandResult,
    Json,
    StyledText,
    escape_control_characters,
    format_count,
    supports_color,
)
from ..topology import Member

_OWNER_LETTERS: Final = string.ascii_uppercase + string.ascii_lowercase
_OWNER_COLORS: Final = (32, 34, 33, 35, 36, 92, 94, 93, 95, 96)
_MAP_WIDTHS: Final = (128, 64, 32)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_address_argument(parser)


def slot_map_cells(
    owner_of: Mapping[int, int], opened: SlotSet, slots_per_cell: int
) -> list[int | str]:
    """Return the cells of the map. Each cell is either an owner's index or a symbol."""
    cells: list[int | str] = []
    for first in range(0, SLOT_COUNT, slots_per_cell):
        span = range(first, first + slots_per_cell)
        owners = {owner_of.get(slot, -1) for slot in span}
        if any(slot in opened for slot in span):
            cells.append("!")
        elif -1 in owners:
            cells.append("?")
        else:
            cells.append(owners.pop() if len(owners) == 1 else "+")
    return cells


def render_slot_map(cells: Sequence[int | str], width: int, *, is_colourful: bool) -> list[str]:
    """Render the rows of the map, each labeled with its first slot."""
    slots_per_cell = SLOT_COUNT // len(cells)
    rows = []
    for start in range(0, len(cells), width):
        text = ""
        color = ""
        for cell in cells[start : start + width]:
            cell_color = _cell_color(cell) if is_colourful else ""
            if cell_color != color:
                text += cell_color
                color = cell_color
            text += owner_letter(cell) if isinstance(cell, int) else cell
        rows.append(f"{start * slots_per_cell:>5} {text}" + ("\033[0m" if color else ""))
    return rows


def owner_letter(owner: int) -> str:
    return _OWNER_LETTERS[owner % len(_OWNER_LETTERS)]


def _cell_color(cell: int | str) -> str:
    if isinstance(cell, int):
        return f"\033[0;{_OWNER_COLORS[cell % len(_OWNER_COLORS)]}m"
    return "\033[0m" if cell == "+" else "\033[1;31m"


def run(options: argparse.Namespace, screen: CommandOutput) -> CommandResult:
    with open_cluster(options) as cluster:
        owners = [node for node in cluster.primaries if node.nodes_line.slots]
    owner_of = {slot: index for index, node in enumerate(owners) for slot in node.nodes_line.slots}
    opened = open_slots(cluster)
    uncovered = cluster.uncovered_slots()
    columns = shutil.get_terminal_size().columns
    width = next((width for width in _MAP_WIDTHS if width + 7 <= columns), _MAP_WIDTHS[-1])
    cells = slot_map_cells(owner_of, opened, 16)
    has_color = supports_color(sys.stdout)
    for row in render_slot_map(cells, width, is_colourful=has_color):
        screen.print_result(StyledText(row))
    screen.print_result()
    for index, node in enumerate(owners):
        symbol = render_slot_map([index] * SLOT_COUNT, 1, is_colourful=has_color)[0].split(" ")[-1]
        ranges = node.nodes_line.slots.text()
        max_width = max(20, columns - 44)
        shown = (
            ranges
            if len(ranges) <= max_width
            else ranges[: max_width - 3].rpartition(" ")[0] + " ..."
        )
        legend = f"{node.name:<22} {format_count(len(node.nodes_line.slots), 'slot'):>12}  {shown}"
        screen.print_result(StyledText(f"{symbol} {escape_control_characters(legend)}"))
    if opened:
        screen.print_result(f"! open: {opened.text()}", "yellow")
    if uncovered:
        screen.print_result(f"? no owner: {uncovered.text()}", "red")
    fields: dict[str, Json] = {
        "primaries": [_primary_row(node) for node in owners],
        "open": opened.text(),
        "uncovered": uncovered.text(),
    }
    return CommandResult(not uncovered, fields)


def _primary_row(node: Member) -> dict[str, Json]:
    return {
        "address": node.name,
        "id": node.node_id,
        "slots": len(node.nodes_line.slots),
        "slot_ranges": node.nodes_line.slots.text(),
        "migrating": {str(slot): other for slot, other in node.nodes_line.migrating.items()},
        "importing": {str(slot): other for slot, other in node.nodes_line.importing.items()},
    }
