"""Finds out which writes a node really has, in its memory and in its files.

Each tracked write stores a unique token, in one of a few slots that are named by their hash tags.
"""

import re
from collections.abc import Iterable, Iterator, Mapping
from functools import lru_cache
from typing import Any, Final

from clustrio.node.core import HashValue, ZSetValue
from clustrio.node.formats.rdb import ReadOptions, SnapshotReader, SnapshotSink, has_rdb_signature
from clustrio.node.formats.rdb.payload import decode_value_untrusted
from clustrio.slots.hashing import key_slot

from ..cluster import Node
from ..system.disk import Disk

#: With three shards, each has one of these slots.
TRACKED_SLOTS: Final[Mapping[str, int]] = {
    tag: key_slot(tag.encode()) for tag in ("{a}", "{b}", "{c}")
}
TRACKED_TAGS: Final = tuple(TRACKED_SLOTS)
#: Follows the tag in keys that contain no tokens, and may expire at any moment.
UNTRACKED_KEY_MARKER: Final = "~"
WRITE_TOKEN_BYTES: Final = 7
_WRITE_TOKEN_PATTERN: Final = re.compile(rb"<\d{5}>")
#: A RESTORE of a tracked key, up to the start of its payload.
_RESTORE_PATTERN: Final = re.compile(
    rb"RESTORE(?:-ASKING)?\r\n\$\d+\r\n\{[^~\r]*\r\n\$\d+\r\n\d+\r\n\$(\d+)\r\n"
)
_HASH_TAG_LENGTH: Final = 3
_AOF_MANIFEST_LINE_PATTERN: Final = re.compile(r"file (\S+) seq \d+ type [bi]")

#: The value and the expiration time of each tracked key. A collection's elements are joined.
SlotContents = dict[bytes, tuple[bytes, int | None]]


def token_for_write(number: int) -> bytes:
    """Return the token of the nth write."""
    return b"<%05d>" % number


def tag_of(key: str) -> str:
    """Return the hash tag of a tracked key."""
    return key[:_HASH_TAG_LENGTH]


def find_tokens(data: bytes | bytearray) -> list[bytes]:
    """Return the tokens in a string."""
    return _WRITE_TOKEN_PATTERN.findall(data)


def _flatten_value(value: Any) -> bytes:
    if isinstance(value, bytes | bytearray):
        return bytes(value)
    is_mapping = isinstance(value, HashValue | ZSetValue)
    return b"".join(sorted((name for name, _ in value.items()) if is_mapping else value))


def slot_contents(node: Node, tag: str) -> SlotContents:
    """Return the tracked keys of a slot in a node's memory; after a crash, as they were then."""
    untracked = (tag + UNTRACKED_KEY_MARKER).encode()
    with node.in_process_context() as machine:
        return {
            key: (_flatten_value(value), expires_at_ms)
            for key, value, expires_at_ms in machine.keyspace.database(0).items_of_slot(
                TRACKED_SLOTS[tag]
            )
            if not key.startswith(untracked)
        }


def write_tokens_in_values(keys: SlotContents) -> list[bytes]:
    """Return the tokens in some keys, including any duplicates."""
    return find_tokens(b"".join(value for value, _ in keys.values()))


def tokens_in_memory(node: Node, tag: str) -> set[bytes]:
    """Return the tokens of a slot in a node's memory."""
    return set(write_tokens_in_values(slot_contents(node, tag)))


class _SnapshotTokenCollector(SnapshotSink):
    def __init__(self) -> None:
        self.tokens: set[bytes] = set()

    def on_key(self, database: int, key: bytes, value: Any, *metadata: Any, **named: Any) -> None:
        if key.startswith(b"{") and UNTRACKED_KEY_MARKER.encode() not in key:
            self.tokens.update(find_tokens(_flatten_value(value)))


@lru_cache(32)
def _tokens_in_snapshot(data: bytes) -> set[bytes]:
    sink = _SnapshotTokenCollector()
    SnapshotReader(ReadOptions(), sink).feed(data)
    return sink.tokens


def aof_file_contents(disk: Disk, *, is_synced: bool) -> Iterator[bytes | bytearray]:
    """Yield the contents of the files that the manifest lists, newest first."""
    manifest = disk.read("appendonlydir/appendonly.aof.manifest", is_synced=is_synced)
    for name in reversed(_AOF_MANIFEST_LINE_PATTERN.findall(manifest.decode())):
        yield disk.read(f"appendonlydir/{name}", is_synced=is_synced)


def is_in_aof(disk: Disk, expected_token: bytes, *, is_synced: bool) -> bool:
    """Return whether the AOF has a token; with `is_synced`, even after any power failure."""
    return any(
        expected_token
        in (_tokens_in_snapshot(bytes(data)) if has_rdb_signature(bytes(data[:9])) else data)
        for data in aof_file_contents(disk, is_synced=is_synced)
    )


def tokens_in_aof(disk: Disk, *, is_synced: bool) -> set[bytes]:
    """Return the tokens in the AOF; with `is_synced`, those that survive any power failure."""
    files = map(bytes, aof_file_contents(disk, is_synced=is_synced))
    return set().union(
        *(
            _tokens_in_snapshot(d) if has_rdb_signature(d[:9]) else _tokens_in_commands(d)
            for d in files
        )
    )


def _tokens_in_commands(data: bytes) -> set[bytes]:
    """Return the tokens in a file of commands, including those in compressed payloads."""
    tokens = set(find_tokens(data))
    for found in _RESTORE_PATTERN.finditer(data):
        payload = data[found.end() : found.end() + int(found[1])]
        if len(payload) == int(found[1]):
            tokens |= _tokens_in_payload(payload)
    return tokens


@lru_cache(1024)
def _tokens_in_payload(payload: bytes) -> set[bytes]:
    return set(find_tokens(_flatten_value(decode_value_untrusted(payload))))


def set_aside_snapshots(disks: Iterable[Disk]) -> list[bytes]:
    """Return the contents of the snapshots that have been set aside on some disks."""
    files = (item for disk in disks for item in disk.files.items())
    return [bytes(data) for path, data in files if re.search(r"/set-aside/[^/]*\.rdb$", path)]


def tokens_in_set_aside_files(disks: Iterable[Disk]) -> set[bytes]:
    """Return the tokens that have been set aside on some disks."""
    return set().union(*map(_tokens_in_snapshot, set_aside_snapshots(disks)))


def synced_nodes_conf_variable(disk: Disk, name: str) -> str:
    """Return a variable from nodes.conf, as it would be after any power failure."""
    text = disk.read("nodes.conf", is_synced=True).decode()
    found = re.search(rf"{re.escape(name)} (\S+)", text)
    return found[1] if found else "0"
