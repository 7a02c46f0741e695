"""Layout and key handling for the terminal dashboard.

This module does no I/O. It takes rows, events and key presses, and returns lines to draw and
actions for the caller to perform. In a narrow terminal, the least important columns are dropped.
"""

import textwrap
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import Final

from attrs import define, field, frozen

from ...slots.hashing import SLOT_COUNT
from ..observe.plans import ClusterPlanReply, format_shape
from .screen import Json, colorize_cell, escape_control_characters, format_count, format_size

Row = Mapping[str, Json]

_SPARKLINE_BARS: Final = "▁▂▃▄▅▆▇█"
_SPARKLINE_LENGTH: Final = 20
_MAX_EVENTS: Final = 50
#: The minimum number of lines for events.
_MIN_EVENT_LINES: Final = 3
_COLUMN_GAP: Final = 2
#: Minimum scale of a sparkline, so that the few requests between nodes don't look like load.
_SPARKLINE_MIN_SCALE: Final = 20.0
#: The minimum height for showing the notes.
_MIN_HEIGHT_FOR_NOTES: Final = 15
#: The minimum width for listing all shortcuts in the footer. `?` always shows the full list.
_MIN_WIDTH_FOR_ALL_SHORTCUTS: Final = 90
#: Shown for a durable shard that has no majority.
_NO_LEASE_LABEL: Final = "no lease"
ACTIONS_BY_KEY: Final = {"k": "kill", "p": "pause", "r": "restart"}
_HELP: Final = (
    "up, down  select a node",
    "k         kill the node, to simulate a crash",
    "p         pause or resume the node",
    "r         restart the node",
    "/         filter the nodes; Enter applies the filter, Esc clears it",
    "?         show this help",
    "q         quit",
)
#: Additional help for a self-managing cluster.
_SELF_MANAGING_HELP_LINES: Final = (
    "w         wipe the node: delete its data and restart it empty",
    "+, -      add or remove a shard",
)
_PLAN_STATE_COLORS: Final = {"done": "green", "off": "dim", "working": "cyan", "blocked": "red"}


@frozen
class Column:
    """A table column.

    Columns with the highest `drop_priority` are dropped first in narrow terminals.
    """

    title: str
    drop_priority: int
    format_cell: Callable[[Row], str]
    is_number: bool = True


def _number_cell(name: str) -> Callable[[Row], str]:
    def cell(row: Row) -> str:
        value = row.get(name)
        return f"{value:,.0f}" if isinstance(value, int | float) else ""

    return cell


def _address_cell(row: Row) -> str:
    return ("└ " if row["role"] == "replica" else "") + str(row["address"])


def _slots_cell(row: Row) -> str:
    return "" if row["role"] == "replica" else f"{row['slots']:,}"


def _memory_cell(row: Row) -> str:
    used = row["memory_bytes"]
    limit = row["memory_limit_bytes"]
    if not isinstance(used, int):
        return ""
    return (
        f"{format_size(used)}/{format_size(limit)}"
        if isinstance(limit, int) and limit
        else format_size(used)
    )


def _hit_rate_cell(row: Row) -> str:
    return "" if row["hit_percent"] is None else f"{row['hit_percent']}%"


def _lag_cell(row: Row) -> str:
    if row["link"] not in (None, "up"):
        return "no link"
    return format_size(row["lag_bytes"]) if isinstance(row["lag_bytes"], int) else ""


def _in_sync_members_cell(row: Row) -> str:
    shard = row.get("durable")
    if not isinstance(shard, Mapping):
        return ""
    return (
        _NO_LEASE_LABEL
        if shard["lease_holder"] is None
        else f"{shard['in_sync_members']}/{shard['members']}"
    )


def _committed_offset_cell(row: Row) -> str:
    shard = row.get("durable")
    offset = shard["committed_offset"] if isinstance(shard, Mapping) else None
    return f"{offset:,}" if isinstance(offset, int) else ""


