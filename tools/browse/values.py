"""Read a key's metadata and one page of its value.

A page holds about 100 elements or 64 KB, and long elements are truncated. Values of up to 1 MB are
decoded as JSON or MessagePack, and pickles are disassembled but never loaded. Only data that is
shown in full has a `version`, which is required to edit it.
"""

import hashlib
import json
import math
from collections.abc import Sequence
from typing import Final

import msgspec

from ...node.cluster_client.channel import Command
from ...slots.hashing import key_slot
from ..admin.commands.bigkeys import LENGTH_COMMANDS
from ..admin.failures import AdminError, ReplyError
from ..admin.screen import Json
from ..cache.storage.entries import EntryKind, decompress_untrusted, is_entry, parse_entry_untrusted
from ..common.wire import Reply
from .keys import (
    HOT_KEY_SAMPLING_DECOY_COMMAND,
    AccessMetric,
    KeyMetadata,
    metadata_commands,
    parse_key_metadata,
)
from .names import escape_bytes
from .nodes import NodePool, ReplyTooLargeError, as_text, int_or_none
from .pickles import disassemble, extract_pickle, may_be_pickle, pickle_outline

PAGE_BYTES: Final = 64 * 1024
DECODED_BYTES_MAX: Final = 1_000_000
_PAGE_ELEMENTS: Final = 100
_ELEMENT_BYTES_MAX: Final = 2000
#: Binary data uses smaller pages, because a hex dump takes up much more space than text.
_BINARY_PAGE_BYTES: Final = 4096
_NESTING_DEPTH_MAX: Final = 40
_JSON_TYPE: Final = "ReJSON-RL"
_UNESCAPED_WHITESPACE: Final = "\n\t"
_HYPERLOGLOG_SIGNATURES: Final = (b"HYLL\0", b"HYLL\1")
#: The command that describes a value of each module type, and the field that holds its length.
_MODULE_INFO_COMMANDS: Final = {
    "TSDB-TYPE": ("TS.INFO", b"totalSamples"),
    "vectorset": ("VINFO", b"size"),
    "MBbloom--": ("BF.INFO", b"Number of items inserted"),
    "MBbloomCF": ("CF.INFO", b"Number of items inserted"),
    "CMSk-TYPE": ("CMS.INFO", b"count"),
    "TopK-TYPE": ("TOPK.INFO", b"k"),
    "TDIS-TYPE": ("TDIGEST.INFO", b"Observations"),
    "array": ("ARINFO", b"count"),
}
#: The number of vectors per page, and the number of components that are shown of each.
_VECTORS_PER_PAGE: Final = 20
_VECTOR_COMPONENTS_SHOWN_MAX: Final = 8
#: The number of consumer groups that are shown, and of consumers and pending entries per group.
_CONSUMER_GROUPS_SHOWN_MAX: Final = 20
_ROWS_PER_CONSUMER_GROUP_MAX: Final = 10


def content_hash(data: bytes) -> str:
    """Return a hash that detects whether a value has changed since it was displayed."""
    return hashlib.sha256(data).hexdigest()[:24]


def read_key(nodes: NodePool, key: bytes, usage: AccessMetric, cursor: str = "") -> dict[str, Json]:
    """Return a key's metadata and the page at `cursor`. `next` is the next page's cursor."""
    node, replies = nodes.send_to_owner(key, metadata_commands(key, usage))
    if isinstance(replies[1], Exception):
        raise node.reply_error(["TYPE"], replies[1])
    location: dict[str, Json] = {
        "key": escape_bytes(key),
        "slot": key_slot(key) if nodes.is_cluster else None,
        "node": node.display_number,
        "address": str(node.address),
    }
    metadata = parse_key_metadata(key, node, replies)
    if metadata is None:
        return {**location, "exists": False}
    try:
        value = _ValueReader(nodes, metadata).read_page(cursor)
    except (ReplyError, ReplyTooLargeError) as failure:
        value = {"note": f"The value is not shown: {failure.text}."}
    return {
        **location,
        **metadata.as_json(),
        "exists": True,
        "usage": usage.name,
        "use": metadata.access_metric_value,
        "counts_as_use": node.reads_count_as_access,
        **value,
    }


