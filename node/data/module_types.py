"""Data types defined by extensions, known in Redis as module types.

To define a type, subclass `Value`. The subclass is registered automatically, which provides support
for TYPE, OBJECT, COPY, DUMP, snapshots, DEBUG DIGEST and AOF rewrites. Built-in modules use
`register_lazy_type` to announce their types before their code is imported.
"""

from collections.abc import Callable, Iterable, Iterator
from types import GeneratorType
from typing import Any, ClassVar, Final, Self

from ..values.chunks import join_chunks
from ..values.memory import bytes_object_size
from ..values.numbers import INTEGER_MAXIMUM
from .value_types import ValueType, register_value_type

#: One element of a value's serialized form in a snapshot.
SavedPart = int | float | bytes | bytearray

_TYPE_NAME_ALPHABET: Final = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_"
_TYPE_NAME_LENGTH: Final = 9
_CHUNK_ALIGNMENT_BYTES: Final = 8
_VERSION_BITS: Final = 10
_VERSION_MAX: Final = (1 << _VERSION_BITS) - 1


class SavedParts(Iterator[Any]):
    """An iterator over the parts that `save` returned, which is passed to `load`.

    The typed accessors raise TypeError if the next part has a different type.
    """

    def __init__(self, parts: Iterable[SavedPart | Iterator[bytes]]) -> None:
        #: A long string may be represented by a generator of its chunks.
        self._parts = iter(parts)

    def __next__(self) -> Any:
        part = next(self._parts)
        return join_chunks(part) if isinstance(part, GeneratorType) else part

    def _next_of_type[T](self, kind: type[T]) -> T:
        return _require_type(self.__next__(), kind)

    def integer(self, minimum: int = 0, maximum: int = INTEGER_MAXIMUM) -> int:
        """Return the next part as an integer. Raise ValueError if it's out of range."""
        number = self._next_of_type(int)
        if not minimum <= number <= maximum:
            raise ValueError(f"the number {number} is not between {minimum} and {maximum}")
        return number

    def uint64(self) -> int:
        """Return the next part as an unsigned 64-bit integer."""
        return self.integer(0, (1 << 64) - 1)

    def double(self) -> float:
        """Return the next part as a float, which may be infinite or NaN."""
        return self._next_of_type(float)

    def string(self) -> bytes:
        """Return the next part as bytes."""
        return self._next_of_type(bytes)

    def chunks(self) -> Iterator[bytes]:
        """Like `string`, but return the bytes in chunks, to avoid a copy of a long string.

        The length of each chunk except the last is a multiple of 8. Read all chunks before you
        request the next part.
        """
        part = next(self._parts)
        return (
            _align_chunks(part)
            if isinstance(part, GeneratorType)
            else iter([_require_type(part, bytes)])
        )

    def buffer(self) -> bytearray:
        """Like `bytearray(parts.string())`, but without a second copy of a long string."""
        chunks = self.chunks()
        buffer = bytearray(next(chunks))
        for chunk in chunks:
            buffer += chunk
        return buffer


def _require_type[T](part: object, kind: type[T]) -> T:
    if not isinstance(part, kind):
        raise TypeError(f"a part is {type(part).__name__} instead of {kind.__name__}")
    return part


def _align_chunks(chunks: Iterable[bytes]) -> Iterator[bytes]:
    rest = b""
    for chunk in chunks:
        data = rest + chunk
        end = len(data) - len(data) % _CHUNK_ALIGNMENT_BYTES
        rest = data[end:]
        yield data[:end]
    yield rest


