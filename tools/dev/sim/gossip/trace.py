"""Format events as trace lines: simulated milliseconds, node, event and fields.

IDs are shown as node names, and slots as ranges.
"""

import enum
from typing import TYPE_CHECKING, Final

from attrs import fields

from clustrio.gossip.model.events import Event
from clustrio.gossip.protocol.messages import format_slots

if TYPE_CHECKING:
    from .world import World

NODE_ID_LENGTH: Final = 40


def format_trace_line(world: World, now: int, index: int, event: Event) -> str:
    """Return the trace line for an event."""
    kind = type(event)
    parts = [f"{now:>8} {world.processes[index].name:<5} {kind.__name__}"]
    for field in fields(kind):
        parts.append(f"{field.name}={_format_value(world, getattr(event, field.name))}")
    return " ".join(parts)


def _format_value(world: World, value: object) -> str:
    match value:
        case enum.Enum():
            return value.name
        case bytes():
            return format_slots(value).replace(" ", ",") or "none"
        case str() if len(value) == NODE_ID_LENGTH:
            return world.name_of(value)
        case _:
            return str(value)
