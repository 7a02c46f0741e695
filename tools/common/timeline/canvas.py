"""Draw rows of bars along a time axis, as SVG.

As on the live page, color is only used to identify nodes and to highlight problems. Everything else
is monochrome. The images are self-contained and support dark mode.
"""

from collections.abc import Iterable, Sequence
from html import escape
from typing import Final

from attrs import Factory, define, frozen

ROW_HEIGHT: Final = 18
BAR_HEIGHT: Final = 12
THIN_BAR_HEIGHT: Final = 4
#: The average width of a character, rounded up.
CHAR_WIDTH: Final = 6.2
_HEADING_GAP: Final = 20
_AXIS_TICK_INTERVALS_S: Final = (1, 2, 5, 10, 20, 30, 60, 120, 300, 600)

#: One color per node. The colors repeat after the eighth node.
_LIGHT_NODE_COLORS: Final = (
    "#1492ff", "#a38a22", "#821f4a", "#387d7f", "#22006e", "#450929", "#3233a8", "#756501",
)  # fmt: skip
_DARK_NODE_COLORS: Final = (
    "#2e98e5", "#ffe357", "#f08fb4", "#52f0d4", "#625fdc", "#bc388a", "#b0baf7", "#a48d40",
)  # fmt: skip
_LIGHT_THEME: Final = (
    "--paper:#fbfaf6;--ink:#1d1d1b;--quiet:#6d6c66;--line:#dddbd2;--signal:#c92a0e"
)
_DARK_THEME: Final = "--paper:#131417;--ink:#ecebe6;--quiet:#a3a29b;--line:#33343a;--signal:#ff7d5f"


def _css_variables(theme: str, colors: Sequence[str]) -> str:
    return ";".join([theme, *(f"--n{index}:{color}" for index, color in enumerate(colors))])


#: CSS shared by the images and the pages that contain them.
SHARED_CSS: Final = (
    f":root{{{_css_variables(_LIGHT_THEME, _LIGHT_NODE_COLORS)}}}"
    "@media "
    f"(prefers-color-scheme:dark){{:root{{{_css_variables(_DARK_THEME, _DARK_NODE_COLORS)}}}}}"
    + "".join(f".n{index}{{fill:var(--n{index})}}" for index in range(len(_LIGHT_NODE_COLORS)))
    + "svg text{font:11px Inter,system-ui,'DejaVu Sans',sans-serif;fill:var(--ink)}"
    "svg text.head{font-weight:650;font-size:12px}svg text.quiet{fill:var(--quiet)}"
    ".quiet{fill:var(--quiet)}.soft{fill:var(--quiet);opacity:.45}.faint{fill:var(--line)}"
    ".signal{fill:var(--signal)}.hatched{fill:url(#hatch)}"
    ".dot{fill:var(--paper);stroke:var(--ink);stroke-width:1.5}"
    ".edge{fill:none;stroke:var(--signal)}.shade{fill:var(--signal);opacity:.07}"
    ".rule{stroke:var(--line)}.curve{fill:none;stroke:var(--ink);stroke-width:1.4}"
    ".curve.quiet{stroke:var(--quiet);stroke-dasharray:3 2}"
)
#: The fill pattern for problems. A page needs its own copy, because a pattern defined in a hidden
#: SVG element can't be used by other elements.
HATCH_PATTERN: Final = (
    '<defs><pattern id="hatch" width="5" height="5" patternUnits="userSpaceOnUse" '
    'patternTransform="rotate(45)"><rect x="0" y="0" width="2" height="5" class="signal"/>'
    "</pattern></defs>"
)


def node_css_class(node: int) -> str:
    """Return the CSS class for a node's color."""
    return f"n{node % len(_LIGHT_NODE_COLORS)}"


@frozen
class Bar:
    """A time interval during which a state doesn't change."""

    start_ms: float
    end_ms: float
    #: A CSS class defined in `SHARED_CSS`.
    css_class: str
    tooltip: str
    height: float = BAR_HEIGHT


