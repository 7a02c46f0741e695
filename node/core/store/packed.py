"""Convert the values of the pure-Python core to bytes and back, so that they can be compressed.

The compiled core compresses the packed forms that it stores anyway. The pure-Python core only packs
a value to compress it. These bytes never leave the process and never come from outside, so it is
safe to use `marshal`.
"""

import marshal
from collections.abc import Callable
from typing import Any, Final

from ..state import Limits
from ..types.hashes import HashValue
from ..types.lists import ListValue
from ..types.sets import SetValue
from ..types.zsets import ZSetValue
from .dictionaries import VALUE_MAX_BYTES

#: As in the compiled core, larger values aren't packed, because each access would unpack them.
EDITED_MAX_BYTES: Final = 16384
_ELEMENTS_MAX: Final = 512
_COLLECTION_MAX_BYTES: Final = 8192
#: This excludes hashes with field TTLs, whose encoding is `listpackex`.
_SMALL_ENCODINGS: Final = (b"listpack", b"intset")
#: Later versions of the format depend on reference counts, so equal values could be packed
#: differently.
_MARSHAL_VERSION: Final = 2


def pack_value(value: Any, pack_other: Callable[[Any], bytes | None]) -> bytes | None:
    """Return the packed form of a value, or None if it is too large or has no such form."""
    kind = type(value)
    if kind is bytearray:
        return bytes(value) if len(value) <= EDITED_MAX_BYTES else None
    if kind not in (HashValue, ListValue, SetValue, ZSetValue):
        packed = value if kind is bytes else pack_other(value)
        return packed if packed is not None and len(packed) <= VALUE_MAX_BYTES else None
    is_small = not value.is_long if kind is ListValue else value.encoding in _SMALL_ENCODINGS
    if not is_small or len(value) > _ELEMENTS_MAX:
        return None
    if kind is SetValue:
        contents: object = [value.encoding, *value]
    else:
        contents = list(value) if kind is ListValue else dict(value)
    packed = marshal.dumps(contents, _MARSHAL_VERSION)
    return packed if len(packed) <= _COLLECTION_MAX_BYTES else None


def unpack_value(kind: type[Any], packed: bytes, limits: Limits | None) -> Any:
    """Return a new value of the class `kind` from the result of `pack_value`."""
    if kind is SetValue:
        encoding, *members = marshal.loads(packed)
        return SetValue.from_members(members, limits, encoding)
    # The limits may have changed since the value was packed, which must not affect its encoding.
    if kind is ListValue:
        elements = ListValue(marshal.loads(packed), limits)
        elements.is_long = False
        return elements
    if kind is ZSetValue:
        scores = ZSetValue(marshal.loads(packed), limits)
        scores.is_compact = True
        return scores
    if kind is HashValue:
        fields = HashValue(limits)
        fields.update(marshal.loads(packed))
        return fields
    return kind(packed)