class _ValueReader:
    """Reads the value of a single key."""

    def __init__(self, nodes: NodePool, metadata: KeyMetadata) -> None:
        self._nodes = nodes
        self._metadata = metadata

    def _call(self, name: str, *arguments: bytes | str | int) -> Reply:
        command: Command = (*name.split(), self._metadata.key, *arguments)
        node, (_, reply) = self._nodes.send_to_owner(
            self._metadata.key, [HOT_KEY_SAMPLING_DECOY_COMMAND, command]
        )
        if isinstance(reply, Exception):
            raise node.reply_error(command, reply)
        return reply

    def read_page(self, cursor: str) -> dict[str, Json]:
        kind = self._metadata.type
        size = self._metadata.memory_bytes or 0
        if kind == _JSON_TYPE and size > DECODED_BYTES_MAX:
            return {"note": "The document is too large to display: try JSON.GET with a path."}
        if kind == _JSON_TYPE:
            data = _as_bytes(self._call("JSON.GET"))
            return {
                **_text_and_content_hash_json(data, is_complete=len(data) <= PAGE_BYTES),
                **_decode_json(data),
            }
        if kind in _MODULE_INFO_COMMANDS:
            return self._read_module_value(cursor)
        if kind.encode() not in LENGTH_COMMANDS:
            return {"note": "Use the console to read values of this type."}
        length = self._call(LENGTH_COMMANDS[kind.encode()][0])
        length = length if isinstance(length, int) else 0
        if kind == "string":
            return {
                "length": length,
                **self._read_string_page(length, _parse_offset_cursor(cursor)),
            }
        groups = self._read_consumer_groups() if kind == "stream" else {}
        return {**groups, **self._read_collection_page(cursor, length)}

    def _read_collection_page(self, cursor: str, length: int) -> dict[str, Json]:
        kind = self._metadata.type
        mean = max(1, (self._metadata.memory_bytes or 0) // max(1, length))
        if mean > DECODED_BYTES_MAX:
            return {"length": length, "note": "Its elements are too large to display."}
        count = max(1, min(_PAGE_ELEMENTS, PAGE_BYTES // mean))
        try:
            rows, next_cursor = self._read_elements(cursor, count, length)
        except ReplyTooLargeError as failure:
            # Skip past this page, so that one huge element doesn't hide the rest of the value.
            next_cursor = None if failure.next_scan_cursor == "0" else failure.next_scan_cursor
            if kind in ("list", "zset") and _parse_offset_cursor(cursor) + count < length:
                next_cursor = str(_parse_offset_cursor(cursor) + count)
            note = f"This part of the value is not shown: {failure.text}."
            return {"length": length, "note": note, "next": next_cursor}
        return {"length": length, "rows": [_format_row(each) for each in rows], "next": next_cursor}

    def _read_string_page(self, length: int, start: int) -> dict[str, Json]:
        data = self._read_string_range(start)
        decoded: dict[str, Json] = {}
        may_be_decodable = (
            is_entry(data)
            or may_be_pickle(data)
            or data.startswith(_HYPERLOGLOG_SIGNATURES)
            or data.lstrip()[:1] in (b"{", b"[")
        )
        if not start and length <= DECODED_BYTES_MAX and may_be_decodable:
            whole = data + b"".join(
                map(self._read_string_range, range(PAGE_BYTES, length, PAGE_BYTES))
            )
            decoded = _decode_known_format(whole, self._metadata.ttl_ms)
        is_text = _is_text(data[:1000])
        if not is_text:
            data = data[:_BINARY_PAGE_BYTES]
        end = start + len(data)
        return {
            **_text_and_content_hash_json(
                data, is_complete=not start and end >= length and not is_entry(data)
            ),
            "is_binary": not is_text,
            "start": start,
            "end": end,
            "next": str(end) if data and end < length else None,
            **decoded,
        }

    def _read_string_range(self, start: int) -> bytes:
        return _as_bytes(self._call("GETRANGE", start, start + PAGE_BYTES - 1))

    def _read_elements(
        self, cursor: str, count: int, length: int
    ) -> tuple[list[Sequence[bytes]], str | None]:
        """Return one page of a collection's elements, and the cursor of the next page."""
        kind = self._metadata.type
        if kind in ("hash", "set"):
            name = "HSCAN" if kind == "hash" else "SSCAN"
            after, found = _as_list(self._call(name, cursor or "0", "COUNT", count))
            rows = _split_reply_into_rows(found, 2 if kind == "hash" else 1)
            return rows, None if after == b"0" else as_text(after)
        if kind == "stream":
            entries = _as_list(self._call("XREVRANGE", cursor or "+", "-", "COUNT", count + 1))
            pairs = [_as_list(each) for each in entries]
            rows = [
                (
                    _as_bytes(name),
                    b"  ".join(b" ".join(pair) for pair in _split_reply_into_rows(fields, 2)),
                )
                for name, fields in pairs
            ]
            return rows[:count], as_text(rows[count][0]) if rows[count:] else None
        start = _parse_offset_cursor(cursor)
        end = start + count
        if kind == "zset":
            rows = _split_reply_into_rows(self._call("ZREVRANGE", start, end - 1, "WITHSCORES"), 2)
        else:
            elements = _split_reply_into_rows(self._call("LRANGE", start, end - 1), 1)
            rows = [(b"%d" % index, *each) for index, each in enumerate(elements, start)]
        return rows, str(end) if end < length else None

    def _read_consumer_groups(self) -> dict[str, Json]:
        """Return a stream's consumer groups, with some of their consumers and pending entries."""
        try:
            groups = _as_list(self._call("XINFO GROUPS"))
            found = [
                self._describe_consumer_group(_as_map(each))
                for each in groups[:_CONSUMER_GROUPS_SHOWN_MAX]
            ]
        except (ReplyError, ReplyTooLargeError) as failure:
            return {"note": f"The consumer groups are not shown: {failure.text}."}
        return {"groups": found, "group_count": len(groups)}

    def _describe_consumer_group(self, group: dict[bytes, Reply]) -> Json:
        name = _as_bytes(group.get(b"name"))
        consumers = map(
            _as_map, _as_list(self._call("XINFO CONSUMERS", name))[:_ROWS_PER_CONSUMER_GROUP_MAX]
        )
        pending = _as_list(self._call("XPENDING", name, "-", "+", _ROWS_PER_CONSUMER_GROUP_MAX))
        return {
            "name": _format_cell(name),
            "consumer_count": _format_cell(group.get(b"consumers")),
            "pending_count": _format_cell(group.get(b"pending")),
            "last_delivered_id": _format_cell(group.get(b"last-delivered-id")),
            "lag": _format_cell(group.get(b"lag")),
            "consumers": [
                [_format_cell(each.get(field)) for field in (b"name", b"pending", b"idle")]
                for each in consumers
            ],
            "pending": [[_format_cell(part) for part in _as_list(each)[:4]] for each in pending],
        }

    def _read_module_value(self, cursor: str) -> dict[str, Json]:
        """Return the properties of a module type's value, and its elements if it has any."""
        kind = self._metadata.type
        name, length_field = _MODULE_INFO_COMMANDS[kind]
        info = _as_map(self._call(name))
        length = int_or_none(info.get(length_field)) or 0
        properties = [(_format_cell(field), _format_cell(each)) for field, each in info.items()]
        found: dict[str, Json] = {"length": length, "properties": properties}
        next_cursor = None
        try:
            if kind == "TSDB-TYPE":
                rows, next_cursor = self._read_time_series_page(cursor)
            elif kind == "vectorset":
                rows, next_cursor = self._read_vector_set_page(cursor)
            elif kind == "TopK-TYPE" and (self._metadata.memory_bytes or 0) <= DECODED_BYTES_MAX:
                ranking = list(_as_map(self._call("TOPK.LIST", "WITHCOUNT")).items())
                found["length"] = len(ranking)
                rows = [(item, as_text(n).encode()) for item, n in ranking[:_PAGE_ELEMENTS]]
            else:
                return found
        except (ReplyError, ReplyTooLargeError) as failure:
            return {**found, "note": f"The elements are not shown: {failure.text}."}
        return {**found, "rows": [_format_row(each) for each in rows], "next": next_cursor}

    def _read_time_series_page(self, cursor: str) -> tuple[list[Sequence[bytes]], str | None]:
        """Return one page of a time series, newest first, and the cursor of the next page."""
        samples = self._call("TS.REVRANGE", "-", cursor or "+", "COUNT", _PAGE_ELEMENTS + 1)
        rows: list[Sequence[bytes]] = [
            [as_text(part).encode() for part in _as_list(each)] for each in _as_list(samples)
        ]
        rest = rows[_PAGE_ELEMENTS:]
        return rows[:_PAGE_ELEMENTS], as_text(rest[0][0]) if rest else None

    def _read_vector_set_page(self, cursor: str) -> tuple[list[Sequence[bytes]], str | None]:
        """Return one page of a vector set, and the next element's name in hexadecimal."""
        try:
            start = b"[" + bytes.fromhex(cursor) if cursor else b"-"
        except ValueError:
            raise _wrong_cursor_error() from None
        try:
            reply = self._call("VRANGE", start, "+", _VECTORS_PER_PAGE + 1)
        except ReplyError:
            # Older versions of Redis can't list the elements in order.
            reply = self._call("VRANDMEMBER", _VECTORS_PER_PAGE)
        names = [_as_bytes(each) for each in _as_list(reply)]
        rows: list[Sequence[bytes]] = [
            (
                name,
                _format_vector(self._call("VEMB", name)),
                _as_bytes(self._call("VGETATTR", name)),
            )
            for name in names[:_VECTORS_PER_PAGE]
        ]
        return rows, names[_VECTORS_PER_PAGE].hex() if names[_VECTORS_PER_PAGE:] else None


def _format_vector(reply: Reply) -> bytes:
    components = _as_list(reply)
    text = ", ".join(
        f"{float(_as_bytes(each) or b'nan'):.4g}"
        for each in components[:_VECTOR_COMPONENTS_SHOWN_MAX]
    )
    return (f"{text}, …" if len(components) > _VECTOR_COMPONENTS_SHOWN_MAX else text).encode()


def _as_map(reply: Reply) -> dict[bytes, Reply]:
    items = _as_list(reply)
    return dict(zip(map(_as_bytes, items[::2]), items[1::2], strict=False))


def _format_cell(reply: Reply) -> Json:
    """Convert part of a reply to a number or a short text, such as a time series' labels."""
    if isinstance(reply, list):
        parts = [
            " ".join(str(_format_cell(part)) for part in _as_list(each) or [each]) for each in reply
        ]
        return ", ".join(parts)[:_ELEMENT_BYTES_MAX]
    return (
        escape_bytes(reply[:_ELEMENT_BYTES_MAX]) if isinstance(reply, bytes) else int_or_none(reply)
    )


def _wrong_cursor_error() -> AdminError:
    return AdminError("this cursor is for a different data type", "start again without a cursor")


def _parse_offset_cursor(cursor: str) -> int:
    if cursor and not (cursor.isascii() and cursor.isdecimal() and len(cursor) < 19):
        raise _wrong_cursor_error()
    return int(cursor or 0)


def _as_bytes(reply: Reply) -> bytes:
    return reply if isinstance(reply, bytes) else b""


def _as_list(reply: Reply) -> list[Reply]:
    return reply if isinstance(reply, list) else []


def _split_reply_into_rows(reply: Reply, size: int) -> list[Sequence[bytes]]:
    items = [_as_bytes(each) for each in _as_list(reply)]
    return [items[start : start + size] for start in range(0, len(items), size)]


def _is_text(data: bytes) -> bool:
    """Return whether the data is mostly readable text.

    A few invalid bytes are tolerated, because a page may start or end within a character.
    """
    escapes = escape_bytes(data.replace(b"\\", b""), "\r" + _UNESCAPED_WHITESPACE).count("\\x")
    return escapes <= len(data) // 100 and not is_entry(data)


def _format_row(cells: Sequence[bytes]) -> Json:
    is_cut = any(len(cell) > _ELEMENT_BYTES_MAX for cell in cells)
    return {
        "cells": [escape_bytes(cell[:_ELEMENT_BYTES_MAX], _UNESCAPED_WHITESPACE) for cell in cells],
        "lengths": [len(cell) for cell in cells] if is_cut else None,
        "version": None if is_cut else content_hash(cells[-1]),
        "pickle": _pickle_summary(cells[-1]),
    }


def _pickle_summary(data: bytes) -> str | None:
    """Summarize an element that holds a pickle, such as the `data` field of an RQ job."""
    pickled = extract_pickle(data, PAGE_BYTES)
    if pickled is None or len(pickled) > PAGE_BYTES:
        return None
    try:
        return json.dumps(pickle_outline(pickled, _ELEMENT_BYTES_MAX), ensure_ascii=False)
    except ValueError:
        # The element is shown as bytes instead.
        return None


def _text_and_content_hash_json(data: bytes, *, is_complete: bool) -> dict[str, Json]:
    text = escape_bytes(data[:PAGE_BYTES], _UNESCAPED_WHITESPACE)
    return {"text": text, "version": content_hash(data) if is_complete else None}


def _decode_known_format(data: bytes, ttl_ms: int | None) -> dict[str, Json]:
    """Decode a string if it has a known format."""
    if is_entry(data):
        return _decode_cache_entry(data, ttl_ms)
    if data.startswith(_HYPERLOGLOG_SIGNATURES):
        return _decode_hyperloglog(data)
    pickled = extract_pickle(data, DECODED_BYTES_MAX)
    return _decode_json(data) if pickled is None else _decode_pickle(pickled)


def _decode_pickle(data: bytes) -> dict[str, Json]:
    found: dict[str, Json] = {}
    try:
        found |= {"opcodes": disassemble(data), "format": "pickle"}
        found["decoded"] = pickle_outline(data, DECODED_BYTES_MAX)
    except ValueError as failure:
        reason = escape_bytes(str(failure)[:200].encode(errors="replace"))
        found["note"] = f"The value looks like a pickle, but can't be decoded: {reason}."
    return found


def _decode_hyperloglog(data: bytes) -> dict[str, Json]:
    """Estimate a HyperLogLog's cardinality here, because PFCOUNT may write to the key."""
    # Imported lazily, because it loads the server's core.
    from ...node.core.types.hyperloglog_format import count_union, encoding_name

    try:
        count = count_union([data])
    except ValueError:
        count = -1
    if count < 0:
        return {"note": "The value looks like a HyperLogLog, but is corrupt."}
    decoded: Json = {"estimated_count": count, "encoding": encoding_name(data).decode()}
    return {"decoded": decoded, "format": "HyperLogLog"}


def _decode_json(data: bytes) -> dict[str, Json]:
    try:
        return {"decoded": _to_json_compatible(json.loads(data)), "format": "JSON"}
    except ValueError, RecursionError:
        # The value only looked like JSON, so it is shown as text.
        return {}


def _decode_cache_entry(data: bytes, ttl_ms: int | None) -> dict[str, Json]:
    """Decode a `clustrio.Cache` entry."""
    try:
        entry = parse_entry_untrusted(data, -1 if ttl_ms is None else ttl_ms)
        value = msgspec.msgpack.decode(decompress_untrusted(entry.body.payload, DECODED_BYTES_MAX))
    except (ValueError, TypeError, OverflowError, RecursionError, msgspec.DecodeError) as failure:
        return {
            "note": f"The value looks like a clustrio.Cache entry, but can't be decoded: {failure}."
        }
    is_timed = ttl_ms is not None and entry.kind in (EntryKind.VALUE, EntryKind.ABSENT)
    cache: dict[str, Json] = {
        "kind": entry.kind.name.lower(),
        "age_ms": entry.age_ms if is_timed else None,
        "fresh_ms": entry.remaining_fresh_ms if is_timed else None,
        "stale_ms": entry.body.stale_ms,
        "load_ms": entry.body.load_duration_ms,
        "tags": [_to_json_compatible(tag) for tag in entry.body.tags],
    }
    return {"cache": cache, "decoded": _to_json_compatible(value), "format": "MessagePack"}


def _to_json_compatible(value: object, depth: int = 0) -> Json:
    """Convert a decoded value to JSON-compatible types."""
    match value:
        case dict() | list() | tuple() if depth > _NESTING_DEPTH_MAX:
            return "(nested too deeply)"
        case dict():
            return {
                str(_to_json_compatible(name)): _to_json_compatible(each, depth + 1)
                for name, each in value.items()
            }
        case list() | tuple():
            return [_to_json_compatible(each, depth + 1) for each in value]
        case bytes():
            return escape_bytes(value)
        case msgspec.msgpack.Ext():
            return f"(extension {value.code}) {escape_bytes(bytes(value.data))}"
        case float() if not math.isfinite(value):
            return str(value)
        case None | int() | float() | str():
            return value
    return str(value)
