"""Commands that read arrays by index."""

from collections.abc import Iterable
from itertools import islice
from typing import Any, Final

from ....extension import (
    Error,
    Key,
    RawReply,
    budget,
    command,
    parse_integer,
    resp_version,
    wrong_arity,
)
from .elements import MAX_ARRAY_LENGTH, PAGE_MAX_ELEMENTS, Array, parse_index

SYNTAX_ERROR_MESSAGE: Final = "syntax error"
#: Limits the range of ARGETRANGE, whose reply includes an item for every empty index.
_ARGETRANGE_LENGTH_MAX: Final = 1_000_000


def elements_in_range(key: Key[Array], start: int, end: int) -> Iterable[tuple[int, bytes]]:
    """Return the elements in a range, treating a missing key as an empty array."""
    return () if key.value is None else key.value.items_in_range(start, end)


def parse_limit(arg: bytes) -> int:
    """Parse the value of the LIMIT option."""
    limit = parse_integer(arg)
    if limit is None:
        raise Error("value is not an integer or out of range")
    if limit < 1:
        raise Error("LIMIT must be positive")
    return limit


@command("ARGET key index:integer", "readonly fast", complexity="O(log N)")
def get(found: Array | None, word: bytes) -> bytes | None:
    """Returns the value at an index."""
    index = parse_index(word)
    return None if found is None else found.get(index)


@command("ARMGET key index:integer...", "readonly fast", complexity="O(N), N indexes")
def get_many(found: Array | None, *args: bytes) -> list[bytes | None]:
    """Returns the values at multiple indexes."""
    return [*map((found or Array()).get, map(parse_index, args))]


@command("ARGETRANGE key start:integer end:integer", "readonly", complexity="O(N), N indexes")
def get_range(key: Key[Array], start_word: bytes, end_word: bytes) -> RawReply:
    """Returns the values in a range, with nulls for empty indexes."""
    start, end = parse_index(start_word), parse_index(end_word)
    elements = elements_in_range(key, start, end)
    count = abs(end - start) + 1
    if count > _ARGETRANGE_LENGTH_MAX:
        raise Error(f"range exceeds maximum of {_ARGETRANGE_LENGTH_MAX} items")
    null = b"$-1\r\n" if resp_version() == 2 else b"_\r\n"
    budget().check(count * len(null))
    parts = [b"*%d\r\n" % count]
    done = 0
    for index, text in elements:
        offset = abs(index - start)
        parts.append(b"%b$%d\r\n%b\r\n" % (null * (offset - done), len(text), text))
        done = offset + 1
    return RawReply(b"".join([*parts, null * (count - done)]))


@command(
    "ARSCAN key start:integer end:integer [LIMIT limit:integer]",
    "readonly",
    complexity="O(N), N returned elements",
)
def scan(key: Key[Array], start: bytes, end: bytes, *options: bytes) -> list[Any]:
    """Returns the indexes and values of the elements in a range."""
    bounds = parse_index(start), parse_index(end)
    if len(options) not in (0, 2):
        raise wrong_arity("arscan")
    if options and options[0].upper() != b"LIMIT":
        raise Error(SYNTAX_ERROR_MESSAGE)
    limit = parse_limit(options[1]) if options else None
    return [*islice(elements_in_range(key, *bounds), limit)]


@command("ARLASTITEMS key count [REV]", "readonly", complexity="O(N), N returned items")
def last_items(key: Key[Array], count_word: bytes, *options: bytes) -> list[bytes | None]:
    """Returns the most recently inserted values, which precede the cursor."""
    count = parse_integer(count_word)
    if count is None:
        raise Error("invalid COUNT")
    if count < 1:
        return []
    if len(options) > 1:
        raise wrong_arity("arlastitems")
    if options and options[0].upper() != b"REV":
        raise Error(SYNTAX_ERROR_MESSAGE)
    found = key.value
    if found is None:
        return []
    indexes = range(
        found.next_insert_index - 1, found.next_insert_index - 1 - min(count, found.count), -1
    )
    # Wrap around from index 0 to the end, as in a ring buffer.
    length = found.length
    texts = [found.get(index if index >= 0 else index + length) for index in indexes]
    return texts if options else texts[::-1]


@command("ARLEN key", "readonly fast", complexity="O(1)")
def length(found: Array | None) -> int:
    """Returns the highest index of an array, plus one."""
    return 0 if found is None else found.length


@command("ARCOUNT key", "readonly fast", complexity="O(1)")
def count(found: Array | None) -> int:
    """Returns the number of non-empty elements in an array."""
    return 0 if found is None else found.count


@command("ARNEXT key", "readonly fast", complexity="O(1)")
def next_insert_index(found: Array | None) -> int | None:
    """Returns the next index that ARINSERT will use, or null if there is none."""
    if found is None:
        return 0
    return None if found.next_insert_index == MAX_ARRAY_LENGTH else found.next_insert_index


@command("ARINFO key [FULL]", "readonly", complexity="O(1)")
def info(key: Key[Array], *options: bytes) -> dict[str, Any]:
    """Returns the properties of an array."""
    if [each.upper() for each in options] not in ([], [b"FULL"]):
        raise Error(SYNTAX_ERROR_MESSAGE)
    found = key.value
    if found is None:
        raise Error("no such key")
    # Pages correspond to Redis' sparse slices. Dense slices aren't implemented.
    pages = found.page_count
    properties: dict[str, Any] = {
        "count": found.count,
        "len": found.length,
        "next-insert-index": found.next_insert_index % MAX_ARRAY_LENGTH,
        "slices": pages,
        "directory-size": pages,
        "super-dir-entries": 0,
        "slice-size": PAGE_MAX_ELEMENTS,
    }
    if options:
        properties |= {
            "dense-slices": 0,
            "sparse-slices": pages,
            "avg-dense-size": 0.0,
            "avg-dense-fill": 0.0,
            "avg-sparse-size": found.count / pages,
        }
    return properties
