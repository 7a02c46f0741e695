"""Show what a pickle contains without loading it.

Loading a pickle can run arbitrary code, so this module only reads its opcodes with `pickletools`.
They are replayed on placeholders: a class or function is just its name, and a call is recorded
rather than made. Nothing that the pickle names is imported, called or even hashed.
"""

import json
import math
import pickletools
import zlib
from itertools import islice
from typing import Any, Final

from attrs import define, field

from ..admin.screen import Json
from .names import escape_bytes

#: The start of a pickle with protocol 2 or later. Older protocols have no signature.
_PICKLE_MAGIC_PREFIXES: Final = tuple(bytes([0x80, protocol]) for protocol in range(2, 6))
#: Where a pickle can start in a value. Flask-Caching prepends `!`, and Clustrio's own backends for
#: Django and Flask prepend a 16-byte signature.
_PICKLE_START_OFFSETS: Final = (0, 1, 16)
_ZLIB_SIGNATURES: Final = (b"x\x01", b"x^", b"x\x9c", b"x\xda")
_OPCODES_MAX: Final = 100_000
_LISTED_OPCODES_MAX: Final = 2000
_NESTING_DEPTH_MAX: Final = 40
_NAME_CHARS_MAX: Final = 200
_INTEGER_BITS_MAX: Final = 1000
#: What a value counts toward the size of the output, in addition to its text.
_VALUE_OVERHEAD_CHARS: Final = 10

_CONSTANT_OPCODES: Final = {"NONE": None, "NEWTRUE": True, "NEWFALSE": False}
_SHORT_TUPLE_OPCODES: Final = {"TUPLE1": 1, "TUPLE2": 2, "TUPLE3": 3}
#: The opcodes that push their argument.
_LITERAL_OPCODES: Final = frozenset(
    each.name
    for each in pickletools.opcodes
    if each.arg and not each.stack_before and each.stack_after
    if each.stack_after[0] is not pickletools.anyobject
)


@define(eq=False)
class _Placeholder:
    """A placeholder for a container, or for the result of a call."""

    #: How the object would be created, such as its class, arguments and state.
    constructor_info: dict[str, object] = field(factory=dict)
    items: list[object] = field(factory=list)
    #: The entries of a mapping. A dict would hash the keys, which an attacker can make slow.
    key_value_pairs: list[tuple[object, object]] = field(factory=list)
    is_dict: bool = False


def may_be_pickle(head: bytes) -> bool:
    """Return whether a value starts like a pickle, or like zlib data that could contain one."""
    is_plain = any(
        head.startswith(_PICKLE_MAGIC_PREFIXES, start) for start in _PICKLE_START_OFFSETS
    )
    return is_plain or head.startswith(_ZLIB_SIGNATURES)


def extract_pickle(data: bytes, bytes_max: int) -> bytes | None:
    """Return the pickle in a value, decompressing at most `bytes_max` bytes, or None."""
    for start in _PICKLE_START_OFFSETS:
        # After a prefix, also require the final STOP opcode, to rule out other binary data.
        if data.startswith(_PICKLE_MAGIC_PREFIXES, start) and (not start or data.endswith(b".")):
            return data[start:]
    if data.startswith(_ZLIB_SIGNATURES):
        try:
            data = zlib.decompressobj().decompress(data, bytes_max)
        except zlib.error:
            return None
    return data if data.startswith(_PICKLE_MAGIC_PREFIXES) else None


def disassemble(data: bytes) -> str:
    """Return a pickle's first opcodes, one per line. Raise ValueError if they are invalid."""
    lines = [
        f"{position:>6}  {opcode.name:<16} "
        f"{'' if argument is None else _short_repr(argument)}".rstrip()
        for opcode, argument, position in islice(pickletools.genops(data), _LISTED_OPCODES_MAX + 1)
    ]
    if len(lines) > _LISTED_OPCODES_MAX:
        lines[_LISTED_OPCODES_MAX:] = ["…"]
    return "\n".join(lines)


