"""The styles for node states, shared by all timeline reports."""

from collections.abc import Mapping
from typing import Final

from .canvas import BAR_HEIGHT, THIN_BAR_HEIGHT

#: Maps each state to a CSS class (None for the node's color), a bar height and a description.
STATE_STYLES: Final[Mapping[str, tuple[str | None, int, str]]] = {
    "primary": (None, BAR_HEIGHT, "serves slots"),
    "replica": ("quiet", THIN_BAR_HEIGHT, "replica"),
    "closed": ("hatched", BAR_HEIGHT, "has slots, but refuses requests"),
    "empty": ("faint", THIN_BAR_HEIGHT, "primary without slots"),
    "paused": ("signal", THIN_BAR_HEIGHT, "frozen"),
    "down": ("signal", THIN_BAR_HEIGHT, "down"),
    "silent": ("faint", THIN_BAR_HEIGHT, "did not answer"),
}
LEGEND: Final = (
    ("n0", BAR_HEIGHT, "serves slots (one color per node)"),
    ("quiet", THIN_BAR_HEIGHT, "replica"),
    ("hatched", BAR_HEIGHT, "refuses requests"),
    ("signal", THIN_BAR_HEIGHT, "down or frozen"),
)
