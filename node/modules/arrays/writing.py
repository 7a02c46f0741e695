"""Commands that modify arrays. All arguments are validated before anything changes."""

from collections.abc import Iterable

from ....extension import Error, Key, command, parse_integer, unchanged, wrong_arity
from .elements import MAX_ARRAY_LENGTH, Array, parse_index


@command("ARSET key index:integer value...", "write denyoom fast", complexity="O(N), N values")
def set_consecutive(key: Key[Array], index: bytes, *texts: bytes) -> int:
    """Stores values at consecutive indexes and returns how many of them were empty."""
    first = parse_index(index)
    if first + len(texts) > MAX_ARRAY_LENGTH:
        raise Error("array index overflow")
    return key.value_or_new().set_consecutive(first, texts)


@command(
    "ARMSET key data:block(index:integer value)...",
    "write denyoom fast",
    complexity="O(N), N values",
)
def set_many(key: Key[Array], *args: bytes) -> int:
    """Stores values at multiple indexes and returns how many of them were empty."""
    if len(args) % 2:
        raise wrong_arity("armset")
    indexes = [*map(parse_index, args[::2])]
    found = key.value_or_new()
    return sum(
        found.set_consecutive(index, [text])
        for index, text in zip(indexes, args[1::2], strict=True)
    )


@command("ARDEL key index:integer...", "write fast", complexity="O(N), N indexes")
def delete(key: Key[Array], *args: bytes) -> int:
    """Deletes the elements at the given indexes and returns the number deleted."""
    return _delete_index_ranges(key, [(index, index) for index in map(parse_index, args)])


@command(
    "ARDELRANGE key range:block(start:integer end:integer)...",
    "write",
    complexity="O(N), N elements that are deleted",
)
def delete_ranges(key: Key[Array], *args: bytes) -> int:
    """Deletes the elements in the given ranges and returns the number deleted."""
    if len(args) % 2:
        raise wrong_arity("ardelrange")
    indexes = [*map(parse_index, args)]
    return _delete_index_ranges(key, zip(indexes[::2], indexes[1::2], strict=True))


def _delete_index_ranges(key: Key[Array], ranges: Iterable[tuple[int, int]]) -> int:
    found = key.value
    if found is None:
        return unchanged(0)
    count = sum(found.replace_range(min(ends), max(ends)) for ends in ranges)
    if not found.count:
        key.delete_after_last_element()
    return count or unchanged(0)


# --- the cursor ----------------------------------------------------------------------------------


@command("ARINSERT key value...", "write denyoom fast", complexity="O(N), N values")
def insert(found: Array, *texts: bytes) -> int:
    """Stores values at the cursor, advances it, and returns the last index written."""
    if found.next_insert_index + len(texts) > MAX_ARRAY_LENGTH:
        raise Error("insert index overflow")
    found.set_consecutive(found.next_insert_index, texts)
    found.next_insert_index += len(texts)
    return found.next_insert_index - 1


@command("ARSEEK key index:integer", "write fast", complexity="O(1)")
def seek_insert_cursor(key: Key[Array], index: bytes) -> int:
    """Moves the cursor to an index, or returns 0 if the key doesn't exist."""
    cursor = parse_index(index, MAX_ARRAY_LENGTH + 1)
    found = key.value
    if found is None:
        return unchanged(0)
    found.next_insert_index = cursor
    return 1


@command(
    "ARRING key size:integer value...",
    "write denyoom",
    complexity="O(M), M values; O(N + M) if the size changes, N elements",
)
def insert_in_ring(key: Key[Array], size_word: bytes, *texts: bytes) -> int:
    """Stores values in a ring buffer of the given size and returns the last index written."""
    size = parse_integer(size_word)
    if size is None:
        raise Error("invalid size")
    if size < 1:
        raise Error("size must be positive")
    found = key.value_or_new()
    has_wrapped = 0 < found.next_insert_index < found.length
    if size < found.length or (size > found.length and has_wrapped):
        _resize_ring(found, size)
    # Earlier values would be overwritten immediately.
    kept = texts[-size:]
    first = (found.next_insert_index + len(texts) - len(kept)) % size
    found.set_consecutive(first, kept[: size - first])
    if len(kept) > size - first:
        found.set_consecutive(0, kept[size - first :])
    last = (first + len(kept) - 1) % size
    found.next_insert_index = last + 1
    return last


def _resize_ring(found: Array, size: int) -> None:
    """Resize a ring buffer, keeping the newest elements that fit and stopping at a gap.

    The oldest remaining element moves to index 0.
    """
    length = found.length
    texts = list[bytes]()
    newest = (found.next_insert_index - 1) % length
    for back in range(min(size, length)):
        text = found.get((newest - back) % length)
        if text is None:
            break
        texts.append(text)
    found.replace_range(0, length - 1, texts[::-1])
    found.next_insert_index = len(texts)
