"""Comparators that decide whether two replies to the same command are equivalent.

`match_exactly` is the default, and every other comparator is an exception with a reason. A
comparator takes the command and both replies, and returns a bool. Errors must match exactly, except
for the newest commands.
"""

from collections.abc import Callable, Sequence
from itertools import groupby
from typing import Final

from ..raw import Reply

ReplyComparator = Callable[[Sequence[bytes], Reply, Reply], bool]

#: Both servers receive a command within this time, and usually within a millisecond.
CLOCK_TOLERANCE_MS = 5_000
_AGGREGATE_TYPES = frozenset({b"*", b"~", b"%", b">"})


def match_exactly(command: Sequence[bytes], ours: Reply, theirs: Reply) -> bool:
    """Compare byte for byte."""
    return ours == theirs


def match_any_error(command: Sequence[bytes], ours: Reply, theirs: Reply) -> bool:
    """Accept any two errors, because Redis 8 validates new options in a different order."""
    return ours == theirs or ours.type_byte == theirs.type_byte == b"-"


def _sorted_items(reply: Reply) -> list[Reply]:
    return sorted(reply.items, key=repr)


def match_unordered(command: Sequence[bytes], ours: Reply, theirs: Reply) -> bool:
    """Ignore the order of elements, for replies that come from a hash table."""
    if ours.type_byte not in _AGGREGATE_TYPES or ours.type_byte != theirs.type_byte:
        return ours == theirs
    return ours == theirs or _sorted_items(ours) == _sorted_items(theirs)


def match_unordered_pairs(command: Sequence[bytes], ours: Reply, theirs: Reply) -> bool:
    """Ignore the order of pairs, for replies such as that of HGETALL, which is flat in RESP2."""
    if ours.type_byte not in _AGGREGATE_TYPES or ours.type_byte != theirs.type_byte:
        return ours == theirs

    def pairs(reply: Reply) -> list[str]:
        items = reply.items
        return sorted(map(repr, zip(items[::2], items[1::2], strict=True)))

    return len(ours.items) == len(theirs.items) and pairs(ours) == pairs(theirs)


def match_type(command: Sequence[bytes], ours: Reply, theirs: Reply) -> bool:
    """Compare only the type and whether the reply is null, for random values."""
    if b"-" in (ours.type_byte, theirs.type_byte):
        return ours == theirs
    return ours.type_byte == theirs.type_byte and (ours.value is None) == (theirs.value is None)


def match_type_and_length(command: Sequence[bytes], ours: Reply, theirs: Reply) -> bool:
    """Compare only the type and the number of elements, for random selections."""
    if not isinstance(ours.value, tuple) or not isinstance(theirs.value, tuple):
        return match_type(command, ours, theirs)
    return ours.type_byte == theirs.type_byte and len(ours.value) == len(theirs.value)


def _is_within_tolerance(ours: Reply, theirs: Reply, tolerance: int) -> bool:
    if isinstance(ours.value, tuple) and isinstance(theirs.value, tuple):
        return len(ours.items) == len(theirs.items) and all(
            _is_within_tolerance(our, their, tolerance)
            for our, their in zip(ours.items, theirs.items, strict=True)
        )
    if not isinstance(ours.value, int) or not isinstance(theirs.value, int):
        return ours == theirs
    if min(ours.value, theirs.value) < 0:
        return ours == theirs
    return abs(ours.value - theirs.value) <= tolerance


def match_approximate_ms(command: Sequence[bytes], ours: Reply, theirs: Reply) -> bool:
    """Allow for the delay between the two servers' requests. -1 and -2 must match exactly."""
    return _is_within_tolerance(ours, theirs, CLOCK_TOLERANCE_MS)


