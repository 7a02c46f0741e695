"""Convert the values of the pure-Python core to bytes and back, so that they can be compressed.

The compiled core compresses the packed forms that it stores anyway. The pure-Python core only packs
a value to compress it. These bytes never leave the process and never come from outside, so it is
safe to use `marshal`.
"""

import marshal
from collections.abc import Callable
from typing import Any, Final, Self

from ..state import EncodingLimits
from .dictionaries import COMPRESSIBLE_MAX_BYTES

#: As in the compiled core, larger values aren't packed, because each access would unpack them.
PACKED_VALUE_MAX_BYTES: Final = 16384
_PACKED_ELEMENTS_MAX: Final = 512
_PACKED_COLLECTION_MAX_BYTES: Final = 8192
#: Later versions of the format depend on reference counts, so equal values could be packed
#: differently.
_MARSHAL_VERSION: Final = 2


class Packable:
    """The base class of the collections that can be packed while they are small."""

    __slots__ = ()

    def to_builtins(self) -> Any:
        """Return the contents for `marshal`, or None unless the encoding is compact."""
        raise NotImplementedError

    @classmethod
    def from_builtins(cls, contents: Any, limits: EncodingLimits | None) -> Self:
        """Recreate a collection with its original encoding, even if the limits have changed."""
        raise NotImplementedError


def pack_value(value: Any, pack_other: Callable[[Any], bytes | None]) -> bytes | None:
    """Return the packed form of a value, or None if it is too large or has no such form."""
    kind = type(value)
    if kind is bytearray:
        return bytes(value) if len(value) <= PACKED_VALUE_MAX_BYTES else None
    if not issubclass(kind, Packable):
        packed = value if kind is bytes else pack_other(value)
        return packed if packed is not None and len(packed) <= COMPRESSIBLE_MAX_BYTES else None
    contents = value.to_builtins() if len(value) <= _PACKED_ELEMENTS_MAX else None
    if contents is None:
        return None
    packed = marshal.dumps(contents, _MARSHAL_VERSION)
    return packed if len(packed) <= _PACKED_COLLECTION_MAX_BYTES else None


def unpack_value(kind: type[Any], packed: bytes, limits: EncodingLimits | None) -> Any:
    """Return a new value of the class `kind` from the result of `pack_value`."""
    if issubclass(kind, Packable):
        return kind.from_builtins(marshal.loads(packed), limits)
    return kind(packed)
