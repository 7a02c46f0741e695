"""Formats numbers, tables and progress messages."""

import sys
from collections.abc import Sequence


def format_number(number: float) -> str:
    """Format a number with three significant digits, or as an integer if it's larger."""
    return f"{number:,.0f}" if number >= 100 else f"{number:.3g}"


def render_table(rows: Sequence[Sequence[str]], *, is_markdown: bool) -> str:
    """Format rows as a table with aligned columns. The first row is the header."""
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = []
    for number, row in enumerate(rows):
        cells = [cell.ljust(width) for cell, width in zip(row, widths, strict=True)]
        lines.append(f"| {' | '.join(cells)} |" if is_markdown else "  ".join(cells).rstrip())
        if is_markdown and number == 0:
            lines.append(f"|{'|'.join('-' * (width + 2) for width in widths)}|")
    return "\n".join(lines)


def print_progress(text: str) -> None:
    """Print a progress message to stderr, so that stdout contains only the results."""
    print(text, file=sys.stderr, flush=True)
