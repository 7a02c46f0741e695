"""Escape binary keys as readable text, and detect patterns in a list of keys.

All functions are pure. `unescape_bytes(escape_bytes(data)) == data` holds for any bytes, so keys
can be passed around in escaped form. `*` is the only special character in a pattern.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

_HEX_ESCAPE_PATTERN: Final = re.compile(rb"\\x([0-9a-f]{2})")
_AMBIGUOUS_BACKSLASH_PATTERN: Final = re.compile(r"\\(?=x[0-9a-f]{2})")
_SEGMENT_SEPARATOR_PATTERN: Final = re.compile(r"([:/.|])")
#: Matches UUIDs, hexadecimal numbers, and decimal numbers that aren't part of a word like `v2`.
_ID_PATTERN: Final = re.compile(
    r"(?<![a-z0-9])(?:[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}|[0-9a-f]{8,}|[0-9]+)(?![a-z0-9])",
    re.IGNORECASE,
)
_DIGITS: Final = re.compile(r"[0-9]+")
_REPEATED_WILDCARDS: Final = re.compile(r"\*(?:[-._]?\*)+")
#: If a position has more distinct segments than this, all but the frequent ones are treated as IDs.
_DISTINCT_SEGMENTS_MAX: Final = 20
_DISTINCT_FIRST_SEGMENTS_MAX: Final = 200
_SEGMENTS_MAX: Final = 8
#: Only this many bytes of a key are analyzed. The remainder is treated as an ID.
_ANALYZED_KEY_BYTES_MAX: Final = 256


def escape_bytes(data: bytes, unescaped_chars: str = "") -> str:
    """Decode bytes, escaping invalid UTF-8 and unprintable characters as `\\xNN`.

    Characters in `unescaped_chars` aren't escaped.
    """
    text = _AMBIGUOUS_BACKSLASH_PATTERN.sub(r"\\x5c", data.decode(errors="surrogateescape"))
    if text.isprintable():
        return text
    return "".join(
        each
        if each.isprintable() or each in unescaped_chars
        else "".join(f"\\x{byte:02x}" for byte in each.encode(errors="surrogateescape"))
        for each in text
    )


def unescape_bytes(text: str) -> bytes:
    """Convert escaped text back to bytes. This is the inverse of `escape_bytes()`."""
    data = text.encode(errors="surrogatepass")
    return _HEX_ESCAPE_PATTERN.sub(lambda found: bytes([int(found[1], 16)]), data)


def pattern_to_glob(pattern: str) -> bytes:
    """Convert a pattern to the glob syntax of SCAN's MATCH option."""
    return b"*".join(re.sub(rb"[][?*\\]", rb"\\\g<0>", part) for part in _literal_parts(pattern))


def matching_keys(pattern: str, keys: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the keys that match a pattern. Unlike a regular expression, this takes linear time."""
    first, *others = _literal_parts(pattern)
    for key in keys:
        if not key.startswith(first):
            continue
        end = len(first)
        for part in others[:-1]:
            start = key.find(part, end)
            end = len(key) + 1 if start < 0 else start + len(part)
        if key[end:].endswith(others[-1]) and end <= len(key) if others else key == first:
            yield key


def _literal_parts(pattern: str) -> list[bytes]:
    return [unescape_bytes(part) for part in pattern.split("*")]


def split_key_segments(key: bytes) -> tuple[str, ...]:
    """Split a key into segments, keeping leading separators and replacing IDs with `*`."""
    text = escape_bytes(
        key if len(key) <= _ANALYZED_KEY_BYTES_MAX else key[:_ANALYZED_KEY_BYTES_MAX] + b"\0"
    )
    head, escape, _ = text.partition("\\x")
    head = head.replace("*", "\0")
    if escape:
        # Replace the whole segment, because binary data may start with printable bytes and may
        # happen to contain separators.
        head = head[: max(map(head.rfind, ":/|")) + 1] + "*"
    head = _REPEATED_WILDCARDS.sub("*", _ID_PATTERN.sub("*", head)).replace("\0", "\\x2a")
    first, *rest = _SEGMENT_SEPARATOR_PATTERN.split(head, _SEGMENTS_MAX)
    return (first, *map(str.__add__, rest[::2], rest[1::2], strict=False))


def detect_patterns(keys: Sequence[tuple[str, ...]]) -> list[str]:
    """Return the pattern for each key.

    The keys must have been split with `split_key_segments()`.
    """
    found = {}
    groups: list[tuple[str, int, Counter[tuple[str, ...]]]] = [("", 0, Counter(keys))]
    while groups:
        prefix, depth, members = groups.pop()
        siblings = Counter[str]()
        for parts, count in members.items():
            if len(parts) > depth:
                siblings[parts[depth]] += count
            else:
                found[parts] = _REPEATED_WILDCARDS.sub("*", prefix)
        names = _merge_rare_segments(siblings, is_first=not depth)
        children = defaultdict[str, Counter[tuple[str, ...]]](Counter)
        for parts, count in members.items():
            if len(parts) > depth:
                is_prefix = (
                    not depth and len(parts) > 1 and len(siblings) <= _DISTINCT_FIRST_SEGMENTS_MAX
                )
                children[parts[0] if is_prefix else names[parts[depth]]][parts] = count
        groups += [(prefix + name, depth + 1, child) for name, child in children.items()]
    return [found[parts] for parts in keys]


def _merge_rare_segments(siblings: Counter[str], *, is_first: bool) -> dict[str, str]:
    """Map each of the segments at one position to the form it takes in a pattern."""
    names = {name: name for name in siblings}
    if len(siblings) <= _DISTINCT_SEGMENTS_MAX:
        return names
    frequent_threshold = max(
        3, siblings.total() / (_DISTINCT_FIRST_SEGMENTS_MAX if is_first else _DISTINCT_SEGMENTS_MAX)
    )
    rare = {
        name: name if "\\x" in name else _DIGITS.sub("*", name)
        for name, count in siblings.items()
        if count < frequent_threshold
    }
    stems = Counter(rare.values())
    for name, stem in rare.items():
        is_common = stems[stem] >= max(3, len(rare) / _DISTINCT_SEGMENTS_MAX)
        if is_common:
            names[name] = stem
        elif is_first:
            names[name] = "*"
        else:
            names[name] = f"{name[0]}*"
    return names
