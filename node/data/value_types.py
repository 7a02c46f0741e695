"""Type names, encodings and copying, for values of every type.

Provides the names that TYPE and OBJECT ENCODING report. The type is looked up by a value's exact
class in one table, in which every class is registered once.

* A string is `bytes`, or `bytearray` after a command has modified it in place.
* Strings that Redis would store as integers are stored as text here. Their encoding is computed on
  request.
"""

from collections.abc import Callable
from operator import methodcaller
from typing import Any, Final

from attrs import frozen

from ..core import HashValue, ListValue, SetValue, StreamValue, ZSetValue
from ..values.numbers import parse_integer
from ..values.streamids import LARGEST_ID

#: Redis stores strings up to this length together with their header.
EMBSTR_MAX_BYTES: Final = 44
#: Longer strings can't be 64-bit integers.
_INT64_DIGITS_MAX: Final = 20


@frozen
class ValueType:
    """The type name and operations for one class of values."""

    #: The reply of TYPE.
    type_name: bytes
    #: The reply of OBJECT ENCODING.
    encoding: Callable[[Any], bytes]
    #: Returns an equal value that shares no mutable state with the original.
    copy: Callable[[Any], Any]
    #: The number of elements to free; 1 for strings.
    element_count: Callable[[Any], int]


_VALUE_TYPES: Final[dict[type, ValueType]] = {}


def register_value_type(value_class: type, kind: ValueType) -> None:
    assert value_class not in _VALUE_TYPES, value_class
    _VALUE_TYPES[value_class] = kind


def type_name(value: object) -> bytes:
    """Return the type of a value, as used by TYPE and SCAN."""
    return _VALUE_TYPES[type(value)].type_name


def encoding_name(value: object) -> bytes:
    """Return the encoding that Redis would use for the value."""
    return _VALUE_TYPES[type(value)].encoding(value)


def copy_value(value: object) -> Any:
    """Return an independent copy of a value."""
    return _VALUE_TYPES[type(value)].copy(value)


def element_count(value: object) -> int:
    """Return the number of elements in a value, which determines the cost of freeing it."""
    return _VALUE_TYPES[type(value)].element_count(value)


def _string_encoding(value: bytes) -> bytes:
    size = len(value)
    if size <= _INT64_DIGITS_MAX and parse_integer(value) is not None:
        return b"int"
    return b"embstr" if size <= EMBSTR_MAX_BYTES else b"raw"


def _bytearray_encoding(value: bytearray) -> bytes:
    return b"raw"


def _identity(value: bytes) -> bytes:
    return value


def _count_as_one_element(value: object) -> int:
    return 1


def _collection_encoding(value: Any) -> bytes:
    name: bytes = value.encoding
    return name


def _register_collection(value_class: type, name: bytes) -> None:
    register_value_type(
        value_class, ValueType(name, _collection_encoding, methodcaller("copy"), len)
    )


def _copy_stream(value: StreamValue) -> StreamValue:
    other = StreamValue(value.limits)
    for first_id, listpack in value.listpacks():
        other.add_listpack(first_id, listpack)
    other.last_id = value.last_id
    other.max_deleted_id = value.max_deleted_id
    other.entries_added = value.entries_added
    if value.producers is not None:
        other.set_idempotent_producers(value.producers.copy())
    for group in value.groups.values():
        group_copy = other.create_group(group.name, group.last_id, group.entries_read)
        assert group_copy is not None
        for consumer in group.consumers.values():
            consumer_copy = other.create_consumer(group_copy, consumer.name, consumer.seen_time_ms)
            assert consumer_copy is not None
            consumer_copy.active_time_ms = consumer.active_time_ms
        group.seek_pending(0, LARGEST_ID)
        while group.next_pending():
            if not group.current_entry_owner.is_xnack_placeholder:
                consumer_copy = group_copy.consumers[group.current_entry_owner.name]
                other.assign_pending(
                    group_copy,
                    group.current_pending_id,
                    consumer_copy,
                    group.current_delivered_at_ms,
                    group.current_delivery_count,
                )
        for entry_id in group.xnacked_ids():
            group.select_pending(entry_id)
            other.assign_pending(
                group_copy, entry_id, group_copy.xnack_placeholder, 0, group.current_delivery_count
            )
    return other


register_value_type(bytes, ValueType(b"string", _string_encoding, _identity, _count_as_one_element))
register_value_type(
    bytearray, ValueType(b"string", _bytearray_encoding, bytearray, _count_as_one_element)
)
_register_collection(ListValue, b"list")
_register_collection(HashValue, b"hash")
_register_collection(SetValue, b"set")
_register_collection(ZSetValue, b"zset")
register_value_type(StreamValue, ValueType(b"stream", _collection_encoding, _copy_stream, len))
