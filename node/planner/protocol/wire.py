"""JSON encoding of planner messages.

A record is encoded as the list of its fields. The decoder ignores extra fields and uses defaults
for missing ones, so later versions can add fields.
"""

import json
from enum import Enum
from functools import cache
from types import UnionType
from typing import Any, Final, cast, get_args, get_origin, get_type_hints

from ....slots.shape import Shape
from ....slots.slotset import SlotSet
from .messages import Message

MAX_STRING_CHARS: Final = 512
_INTEGER_UPPER_BOUND: Final = 1 << 63
_MESSAGE_CLASSES: Final[dict[str, type]] = {kind.__name__: kind for kind in get_args(Message)}
_field_types: Final = cache(lambda kind: tuple(get_type_hints(kind).values()))


def to_json(value: object) -> str:
    """Encode a record as ASCII JSON."""
    return json.dumps(value, separators=(",", ":"), default=_to_json_value)


def from_json[T](kind: type[T], text: str | bytes) -> T:
    """Decode a record. Raise ValueError if it is malformed."""
    return cast("T", _decode_value(kind, _parse_json(text)))


def encode(message: Message) -> bytes:
    return f"{type(message).__name__} {to_json(message)}".encode()


def decode(text: bytes) -> Message:
    """Decode a message from untrusted bytes. Raise ValueError if it is malformed."""
    name, _, rest = text.partition(b" ")
    kind = _MESSAGE_CLASSES.get(name.decode("ascii"))
    if kind is None:
        raise ValueError("unknown kind of message")
    return cast("Message", from_json(kind, rest))


def _to_json_value(value: SlotSet | Enum) -> object:
    return value.text() if isinstance(value, SlotSet) else value.value


def _parse_json(text: str | bytes) -> object:
    try:
        return json.loads(text)
    except RecursionError:
        raise ValueError("too deeply nested") from None


def _decode_value(kind: Any, value: object) -> object:
    if get_origin(kind) is UnionType:
        return None if value is None else _decode_value(get_args(kind)[0], value)
    if isinstance(value, list):
        if get_origin(kind) is tuple:
            return tuple(_decode_value(get_args(kind)[0], each) for each in value)
        if hasattr(kind, "_fields"):
            return _decode_record(kind, value)
    elif isinstance(value, str):
        if kind is SlotSet:
            return SlotSet.of_text(value)
        if isinstance(kind, type) and issubclass(kind, Enum):
            return kind(value)
        # Strings end up in logs and in INFO, so they must be short and printable.
        if kind is str and len(value) <= MAX_STRING_CHARS and value.isprintable():
            return value
    elif type(value) is kind and isinstance(value, int) and 0 <= value < _INTEGER_UPPER_BOUND:
        return value
    raise ValueError(f"expected {kind.__name__}")


def _decode_record(kind: Any, values: list[object]) -> object:
    if len(values) < len(kind._fields) - len(kind._field_defaults):
        raise ValueError(f"incomplete {kind.__name__}")
    record = kind(*map(_decode_value, _field_types(kind), values, strict=False))
    if isinstance(record, Shape) and not record.is_valid:
        raise ValueError("impossible shape")
    return record
