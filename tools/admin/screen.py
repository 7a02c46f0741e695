"""Command output: human-readable text and tables, or a single JSON document.

Results go to stdout, while progress, prompts and errors go to stderr. With `--json`, stdout
contains only the document. Colors are used only in terminals, and only if NO_COLOR isn't set.
`rich` is imported lazily, when a table or progress bar is drawn.
"""

import contextlib
import json
import os
import re
import shutil
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Final, TextIO

from attrs import frozen

from ...slots.hashing import SLOT_COUNT
from .failures import AdminError, ClassifiedAdminError

if TYPE_CHECKING:
    from rich.console import Console

Json = str | int | float | bool | None | Sequence["Json"] | Mapping[str, "Json"]
#: The table width when stdout isn't a terminal.
_PIPED_OUTPUT_WIDTH: Final = 250
_WAITING_MESSAGE_INTERVAL_S: Final = 3.0
_COLOR_CODE_PATTERN: Final = re.compile(r"\033\[[0-9;]*m")
#: Control characters that a terminal would act on, except for tabs and line endings.
_CONTROL_CHARACTERS: Final = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f]|\r(?!\n|\Z)")
_ANSI_STYLES: Final = {
    "red": "31",
    "green": "32",
    "yellow": "33",
    "cyan": "36",
    "dim": "2",
    "bold": "1",
}


@frozen
class CommandResult:
    """The result of a subcommand, which determines the exit code and the JSON output."""

    is_ok: bool
    json_fields: Mapping[str, Json]

    @classmethod
    def ok(cls, json_fields: Mapping[str, Json] | None = None) -> CommandResult:
        """Return the result of a subcommand that has succeeded."""
        return cls(is_ok=True, json_fields=json_fields or {})


class StyledText(str):
    """A string containing trusted color codes, which `CommandOutput` must not escape."""

    __slots__ = ()


def escape_control_characters(text: str) -> str:
    """Escape control characters, so that a server can't manipulate the user's terminal."""
    if isinstance(text, StyledText):
        return text
    return _CONTROL_CHARACTERS.sub(lambda found: f"\\x{ord(found[0]):02x}", text)


ProgressCallback = Callable[[int, str], None]


