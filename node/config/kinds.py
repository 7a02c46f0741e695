"""The basic value types (booleans, numbers, sizes, enums, strings) and their factories.

Numbers are parsed exactly as strictly or loosely as in Redis, with the same error messages. Strings
are `str`; bytes that aren't valid UTF-8 become surrogate escapes.
"""

import re
from collections.abc import Sequence
from typing import Any, Final

from attrs import frozen

from .directive import Directive, InvalidConfigValueError, RewriteLine, Trait, ValueKind
from .syntax import quote_arg

INT_MAX: Final = 2**31 - 1
INT_MIN: Final = -(2**31)
UINT_MAX: Final = 2**32 - 1
PORT_MAX: Final = 65535
LONG_MAX: Final = 2**63 - 1
LONG_MIN: Final = -(2**63)
ULONG_MAX: Final = 2**64 - 1

_STRICT_INTEGER_PATTERN: Final = re.compile(r"0|-?[1-9][0-9]{0,19}")
_MEMORY_SIZE_PATTERN: Final = re.compile(r"([0-9]*)([a-z]*)", re.IGNORECASE | re.ASCII)
MEMORY_UNITS: Final = {
    "": 1,
    "b": 1,
    "k": 1000,
    "kb": 1024,
    "m": 1000**2,
    "mb": 1024**2,
    "g": 1000**3,
    "gb": 1024**3,
}
_LENIENT_DECIMAL_PATTERN: Final = re.compile(r"[ \t-\r]*([+-]?[0-9]+)")
_LENIENT_OCTAL_PATTERN: Final = re.compile(r"[ \t-\r]*([+-]?[0-7]+)")


def parse_strict_integer(text: str) -> int | None:
    """Parse a 64-bit integer with no plus sign, leading zeros or spaces, or return None."""
    if _STRICT_INTEGER_PATTERN.fullmatch(text) is None:
        return None
    number = int(text)
    return number if LONG_MIN <= number <= LONG_MAX else None


def parse_lenient_integer(text: str, base: int = 10) -> int | None:
    """Parse an integer like C's strtoll, or return None.

    Leading whitespace and a sign are allowed, out-of-range values are clamped, and an empty string
    is 0.
    """
    if not text:
        return 0
    found = (_LENIENT_OCTAL_PATTERN if base == 8 else _LENIENT_DECIMAL_PATTERN).fullmatch(text)
    if found is None:
        return None
    return max(LONG_MIN, min(LONG_MAX, int(found[1], base)))


def parse_memory_size(text: str) -> int | None:
    """Parse a size in bytes with an optional unit, or return None.

    `k`, `m` and `g` are powers of 1000; `kb`, `mb` and `gb` are powers of 1024.
    """
    found = _MEMORY_SIZE_PATTERN.fullmatch(text)
    if found is None or len(found[1]) >= 128:
        return None
    factor = MEMORY_UNITS.get(found[2].lower())
    if factor is None:
        return None
    # Redis multiplies in 64 bits without checking for overflow, so huge values wrap around.
    return min(int(found[1] or "0"), ULONG_MAX) * factor & ULONG_MAX


def format_memory_size(size_bytes: int) -> str:
    """Format a size for CONFIG REWRITE, using the largest unit that divides it evenly."""
    for unit, factor in (("gb", 1024**3), ("mb", 1024**2), ("kb", 1024)):
        if size_bytes and size_bytes % factor == 0:
            return f"{size_bytes // factor}{unit}"
    return str(size_bytes)


class BooleanKind(ValueKind[bool]):
    """`yes` or `no`."""

    def parse(self, args: Sequence[str], current: bool) -> bool:
        """Parse `yes` or `no`, ignoring case."""
        arg = args[0].lower()
        if arg not in ("yes", "no"):
            raise InvalidConfigValueError("argument must be 'yes' or 'no'")
        return arg == "yes"

    def format_for_config_get(self, value: bool) -> str:
        return "yes" if value else "no"