def sparkline(values: Sequence[float]) -> str:
    """Render values as bars, scaled to the highest value unless all of them are small."""
    top = max(values, default=0)
    if top < 1:
        # Don't draw anything for less than one request per second.
        return ""
    top = max(top, _SPARKLINE_MIN_SCALE)
    return "".join(
        _SPARKLINE_BARS[round(value / top * (len(_SPARKLINE_BARS) - 1))] for value in values
    )


COLUMNS: Final = (
    Column("node", 2, _number_cell("number")),
    Column("address", 0, _address_cell, is_number=False),
    Column("state", 1, lambda row: str(row["health"]), is_number=False),
    Column("zone", 4, lambda row: str(row.get("zone", "")), is_number=False),
    Column("slots", 3, _slots_cell),
    # For durable shards, the number of in-sync members. Shown on the lease holder's row.
    Column("copies", 3, _in_sync_members_cell),
    Column("keys", 4, _number_cell("keys")),
    Column("ops/s", 5, _number_cell("ops_per_second")),
    Column("activity", 9, lambda row: str(row.get("activity", "")), is_number=False),
    Column("hits", 8, _hit_rate_cell),
    Column("memory", 6, _memory_cell),
    Column("clients", 10, _number_cell("clients")),
    Column("lag", 7, _lag_cell),
    Column("committed", 10, _committed_offset_cell),
    Column("serves", 11, lambda row: str(row.get("slot_ranges", "")), is_number=False),
)
_HEALTH_COLORS: Final = {"ok": "green", "fail?": "yellow", "paused": "yellow"}


def fit_columns(rows: Sequence[Row], width: int) -> list[tuple[Column, int]]:
    """Return the columns that fit and their widths. The last column gets the remaining space."""
    found: dict[str, int] = {}
    left = width
    for column in sorted(COLUMNS, key=lambda column: column.drop_priority):
        cells = [column.format_cell(row) for row in rows]
        if not any(cells):
            continue
        needed = max(len(column.title), *map(len, cells)) + _COLUMN_GAP
        if column.title == "serves":
            needed = min(needed, max(left, 0))
        if needed > left and column.drop_priority > 1:
            continue
        if needed >= len(column.title) + _COLUMN_GAP:
            found[column.title] = needed - _COLUMN_GAP
            left -= needed
    return [(column, found[column.title]) for column in COLUMNS if column.title in found]


