"""Draws the timeline of a run: faults, nodes, shard owners, lost writes, load and latency.

The width is a parameter, so that a page can include both a desktop and a phone version.
"""

from collections.abc import Iterable, Sequence
from math import log10
from typing import Final

from ..common.timeline.canvas import BAR_HEIGHT, THIN_BAR_HEIGHT, Bar, Canvas, node_css_class
from ..common.timeline.faults import Fault, draw_faults
from ..common.timeline.nodes import STATE_STYLES
from .checkers.availability import MIN_GAP_MS, probes_by_key
from .checkers.loss_windows import LossWindows
from .checkers.lost_writes import check_lost_writes
from .history import (
    OUTCOME_FAIL,
    OUTCOME_OK,
    PROBE_WORKLOAD,
    FaultSpan,
    History,
    NodeViewSpan,
    Operation,
    node_name,
)
from .report import abbreviate_node_names, describe_fault

_CHART_HEIGHT: Final = 64
_TIME_BUCKET_WIDTH_PX: Final = 5
_LATENCY_RANGE_MS: Final = (0.1, 1000.0)


def timeline_end_ms(history: History) -> float:
    """Return the end of the timeline in milliseconds."""
    return max(history.load_end_ms, *(o.end_ms for o in history.operations[-50:]), 1.0)


def draw_timeline(history: History, width: int, end_ms: float | None = None) -> str:
    """Draw the whole timeline as SVG."""
    canvas = Canvas(width, 34 if width < 600 else 54, end_ms or timeline_end_ms(history))
    shade = draw_faults(
        canvas, [_to_timeline_fault(each, history.node_count) for each in history.faults]
    )
    canvas.add_heading("nodes")
    for node in range(history.node_count):
        canvas.add_row(node_name(node), node_state_bars(history, node))
    canvas.add_heading("nodes that accepted writes")
    shards = sorted(probes_by_key(history).items(), key=lambda shard: shard[1][0].slot)
    for number, (key, probes) in enumerate(shards, 1):
        name = f"s{number}" if width < 600 else f"shard {number}"
        canvas.add_row(name, shard_owner_bars(key, probes))
    _draw_losses(canvas, history)
    operations = [each for each in history.operations if each.workload != PROBE_WORKLOAD]
    _draw_request_rates(canvas, operations)
    _draw_latency(canvas, operations)
    shade()
    canvas.draw_time_axis()
    return canvas.to_svg("Timeline. " + "; ".join(map(describe_fault, history.faults)))


def _to_timeline_fault(fault: FaultSpan, node_count: int) -> Fault:
    full = describe_fault(fault)
    nodes = abbreviate_node_names(fault.nodes, node_count)
    short = f"{fault.kind} {nodes}".strip()
    names = (full, full.partition(" (")[0], short, fault.kind)
    return Fault(fault.start_ms, fault.end_ms, names, nodes)


# ---- nodes and shards ----------------------------------------------------------------------------


def display_state_of(view: NodeViewSpan, faults: Iterable[FaultSpan]) -> str:
    """Return the key in `STATE_STYLES` that determines how a view is drawn."""
    if view.role == "":
        middle_ms = (view.start_ms + view.end_ms) / 2
        for fault in faults:
            if view.node in fault.nodes and fault.start_ms <= middle_ms <= fault.end_ms + 200:
                if fault.kind in ("kill", "stop"):
                    return "down"
                if fault.kind == "pause":
                    return "paused"
        return "silent"
    if view.role == "replica":
        return "replica"
    if not view.slots:
        return "empty"
    return "primary" if view.is_ok else "closed"


def node_state_bars(history: History, node: int) -> list[Bar]:
    """Return bars for a node's states, closing the short gaps between polls."""
    views = sorted(
        (view for view in history.views if view.node == node), key=lambda view: view.start_ms
    )
    bars: list[Bar] = []
    last_state = ""
    for index, view in enumerate(views):
        end_ms = views[index + 1].start_ms if index + 1 < len(views) else view.end_ms
        state = display_state_of(view, history.faults)
        style, height, label = STATE_STYLES[state]
        start_ms = bars.pop().start_ms if state == last_state else view.start_ms
        last_state = state
        title = f"{node_name(node)}: {label}, {start_ms / 1000:.2f} to {end_ms / 1000:.2f} s"
        bars.append(Bar(start_ms, end_ms, style or node_css_class(node), title, height))
    return bars