class IntegerKind(ValueKind[int]):
    """An integer within a range."""

    def __init__(self, minimum: int, maximum: int) -> None:
        self.minimum = minimum
        self.maximum = maximum
        self.allowed_values_hint = self._describe_range()

    def parse(self, args: Sequence[str], current: int) -> int:
        """Parse an integer and check its range."""
        number = parse_strict_integer(args[0])
        if number is None:
            raise InvalidConfigValueError("argument couldn't be parsed into an integer")
        return self._check_range(number)

    def _check_range(self, number: int) -> int:
        if not self.minimum <= number <= self.maximum:
            raise InvalidConfigValueError(
                f"argument must be between {self.format_for_config_get(self.minimum)} and "
                f"{self.format_for_config_get(self.maximum)} inclusive",
            )
        return number

    def format_for_config_get(self, value: int) -> str:
        return str(value)

    def _describe_range(self) -> str:
        """Describe the allowed range, omitting trivial bounds."""
        lowest = "" if self.minimum <= INT_MIN else self.format_for_config_get(self.minimum)
        if self.maximum < INT_MAX:
            return f"{lowest} to {self.format_for_config_get(self.maximum)}"
        return f"{lowest} or more" if lowest not in ("", "0") else ""


class MemoryKind(IntegerKind):
    """A size in bytes, written with or without a unit."""

    def parse(self, args: Sequence[str], current: int) -> int:
        """Parse a size and check its range."""
        size = parse_memory_size(args[0])
        if size is None:
            raise InvalidConfigValueError("argument must be a memory value")
        return self._check_range(size)

    def format_for_file(self, value: int) -> str:
        """Format the size using the largest unit that divides it evenly."""
        return format_memory_size(value)

    def _describe_range(self) -> str:
        """Describe the allowed sizes, omitting a trivial minimum."""
        return f"size, {format_memory_size(self.minimum)} or more" if self.minimum > 1 else "size"


class AutoComputedSize(int):
    """A size that the node computed because the directive is set to `auto`."""

    __slots__ = ()


class MemoryOrAutoKind(MemoryKind):
    """A size or `auto`. CONFIG GET shows a number in both cases, because tools expect one."""

    def parse(self, args: Sequence[str], current: int) -> int:
        """Parse a size or `auto`. For `auto`, a hook must fill in the actual value."""
        return (
            AutoComputedSize(current) if args[0].lower() == "auto" else super().parse(args, current)
        )

    def format_for_file(self, value: int) -> str:
        """Write `auto` rather than the computed size."""
        return "auto" if isinstance(value, AutoComputedSize) else super().format_for_file(value)

    def lines_for_rewrite(self, value: int, default: int) -> list[RewriteLine]:
        """Return the line for a value. `auto` differs from every number, even the computed one."""
        text = self.format_for_file(value)
        return [RewriteLine(text, is_appended_if_missing=text != self.format_for_file(default))]

    def _describe_range(self) -> str:
        return "size, or auto"


class OctalKind(IntegerKind):
    """File permissions."""

    def parse(self, args: Sequence[str], current: int) -> int:
        """Parse an octal number and check its range."""
        number = parse_lenient_integer(args[0], base=8)
        if number is None:
            raise InvalidConfigValueError("argument couldn't be parsed as an octal number")
        return self._check_range(number)

    def format_for_config_get(self, value: int) -> str:
        """Format the value in octal, without a prefix."""
        return f"{value:o}"


@frozen
class MemoryOrPercent:
    """A size in bytes, or a percentage of `maxmemory`."""

    amount: int
    is_percent: bool = False

    def resolve_to_bytes(self, total_bytes: int) -> int:
        """Return the size in bytes, resolving a percentage against `total_bytes`.

        A result of 0 means no limit.
        """
        return total_bytes * self.amount // 100 if self.is_percent else self.amount


class MemoryOrPercentKind(ValueKind[MemoryOrPercent]):
    """A size in bytes or a percentage."""

    allowed_values_hint = "size, or percentage of maxmemory such as 5%"

    def parse(self, args: Sequence[str], current: MemoryOrPercent) -> MemoryOrPercent:
        """Parse a size or `n%`."""
        arg = args[0]
        size = parse_memory_size(arg)
        if size is not None and size <= LONG_MAX:
            return MemoryOrPercent(size)
        percent = parse_strict_integer(arg[:-1]) if arg.endswith("%") else None
        if size is None and (percent is None or percent < 0):
            raise InvalidConfigValueError("argument must be a memory or percent value")
        if percent is None or percent > 100:
            raise InvalidConfigValueError("percentage argument must be less or equal to 100")
        return MemoryOrPercent(percent, is_percent=percent > 0)

    def format_for_config_get(self, value: MemoryOrPercent) -> str:
        """Format the value as bytes or `n%`."""
        return f"{value.amount}%" if value.is_percent else str(value.amount)

    def format_for_file(self, value: MemoryOrPercent) -> str:
        """Format the value, using the largest suitable unit for sizes."""
        return (
            self.format_for_config_get(value)
            if value.is_percent
            else format_memory_size(value.amount)
        )


