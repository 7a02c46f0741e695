"""Draws bar charts that compare Clustrio with other servers."""

from collections.abc import Iterator
from typing import Final

#: A label, the other servers' value, and ours.
Bar = tuple[str, float, float]
#: A title, a unit and bars.
ChartSection = tuple[str, str, list[Bar]]
_WIDTH: Final = 560
_MARGIN: Final = 16
_BARS_LEFT_X: Final = 164
_BARS_WIDTH: Final = 240
_ROW_HEIGHT: Final = 24
STYLE: Final = """<style>
svg { --ink: #1b1c20; --quiet: #5f6169; --paper: #fbfaf6 }
@media (prefers-color-scheme: dark) { svg { --ink: #eeece6; --quiet: #a3a4ab; --paper: #131417 } }
text { font: 15px Inter, system-ui, sans-serif; fill: var(--ink) }
.title { font-weight: 700 } .quiet { fill: var(--quiet) } .end { text-anchor: end }
.paper { fill: var(--paper) } .bar { fill: #297cef } line { stroke: var(--ink) }
</style>"""


def ratio_chart(sections: list[ChartSection], subject: str, legend: str) -> str:
    """Draw a chart in which each bar is the ratio of our value to the other servers' value."""
    largest_ratio = max(own / other for _, _, bars in sections for _, other, own in bars)
    scale = _BARS_WIDTH / largest_ratio
    shapes: list[str] = []
    top = _MARGIN
    for title, unit, bars in sections:
        shapes += _draw_section(title, unit, bars, top, scale)
        top += (len(bars) + 1) * _ROW_HEIGHT + _MARGIN
    return _svg(shapes, top, subject, legend)


def _svg(shapes: list[str], top: int, subject: str, legend: str) -> str:
    height = top + _ROW_HEIGHT + _MARGIN // 2
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{_WIDTH}" height="{height}" '
        f'viewBox="0 0 {_WIDTH} {height}" role="img" aria-label="{subject}. {legend}">',
        STYLE,
        f'<rect class="paper" width="{_WIDTH}" height="{height}" rx="12"/>',
        *shapes,
        _svg_text("quiet", _MARGIN, top - _MARGIN // 4, legend),
        "</svg>\n",
    ]
    return "\n".join(lines)


def _draw_section(title: str, unit: str, bars: list[Bar], top: int, scale: float) -> Iterator[str]:
    own_x = _WIDTH - 90
    other_x = _WIDTH - _MARGIN
    yield _svg_text("title", _MARGIN, top, f"{title}, in {unit}")
    yield _svg_text("end", own_x, top, "Clustrio")
    yield _svg_text("quiet end", other_x, top, "others")
    for number, (label, other, own) in enumerate(bars, 1):
        y = top + number * _ROW_HEIGHT
        width = scale * own / other
        yield _svg_text("label", _MARGIN, y, label)
        yield f'<rect class="bar" x="{_BARS_LEFT_X}" y="{y + 4}" width="{width:.0f}" height="14"/>'
        yield _svg_text("end", own_x, y, f"{own:g}")
        yield _svg_text("quiet end", other_x, y, f"{other:g}")
    x = round(_BARS_LEFT_X + scale)
    end = top + (len(bars) + 1) * _ROW_HEIGHT
    yield f'<line x1="{x}" x2="{x}" y1="{top + _ROW_HEIGHT}" y2="{end}"/>'


def _svg_text(classes: str, x: int, top: int, text: str) -> str:
    return f'<text class="{classes}" x="{x}" y="{top + 16}">{text}</text>'
