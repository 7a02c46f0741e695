"""Read key metadata without fetching values, and search for keys."""

import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final

from attrs import frozen

from ...node.cluster_client.channel import Command
from ..admin.screen import Json
from ..common.wire import Reply
from .names import escape_bytes, pattern_to_glob
from .nodes import Node, NodePool, ReplyTooLargeError, int_or_none, require_list, run_on_each_node

#: The number of keys measured per batch, and the COUNT for each SCAN.
BATCH_KEYS: Final = 25
SCAN_COUNT: Final = 100
#: The number of keys that a sample or search examines before the user has to ask for more.
KEYS_EXAMINED_PER_REQUEST: Final = 10_000
LISTED_KEYS_MAX: Final = 200
#: Keys with longer names are omitted.
KEY_NAME_BYTES_MAX: Final = 10_000
#: Placeholder for an overlong name, including a name that was too large to receive.
OVERLONG_KEY_PLACEHOLDER: Final = bytes(KEY_NAME_BYTES_MAX + 1)
OVERLONG_KEYS_NOTE: Final = (
    f"Some keys are omitted because their names are longer than {KEY_NAME_BYTES_MAX:,} bytes."
)
#: Sent at the start of a pipeline to keep our reads out of the hot key statistics. Nodes sample the
#: first argument in a pipeline, and PING has none.
HOT_KEY_SAMPLING_DECOY_COMMAND: Final = ("PING",)
_SEARCH_TIME_LIMIT_S: Final = 3.0
_DAY_S: Final = 86_400


@frozen
class AccessMetric:
    """The access statistic that is available under a node's eviction policy."""

    name: str
    object_subcommand: str
    #: Keys whose statistic is in this range count as unused.
    range_counted_as_unused: range


_READ_COUNT_METRIC: Final = AccessMetric("reads", "FREQ", range(1))
#: The LFU counter of a new key starts at 5.
_LFU_METRIC: Final = AccessMetric("frequency", "FREQ", range(6))
_IDLE_TIME_METRIC: Final = AccessMetric("idle_s", "IDLETIME", range(_DAY_S, 2**63))


def access_metric_for_policy(policy: str) -> AccessMetric:
    if "adaptive" in policy:
        return _READ_COUNT_METRIC
    if "lfu" in policy:
        return _LFU_METRIC
    return _IDLE_TIME_METRIC


@frozen
class KeyMetadata:
    """A key's metadata. None means that a value is unavailable or, for `ttl_ms`, no TTL."""

    key: bytes
    node: Node
    type: str
    memory_bytes: int | None
    ttl_ms: int | None
    access_metric_value: int | None

    def as_json(self) -> dict[str, Json]:
        return {
            "key": escape_bytes(self.key),
            "node": self.node.display_number,
            "type": self.type,
            "bytes": self.memory_bytes,
            "expires_in_ms": self.ttl_ms,
        }


def metadata_commands(key: bytes, usage: AccessMetric) -> list[Command]:
    """Return the commands whose replies `parse_key_metadata()` parses.

    `HOT_KEY_SAMPLING_DECOY_COMMAND` isn't needed here, because the first argument of MEMORY USAGE
    isn't the key.
    """
    return [
        ("MEMORY", "USAGE", key),
        ("TYPE", key),
        ("PTTL", key),
        ("OBJECT", usage.object_subcommand, key),
    ]


def parse_key_metadata(key: bytes, node: Node, replies: Sequence[Reply]) -> KeyMetadata | None:
    """Parse a key's metadata. Return None if the key doesn't exist or access is denied."""
    size, kind, ttl_ms, use = replies
    if not isinstance(kind, bytes) or kind == b"none":
        return None
    left = ttl_ms if isinstance(ttl_ms, int) and ttl_ms >= 0 else None
    return KeyMetadata(key, node, escape_bytes(kind), int_or_none(size), left, int_or_none(use))


def fetch_key_metadata(node: Node, keys: Sequence[bytes], usage: AccessMetric) -> list[KeyMetadata]:
    """Fetch the metadata of the given keys in rate-limited batches."""
    found = []
    keys = [key for key in keys if len(key) <= KEY_NAME_BYTES_MAX]
    for start in range(0, len(keys), BATCH_KEYS):
        batch = keys[start : start + BATCH_KEYS]
        replies = node.rate_limited_pipeline(
            [command for key in batch for command in metadata_commands(key, usage)]
        )
        found += [
            parse_key_metadata(key, node, replies[4 * index : 4 * index + 4])
            for index, key in enumerate(batch)
        ]
    return [each for each in found if each is not None]