class EnumKind(ValueKind[str]):
    """One of a fixed set of choices. `synonyms` maps choices to their canonical form."""

    def __init__(self, choices: Sequence[str], synonyms: dict[str, str]) -> None:
        self.choices = choices
        self.allowed_values_hint = ", ".join(choices)
        self._synonyms = synonyms

    def parse(self, args: Sequence[str], current: str) -> str:
        """Parse one of the choices, ignoring case."""
        arg = args[0].lower()
        if arg not in self.choices:
            raise InvalidConfigValueError(
                f"argument(s) must be one of the following: {', '.join(self.choices)}"
            )
        return self._synonyms.get(arg, arg)

    def format_for_config_get(self, value: str) -> str:
        return value


class FlagsKind(ValueKind[frozenset[str]]):
    """A set of flags. The first choice represents the empty set."""

    takes_multiple_args = True

    def __init__(self, choices: Sequence[str]) -> None:
        self.choices = choices
        self.allowed_values_hint = "any of " + ", ".join(choices)

    def parse(self, args: Sequence[str], current: frozenset[str]) -> frozenset[str]:
        """Parse the flags, ignoring case and order."""
        given = [arg.lower() for arg in args]
        if not given or not all(arg in self.choices for arg in given):
            raise InvalidConfigValueError(
                f"argument(s) must be one of the following: {', '.join(self.choices)}"
            )
        return frozenset(given) - {self.choices[0]}

    def format_for_config_get(self, value: frozenset[str]) -> str:
        """Format the flags in declaration order."""
        # Redis lists `now` before `force`, regardless of the order in which they were given.
        return " ".join(arg for arg in self.choices if arg in value) or self.choices[0]


class StringKind(ValueKind[str]):
    """Any string, including the empty string."""

    def parse(self, args: Sequence[str], current: str) -> str:
        return args[0]

    def format_for_config_get(self, value: str) -> str:
        return value

    def format_for_file(self, value: str) -> str:
        """Return the string in quotes."""
        return quote_arg(value)


class OptionalStringKind(ValueKind[str | None]):
    """An optional string. The empty string is stored as None."""

    def parse(self, args: Sequence[str], current: str | None) -> str | None:
        return args[0] or None

    def format_for_config_get(self, value: str | None) -> str:
        return value or ""

    def lines_for_rewrite(self, value: str | None, default: str | None) -> list[RewriteLine]:
        """Return one line with the quoted string, or no lines if it is unset."""
        return (
            []
            if value is None
            else [RewriteLine(quote_arg(value), is_appended_if_missing=value != default)]
        )


# --- declaring directives ---------------------------------------------------------------------
# Extra keyword arguments are passed to `Directive`.


def boolean(
    default: bool, doc: str = "", traits: Trait = Trait.NONE, **options: Any
) -> Directive[bool]:
    """Declare a directive that is `yes` or `no`."""
    return Directive(BooleanKind(), default, doc, traits, **options)


def integer(
    default: int,
    doc: str = "",
    traits: Trait = Trait.NONE,
    minimum: int = 0,
    maximum: int = INT_MAX,
    **options: Any,
) -> Directive[int]:
    """Declare an integer directive with a range."""
    return Directive(IntegerKind(minimum, maximum), default, doc, traits, **options)


def memory(
    default: int,
    doc: str = "",
    traits: Trait = Trait.NONE,
    minimum: int = 0,
    maximum: int = LONG_MAX,
    **options: Any,
) -> Directive[int]:
    """Declare a size in bytes."""
    return Directive(MemoryKind(minimum, maximum), default, doc, traits, **options)


def enum(
    default: str,
    choices: Sequence[str],
    doc: str = "",
    traits: Trait = Trait.NONE,
    synonyms: dict[str, str] | None = None,
) -> Directive[str]:
    """Declare a directive with a fixed set of choices."""
    return Directive(EnumKind(choices, synonyms or {}), default, doc, traits)


def string(
    default: str, doc: str = "", traits: Trait = Trait.NONE, **options: Any
) -> Directive[str]:
    """Declare a string directive."""
    return Directive(StringKind(), default, doc, traits, **options)


def optional_string(
    doc: str = "", traits: Trait = Trait.NONE, **options: Any
) -> Directive[str | None]:
    """Declare an optional string directive that defaults to None."""
    return Directive(OptionalStringKind(), None, doc, traits, **options)
