"""Draw the faults at the top of a timeline and shade their intervals in the rows below."""

from collections.abc import Callable, Sequence

from attrs import frozen

from .canvas import BAR_HEIGHT, CHAR_WIDTH, ROW_HEIGHT, Bar, Canvas


@frozen
class Fault:
    """A fault and its duration."""

    start_ms: float
    end_ms: float
    #: Alternative names, longest first.
    label_candidates: tuple[str, ...]
    #: Fallback label, drawn inside the bar if none of the names fits.
    fallback_label: str = ""


def pack_into_rows(faults: Sequence[Fault], gap_ms: float) -> list[list[Fault]]:
    """Distribute faults over as few rows as possible, without overlaps."""
    rows: list[list[Fault]] = []
    for fault in sorted(faults, key=lambda each: each.start_ms):
        for row in rows:
            if row[-1].end_ms + gap_ms <= fault.start_ms:
                row.append(fault)
                break
        else:
            rows.append([fault])
    return rows


def draw_faults(canvas: Canvas, faults: Sequence[Fault]) -> Callable[[], None]:
    """Draw the faults and return a callback that shades their intervals.

    The shading extends down to the canvas position at the time the callback is called.
    """
    canvas.add_heading("faults")
    for row in pack_into_rows(faults, canvas.end_ms / 200):
        for index, fault in enumerate(row):
            times = f"{fault.start_ms / 1000:.2f} to {fault.end_ms / 1000:.2f} s"
            bar = Bar(
                fault.start_ms,
                fault.end_ms,
                "edge",
                f"{fault.label_candidates[0]}, {times}",
                BAR_HEIGHT + 3,
            )
            canvas.draw_bar(bar, canvas.next_row_y)
            last_ms = row[index + 1].start_ms if index + 1 < len(row) else canvas.end_ms
            _draw_label(canvas, fault, canvas.x_for_time(last_ms))
        canvas.next_row_y += ROW_HEIGHT + 2
    if not faults:
        canvas.draw_text(
            canvas.left_margin, canvas.next_row_y + BAR_HEIGHT, "none", css_class="quiet"
        )
        canvas.next_row_y += ROW_HEIGHT
    top = canvas.next_row_y

    def shade() -> None:
        shades = []
        for fault in faults:
            x = canvas.x_for_time(fault.start_ms)
            width = round(max(canvas.x_for_time(fault.end_ms) - x, 1), 1)
            shades.append(
                f'<rect x="{x}" y="{round(top, 1)}" width="{width}" '
                f'height="{round(canvas.next_row_y - top, 1)}" class="shade"/>'
            )
        # Insert at the front, so that the shading is drawn behind everything else.
        canvas.svg_elements[:0] = shades

    return shade


def _draw_label(canvas: Canvas, fault: Fault, right: float) -> None:
    """Label a fault with the longest name that fits inside its bar, or else next to it."""
    inside = canvas.x_for_time(fault.start_ms) + 4
    outside = canvas.x_for_time(fault.end_ms) + 4
    positions = (
        (inside, outside - 4, fault.label_candidates),
        (outside, right, fault.label_candidates),
        (inside, outside - 4, (fault.fallback_label,)),
    )
    for x, end, names in positions:
        for label in names:
            if label and len(label) * CHAR_WIDTH <= end - x:
                canvas.draw_text(x, canvas.next_row_y + BAR_HEIGHT - 1, label)
                return
