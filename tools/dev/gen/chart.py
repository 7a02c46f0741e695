"""Draws the cost and miss ratio charts from the tables in the documentation."""

import re
import sys
from collections.abc import Iterator, Mapping
from typing import Final

from .. import REPOSITORY_ROOT
from . import write_or_check

_BENCH_DIRECTORY: Final = REPOSITORY_ROOT / "tools" / "dev" / "bench"
_EVICTION_PAGE_PATH: Final = REPOSITORY_ROOT / "docs" / "pages" / "cache" / "eviction.md"
#: A bar has a label, the other servers' value, and ours. A part has a title, a unit and bars.
Bar = tuple[str, float, float]
ChartSection = tuple[str, str, list[Bar]]
#: The title, unit and bars of each part. A bar has a label, the name of a row in a table with the
#: columns "the best other" and "Clustrio", and an index into that row's values. The selection
#: should include commands for which Clustrio is slower.
_CHART_SECTIONS: Final = (
    (
        "CPU for a request",
        "µs",
        (
            ("GET", "SET, GET, without pipelines", 1),
            ("SET", "SET, GET, without pipelines", 0),
            ("GET, pipelined", "SET, GET, INCR", 1),
            ("SET, pipelined", "SET, GET, INCR", 0),
            ("ZADD, pipelined", "HSET, SADD, ZADD", 2),
            ("a Lua script", "EVALSHA of a token bucket, alone", 0),
            ("WATCH to EXEC", "WATCH, MULTI, SET, EXEC", 0),
        ),
    ),
    (
        "Memory",
        "bytes",
        (
            ("a key of 64 bytes", "a key with a value of 64 bytes", 0),
            ("a field of a hash", "a member of a large hash, set, sorted set", 0),
        ),
    ),
)
_WIDTH: Final = 560
_MARGIN: Final = 16
_BARS_LEFT_X: Final = 164
_BARS_WIDTH: Final = 240
_ROW_HEIGHT: Final = 24
_STYLE: Final = """<style>
svg { --ink: #1b1c20; --quiet: #5f6169; --paper: #fbfaf6 }
@media (prefers-color-scheme: dark) { svg { --ink: #eeece6; --quiet: #a3a4ab; --paper: #131417 } }
text { font: 15px Inter, system-ui, sans-serif; fill: var(--ink) }
.title { font-weight: 700 } .quiet { fill: var(--quiet) } .end { text-anchor: end }
.paper { fill: var(--paper) } .bar { fill: #297cef } line { stroke: var(--ink) }
</style>"""


def parse_comparison_tables(page: str) -> Mapping[str, list[tuple[float, float]]]:
    """Parse the comparison tables into pairs of the best other server's value and ours."""
    rows = {}
    for table in re.findall(r"\| the best other \| Clustrio \|.*\n.*\n((?:\|.*\n)+)", page):
        for line in table.splitlines():
            name, *cells = (cell.strip() for cell in line.strip("|").split("|"))
            other, own = (
                [float(n.replace(",", "")) for n in cell.split(", ")] for cell in cells[:2]
            )
            rows[name] = list(zip(other, own, strict=True))
    return rows


def cpu_and_memory_chart(page: str) -> str:
    """Draw CPU and memory usage compared with the best other server."""
    rows = parse_comparison_tables(page)
    parts = [
        (title, unit, [(label, *rows[row][index]) for label, row, index in bars])
        for title, unit, bars in _CHART_SECTIONS
    ]
    legend = "The line is the best of Redis and Valkey. Shorter is better."
    return _draw_ratio_chart(parts, "CPU and memory", legend)


def miss_ratio_chart(page: str) -> str:
    """Compare adaptive eviction with LRU in Redis and Valkey, when 10% of the data fits."""
    rows = re.findall(r"^\| (\w+) \| 10% \| \S+ \| (\S+) \| (\S+) \| \S+ \| (\S+) \|$", page, re.M)
    bars = [(name, min(map(float, others)), float(own)) for name, *others, own in rows]
    legend = "The line is LRU in Redis or Valkey. Shorter is better."
    return _draw_ratio_chart([("Misses with a tenth of the data", "%", bars)], "Misses", legend)


def _draw_ratio_chart(parts: list[ChartSection], subject: str, legend: str) -> str:
    """Draw a chart in which each bar is the ratio of our value to the other servers' value."""
    scale = _BARS_WIDTH / max(own / other for _, _, bars in parts for _, other, own in bars)
    shapes: list[str] = []
    top = _MARGIN
    for title, unit, bars in parts:
        shapes += _draw_section(title, unit, bars, top, scale)
        top += (len(bars) + 1) * _ROW_HEIGHT + _MARGIN
    height = top + _ROW_HEIGHT + _MARGIN // 2
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{_WIDTH}" height="{height}" '
        f'viewBox="0 0 {_WIDTH} {height}" role="img" aria-label="{subject}. {legend}">',
        _STYLE,
        f'<rect class="paper" width="{_WIDTH}" height="{height}" rx="12"/>',
        *shapes,
        _svg_text("quiet", _MARGIN, top - _MARGIN // 4, legend),
        "</svg>\n",
    ]
    return "\n".join(lines)


def _draw_section(title: str, unit: str, bars: list[Bar], top: int, scale: float) -> Iterator[str]:
    ours, theirs = _WIDTH - 90, _WIDTH - _MARGIN
    yield _svg_text("title", _MARGIN, top, f"{title}, in {unit}")
    yield _svg_text("end", ours, top, "Clustrio")
    yield _svg_text("quiet end", theirs, top, "others")
    for number, (label, other, own) in enumerate(bars, 1):
        y = top + number * _ROW_HEIGHT
        width = scale * own / other
        yield _svg_text("label", _MARGIN, y, label)
        yield f'<rect class="bar" x="{_BARS_LEFT_X}" y="{y + 4}" width="{width:.0f}" height="14"/>'
        yield _svg_text("end", ours, y, f"{own:g}")
        yield _svg_text("quiet end", theirs, y, f"{other:g}")
    x, end = round(_BARS_LEFT_X + scale), top + (len(bars) + 1) * _ROW_HEIGHT
    yield f'<line x1="{x}" x2="{x}" y1="{top + _ROW_HEIGHT}" y2="{end}"/>'


def _svg_text(classes: str, x: int, top: int, text: str) -> str:
    return f'<text class="{classes}" x="{x}" y="{top + 16}">{text}</text>'


if __name__ == "__main__":
    svg_by_path = {
        _BENCH_DIRECTORY / "chart.svg": cpu_and_memory_chart(
            (_BENCH_DIRECTORY / "README.md").read_text(encoding="utf-8")
        ),
        _EVICTION_PAGE_PATH.with_suffix(".svg"): miss_ratio_chart(
            _EVICTION_PAGE_PATH.read_text(encoding="utf-8")
        ),
    }
    sys.exit(
        max(write_or_check(*each, sys.argv[1:], __spec__.name) for each in svg_by_path.items())
    )
