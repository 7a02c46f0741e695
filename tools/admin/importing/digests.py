"""Compute a digest of a value from what clients can read. This module does no I/O.

Two servers may encode the same value differently, so different DUMP payloads prove nothing. Each
reader is a generator that yields commands and receives their replies. Values are read in pages, to
limit both the memory usage and the time for which a server is blocked.
"""

import hashlib
from collections.abc import Callable, Generator, Iterable, Mapping
from typing import Final

from ....node.cluster_client.channel import Command, Reply
from ....node.values.streamids import XNACK_PLACEHOLDER_CONSUMER
from .parsing import as_bytes, as_list, as_map, as_text, parse_leading_int, parse_scan_reply

#: Errors that mean that the key changed while it was being read.
KEY_CHANGED_ERRORS: Final = ("WRONGTYPE", "NOGROUP", "ERR no such key")
_PAGE_SIZE: Final = 512
_STRING_PAGE_BYTES: Final = 1 << 20
_NO_TTL: Final = -1
_ARRAY_INDEX_MAX: Final = 2**64 - 2

#: Returns None if values of this type can't be read.
DigestGenerator = Generator[Command, Reply, int | None]


def hash_replies(*parts: Reply | memoryview) -> int:
    """Hash a sequence of replies. Sums of digests are used where the order doesn't matter."""
    state = hashlib.blake2b(digest_size=16)

    def add(items: Iterable[Reply | memoryview]) -> None:
        for item in items:
            if isinstance(item, bytes | memoryview):
                state.update(b"$%d:" % len(item))
                state.update(item)
            elif isinstance(item, list):
                state.update(b"*%d:" % len(item))
                add(item)
            else:
                state.update(b":%a;" % item)

    add(parts)
    return int.from_bytes(state.digest())


def digest_value(key: bytes) -> DigestGenerator:
    """Read a key of any type."""
    kind = as_bytes((yield ("TYPE", key)))
    if kind not in _DIGEST_FUNCTIONS_BY_TYPE:
        return None
    return hash_replies(kind, (yield from _DIGEST_FUNCTIONS_BY_TYPE[kind](key)))


def _digest_string(key: bytes) -> DigestGenerator:
    digest = 0
    start = 0
    while True:
        page = as_bytes((yield ("GETRANGE", key, start, start + _STRING_PAGE_BYTES - 1)))
        digest = hash_replies(digest, page)
        start += _STRING_PAGE_BYTES
        if len(page) < _STRING_PAGE_BYTES:
            return digest


def _digest_list(key: bytes) -> DigestGenerator:
    digest = 0
    start = 0
    while True:
        page = as_list((yield ("LRANGE", key, start, start + _PAGE_SIZE - 1)))
        digest = hash_replies(digest, page)
        start += _PAGE_SIZE
        if len(page) < _PAGE_SIZE:
            return digest


def _digest_sorted_set(key: bytes) -> DigestGenerator:
    digest = 0
    start = 0
    while True:
        page = as_list((yield ("ZRANGE", key, start, start + _PAGE_SIZE - 1, "WITHSCORES")))
        # Servers format scores differently, and some turn -0 into 0.
        page[1::2] = [float(as_bytes(score)) + 0.0 for score in page[1::2]]
        digest = hash_replies(digest, page)
        start += _PAGE_SIZE
        if len(page) < 2 * _PAGE_SIZE:
            return digest


def _digest_set(key: bytes) -> DigestGenerator:
    digest = 0
    cursor = b"0"
    while True:
        cursor, members = parse_scan_reply((yield ("SSCAN", key, cursor, "COUNT", _PAGE_SIZE)))
        digest += sum(map(hash_replies, members))
        if cursor == b"0":
            return digest


def _digest_hash(key: bytes) -> DigestGenerator:
    digest = 0
    cursor = b"0"
    while True:
        cursor, page = parse_scan_reply((yield ("HSCAN", key, cursor, "COUNT", _PAGE_SIZE)))
        if fields := page[::2]:
            reply = yield ("HPEXPIRETIME", key, "FIELDS", len(fields), *fields)
            # A server that doesn't know this command has no field TTLs.
            ttls = reply if isinstance(reply, list) else [_NO_TTL] * len(fields)
            digest += sum(map(hash_replies, fields, page[1::2], ttls, strict=False))
        if cursor == b"0":
            return digest


def _digest_stream_rows(
    command: Callable[[bytes], Command], parts: Callable[[list[Reply]], Reply]
) -> DigestGenerator:
    """Read rows that start with a stream ID. `command` takes the start of a range."""
    digest = 0
    start = b"-"
    while True:
        rows = [*map(as_list, as_list((yield command(start))))]
        digest = hash_replies(digest, *map(parts, rows))
        if len(rows) < _PAGE_SIZE:
            return digest
        start = b"(" + as_bytes(rows[-1][0])


def _digest_consumer_group(key: bytes, name: bytes) -> DigestGenerator:
    # Entries released by XNACK have no consumer, and some servers store them under a placeholder.
    pending = yield from _digest_stream_rows(
        lambda start: ("XPENDING", key, name, start, "+", _PAGE_SIZE),
        lambda row: [row[0], row[1] or XNACK_PLACEHOLDER_CONSUMER, *row[3:]],
    )
    consumers = map(as_map, as_list((yield ("XINFO", "CONSUMERS", key, name))))
    names = {as_bytes(consumer.get(b"name")) for consumer in consumers} - {
        XNACK_PLACEHOLDER_CONSUMER
    }
    return hash_replies(pending, *sorted(names))


def _digest_stream(key: bytes) -> DigestGenerator:
    summary = as_map((yield ("XINFO", "STREAM", key)))
    fields = (b"last-generated-id", b"max-deleted-entry-id", b"entries-added")
    entries = yield from _digest_stream_rows(
        lambda start: ("XRANGE", key, start, "+", "COUNT", _PAGE_SIZE), list
    )
    digest = hash_replies(entries, *map(summary.get, fields))
    for group in map(as_map, as_list((yield ("XINFO", "GROUPS", key)))):
        name = as_bytes(group.get(b"name"))
        digest += hash_replies(
            name, group.get(b"last-delivered-id"), (yield from _digest_consumer_group(key, name))
        )
    return digest


def _digest_array(key: bytes) -> DigestGenerator:
    digest = hash_replies((yield ("ARNEXT", key)))
    start = 0
    while True:
        rows = as_list((yield ("ARSCAN", key, start, _ARRAY_INDEX_MAX, "LIMIT", _PAGE_SIZE)))
        digest = hash_replies(digest, rows)
        if len(rows) < _PAGE_SIZE:
            return digest
        # An index that exceeds a signed 64-bit integer is returned as a string.
        last = as_list(rows[-1])[0]
        start = 1 + (last if isinstance(last, int) else parse_leading_int(as_text(last)))
        if start > _ARRAY_INDEX_MAX:
            return digest


def _digest_json(key: bytes) -> DigestGenerator:
    return hash_replies(as_bytes((yield ("JSON.GET", key))))


_DIGEST_FUNCTIONS_BY_TYPE: Final[Mapping[bytes, Callable[[bytes], DigestGenerator]]] = {
    b"string": _digest_string,
    b"list": _digest_list,
    b"zset": _digest_sorted_set,
    b"set": _digest_set,
    b"hash": _digest_hash,
    b"stream": _digest_stream,
    b"array": _digest_array,
    b"ReJSON-RL": _digest_json,
}
