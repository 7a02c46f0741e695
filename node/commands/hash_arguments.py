"""Parses the expiration times and field lists of the commands in `hash_expiry`."""

from typing import Final

from ..core.call.call import Call, slice_to_bytes
from ..errors import CommandError, invalid_expire_time, wrong_arity

#: Redis stores expiry times in 48 bits, two of which are reserved.
_EXPIRE_AT_MAX_MS: Final = 0xFFFF_FFFF_FFFF >> 2
_NUMFIELDS_MAX: Final = 2**31 - 1

_NEGATIVE_EXPIRE_TIME_ERROR: Final = CommandError(b"ERR invalid expire time, must be >= 0")
_MISSING_EXPIRE_TIME: Final = CommandError(b"ERR missing expire time")
_FIELDS_KEYWORD_MISSING: Final = CommandError(
    b"ERR Mandatory argument FIELDS is missing or not at the right position"
)
_NUMFIELDS_MISMATCH: Final = CommandError(
    b"ERR The `numfields` parameter must match the number of arguments"
)
_NUMFIELDS_NOT_POSITIVE: Final = CommandError(b"ERR Number of fields must be a positive integer")
_NUMFIELDS_TOO_SMALL: Final = CommandError(b"ERR Parameter `numFields` should be greater than 0")
_INVALID_NUMFIELDS: Final = CommandError(b"ERR invalid number of fields")
_FIELDS_WITHOUT_ARGS_ERROR: Final = CommandError(
    b"ERR FIELDS requires at least numfields and one field argument"
)
_TOO_FEW_FIELDS: Final = CommandError(b"ERR wrong number of arguments")


def parse_expire_time(call: Call, index: int, unit_ms: int, is_relative: bool) -> int:
    """Parse an expiration time and return it as a Unix time in milliseconds."""
    time = call.int_arg(index)
    if time < 0:
        raise _NEGATIVE_EXPIRE_TIME_ERROR
    base_ms = call.now_ms if is_relative else 0
    if time > (_EXPIRE_AT_MAX_MS - base_ms) // unit_ms:
        raise invalid_expire_time(slice_to_bytes(call.arg(0)))
    return time * unit_ms + base_ms


def is_expiry_option(call: Call, index: int) -> bool:
    return (
        call.is_option(index, b"EX")
        or call.is_option(index, b"PX")
        or call.is_option(index, b"EXAT")
        or call.is_option(index, b"PXAT")
    )


def parse_expiry_option(call: Call, index: int) -> int:
    """Parse EX, PX, EXAT or PXAT and its argument into a Unix time in milliseconds."""
    if index + 1 == call.arg_count:
        raise _MISSING_EXPIRE_TIME
    if call.is_option(index, b"EX"):
        return parse_expire_time(call, index + 1, unit_ms=1000, is_relative=True)
    if call.is_option(index, b"PX"):
        return parse_expire_time(call, index + 1, unit_ms=1, is_relative=True)
    if call.is_option(index, b"EXAT"):
        return parse_expire_time(call, index + 1, unit_ms=1000, is_relative=False)
    return parse_expire_time(call, index + 1, unit_ms=1, is_relative=False)


def parse_fields_end_index(call: Call, index: int, args_per_field: int) -> int:
    """Read `FIELDS numfields` of HGETEX or HSETEX, and return the index after the last field.

    `args_per_field` is the number of arguments per field.
    """
    if index + 1 == call.arg_count:
        raise wrong_arity(slice_to_bytes(call.arg(0)).decode().lower())
    count = call.non_negative_int_arg(index + 1)
    if not 1 <= count <= _NUMFIELDS_MAX:
        raise _INVALID_NUMFIELDS
    if count * args_per_field > call.arg_count - index - 2:
        raise _TOO_FEW_FIELDS
    return index + 2 + count * args_per_field


def parse_hexpire_fields_end_index(call: Call, index: int) -> int:
    """Like `parse_fields_end_index`, but with the error messages of HEXPIRE."""
    if index + 2 >= call.arg_count:
        raise _FIELDS_WITHOUT_ARGS_ERROR
    if not 1 <= call.non_negative_int_arg(index + 1) <= _NUMFIELDS_MAX:
        raise _NUMFIELDS_TOO_SMALL
    return parse_fields_end_index(call, index, 1)


def parse_fields_start_index(call: Call) -> int:
    """Validate the field list of a command without options and return its start index."""
    if not call.is_option(2, b"FIELDS"):
        raise _FIELDS_KEYWORD_MISSING
    count = call.non_negative_int_arg(3)
    if count < 1:
        raise _NUMFIELDS_NOT_POSITIVE
    if count != call.arg_count - 4:
        raise _NUMFIELDS_MISMATCH
    return 4
