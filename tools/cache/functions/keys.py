"""Templates that build cache keys and tags from a function's arguments.

Different arguments must produce different keys. The template's separators are therefore
percent-encoded in values, as are braces, which would act as a hash tag and change the key's slot.
Strings that look like a value of another type are quoted, since a user could be named "None".
Collections and models are replaced by a hash of their contents.
"""

import builtins
import dataclasses
import inspect
import re
import typing
from annotationlib import Format, get_annotations
from collections import OrderedDict
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from hashlib import blake2b
from operator import attrgetter
from pathlib import PurePath
from string import Formatter
from types import SimpleNamespace
from typing import Final
from uuid import UUID

import attrs
import msgspec
from attrs import frozen

#: `frozendict` is new in Python 3.15, and isn't a subclass of `dict`.
DICT_TYPES: Final[tuple[type[Mapping[object, object]], ...]] = (
    dict,
    getattr(builtins, "frozendict", dict),
)
#: Types whose str() fully identifies the value. For other objects, it may contain a memory address
#: or omit part of the state.
_TYPES_WITH_UNIQUE_STR: Final = (str, int, float, Decimal, UUID, date, time, Enum, type(None))
_PERCENT_ENCODED_CHARS: Final = "%{}:"
#: Precedes a hash. No string can produce it, because "%" is always encoded.
_HASHED_VALUE_PREFIX: Final = "%#"
_NONE_AND_BOOL_STRINGS: Final = frozenset({"None", "True", "False"})
_NUMBER_TYPES: Final = frozenset({int, float, Decimal})
_POSITIONAL_KINDS: Final = {
    inspect.Parameter.POSITIONAL_ONLY,
    inspect.Parameter.POSITIONAL_OR_KEYWORD,
}


@frozen
class _TemplateField:
    """A template field: the literal text before it, and the source of its value."""

    preceding_literal: str
    name: str
    attribute_getter: Callable[[object], object] | None
    #: Whether the declared type allows both strings and numbers.
    allows_str_and_number: bool


class KeyTemplate:
    """A template such as "user:{id}:{page.number}"; raises ValueError if it is ambiguous."""

    def __init__(self, text: str, names: Mapping[str, object], *, is_quoted: bool = True) -> None:
        """`names` maps the argument names to their declared types.

        Tags pass `is_quoted=False`, because users write tag names by hand to invalidate them.
        """
        self.text = text
        self._quotes_ambiguous_values = is_quoted
        self._fields: list[_TemplateField] = []
        encoded = set(_PERCENT_ENCODED_CHARS)
        # For an escaped brace, Formatter.parse() yields a part without a field.
        literal = ""
        for part, source, spec, conversion in Formatter().parse(text):
            literal += part
            if source is None:
                continue
            if self._fields and not literal:
                raise ValueError(f"{text!r}: put a separator between the fields")
            name, _, path = source.partition(".")
            if spec or conversion or name not in names:
                known = ", ".join(sorted(names))
                raise ValueError(f"{text!r}: {{{source}}} is not one of the arguments ({known})")
            if self._fields:
                encoded.add(literal[0])
            kinds = {*typing.get_args(names[name])}
            is_mixed = not path and str in kinds and not kinds.isdisjoint(_NUMBER_TYPES)
            self._fields.append(
                _TemplateField(literal, name, attrgetter(path) if path else None, is_mixed)
            )
            literal = ""
        self._trailing_literal = literal
        self._literals = [*(field.preceding_literal for field in self._fields), literal]
        encoded.update(literal[:1])
        self._percent_encoding_table = str.maketrans(
            {char: "".join(f"%{byte:02X}" for byte in char.encode()) for char in encoded}
        )

    @property
    def argument_names(self) -> set[str]:
        """The names of the arguments that the template uses."""
        return {field.name for field in self._fields}

    @property
    def text_without_braces(self) -> str:
        """The template without braces, for naming data that belongs to the function as a whole."""
        return self.text.replace("{", "").replace("}", "")

    @property
    def glob_pattern(self) -> str:
        """A glob-style pattern for all keys, which doesn't depend on the names of the fields."""
        return "*".join(map(escape_glob, self._literals))

    @property
    def regex(self) -> re.Pattern[str]:
        """Like `glob_pattern`, as a regular expression."""
        return re.compile(".*".join(map(re.escape, self._literals)), re.DOTALL)

    @property
    def colon_count(self) -> int:
        """The number of colons in each key. Those in values are encoded."""
        return "".join(self._literals).count(":")

    def render(self, values: Mapping[str, object]) -> str:
        """Fill in the values."""
        parts: list[str] = []
        for field in self._fields:
            value = values[field.name]
            if field.attribute_getter is not None:
                value = field.attribute_getter(value)
            if not isinstance(value, _TYPES_WITH_UNIQUE_STR):
                parts += (field.preceding_literal, self._hash_value(field, value))
                continue
            text = str(value)
            if (
                self._quotes_ambiguous_values
                and isinstance(value, str)
                and _looks_like_other_type(text, field.allows_str_and_number)
            ):
                text = f'"{text}"'
            parts += (field.preceding_literal, text.translate(self._percent_encoding_table))
        return "".join(parts) + self._trailing_literal

    def _hash_value(self, field: _TemplateField, value: object) -> str:
        try:
            if not self._quotes_ambiguous_values:
                raise TypeError(type(value).__name__)
            return (
                _HASHED_VALUE_PREFIX
                + blake2b(repr(_canonical_form(value)).encode(), digest_size=16).hexdigest()
            )
        except TypeError as kind:
            raise TypeError(
                f"{self.text!r}: a value of type {kind} can't be used in a key or tag; write a "
                f"template with one of its attributes, such as {{{field.name}.id}}"
            ) from None


