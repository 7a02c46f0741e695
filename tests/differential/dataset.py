"""Reads a server's entire data set with ordinary commands.

Each aspect of each key is stored under `(database, key, aspect)`, so that a difference can be
reported precisely. Replies from hash tables are sorted. TTLs are compared with a tolerance, because
the two servers get each command at slightly different times.
"""

from collections.abc import Sequence
from typing import Final

from ..support.generation.agreement import CLOCK_TOLERANCE_MS, STRING_ENCODINGS
from ..support.raw import RawClient, Reply

DATABASE_COUNT: Final = 16
KeyAspect = tuple[int, bytes, str]

_READ_COMMANDS: Final[dict[bytes, tuple[bytes, ...]]] = {
    b"string": (b"GET",),
    b"list": (b"LRANGE", b"0", b"-1"),
    b"set": (b"SMEMBERS",),
    b"hash": (b"HGETALL",),
    b"zset": (b"ZRANGE", b"0", b"-1", b"WITHSCORES"),
    b"stream": (b"XRANGE", b"-", b"+"),
}


class ApproximateTtl:
    """A TTL that compares equal to another one within the clock tolerance."""

    __hash__ = None  # type: ignore[assignment]

    def __init__(self, milliseconds: int) -> None:
        self.milliseconds = milliseconds

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, ApproximateTtl):
            return NotImplemented
        if min(self.milliseconds, other.milliseconds) < 0:
            return self.milliseconds == other.milliseconds
        return abs(self.milliseconds - other.milliseconds) <= CLOCK_TOLERANCE_MS

    def __str__(self) -> str:
        return f"PTTL {self.milliseconds}"


def dump_dataset(client: RawClient) -> dict[KeyAspect, object]:
    """Return every aspect of every key in all databases."""
    aspects: dict[KeyAspect, object] = {}
    selects = [[b"SELECT", b"%d" % database] for database in range(DATABASE_COUNT)]
    commands = [args for select in selects for args in (select, [b"KEYS", b"*"], [b"DBSIZE"])]
    replies = client.pipeline(commands)
    for database in range(DATABASE_COUNT):
        listing = replies[database * 3 + 1]
        size = replies[database * 3 + 2]
        aspects[database, b"", "DBSIZE"] = size
        if isinstance(listing.value, tuple) and listing.value:
            keys = sorted(reply.text for reply in listing.value)
            client.call("SELECT", database)
            aspects[database, b"", "keys by SCAN"] = _scan(client)
            _dump_keys(client, database, keys, aspects)
    return aspects


def _scan(client: RawClient) -> list[bytes]:
    cursor = b"0"
    found = set[bytes]()
    for _ in range(10_000):
        page = client.call("SCAN", cursor, "COUNT", 7).items
        cursor = page[0].text
        found |= {reply.text for reply in page[1].items}
        if cursor == b"0":
            return sorted(found)
    raise AssertionError("a SCAN never ended")


def _dump_keys(
    client: RawClient, database: int, keys: Sequence[bytes], aspects: dict[KeyAspect, object]
) -> None:
    types = client.pipeline([[b"TYPE", key] for key in keys])
    ttls = client.pipeline([[b"PTTL", key] for key in keys])
    encodings = client.pipeline([[b"OBJECT", b"ENCODING", key] for key in keys])
    readers = [_READ_COMMANDS.get(kind.text, (b"TYPE",)) for kind in types]
    contents = client.pipeline(
        [[reader[0], key, *reader[1:]] for reader, key in zip(readers, keys, strict=True)]
    )
    for position, key in enumerate(keys):
        kind = types[position].text
        aspects[database, key, "type"] = kind
        encoding = encodings[position].value
        if encoding == b"listpackex":
            # Redis keeps the encoding for field TTLs even if no field has one.
            encoding = b"listpack"
        # Redis keeps the encoding of a list that was restored.
        if encoding not in STRING_ENCODINGS and kind != b"list":
            aspects[database, key, "encoding"] = encoding
        aspects[database, key, "lifetime"] = ApproximateTtl(ttls[position].number)
        aspects[database, key, "content"] = _normalize_content(kind, contents[position])


def _normalize_content(kind: bytes, content: Reply) -> object:
    if kind == b"set":
        return sorted(reply.text for reply in content.items)
    if kind == b"hash":
        texts = [reply.text for reply in content.items]
        return sorted(zip(texts[::2], texts[1::2], strict=True))
    if kind == b"zset":
        texts = [reply.text for reply in content.items]
        # Versions of Redis print the same score in different ways.
        return [
            (text, repr(float(score))) for text, score in zip(texts[::2], texts[1::2], strict=True)
        ]
    return content
