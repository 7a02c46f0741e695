"""Draws a chart of a node's resource utilization."""

from ..common.timeline.canvas import BAR_HEIGHT, ROW_HEIGHT, Bar, Canvas
from .model import MAX_UTILIZATION, Sizing


def draw_utilization_chart(plan: Sizing) -> str:
    """Return an SVG chart with a bar from 0% to 100% for each resource."""
    canvas = Canvas(width=720, left_margin=90, end_ms=1.0)
    title = f"{plan.primaries:,} primaries and {plan.replicas:,} replicas"
    canvas.add_heading(f"{title}, decided by {plan.bottleneck}")
    max_primaries = max(plan.primaries_needed.values()) or 1
    for name, count in plan.primaries_needed.items():
        # The bottleneck resource is at its limit, and the others are scaled relative to it.
        share = (
            plan.memory_utilization if name == "memory" else MAX_UTILIZATION * count / max_primaries
        )
        css_class = "n0" if name == plan.bottleneck else "soft"
        canvas.add_row(name, [Bar(0, 1, "faint", "100%"), Bar(0, share, css_class, f"{share:.0%}")])
        canvas.draw_text(
            canvas.x_for_time(share) + 6,
            canvas.next_row_y - ROW_HEIGHT + BAR_HEIGHT - 2,
            f"{share:.0%}",
        )
    return canvas.to_svg(title)