class CommandOutput:
    """The output of a subcommand."""

    def __init__(
        self, program: str = "clustrio cluster", *, is_json: bool, is_quiet: bool = False
    ) -> None:
        self.program = program
        self.is_json = is_json
        self._is_quiet = is_quiet
        #: The most recently printed "waiting" message, and when it was printed.
        self._last_waiting_message = "", 0.0

    def print_result(self, text: str = "", style: str = "") -> None:
        """Print a line of the result, except with `--json`."""
        if not self.is_json:
            print(colorize(text, style, sys.stdout), flush=True)

    def print_progress(self, text: str, style: str = "") -> None:
        """Print a line about progress to stderr."""
        if not self._is_quiet:
            print(colorize(text, style, sys.stderr), file=sys.stderr, flush=True)

    def warn(self, text: str) -> None:
        """Print a warning to stderr, even with `--quiet`."""
        print(colorize(f"warning: {text}", "yellow", sys.stderr), file=sys.stderr, flush=True)

    def show_waiting_status(self, text: str) -> None:
        """Show what the command is waiting for on a status line. An empty string clears the line.

        If stderr isn't a terminal, the first message is printed immediately, and changed messages
        at most every few seconds.
        """
        if self._is_quiet:
            return
        if not sys.stderr.isatty():
            last, at_s = self._last_waiting_message
            if not text:
                self._last_waiting_message = "", 0.0
            elif not last or (
                text != last and time.monotonic() - at_s >= _WAITING_MESSAGE_INTERVAL_S
            ):
                self.print_progress(f"  waiting: {text}")
                self._last_waiting_message = text, time.monotonic()
            return
        self.show_status(f"  waiting: {text}" if text else "")

    def show_status(self, text: str) -> None:
        """Replace the status line, or print a new line if stderr isn't a terminal."""
        if self._is_quiet:
            return
        if sys.stderr.isatty():
            width = shutil.get_terminal_size().columns - 1
            shown = colorize(text[:width], "dim", sys.stderr) if text else ""
            print(f"\r\033[K{shown}", end="", file=sys.stderr, flush=True)
        elif text:
            self.print_progress(text)

    def console(self) -> Console:
        from rich.console import Console

        width = None if sys.stdout.isatty() else _PIPED_OUTPUT_WIDTH
        return Console(file=sys.stdout, width=width, highlight=False)

    def print_table(self, columns: Sequence[str], rows: Iterable[Sequence[str]]) -> None:
        """Print a table; columns whose names start with > are numeric."""
        if self.is_json:
            return
        from rich.table import Table
        from rich.text import Text

        table = Table(box=None, pad_edge=False, header_style="bold")
        for name in columns:
            is_number = name.startswith(">")
            table.add_column(
                Text(name.removeprefix(">")),
                justify="right" if is_number else "left",
                overflow="fold",
            )
        for row in rows:
            table.add_row(*(Text.from_ansi(escape_control_characters(cell)) for cell in row))
        self.console().print(table)

    @contextlib.contextmanager
    def progress_bar(self, label: str, total: int) -> Iterator[ProgressCallback]:
        """Show a progress bar if stderr is a terminal.

        Yields a callback that takes the number of steps to advance and a status label.
        """
        if not sys.stderr.isatty() or self._is_quiet:
            yield lambda steps, word: None
            return
        from rich.console import Console
        from rich.progress import (
            BarColumn,
            MofNCompleteColumn,
            Progress,
            TextColumn,
            TimeRemainingColumn,
        )

        parts = (
            TextColumn("{task.description}"),
            BarColumn(),
            MofNCompleteColumn(),
            TimeRemainingColumn(),
            TextColumn("{task.fields[word]}"),
        )
        with Progress(*parts, console=Console(file=sys.stderr), transient=True) as progress:
            task = progress.add_task(label, total=total or None, word="")
            yield lambda steps, word: progress.update(task, advance=steps, word=word)

    def confirm(self, question: str, *, assume_yes: bool) -> None:
        """Ask for confirmation, unless `--yes` was given."""
        if assume_yes:
            return
        hint = "add --yes to continue, or --dry-run to only show the plan"
        if not sys.stdin.isatty():
            raise AdminError(
                f"this needs confirmation, but standard input is not a terminal: {question}",
                hint,
            )
        print(
            f"{escape_control_characters(question)} [yes/no] ", end="", file=sys.stderr, flush=True
        )
        if sys.stdin.readline().strip().lower() not in ("yes", "y"):
            raise AdminError("nothing was changed", hint)

    def print_json_result(self, command: str, report: CommandResult) -> None:
        """With `--json`, print the document."""
        self._print_if_json(
            {"command": command, "ok": report.is_ok, "error": None, **report.json_fields}
        )

    def print_error(self, command: str, failure: AdminError) -> None:
        """Print an error to stderr and, with `--json`, also in the document."""
        print(
            colorize(f"{self.program} {command}: {failure.text}", "red", sys.stderr),
            file=sys.stderr,
        )
        print(f"  next: {escape_control_characters(failure.hint)}", file=sys.stderr, flush=True)
        error = {"text": failure.text, "next": failure.hint}
        if isinstance(failure, ClassifiedAdminError):
            error = {"kind": failure.kind, **error}
        self._print_if_json({"command": command, "ok": False, "error": error})

    def _print_if_json(self, document: Mapping[str, Json]) -> None:
        if self.is_json:
            print(json.dumps(document), flush=True)

    def print_json_line(self, document: Mapping[str, Json]) -> None:
        """Print a line of JSON."""
        print(json.dumps(document), flush=True)


def supports_color(stream: TextIO) -> bool:
    """Return whether to use colors on this stream."""
    if os.environ.get("NO_COLOR"):
        return False
    return stream.isatty() or bool(os.environ.get("FORCE_COLOR"))


def colorize(text: str, style: str, stream: TextIO) -> str:
    """Return printable text, with color codes if the stream supports them."""
    text = escape_control_characters(text)
    if not style or not supports_color(stream):
        return text
    return f"\033[{_ANSI_STYLES[style]}m{text}\033[0m"


def describe_service(served_slots: int) -> str:
    """Return the first line of a report on a cluster, which states whether it serves."""
    if served_slots == SLOT_COUNT:
        return f"the cluster serves all {SLOT_COUNT:,} slots"
    state = "partly down" if served_slots else "down"
    unserved = SLOT_COUNT - served_slots
    return f"the cluster is {state}: {unserved:,} of {SLOT_COUNT:,} slots are not served"


def format_count(number: int, noun: str) -> str:
    """Format a count with a pluralized noun, such as `1 slot` or `2 slots`."""
    plural = noun[:-1] + "ies" if noun.endswith("y") and noun != "key" else noun + "s"
    return f"{number:,} {noun if number == 1 else plural}"


def format_size(number_bytes: float) -> str:
    """Format a size in bytes."""
    for unit in ("B", "K", "M", "G"):
        if abs(number_bytes) < 1024:
            return f"{number_bytes:.0f}{unit}" if unit == "B" else f"{number_bytes:.1f}{unit}"
        number_bytes /= 1024
    return f"{number_bytes:.1f}T"


def colorize_cell(text: str, style: str) -> str:
    """Add color codes to a table cell. The table strips them if colors are disabled."""
    return StyledText(f"\033[{_ANSI_STYLES[style]}m{escape_control_characters(text)}\033[0m")


def strip_colors(text: str) -> str:
    """Remove color codes."""
    return _COLOR_CODE_PATTERN.sub("", text)