def shard_owner_bars(key: str, probes: Sequence[Operation]) -> list[Bar]:
    """Return bars for the nodes that acknowledged writes to a key, with gaps for outages."""
    bars: list[Bar] = []
    last: Operation | None = None
    for probe in probes:
        if probe.outcome != OUTCOME_OK:
            continue
        is_same = (
            last is not None
            and last.node == probe.node
            and probe.end_ms - last.end_ms <= MIN_GAP_MS
        )
        start_ms = bars.pop().start_ms if is_same else probe.start_ms
        title = (
            f"{key}: {node_name(probe.node)}, {start_ms / 1000:.2f} to {probe.end_ms / 1000:.2f} s"
        )
        bars.append(Bar(start_ms, probe.end_ms, node_css_class(probe.node), title))
        last = probe
    return bars


def _draw_losses(canvas: Canvas, history: History) -> None:
    losses = check_lost_writes(history, LossWindows(history)).losses
    if not losses:
        return
    bars = [
        Bar(
            loss.operation.end_ms,
            loss.operation.end_ms,
            "signal",
            str(loss),
            THIN_BAR_HEIGHT if loss.excusing_window is not None else BAR_HEIGHT,
        )
        for loss in losses
    ]
    canvas.add_heading(f"lost writes: {len(losses)}")
    canvas.add_row("", bars)


# ---- charts --------------------------------------------------------------------------------------


def _bucket_operations_by_time(
    canvas: Canvas, operations: Iterable[Operation]
) -> list[list[Operation]]:
    count = max(int((canvas.width - canvas.left_margin) / _TIME_BUCKET_WIDTH_PX), 1)
    buckets: list[list[Operation]] = [[] for _ in range(count)]
    for each in operations:
        buckets[min(int(each.end_ms / canvas.end_ms * count), count - 1)].append(each)
    return buckets


def _draw_request_rates(canvas: Canvas, operations: Sequence[Operation]) -> None:
    """Draw the number of requests by outcome."""
    buckets = _bucket_operations_by_time(canvas, operations)
    most = max(map(len, buckets), default=0) or 1
    step_ms = canvas.end_ms / len(buckets)
    canvas.add_heading("requests per second")
    canvas.next_row_y += 4
    base = canvas.next_row_y + _CHART_HEIGHT
    canvas.draw_horizontal_line(canvas.next_row_y, f"{most / step_ms * 1000:.0f}")
    canvas.draw_horizontal_line(base, "0")
    styles = (
        (OUTCOME_OK, "soft", "answered"),
        (OUTCOME_FAIL, "hatched", "refused"),
        (None, "signal", "unknown"),
    )
    for index, bucket in enumerate(buckets):
        y = base
        for outcome, style, label in styles:
            # Without a reply or an error, the outcome of a request is unknown.
            count = sum(
                each.outcome == outcome
                if outcome
                else each.outcome not in (OUTCOME_OK, OUTCOME_FAIL)
                for each in bucket
            )
            if count:
                height = round(count / most * _CHART_HEIGHT, 1)
                y -= height
                title = f"{count} {label}"
                bar = Bar(index * step_ms, (index + 1) * step_ms, style, title, height)
                canvas.draw_bar(bar, y)
    canvas.next_row_y = base + 4


def _draw_latency(canvas: Canvas, operations: Sequence[Operation]) -> None:
    """Draw the median and the 99th percentile of response times."""
    buckets = _bucket_operations_by_time(
        canvas, (each for each in operations if each.outcome == OUTCOME_OK)
    )
    step_ms = canvas.end_ms / len(buckets)
    canvas.add_heading("latency in ms: median and 99th percentile (dashed)")
    canvas.next_row_y += 4
    top = canvas.next_row_y
    low = log10(_LATENCY_RANGE_MS[0])
    high = log10(_LATENCY_RANGE_MS[1])

    def height(latency_ms: float) -> float:
        bounded = min(max(latency_ms, _LATENCY_RANGE_MS[0]), _LATENCY_RANGE_MS[1])
        return top + _CHART_HEIGHT * (1 - (log10(bounded) - low) / (high - low))

    for level in (0.1, 1, 10, 100, 1000):
        canvas.draw_horizontal_line(height(level), f"{level:g}")
    for share, style in ((0.99, "quiet"), (0.5, "")):
        points: list[tuple[float, float]] = []
        for index, bucket in enumerate([*buckets, []]):
            if not bucket:
                if len(points) > 1:
                    canvas.draw_curve(points, style)
                points = []
                continue
            ordered = sorted(each.end_ms - each.start_ms for each in bucket)
            latency_ms = ordered[min(int(len(ordered) * share), len(ordered) - 1)]
            points.append((canvas.x_for_time((index + 0.5) * step_ms), height(latency_ms)))
    canvas.next_row_y = top + _CHART_HEIGHT + 4