def escape_glob(text: str) -> str:
    """Return a glob-style pattern that only matches `text`."""
    return re.sub(r"[][*?\\]", r"\\\g<0>", text)


def _canonical_form(value: typing.Any) -> object:
    """Return built-in values whose repr identifies `value` in every process.

    Raise TypeError, with the name of the type, if that isn't possible.
    """
    kind = type(value)
    parts: object
    if isinstance(value, (*_TYPES_WITH_UNIQUE_STR, timedelta, PurePath)):
        parts = str(value)
    elif isinstance(value, bytes):
        parts = value.hex()
    elif isinstance(value, type):
        parts = f"{value.__module__}.{value.__qualname__}"
    elif isinstance(value, list | tuple):
        parts = [_canonical_form(each) for each in value]
    elif isinstance(value, set | frozenset):
        parts = sorted(map(_canonical_form, value), key=repr)
    elif isinstance(value, OrderedDict):
        parts = _canonical_form([*value.items()])
    elif isinstance(value, dict):
        # The `items` of Django's QueryDict only include the last value of each key.
        parts = sorted(map(_canonical_form, dict.items(value)), key=repr)
    elif isinstance(value, DICT_TYPES):
        parts = sorted(map(_canonical_form, value.items()), key=repr)
    elif hasattr(value, "__pydantic_private__"):
        # `exclude_unset` tells a default from the same value that was passed explicitly.
        parts = _canonical_form((dict(value), value.model_fields_set, value.__pydantic_private__))
    elif dataclasses.is_dataclass(value):
        parts = _canonical_form([getattr(value, each.name) for each in dataclasses.fields(value)])
    elif attrs.has(kind):
        parts = _canonical_form(attrs.astuple(value, recurse=False))
    elif isinstance(value, msgspec.Struct):
        parts = _canonical_form(msgspec.structs.astuple(value))
    else:
        raise TypeError(kind.__name__)
    return kind.__qualname__, parts


def default_template(function: Callable[..., object], names: Mapping[str, object]) -> KeyTemplate:
    """Return a template of a function's name and all its arguments."""
    name = getattr(function, "__qualname__", "<lambda>")
    if name.endswith("<lambda>"):
        raise TypeError(f'{function!r} has no name: give it a key, as in `cache.of("user:{{id}}")`')
    # A name doesn't show whether the result depends on the argument: think of `_session` and `_id`.
    if unclear := [each for each in names if each.startswith("_")]:
        raise ValueError(
            f"{name} needs a key template because of {', '.join(unclear)}: include the argument if "
            'it affects the result, as in `cache.of("user:{_id}")`, and otherwise leave it out'
        )
    fields = "".join(f":{{{each}}}" for each in names)
    # Without an annotation, 7 and "7" may both occur, and may have different results.
    kinds = {
        each: int | str if kind in (typing.Any, object) else kind for each, kind in names.items()
    }
    return KeyTemplate(f"{function.__module__}.{name}{fields}", kinds)


def _looks_like_other_type(text: str, is_mixed: bool) -> bool:
    """Return whether a string looks like a value of another type, or like a quoted string."""
    if text in _NONE_AND_BOOL_STRINGS or text.startswith('"'):
        return True
    if is_mixed:
        with suppress(ValueError):
            float(text)
            return True
    return False


def declared_type(function: Callable[..., object], name: str) -> typing.Any:
    """Return the annotation of an argument or of "return". Raise NameError if it's undefined."""
    annotation = get_annotations(function, format=Format.FORWARDREF).get(name, typing.Any)
    return typing.get_type_hints(
        SimpleNamespace(__annotations__={name: annotation}),
        getattr(inspect.unwrap(function), "__globals__", {}),
        {each.__name__: each for each in getattr(function, "__type_params__", ())},
        include_extras=name == "return",
    )[name]


class ArgumentBinder:
    """Maps the arguments of a function to their parameter names."""

    def __init__(self, function: Callable[..., object]) -> None:
        self._signature = inspect.signature(function, annotation_format=Format.FORWARDREF)
        #: The parameter names and their declared types.
        self.types_by_parameter: dict[str, object] = dict.fromkeys(
            self._signature.parameters, typing.Any
        )
        for name in self.types_by_parameter:
            # The type may only be imported under TYPE_CHECKING.
            with suppress(NameError):
                self.types_by_parameter[name] = declared_type(function, name)
        self.is_method = next(iter(self.types_by_parameter), None) in ("self", "cls")
        kinds = {parameter.kind for parameter in self._signature.parameters.values()}
        self._all_may_be_positional = kinds <= _POSITIONAL_KINDS

    def bind(self, args: tuple[object, ...], kwargs: Mapping[str, object]) -> dict[str, object]:
        """Return a call's arguments by name, including defaults. Raise TypeError on a mismatch."""
        if self._all_may_be_positional and not kwargs and len(args) == len(self.types_by_parameter):
            # This is ten times faster than Signature.bind().
            return dict(zip(self.types_by_parameter, args, strict=True))
        call = self._signature.bind(*args, **kwargs)
        call.apply_defaults()
        return call.arguments

    def bind_partial(
        self, args: tuple[object, ...], kwargs: Mapping[str, object], required: set[str]
    ) -> dict[str, object]:
        """Like `bind`, but only the `required` arguments must be given."""
        call = self._signature.bind_partial(*args, **kwargs)
        call.apply_defaults()
        if missing := required - call.arguments.keys():
            raise TypeError(f"missing a required argument: {min(missing)!r}")
        return call.arguments
