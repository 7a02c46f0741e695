"""Shared code of SSCAN, HSCAN and ZSCAN: options, steps and replies.

    cursor = parse_cursor(args[2])
    value = session.db.typed(args[1], SetValue)
    if value is None:
        return EMPTY_SCAN
    options = parse_scan_options(args)
    whole = value.members() if value.is_compact else None
    following, members = scan_step(value, cursor, options, whole)
    return scan_reply(following, members)

This is Redis' order: an invalid cursor is an error even if the key doesn't exist, but invalid
options are not. Redis returns collections with a compact encoding as a whole, whatever the cursor
and the count. The caller passes their elements as `whole`, in Redis' order.
"""

from typing import Final, Protocol

from attrs import frozen

from ..core.vocabulary import integer_in
from ..errors import SYNTAX
from ..resp.encoder import array, bulk, bulk_array
from ..values.glob import Matcher, compile_glob, matches_everything
from ..values.scanning import parse_cursor

__all__ = [
    "EMPTY_SCAN",
    "ScanOptions",
    "Scannable",
    "parse_cursor",
    "parse_scan_options",
    "scan_reply",
    "scan_step",
]

#: The reply for a key that doesn't exist.
EMPTY_SCAN: Final = b"*2\r\n$1\r\n0\r\n*0\r\n"
_FIRST_OPTION: Final = 3
_DEFAULT_COUNT: Final = 10


@frozen
class ScanOptions:
    """The options after the cursor."""

    #: The approximate number of members per step.
    count: int = _DEFAULT_COUNT
    #: Selects members; None: all.
    matches: Matcher | None = None
    #: HSCAN and ZSCAN: return only the fields or members.
    leaves_out_values: bool = False


_DEFAULTS: Final = ScanOptions()


class Scannable(Protocol):
    """A collection with cursors; see `values.scancursor`."""

    def scan(self, cursor: int, count: int) -> tuple[int, list[bytes]]:
        """Some members from a cursor on, and the next cursor (0: done)."""


def parse_scan_options(args: list[bytes], brief: bytes | None = None) -> ScanOptions:
    """Read `[MATCH pattern] [COUNT count]` from `args[3]` on.

    `brief` is the name of the option that leaves out values, if the command has one.
    """
    end = len(args)
    if end == _FIRST_OPTION:
        return _DEFAULTS
    count = _DEFAULT_COUNT
    matches: Matcher | None = None
    leaves_out_values = False
    position = _FIRST_OPTION
    while position < end:
        option = args[position].upper()
        if option == brief:
            leaves_out_values = True
            position += 1
            continue
        if position + 1 == end:
            raise SYNTAX
        text = args[position + 1]
        if option == b"COUNT":
            count = integer_in(text)
            if count < 1:
                raise SYNTAX
        elif option == b"MATCH":
            matches = None if matches_everything(text) else compile_glob(text)
        else:
            raise SYNTAX
        position += 2
    return ScanOptions(count, matches, leaves_out_values)


def scan_step(
    collection: Scannable, cursor: int, options: ScanOptions, whole: list[bytes] | None
) -> tuple[int, list[bytes]]:
    """The next cursor, and the members of this step that match."""
    if whole is None:
        following, members = collection.scan(cursor, options.count)
    else:
        following, members = 0, whole
    if options.matches is not None:
        members = list(filter(options.matches, members))
    return following, members


def scan_reply(cursor: int, texts: list[bytes]) -> bytes:
    """A cursor and members, or members with their values."""
    return array((bulk(b"%d" % cursor), bulk_array(texts)))