def pickle_outline(data: bytes, chars_max: int) -> Json:
    """Return the structure of a pickle, truncated to roughly `chars_max` characters.

    Raise ValueError if the pickle is invalid or too complex.
    """
    machine = _PickleMachine()
    for count, (opcode, argument, position) in enumerate(pickletools.genops(data)):
        if count >= min(_OPCODES_MAX, chars_max):
            raise ValueError(f"it has more than {count:,} opcodes")
        try:
            machine.apply_opcode(opcode.name, argument)
        except LookupError, ValueError:
            raise ValueError(f"{opcode.name} at byte {position} is invalid") from None
    return _Renderer(chars_max).render(machine.result, ())


class _PickleMachine:
    """The stack machine of the pickle format, operating on placeholders."""

    def __init__(self) -> None:
        self.result: object = None
        self._stack: list[object] = []
        #: The stacks that each MARK has set aside.
        self._metastack: list[list[object]] = []
        self._memo: dict[str, object] = {}

    def apply_opcode(self, name: str, argument: Any) -> None:
        """Apply an opcode. Raise LookupError or ValueError if it doesn't fit the stack."""
        match name:
            case "PROTO" | "FRAME" | "READONLY_BUFFER":
                pass
            case "STOP":
                self.result = self._stack.pop()
            case "MARK":
                self._metastack.append(self._stack)
                self._stack = []
            case "POP" if self._stack:
                self._stack.pop()
            case "POP" | "POP_MARK":
                self._pop_to_mark()
            case "MEMOIZE" | "PUT" | "BINPUT" | "LONG_BINPUT":
                # Unlike integers, strings have a randomized hash, so collisions can't be forged.
                self._memo[str(len(self._memo) if argument is None else argument)] = self._stack[-1]
            case "APPEND" | "APPENDS" | "ADDITEMS":
                items = self._pop_many(1) if name == "APPEND" else self._pop_to_mark()
                self._top_container().items += items
            case "SETITEM" | "SETITEMS":
                pairs = _to_pairs(self._pop_many(2) if name == "SETITEM" else self._pop_to_mark())
                self._top_container().key_value_pairs += pairs
            case "BUILD":
                state = self._stack.pop()
                self._top_container().constructor_info["state"] = state
            case _:
                value = self._value_for_opcode(name, argument)
                self._stack.append(value)

    def _value_for_opcode(self, name: str, argument: Any) -> object:
        """Return the value that an opcode pushes."""
        match name:
            case _ if name in _LITERAL_OPCODES:
                return argument
            case _ if name in _CONSTANT_OPCODES:
                return _CONSTANT_OPCODES[name]
            case _ if name in _SHORT_TUPLE_OPCODES:
                return _Placeholder(items=self._pop_many(_SHORT_TUPLE_OPCODES[name]))
            case "GET" | "BINGET" | "LONG_BINGET":
                return self._memo[str(argument)]
            case "DUP":
                return self._stack[-1]
            case "EMPTY_LIST" | "EMPTY_TUPLE" | "EMPTY_SET" | "EMPTY_DICT":
                return _Placeholder(is_dict=name == "EMPTY_DICT")
            case "LIST" | "TUPLE" | "FROZENSET":
                return _Placeholder(items=self._pop_to_mark())
            case "DICT":
                return _Placeholder(key_value_pairs=_to_pairs(self._pop_to_mark()), is_dict=True)
            case "GLOBAL":
                return argument.replace(" ", ".")
            case "STACK_GLOBAL":
                parts = self._pop_many(2)
                return ".".join(it[:_NAME_CHARS_MAX] if type(it) is str else "?" for it in parts)
            case "REDUCE":
                function, arguments = self._pop_many(2)
                return _Placeholder(
                    {"call": function, "arguments": _decode_date_arguments(function, arguments)}
                )
            case "NEWOBJ" | "NEWOBJ_EX":
                parts = self._pop_many(2 if name == "NEWOBJ" else 3)
                return _Placeholder(
                    dict(zip(("class", "arguments", "keywords"), parts, strict=False))
                )
            case "INST" | "OBJ":
                parts = self._pop_to_mark()
                kind = argument.replace(" ", ".") if name == "INST" else parts.pop(0)
                return _Placeholder({"class": kind, "arguments": _Placeholder(items=parts)})
            case "BINPERSID":
                return _Placeholder({name: self._stack.pop()})
        # The remaining opcodes refer to something outside the pickle, such as a persistent ID.
        return _Placeholder({name: argument})

    def _pop_many(self, count: int) -> list[object]:
        return [self._stack.pop() for _ in range(count)][::-1]

    def _pop_to_mark(self) -> list[object]:
        items = self._stack
        self._stack = self._metastack.pop()
        return items

    def _top_container(self) -> _Placeholder:
        if not isinstance(top := self._stack[-1], _Placeholder):
            raise ValueError("not a container")
        return top