class Value:
    """Base class for custom data types.

        class Seen(Value, name="shop-seen"): ...

    As in Redis, `name` must be exactly nine characters long and consist of letters, digits, `-` or
    `_`. It identifies the type in snapshots and is returned by TYPE. `version` is the version of
    the format that `save` writes. Use `shown_as` to override the replies of TYPE and OBJECT
    ENCODING.
    """

    __slots__ = ()
    #: The name and version packed into one number, which precedes each value in a snapshot.
    #: Internal to this package.
    module_id: ClassVar[int] = 0

    def __init_subclass__(
        cls,
        name: str = "",
        version: int = 0,
        shown_as: tuple[str, str] | None = None,
        **others: Any,
    ) -> None:
        super().__init_subclass__(**others)
        if not name:
            return  # An abstract base class, which isn't a type itself.
        if len(name) != _TYPE_NAME_LENGTH or not set(name) <= set(_TYPE_NAME_ALPHABET):
            raise TypeError(
                f"{cls.__name__}: a type name must have exactly nine characters (letters, digits, "
                f"- or _), not {name!r}"
            )
        if not 0 <= version <= _VERSION_MAX:
            raise TypeError(f"{cls.__name__}: the version must be from 0 to {_VERSION_MAX}")
        missing = [each for each in _REQUIRED_METHODS if getattr(cls, each) is getattr(Value, each)]
        if missing:
            raise TypeError(f"{cls.__name__} is missing the method {missing[0]}")
        if name in _TYPES_BY_NAME:
            raise TypeError(f"{cls.__name__}: there is another type with the name {name!r}")
        number = 0
        for letter in name:
            number = number << 6 | _TYPE_NAME_ALPHABET.index(letter)
        cls.module_id = number << _VERSION_BITS | version
        _TYPES_BY_NAME[name] = cls
        shown, encoding = map(str.encode, shown_as or (name, "raw"))
        register_value_type(
            cls, ValueType(shown, lambda value: encoding, _copy, _count_as_one_element)
        )

    @classmethod
    def type_name(cls) -> str:
        """Return the name of the type."""
        return decode_module_id(cls.module_id)[0]

    def save(self) -> Iterable[SavedPart]:
        """Serialize the value as numbers and bytes, which `load` receives in the same order."""
        raise NotImplementedError

    @classmethod
    def load(cls, parts: SavedParts, version: int) -> Self:
        """Create a value from the parts that `save` returned.

        The parts may be corrupt or malicious, so validate lengths before allocating memory. Any
        exception rejects the value. This method must accept every value that commands can produce,
        so commands must enforce the same limits.

        The node releases the parts as they are read. Add each part to the value immediately,
        rather than collecting them first, so that loading needs no more memory than the value.
        """
        raise NotImplementedError

    def estimate_bytes(self, samples: int) -> int:
        """Estimate the value's memory usage for `maxmemory`. This is called after each change.

        Include the overhead of Python objects: an integer takes 40 bytes in a list, but only 8 in
        an array. If measuring is slow, inspect at most `samples` elements (0 means all).
        """
        raise NotImplementedError

    def copy(self) -> Self:
        """Return an independent copy of the value."""
        return self.load(
            SavedParts([*map(_immutable_part, self.save())]), self.module_id & _VERSION_MAX
        )


class PackedValue(Value):
    """A type whose values are stored inline with their keys, so the node can move them.

    Each command gets a new object, created by `cls(packed)`, so the constructor must be cheap.
    """

    __slots__ = ()

    def packed(self) -> bytes | None:
        """Return bytes from which the constructor can recreate the value.

        Return None to keep the object instead of packing it.
        """
        raise NotImplementedError


_REQUIRED_METHODS: Final = ("save", "load", "estimate_bytes")
_TYPES_BY_NAME: Final[dict[str, type[Value]]] = {}
#: Functions that import the code of types that have not been used yet.
_LAZY_TYPE_LOADERS: Final[dict[str, Callable[[], object]]] = {}


def register_lazy_type(name: str, load: Callable[[], object]) -> None:
    """Register `load` to define a type's class when its first value is read."""
    _LAZY_TYPE_LOADERS[name] = load


def unregister_lazy_type(name: str) -> None:
    """Undo `register_lazy_type`, so that values of the type are rejected."""
    _LAZY_TYPE_LOADERS.pop(name, None)


def decode_module_id(module_id: int) -> tuple[str, int]:
    """Return the type name and format version encoded in a module ID."""
    name = "".join(_TYPE_NAME_ALPHABET[module_id >> shift & 63] for shift in range(58, 9, -6))
    return name, module_id & _VERSION_MAX


def is_type_defined(name: str) -> bool:
    """Return whether a type's code has been imported. Until then, it has no values."""
    return name in _TYPES_BY_NAME


def defined_types() -> Iterable[type[Value]]:
    """Return the classes of all types whose code has been imported."""
    return _TYPES_BY_NAME.values()


def find_type(name: str) -> type[Value] | None:
    """Return the class for a type name, or None if no extension defines it."""
    if name not in _TYPES_BY_NAME and name in _LAZY_TYPE_LOADERS:
        _LAZY_TYPE_LOADERS[name]()
    return _TYPES_BY_NAME.get(name)


def size_of(parts: Iterable[SavedPart]) -> int:
    """Return the memory used by `parts`. This is a helper for `estimate_bytes`."""
    return sum(
        bytes_object_size(len(part)) if isinstance(part, bytes | bytearray) else 32
        for part in parts
    )


def _immutable_part(part: SavedPart) -> SavedPart:
    # The copy must not share mutable state with the original.
    return bytes(part) if isinstance(part, bytearray) else part


def _copy(value: Value) -> Value:
    return value.copy()


def _count_as_one_element(value: object) -> int:
    return 1
