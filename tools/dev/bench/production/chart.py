"""Draws the throughput and the latency of each server over time, on the same scales."""

from collections.abc import Iterator, Mapping, Sequence
from math import log10
from typing import Final

from ..charts import STYLE
from ..results import SectionResults
from .operations import EVENTS

_WIDTH: Final = 800
_LEFT: Final = 84
_PLOT_WIDTH: Final = 692
_PLOT_HEIGHT: Final = 76
_SERVER_HEIGHT: Final = 226
_LEGEND_HEIGHT: Final = 84
#: The top of the throughput axis, relative to the request rate. Bursts after an outage are cut off.
_THROUGHPUT_MAX: Final = 1.5
_LATENCY_LABELS: Final = {1: "1 ms", 30: "30 ms", 1000: "1 s"}
_LINE_STYLE: Final = """<style>
line { stroke-opacity: 0.15 } polyline { fill: none; stroke-width: 1.5; stroke-linejoin: round }
.throughput { stroke: #297cef } .latency { stroke: #d9730d } .middle { text-anchor: middle }
.planned { fill: #808080; fill-opacity: 0.15 } .failure { fill: #e5484d; fill-opacity: 0.18 }
</style>"""


def _text(classes: str, x: float, y: float, text: object) -> str:
    return f'<text class="{classes}" x="{x:.0f}" y="{y:.0f}">{text}</text>'


def _latency_height(latency_ms: float) -> float:
    """Map 0.1 ms to 0, and 10 s to 1."""
    return (log10(max(0.1, latency_ms)) + 1) / 5


def _plot(
    name: str, heights: Sequence[float], labels: Mapping[float, str], bottom: int, step: float
) -> Iterator[str]:
    """Draw a line with one height from 0 to 1 per second. `step` is the width of a second."""
    for height, label in labels.items():
        y = round(bottom - _PLOT_HEIGHT * height)
        yield f'<line x1="{_LEFT}" y1="{y}" x2="{_LEFT + _PLOT_WIDTH}" y2="{y}"/>'
        yield _text("quiet end", _LEFT - 8, y + 5, label)
    points = " ".join(
        f"{_LEFT + step * (second + 0.5):.1f},{bottom - _PLOT_HEIGHT * min(1, height):.0f}"
        for second, height in enumerate(heights)
    )
    yield f'<polyline class="{name}" points="{points}"/>'


def _server_plots(results: SectionResults, server: str, top: int, step: float) -> Iterator[str]:
    totals = results.cases[server][0].metrics
    gap = 12
    yield _text("title", 16, top + 20, results.label(server))
    top += 46
    for number, event in enumerate(EVENTS, 1):
        x = _LEFT + step * totals[f"{event.name}_start_s"]
        width = step * totals[f"{event.name}_duration_s"]
        yield (
            f'<rect class="{"planned" if event.is_planned else "failure"}" x="{x:.1f}" y="{top}" '
            f'width="{width:.1f}" height="{2 * _PLOT_HEIGHT + gap}"/>'
        )
        yield _text("quiet middle", x + width / 2, top - 5, number)
    rate = totals["offered_per_s"]
    answered = results.values(server, server, "answered_per_s")
    heights = [each / rate / _THROUGHPUT_MAX for each in answered]
    labels = {0: "0", 1 / _THROUGHPUT_MAX: f"{rate:,.0f}/s"}
    yield from _plot("throughput", heights, labels, top + _PLOT_HEIGHT, step)
    heights = [_latency_height(each) for each in results.values(server, server, "p99_ms")]
    labels = {_latency_height(value): label for value, label in _LATENCY_LABELS.items()}
    yield from _plot("latency", heights, labels, top + 2 * _PLOT_HEIGHT + gap, step)


def draw_chart(results: SectionResults) -> str:
    """Return the chart as SVG."""
    end_s = int(max(results.median(server, server, "duration_s") for server in results.cases))
    step = _PLOT_WIDTH / end_s
    axis_y = _LEGEND_HEIGHT + _SERVER_HEIGHT * len(results.cases) + 4
    height = axis_y + 16
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{_WIDTH}" height="{height}" '
        f'viewBox="0 0 {_WIDTH} {height}" role="img" '
        'aria-label="Throughput and p99 latency during the production run">',
        STYLE,
        _LINE_STYLE,
        f'<rect class="paper" width="{_WIDTH}" height="{height}" rx="12"/>',
    ]
    columns = range(_LEFT, _WIDTH, 240)
    lines = {"throughput": "Successful requests", "latency": "p99 latency (logarithmic)"}
    for x, (name, label) in zip(columns, lines.items(), strict=False):
        parts.append(f'<polyline class="{name}" points="{x},21 {x + 24},21"/>')
        parts.append(_text("label", x + 32, 26, label))
    for index, event in enumerate(EVENTS):
        row, column = divmod(index, len(columns))
        parts.append(_text("quiet", columns[column], 50 + 20 * row, f"{index + 1}. {event.label}"))
    for index, server in enumerate(results.cases):
        parts += _server_plots(results, server, _LEGEND_HEIGHT + index * _SERVER_HEIGHT, step)
    for second in range(0, end_s + 1, 60):
        parts.append(_text("quiet middle", _LEFT + step * second, axis_y, f"{second // 60} min"))
    return "\n".join([*parts, "</svg>\n"])