@define
class Canvas:
    """An SVG image that grows downward as rows are added."""

    width: int
    left_margin: int
    end_ms: float
    next_row_y: float = 8
    svg_elements: list[str] = Factory(list)

    def x_for_time(self, time_ms: float) -> float:
        """Return the x coordinate for a point in time."""
        share = min(max(time_ms / self.end_ms, 0.0), 1.0)
        return round(self.left_margin + (self.width - self.left_margin - 8) * share, 1)

    def draw_text(
        self, x: float, y: float, label: str, *, anchor: str = "start", css_class: str = ""
    ) -> None:
        style = f' class="{css_class}"' if css_class else ""
        self.svg_elements.append(
            f'<text x="{round(x, 1)}" y="{round(y, 1)}" text-anchor="{anchor}"{style}>'
            f"{escape(label)}</text>"
        )

    def add_heading(self, label: str) -> None:
        """Add a heading for a group of rows."""
        self.next_row_y += _HEADING_GAP
        self.draw_text(0, self.next_row_y, label, css_class="head")
        self.next_row_y += 9

    def add_row(self, label: str, bars: Iterable[Bar]) -> None:
        """Add a labeled row of bars. Thin bars are centered vertically."""
        self.draw_text(self.left_margin - 6, self.next_row_y + BAR_HEIGHT - 2, label, anchor="end")
        for bar in bars:
            self.draw_bar(bar, self.next_row_y + (BAR_HEIGHT - bar.height) / 2)
        self.next_row_y += ROW_HEIGHT

    def draw_bar(self, bar: Bar, y: float) -> None:
        x = self.x_for_time(bar.start_ms)
        width = round(max(self.x_for_time(bar.end_ms) - x, 1.0), 1)
        self.svg_elements.append(
            f'<rect x="{x}" y="{round(y, 1)}" width="{width}" height="{round(bar.height, 1)}" '
            f'rx="1.5" class="{bar.css_class}"><title>{escape(bar.tooltip)}</title></rect>'
        )

    def draw_curve(self, points: Sequence[tuple[float, float]], css_class: str = "") -> None:
        path = " ".join(f"{round(x, 1)},{round(y, 1)}" for x, y in points)
        self.svg_elements.append(f'<polyline points="{path}" class="curve {css_class}"/>')

    def draw_dot(self, time_ms: float, title: str) -> None:
        """Mark a point in time on the most recently added row."""
        y = self.next_row_y - ROW_HEIGHT + BAR_HEIGHT / 2
        self.svg_elements.append(
            f'<circle cx="{self.x_for_time(time_ms)}" cy="{round(y, 1)}" r="4" class="dot">'
            f"<title>{escape(title)}</title></circle>"
        )

    def draw_horizontal_line(self, y: float, label: str) -> None:
        """Draw a labeled horizontal line."""
        self.svg_elements.append(
            f'<line x1="{self.left_margin}" x2="{self.width - 8}" '
            f'y1="{round(y, 1)}" y2="{round(y, 1)}" '
            'class="rule"/>'
        )
        self.draw_text(self.left_margin - 6, y + 4, label, anchor="end")

    def draw_time_axis(self) -> None:
        """Draw the time axis below the existing rows."""
        seconds = self.end_ms / 1000
        max_ticks = max((self.width - self.left_margin) // 48, 2)
        step = next(
            (s for s in _AXIS_TICK_INTERVALS_S if seconds / s <= max_ticks),
            int(seconds / max_ticks) + 1,
        )
        self.next_row_y += 12
        for moment in range(0, int(seconds) + 1, step):
            anchor = "start" if moment == 0 else "middle"
            self.draw_text(
                self.x_for_time(moment * 1000),
                self.next_row_y,
                f"{moment} s",
                anchor=anchor,
                css_class="quiet",
            )
        self.next_row_y += 2

    def to_svg(self, description: str) -> str:
        height = round(self.next_row_y + 6)
        return (
            f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {self.width} {height}" '
            f'role="img" aria-label="{escape(description)}">'
            f"<style>{SHARED_CSS}</style>{HATCH_PATTERN}"
            f"{''.join(self.svg_elements)}</svg>"
        )