@define
class Dashboard:
    """The state of the dashboard."""

    #: Whether faults can be injected, for example by killing a node.
    can_inject_faults: bool = False
    #: Shown below the keyboard shortcuts, if there is room.
    footer_notes: Sequence[str] = ()
    #: None until the first update.
    rows: Sequence[Row] | None = None
    #: None unless the cluster is self-managing.
    plan: ClusterPlanReply | None = None
    #: The address of the selected node.
    selected_address: str = ""
    filter_text: str = ""
    is_editing_filter: bool = False
    shows_help: bool = False
    footer_message: str = ""
    should_quit: bool = False
    events: deque[str] = field(factory=lambda: deque(maxlen=_MAX_EVENTS))
    _request_rate_history: dict[str, deque[float]] = field(factory=dict)

    # --- input ------------------------------------------------------------------------------------

    def update(self, rows: Sequence[Row]) -> None:
        """Replace the rows, and append each node's request rate to its history."""
        fresh = []
        for row in rows:
            past = self._request_rate_history.setdefault(
                str(row["id"]), deque(maxlen=_SPARKLINE_LENGTH)
            )
            rate = row["ops_per_second"]
            # Discard the first rate: it is reported by the server, and includes our own requests.
            past.append(rate if isinstance(rate, int | float) and past else 0.0)
            fresh.append({**row, "activity": sparkline(past).ljust(_SPARKLINE_LENGTH)})
        self.rows = fresh

    def visible_rows(self) -> list[Row]:
        """Return the rows that match the filter."""
        query = self.filter_text.lower()
        return [
            row
            for row in self.rows or ()
            if query in " ".join([*(c.format_cell(row) for c in COLUMNS), str(row["role"])]).lower()
        ]

    def handle_key(self, key: str) -> tuple[str, Row] | None:
        """Handle a key press. Return the requested action and its node or shape, or None."""
        if self.is_editing_filter:
            self._edit_filter(key)
            return None
        self.footer_message = ""
        if key in ("up", "down", "page up", "page down"):
            self._move_selection({"up": -1, "down": 1, "page up": -10, "page down": 10}[key])
        elif key == "/":
            self.is_editing_filter = True
        elif key == "?":
            self.shows_help = not self.shows_help
        elif key == "escape":
            self.filter_text = ""
            self.shows_help = False
        elif key == "q":
            self.should_quit = True
        elif key in ACTIONS_BY_KEY:
            return self._request_fault_action(ACTIONS_BY_KEY[key])
        elif key == "w" and self.plan is not None:
            return self._request_fault_action("wipe")
        elif key in ("+", "-") and self.plan is not None:
            return self._request_shard_count_change(self.plan, 1 if key == "+" else -1)
        return None

    def _request_shard_count_change(
        self, plan: ClusterPlanReply, delta: int
    ) -> tuple[str, Row] | None:
        if not self.can_inject_faults or plan.shards is None:
            self.footer_message = "set the shape with 'clustrio cluster shape'"
            return None
        return "shape", {"shards": plan.shards + delta, "replicas": plan.replicas}

    def _edit_filter(self, key: str) -> None:
        if key == "escape":
            self.filter_text = ""
        elif key == "backspace":
            self.filter_text = self.filter_text[:-1]
        elif len(key) == 1:
            self.filter_text += key
        self.is_editing_filter = key not in ("escape", "enter")

    def _move_selection(self, step: int) -> None:
        addresses = [str(row["address"]) for row in self.visible_rows()]
        if addresses:
            index = (
                addresses.index(self.selected_address) + step
                if self.selected_address in addresses
                else 0
            )
            self.selected_address = addresses[min(max(index, 0), len(addresses) - 1)]

    def _request_fault_action(self, action: str) -> tuple[str, Row] | None:
        row = next(
            (row for row in self.visible_rows() if row["address"] == self.selected_address), None
        )
        if not self.can_inject_faults:
            self.footer_message = (
                "faults can only be injected into nodes that 'clustrio up' runs on this machine"
            )
        elif row is None:
            self.footer_message = "select a node first, with the arrow keys"
        else:
            return action, row
        return None

    # --- rendering --------------------------------------------------------------------------------

    def render_lines(self, width: int, height: int) -> list[str]:
        rows = self.visible_rows()
        below = [
            *self.durable_risk_warnings(width),
            self._summary_line(width),
            *self._plan_lines(width),
        ]
        below.append(self._footer(width))
        if self.footer_notes and height > _MIN_HEIGHT_FOR_NOTES:
            below.append(colorize_cell(self._notes_that_fit(width), "dim"))
        if self.shows_help:
            texts = (
                _HELP if self.plan is None else (*_HELP[:4], *_SELF_MANAGING_HELP_LINES, *_HELP[4:])
            )
            below += ["", *(line[:width] for line in texts)]
        free_lines = max(height - len(below) - 2, 1)
        shown_events = min(len(self.events), max(_MIN_EVENT_LINES, free_lines - len(rows) - 1))
        events = list(self.events)[-shown_events:] if shown_events and not self.shows_help else []
        if events:
            free_lines = max(free_lines - len(events) - 1, 1)
        columns = fit_columns(self.rows or (), width)
        head = (" " * _COLUMN_GAP).join(
            _pad_or_truncate(c.title, w, is_number=c.is_number) for c, w in columns
        )
        addresses = [str(row["address"]) for row in rows]
        index = addresses.index(self.selected_address) if self.selected_address in addresses else 0
        first = max(
            0, min(index - free_lines + 1 if index >= free_lines else 0, len(rows) - free_lines)
        )
        table = [self._render_row(row, columns, width) for row in rows[first : first + free_lines]]
        event_lines = (
            ["", *(colorize_cell(event[:width], "dim") for event in events)] if events else []
        )
        return [colorize_cell(head[:width], "bold"), *table, *below, *event_lines][:height]

    def _render_row(self, row: Row, columns: Sequence[tuple[Column, int]], width: int) -> str:
        is_selected = row["address"] == self.selected_address
        cells = []
        for column, column_width in columns:
            text = _pad_or_truncate(
                escape_control_characters(column.format_cell(row)),
                column_width,
                is_number=column.is_number,
            )
            if column.title == "state" and not is_selected:
                text = colorize_cell(text, _HEALTH_COLORS.get(str(row["health"]), "red"))
            cells.append(text)
        line = (" " * _COLUMN_GAP).join(cells)
        return f"\033[7m{line:<{width}}\033[0m" if is_selected else line

    def _notes_that_fit(self, width: int) -> str:
        text = ""
        for note in self.footer_notes:
            longer = f"{text}   {note}" if text else note
            if len(longer) <= width:
                text = longer
        return text

    def _plan_lines(self, width: int) -> list[str]:
        plan = self.plan
        if plan is None:
            return []
        text = f"{format_shape(plan.as_json())}; {plan.state}: {plan.reason}"
        text += f"; {format_count(len(plan.spare_ids), 'spare')}" if plan.spare_ids else ""
        texts = [(text, _PLAN_STATE_COLORS.get(plan.state, "yellow"))]
        texts += [(f"warning: {each}", "yellow") for each in plan.warnings]
        # Wrap instead of truncating, because the suggested action is at the end of the reason.
        return [
            colorize_cell(line, color)
            for text, color in texts
            for line in textwrap.wrap(text, max(width, 1), break_on_hyphens=False)
        ]

    def durable_risk_warnings(self, width: int) -> list[str]:
        """Return a warning line for each durable shard that is at risk."""
        shards = [shard for row in self.rows or () if isinstance(shard := row["durable"], Mapping)]
        return [
            colorize_cell(str(shard["text"])[:width], "yellow" if shard["lease_holder"] else "red")
            for shard in shards
            if shard["is_at_risk"]
        ]

    def _summary_line(self, width: int) -> str:
        if self.rows is None:
            return colorize_cell("querying the nodes ..."[:width], "dim")
        if not self.rows:
            return colorize_cell("no node is reachable"[:width], "red")
        primaries = [row for row in self.rows if row["role"] == "primary"]
        served = sum(
            slots
            for row in primaries
            if row["health"] not in ("down", "fail")
            and _in_sync_members_cell(row) != _NO_LEASE_LABEL
            if isinstance(slots := row["slots"], int)
        )
        unhealthy = sum(row["health"] != "ok" for row in self.rows)
        text = f"{format_count(len(self.rows), 'node')}, "
        text += "all slots served" if served == SLOT_COUNT else f"{served:,} of 16,384 slots served"
        text += f", {unhealthy} not ok" if unhealthy else ""
        return colorize_cell(text[:width], "red" if served != SLOT_COUNT else "green")

    def _footer(self, width: int) -> str:
        if self.is_editing_filter:
            return f"/{self.filter_text}█"[:width]
        if self.footer_message:
            return colorize_cell(self.footer_message[:width], "yellow")
        keys = (
            ["↑↓ select", "k kill", "p pause", "r restart"]
            if self.can_inject_faults
            else ["↑↓ select"]
        )
        if self.can_inject_faults and self.plan is not None:
            keys += ["w wipe", "+- shards"] if width >= _MIN_WIDTH_FOR_ALL_SHORTCUTS else ["w wipe"]
        keys += [
            f"/ filter: {self.filter_text}" if self.filter_text else "/ filter",
            "? help",
            "q quit",
        ]
        for gap in ("   ", "  ", " "):
            text = gap.join(keys)
            if len(text) <= width:
                break
        return colorize_cell(text[:width], "dim")


def _pad_or_truncate(text: str, width: int, *, is_number: bool) -> str:
    """Pad or truncate text to this width."""
    if len(text) > width:
        text = text[: width - 1] + "…"
    return text.rjust(width) if is_number else text.ljust(width)