def _to_pairs(items: list[object]) -> list[tuple[object, object]]:
    return list(zip(items[::2], items[1::2], strict=True))


def _decode_date_arguments(function: object, arguments: object) -> object:
    """Return a call's arguments, with the packed bytes of a date or datetime spelled out."""
    match function, arguments:
        case "datetime.date" | "datetime.datetime", _Placeholder(items=[bytes(packed), *_]) if (
            len(packed) in (4, 10) and len(arguments.items) < 3
        ):
            # The highest bit of the month is the `fold` attribute.
            text = f"{int.from_bytes(packed[:2]):04}-{packed[2] & 0x7F:02}-{packed[3]:02}"
            if packed[4:]:
                text += " {:02}:{:02}:{:02}".format(*packed[4:7])
                text += f".{int.from_bytes(packed[7:]):06}".removesuffix(".000000")
            return _Placeholder(items=[text, *arguments.items[1:]])
    return arguments


class _Renderer:
    """Converts placeholders to JSON.

    A pickle can refer to the same value many times, so a few hundred bytes can describe terabytes
    of output. Every value is therefore charged to a budget each time it appears.
    """

    def __init__(self, chars_max: int) -> None:
        self._remaining_chars = chars_max

    def render(self, value: object, parents: tuple[_Placeholder, ...]) -> Json:
        self._remaining_chars -= _VALUE_OVERHEAD_CHARS
        if not isinstance(value, _Placeholder):
            return self._render_scalar(value)
        if value in parents:
            return "(circular reference)"
        if len(parents) >= _NESTING_DEPTH_MAX:
            return "(nested too deeply)"
        parents = (*parents, value)
        if not value.constructor_info:
            return (
                self._render_dict(value, parents)
                if value.is_dict
                else self._render_list(value, parents)
            )
        if self._remaining_chars <= 0:
            return "…"
        parts = {name: self.render(each, parents) for name, each in value.constructor_info.items()}
        parts |= {
            "items": self._render_list(value, parents),
            "entries": self._render_dict(value, parents),
        }
        return {name: each for name, each in parts.items() if each not in ([], {})}

    def _render_list(self, value: _Placeholder, parents: tuple[_Placeholder, ...]) -> Json:
        found: list[Json] = []
        for each in value.items:
            if self._remaining_chars <= 0:
                return [*found, "…"]
            found.append(self.render(each, parents))
        return found

    def _render_dict(self, value: _Placeholder, parents: tuple[_Placeholder, ...]) -> Json:
        found: dict[str, Json] = {}
        for key, each in value.key_value_pairs:
            if self._remaining_chars <= 0:
                return {**found, "…": "…"}
            name = self.render(key, parents)
            if not isinstance(name, str):
                name = json.dumps(name, ensure_ascii=False)[:_NAME_CHARS_MAX]
            found[name] = self.render(each, parents)
        return found

    def _render_scalar(self, value: object) -> Json:
        match value:
            case str() | bytes() | bytearray():
                part = value[: max(self._remaining_chars, _VALUE_OVERHEAD_CHARS)]
                text = part if isinstance(part, str) else escape_bytes(bytes(part))
                self._remaining_chars -= len(text)
                return text + "…" if len(part) < len(value) else text
            case int() if value.bit_length() > _INTEGER_BITS_MAX:
                return _short_repr(value)
            case int():
                self._remaining_chars -= value.bit_length() // 3
                return value
            case float() if math.isfinite(value):
                return value
        return None if value is None else str(value)


def _short_repr(argument: object) -> str:
    if isinstance(argument, int) and argument.bit_length() > _INTEGER_BITS_MAX:
        return f"(an integer of {argument.bit_length():,} bits)"
    if isinstance(argument, str | bytes | bytearray) and len(argument) > _NAME_CHARS_MAX:
        return f"{argument[:_NAME_CHARS_MAX]!r}…"
    return repr(argument)
