"""Bytes as text that people can read and type, and the patterns in a list of keys.

Rules: everything here is pure. `bytes_of(shown(data))` is `data`, whatever it is, so keys travel
as this text. In a pattern, only `*` is special.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

_ESCAPE: Final = re.compile(rb"\\x([0-9a-f]{2})")
_LOOKS_ESCAPED: Final = re.compile(r"\\(?=x[0-9a-f]{2})")
_SEPARATOR: Final = re.compile(r"([:/.|])")
#: UUIDs, hexadecimal numbers, and decimal ones that are not part of a word such as `v2`.
_ID: Final = re.compile(
    r"(?<![a-z0-9])(?:[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}|[0-9a-f]{8,}|[0-9]+)(?![a-z0-9])",
    re.IGNORECASE,
)
_DIGITS: Final = re.compile(r"[0-9]+")
_STARS: Final = re.compile(r"\*(?:[-._]?\*)+")
#: More different parts than this in one place are taken for IDs, except for the frequent ones.
_SIBLINGS_MAX: Final = 20
_PREFIXES_MAX: Final = 200
_PARTS_MAX: Final = 8
#: The rest of a longer key counts as an ID.
_TELLING_BYTES: Final = 256


def shown(data: bytes, kept: str = "") -> str:
    """Text, with `\\xNN` for what is invisible or not UTF-8, except for the characters `kept`."""
    text = _LOOKS_ESCAPED.sub(r"\\x5c", data.decode(errors="surrogateescape"))
    if text.isprintable():
        return text
    return "".join(
        each
        if each.isprintable() or each in kept
        else "".join(f"\\x{byte:02x}" for byte in each.encode(errors="surrogateescape"))
        for each in text
    )


def bytes_of(text: str) -> bytes:
    """The bytes that a text stands for."""
    data = text.encode(errors="surrogatepass")
    return _ESCAPE.sub(lambda found: bytes([int(found[1], 16)]), data)


def glob_of(pattern: str) -> bytes:
    """A pattern as MATCH needs it."""
    return b"*".join(re.sub(rb"[][?*\\]", rb"\\\g<0>", part) for part in _fixed_parts(pattern))


def matching(pattern: str, keys: Iterable[bytes]) -> Iterator[bytes]:
    """The keys that fit a pattern; unlike a regular expression, this takes linear time."""
    first, *others = _fixed_parts(pattern)
    for key in keys:
        if not key.startswith(first):
            continue
        end = len(first)
        for part in others[:-1]:
            start = key.find(part, end)
            end = len(key) + 1 if start < 0 else start + len(part)
        if key[end:].endswith(others[-1]) and end <= len(key) if others else key == first:
            yield key


def _fixed_parts(pattern: str) -> list[bytes]:
    return [bytes_of(part) for part in pattern.split("*")]


def parts_of(key: bytes) -> tuple[str, ...]:
    """The parts of a key, each with the separator before it, and `*` for what is clearly an ID."""
    text = shown(key if len(key) <= _TELLING_BYTES else key[:_TELLING_BYTES] + b"\0")
    head, escape, _ = text.partition("\\x")
    head = head.replace("*", "\0")
    if escape:
        # Binary data may contain separators by chance, and begin with printable bytes.
        head = head[: max(map(head.rfind, ":/|")) + 1] + "*"
    head = _STARS.sub("*", _ID.sub("*", head)).replace("\0", "\\x2a")
    first, *rest = _SEPARATOR.split(head, _PARTS_MAX)
    return (first, *map(str.__add__, rest[::2], rest[1::2]))


def patterns_of(keys: Sequence[tuple[str, ...]]) -> list[str]:
    """The pattern of each key, given its parts."""
    found = {}
    groups: list[tuple[str, int, Counter[tuple[str, ...]]]] = [("", 0, Counter(keys))]
    while groups:
        prefix, depth, members = groups.pop()
        siblings = Counter[str]()
        for parts, count in members.items():
            if len(parts) > depth:
                siblings[parts[depth]] += count
            else:
                found[parts] = _STARS.sub("*", prefix)
        names = _merged(siblings, is_first=not depth)
        children = defaultdict[str, Counter[tuple[str, ...]]](Counter)
        for parts, count in members.items():
            if len(parts) > depth:
                is_prefix = not depth and len(parts) > 1 and len(siblings) <= _PREFIXES_MAX
                children[parts[0] if is_prefix else names[parts[depth]]][parts] = count
        groups += [(prefix + name, depth + 1, child) for name, child in children.items()]
    return [found[parts] for parts in keys]


def _merged(siblings: Counter[str], *, is_first: bool) -> dict[str, str]:
    """What each of the parts in one place becomes in a pattern."""
    names = {name: name for name in siblings}
    if len(siblings) <= _SIBLINGS_MAX:
        return names
    often = max(3, siblings.total() / (_PREFIXES_MAX if is_first else _SIBLINGS_MAX))
    rare = {
        name: name if "\\x" in name else _DIGITS.sub("*", name)
        for name, count in siblings.items()
        if count < often
    }
    stems = Counter(rare.values())
    for name, stem in rare.items():
        is_common = stems[stem] >= max(3, len(rare) / _SIBLINGS_MAX)
        names[name] = stem if is_common else "*" if is_first else f"{name[0]}*"
    return names