def match_approximate_seconds(command: Sequence[bytes], ours: Reply, theirs: Reply) -> bool:
    """Allow for the delay between the two servers' requests, for replies in seconds."""
    return _is_within_tolerance(ours, theirs, CLOCK_TOLERANCE_MS // 1000)


#: The fields of XINFO that contain times.
_TIME_FIELDS: Final = frozenset({b"idle", b"inactive", b"seen-time", b"active-time"})
#: Redis expires old producer IDs at an unpredictable tick.
_IGNORED_FIELDS: Final = frozenset({b"pids-tracked", b"iids-tracked"})
#: The index of the time in a pending entry: ID, consumer, time, delivery count.
_PENDING_TIME_INDEX: Final = 2
#: Numbers above this are Unix times, those below are counts.
_EARLIEST_TIME_MS: Final = 1_000_000_000_000


def match_with_approximate_times(command: Sequence[bytes], ours: Reply, theirs: Reply) -> bool:
    """Compare exactly, except for the times that XINFO and XPENDING report."""
    if isinstance(ours.value, tuple) and isinstance(theirs.value, tuple):
        if ours.type_byte != theirs.type_byte or len(ours.items) != len(theirs.items):
            return False
        names = [None, *(item.value for item in ours.items)]
        is_pending = len(ours.items) == _PENDING_TIME_INDEX + 2
        return all(
            _is_within_tolerance(our, their, CLOCK_TOLERANCE_MS)
            if name in _TIME_FIELDS or (is_pending and index == _PENDING_TIME_INDEX)
            else name in _IGNORED_FIELDS or match_with_approximate_times(command, our, their)
            for index, (name, our, their) in enumerate(
                zip(names, ours.items, theirs.items, strict=False)
            )
        )
    if isinstance(ours.value, int) and ours.value > _EARLIEST_TIME_MS:
        return _is_within_tolerance(ours, theirs, CLOCK_TOLERANCE_MS)
    return ours == theirs


def match_group_read(command: Sequence[bytes], ours: Reply, theirs: Reply) -> bool:
    """Compare replies of XREADGROUP, ignoring the order of equally idle entries with CLAIM.

    Entries that were delivered in the same millisecond are claimed in the order of their IDs here,
    and in the order of delivery in Redis.
    """
    if not isinstance(ours.value, tuple) or not isinstance(theirs.value, tuple):
        return ours == theirs
    if ours.type_byte != theirs.type_byte or len(ours.items) != len(theirs.items):
        return False
    pairs = zip(ours.items, theirs.items, strict=True)
    if not all(map(_has_idle_time, (*ours.items, *theirs.items))):
        return all(match_group_read(command, our, their) for our, their in pairs)
    for _, tied in groupby(pairs, key=lambda pair: pair[0].items[_PENDING_TIME_INDEX]):
        our_entries, their_entries = (
            Reply(b"*", tuple(sorted(entries, key=lambda entry: entry.items[0].text)))
            for entries in zip(*tied, strict=True)
        )
        if not match_with_approximate_times(command, our_entries, their_entries):
            return False
    return True


def _has_idle_time(reply: Reply) -> bool:
    """Return whether this is an entry in the format of CLAIM: ID, fields, idle time, deliveries."""
    items = reply.items if isinstance(reply.value, tuple) else ()
    return [item.type_byte for item in items] == [b"$", b"*", b":", b":"]


def match_scan_page(command: Sequence[bytes], ours: Reply, theirs: Reply) -> bool:
    """Compare pages of a SCAN, whose order and cursors differ between servers.

    The elements are only compared if both servers complete the scan in one page.
    """
    if (
        ours.type_byte != b"*"
        or theirs.type_byte != b"*"
        or len(ours.items) != 2
        or len(theirs.items) != 2
    ):
        return ours == theirs
    if (
        ours.items[0].type_byte != theirs.items[0].type_byte
        or ours.items[1].type_byte != theirs.items[1].type_byte
    ):
        return False
    is_first_page = b"0" in command[1:3]
    if is_first_page and ours.items[0].value == theirs.items[0].value == b"0":
        return match_unordered(command, ours.items[1], theirs.items[1])
    return True


#: Clustrio stores a string as plain bytes, and derives its encoding from them. That is correct
#: after SET, which is tested separately, but not after APPEND (`raw`), or for an integer that
#: INCRBYFLOAT wrote as a string.
STRING_ENCODINGS = frozenset({b"int", b"embstr", b"raw"})


#: Redis keeps `listpackex` after field TTLs are removed, and keeps the encoding of a restored list.
_EQUIVALENT_ENCODINGS: Final = frozenset({b"listpack", b"listpackex", b"quicklist"})


def match_encoding(command: Sequence[bytes], ours: Reply, theirs: Reply) -> bool:
    """Compare encodings, treating some of them as equivalent."""
    if ours.value in STRING_ENCODINGS:
        return theirs.value in STRING_ENCODINGS
    return ours == theirs or {ours.value, theirs.value} <= _EQUIVALENT_ENCODINGS


def match_sort_reply(command: Sequence[bytes], ours: Reply, theirs: Reply) -> bool:
    """With BY, compare only the length, because SORT leaves set members and elements of equal
    weight unordered.
    """
    args = {arg.upper() for arg in command}
    if b"BY" not in args:
        return ours == theirs
    return match_type_and_length(command, ours, theirs)


def match_geo_search(command: Sequence[bytes], ours: Reply, theirs: Reply) -> bool:
    """Ignore the order of locations, and with COUNT, how ties are broken. Replies for the key
    `apart` have no ties, and must match exactly.
    """
    if b"apart" in command:
        return ours == theirs
    is_counted = b"COUNT" in {arg.upper() for arg in command}
    return (match_type_and_length if is_counted else match_unordered)(command, ours, theirs)


def match_string_length(command: Sequence[bytes], ours: Reply, theirs: Reply) -> bool:
    """Compare only the lengths of two generated passwords."""
    if ours.type_byte != b"$" or theirs.type_byte != b"$":
        return ours == theirs
    return len(ours.text) == len(theirs.text)