def scan_step(node: Node, cursor: str, *more: bytes) -> tuple[str, list[bytes]]:
    """Run one rate-limited SCAN step, and return the next cursor and the keys."""
    with suppress(ReplyTooLargeError):
        return _scan(node, cursor, SCAN_COUNT, more)
    # The reply was too large. Retry with COUNT 1, to skip the huge name while losing as few
    # neighboring keys as possible.
    found: list[bytes] = []
    for _ in range(SCAN_COUNT):
        try:
            cursor, keys = _scan(node, cursor, 1, more)
        except ReplyTooLargeError as failure:
            return failure.next_scan_cursor or "0", [*found, OVERLONG_KEY_PLACEHOLDER]
        found += keys
        if cursor == "0":
            break
    return cursor, found


def _scan(node: Node, cursor: str, count: int, more: Sequence[bytes]) -> tuple[str, list[bytes]]:
    command: Command = ("SCAN", cursor, "COUNT", count, *more)
    after, keys = require_list(node, command, node.rate_limited_pipeline([command])[0])
    return escape_bytes(after) if isinstance(after, bytes) else "0", _key_names(
        require_list(node, command, keys)
    )


def fetch_random_keys(node: Node, count: int) -> list[bytes]:
    """Fetch a rate-limited batch of random keys. It is empty if the node rejects RANDOMKEY."""
    try:
        return _key_names(node.rate_limited_pipeline([("RANDOMKEY",)] * count))
    except ReplyTooLargeError:
        return [OVERLONG_KEY_PLACEHOLDER]


def _key_names(replies: Sequence[Reply]) -> list[bytes]:
    names = (key for key in replies if isinstance(key, bytes))
    return [key if len(key) <= KEY_NAME_BYTES_MAX else OVERLONG_KEY_PLACEHOLDER for key in names]


def largest_keys_json(keys: Sequence[KeyMetadata]) -> list[Json]:
    ordered = sorted(keys, key=lambda each: (-(each.memory_bytes or 0), each.key))
    return [each.as_json() for each in ordered[:LISTED_KEYS_MAX]]


def search_keys(
    nodes: NodePool, pattern: str, cursors: Mapping[str, str] | None
) -> dict[str, Json]:
    """Search a limited number of keys. Pass the returned `cursors` to continue the search."""
    nodes.refresh()
    starts = cursors or {str(node.display_number): "0" for node in nodes.primaries}
    asked = [node for node in nodes.members if str(node.display_number) in starts]
    deadline_s = time.monotonic() + _SEARCH_TIME_LIMIT_S

    def search_node(node: Node) -> tuple[str, int, list[KeyMetadata]]:
        cursor = starts[str(node.display_number)]
        scanned = 0
        keys = list[bytes]()
        while (
            scanned * len(asked) < KEYS_EXAMINED_PER_REQUEST
            and len(keys) * len(asked) < LISTED_KEYS_MAX
        ):
            cursor, more = scan_step(node, cursor, b"MATCH", pattern_to_glob(pattern))
            keys += more
            scanned += SCAN_COUNT
            if cursor == "0" or time.monotonic() > deadline_s:
                break
        if OVERLONG_KEY_PLACEHOLDER in keys and OVERLONG_KEYS_NOTE not in notes:
            notes.append(OVERLONG_KEYS_NOTE)
        return (
            cursor,
            scanned,
            fetch_key_metadata(node, list(dict.fromkeys(keys)), _IDLE_TIME_METRIC),
        )

    notes: list[str] = []
    results = dict(run_on_each_node(asked, search_node, notes))
    next_cursors = {str(node.display_number): starts[str(node.display_number)] for node in asked}
    for node, (cursor, _, _) in results.items():
        next_cursors[str(node.display_number)] = cursor
        if cursor == "0":
            del next_cursors[str(node.display_number)]
    return {
        "pattern": pattern,
        "keys": [each.as_json() for _, _, found in results.values() for each in found],
        "looked_at": sum(scanned for _, scanned, _ in results.values()),
        "cursors": next_cursors or None,
        "notes": notes,
    }
