"""Parsers and error texts for arguments that many commands share."""

from collections.abc import Iterator
from typing import Final

from ...slots.hashing import SLOT_COUNT
from ..core.call.call import INTEGER_MINIMUM, Call, slice_length, substring
from ..core.types.zsets import parse_score_bound, starts_with_byte
from ..errors import COUNT_OUT_OF_RANGE, SYNTAX_ERROR, CommandError
from ..values.numbers import parse_integer

#: The ASCII code of "(", which excludes a bound from a sorted set's range.
EXCLUSIVE_PREFIX: Final = 40


def parse_signed_count(call: Call, index: int) -> int:
    """Parse a count whose sign is significant, for example to indicate a direction."""
    number = call.int_arg(index)
    if number == INTEGER_MINIMUM:
        # Its negation is not a 64-bit integer.
        raise COUNT_OUT_OF_RANGE
    return number


def is_exclusive_bound(call: Call, index: int) -> bool:
    return starts_with_byte(call.arg(index), EXCLUSIVE_PREFIX)


def parse_score_bound_arg(call: Call, index: int) -> float:
    """Parse the number in a score bound, such as `1.5` or `(1.5`."""
    text = call.arg(index)
    if starts_with_byte(text, EXCLUSIVE_PREFIX):
        text = substring(text, 1, slice_length(text))
    return parse_score_bound(text)


def parse_options(
    args: list[bytes], position: int, **widths: int
) -> Iterator[tuple[str, list[bytes]]]:
    """Yield the name and the arguments of each option, starting at `position`.

    `widths` maps each option name to the number of arguments it takes. Raise a syntax error for
    unknown options and missing arguments.
    """
    while position < len(args):
        name = args[position].upper().decode("latin-1")
        end = position + 1 + widths.get(name, len(args))
        if end > len(args):
            raise SYNTAX_ERROR
        yield name, args[position + 1 : end]
        position = end


def parse_slot(text: bytes) -> int:
    slot = parse_integer(text)
    if slot is None or not 0 <= slot < SLOT_COUNT:
        raise CommandError(b"ERR Invalid or out of range slot")
    return slot
