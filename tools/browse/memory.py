"""Estimate memory usage per key pattern from a sample of the keys.

Each node's sample is extrapolated using that node's own key count. Nodes with few keys are read
completely with SCAN. Larger nodes are sampled with RANDOMKEY, because SCAN proceeds slot by slot,
so a partial scan would either miss the keys that share a hash tag or see nothing else. Very large
keys, including those found via the hot keys or the slow log, are counted once and aren't
extrapolated.
"""

import math
import threading
import time
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final

from attrs import define, field, frozen

from ...node.cluster_client.nodes import parse_info_fields
from ..admin.load_samples import NodeInfoSample
from ..admin.screen import Json
from .keys import (
    BATCH_KEYS,
    KEYS_EXAMINED_PER_REQUEST,
    OVERLONG_KEY_PLACEHOLDER,
    OVERLONG_KEYS_NOTE,
    SCAN_COUNT,
    AccessMetric,
    KeyMetadata,
    access_metric_for_policy,
    fetch_key_metadata,
    fetch_random_keys,
    largest_keys_json,
    scan_step,
)
from .names import detect_patterns, escape_bytes, matching_keys, split_key_segments
from .nodes import Node, NodePool, as_text, run_on_each_node

_SAMPLED_KEYS_MAX: Final = 10 * KEYS_EXAMINED_PER_REQUEST
#: Up to this multiple of the target sample size, scanning all keys is cheaper than random draws.
_FULL_SCAN_FACTOR: Final = 1.5
_RANDOM_KEYS_PER_BATCH: Final = 2 * BATCH_KEYS
_PATTERNS_SHOWN_MAX: Final = 30
#: A key that uses more than this share of its node's memory isn't extrapolated.
_OUTLIER_KEY_MEMORY_SHARE: Final = 0.01
#: A pattern is attributed to a single node if more than this share of its memory is there.
_SINGLE_NODE_PATTERN_SHARE: Final = 0.9
#: Fewer sampled keys of a pattern could be on the same node by chance.
_SINGLE_NODE_PATTERN_KEYS_MIN: Final = 10
#: Thresholds for reporting memory as "not in the sample". Servers count some overhead as data, so a
#: smaller gap doesn't indicate missed keys.
_UNEXPLAINED_MEMORY_MIN_SHARE: Final = 0.15
_UNEXPLAINED_MEMORY_MIN_BYTES: Final = 4_000_000
#: Upper bounds of the histogram buckets. A final bucket holds all larger values.
_TTL_BUCKETS_MS: Final = (3_600_000, 86_400_000, 2**63)
_BUCKET_BOUNDS_BY_ACCESS_METRIC: Final = {
    "reads": (0, 1, 14),
    "frequency": (5, 10, 50),
    "idle_s": (60, 3600, 86_399),
}


@frozen
class WeightedKey:
    """A sampled key, and the number of keys that it represents."""

    metadata: KeyMetadata
    weight: float

    @property
    def represented_bytes(self) -> float:
        return (self.metadata.memory_bytes or 0) * self.weight


@frozen
class _Goal:
    """How much of each node should be sampled."""

    #: The target number of keys in the sample, and the number of keys on all primaries.
    target_key_count: int
    total_key_count: int

    @property
    def is_full_scan(self) -> bool:
        return self.total_key_count <= _FULL_SCAN_FACTOR * self.target_key_count

    def quota(self, node_key_count: int) -> float:
        """Return how many keys to draw or scan on a node."""
        if self.is_full_scan:
            # Allow extra steps, because scanning a sparse hash table takes more steps than its key
            # count suggests.
            return max(SCAN_COUNT, node_key_count) + KEYS_EXAMINED_PER_REQUEST
        share = self.target_key_count / self.total_key_count
        return max(SCAN_COUNT, share * node_key_count)


@define
class _NodeSample:
    """The sample taken from one node."""

    node: Node
    access_metric: AccessMetric
    node_key_count: int
    #: The size of the node's data set, or 0 if it is unknown or includes other databases.
    dataset_bytes: int
    sampled_keys: dict[bytes, KeyMetadata] = field(factory=dict)
    #: Keys that were requested by name rather than sampled. None marks a key that doesn't exist.
    keys_requested_by_name: dict[bytes, KeyMetadata | None] = field(factory=dict)
    random_draw_count: int = 0
    scanned_count: int = 0
    cursor: str = "0"
    #: Whether a scan has reached the end, so that nothing needs to be extrapolated.
    covers_all_keys: bool = False
    can_use_randomkey: bool = True
    has_overlong_keys: bool = False

    def _draws_at_random(self, goal: _Goal) -> bool:
        return self.can_use_randomkey and not goal.is_full_scan

    def needs_more_keys(self, goal: _Goal) -> bool:
        examined = self.random_draw_count if self._draws_at_random(goal) else self.scanned_count
        return not self.covers_all_keys and examined < goal.quota(self.node_key_count)

    def grow(self, goal: _Goal, deadline_s: float) -> None:
        """Sample until the goal is reached or the deadline has passed, but at least one batch."""
        while self.needs_more_keys(goal):
            if self._draws_at_random(goal):
                self._draw_batch()
            else:
                self._scan_batch()
            if time.monotonic() > deadline_s:
                return

    def _draw_batch(self) -> None:
        keys = fetch_random_keys(self.node, _RANDOM_KEYS_PER_BATCH)
        self.can_use_randomkey = bool(keys)
        self.random_draw_count += _RANDOM_KEYS_PER_BATCH
        self._add_keys(keys)

    def _scan_batch(self) -> None:
        self.cursor, keys = scan_step(self.node, self.cursor)
        self.scanned_count += SCAN_COUNT
        self._add_keys(keys)
        self.covers_all_keys = self.cursor == "0"

    def _add_keys(self, keys: Sequence[bytes]) -> None:
        self.has_overlong_keys |= OVERLONG_KEY_PLACEHOLDER in keys
        new = [key for key in dict.fromkeys(keys) if key not in self.sampled_keys]
        self.sampled_keys |= self._fetch_metadata(new)

    def add_keys_by_name(self, keys: Sequence[bytes]) -> None:
        new = [key for key in keys if key not in self.keys_requested_by_name]
        found = self._fetch_metadata(new)
        self.keys_requested_by_name |= {key: found.get(key) for key in new}

    def _fetch_metadata(self, keys: Sequence[bytes]) -> dict[bytes, KeyMetadata]:
        return {each.key: each for each in fetch_key_metadata(self.node, keys, self.access_metric)}

    def weighted_keys(self) -> list[WeightedKey]:
        """Return the sample, with weights that extrapolate it to all of the node's keys."""
        if self.covers_all_keys:
            return [WeightedKey(each, 1) for each in self.sampled_keys.values()]
        outliers = self._find_outliers()
        usual = [each for key, each in self.sampled_keys.items() if key not in outliers]
        weight = max(1, (self.node_key_count - len(outliers)) / max(1, len(usual)))
        return [
            *(WeightedKey(each, 1) for each in outliers.values()),
            *(WeightedKey(each, weight) for each in usual),
        ]

    def _find_outliers(self) -> dict[bytes, KeyMetadata]:
        sampled = self.sampled_keys.values()
        mean_bytes = sum(each.memory_bytes or 0 for each in sampled) / max(1, len(sampled))
        node_bytes = self.dataset_bytes or mean_bytes * self.node_key_count
        usual_bytes_max = _OUTLIER_KEY_MEMORY_SHARE * node_bytes
        known = [*sampled, *filter(None, self.keys_requested_by_name.values())]
        return {each.key: each for each in known if (each.memory_bytes or 0) > usual_bytes_max}


def _start_node_sample(node: Node) -> _NodeSample:
    key_count = node.call_for_int("DBSIZE")
    texts = node.call_pipeline([("INFO", "memory"), ("INFO", "keyspace")])
    info = NodeInfoSample(
        0, parse_info_fields("\n".join(as_text(each) for each in texts if type(each) is bytes))
    )
    has_others = any(database != node.database for database in info.keys_by_database)
    dataset_bytes = 0 if has_others else info.info_int("used_memory_dataset")
    access_metric = access_metric_for_policy(info.info.get("maxmemory_policy", ""))
    return _NodeSample(node, access_metric, key_count, dataset_bytes)


class MemorySample:
    """A sample of the keys on all primaries. It never grows in the background."""

    def __init__(self, nodes: NodePool) -> None:
        self._nodes = nodes
        self._lock = threading.Lock()
        self._node_samples: dict[Node, _NodeSample] = {}
        self._target_key_count = KEYS_EXAMINED_PER_REQUEST
        self._started_s = time.monotonic()
        #: The keys on which the most recent overview is based. This is replaced, never modified,
        #: so it can be read without the lock.
        self._keys_by_pattern: dict[str, list[WeightedKey]] = {}
        self.access_metric = access_metric_for_policy("")

    def restart(self) -> None:
        with self._lock:
            self._node_samples = {}
            self._target_key_count = KEYS_EXAMINED_PER_REQUEST
            self._started_s = time.monotonic()

    def increase_target_key_count(self) -> None:
        """Raise the target sample size by KEYS_EXAMINED_PER_REQUEST, up to the maximum."""
        self._target_key_count = min(
            self._target_key_count + KEYS_EXAMINED_PER_REQUEST, _SAMPLED_KEYS_MAX
        )

    def overview(self, seconds: float, named: Iterable[bytes] = ()) -> dict[str, Json]:
        """Continue sampling for about `seconds`, and return the current estimate.

        The keys in `named` are measured as well.
        """
        self._nodes.refresh()
        notes: list[str] = []
        with self._lock:
            deadline_s = time.monotonic() + seconds
            self._start_missing_samples(notes)
            total_key_count = sum(part.node_key_count for part in self._node_samples.values())
            goal = _Goal(self._target_key_count, total_key_count)
            self._grow_samples(goal, list(named), deadline_s, notes)
            parts = list(self._node_samples.values())
            is_growing = any(part.needs_more_keys(goal) for part in parts)
            return {**self._update_estimate(parts, notes), "is_growing": is_growing}

    def _start_missing_samples(self, notes: list[str]) -> None:
        """Keep one sample for each current primary. A primary that fails has none."""

        def get_or_start(node: Node) -> _NodeSample:
            return self._node_samples.get(node) or _start_node_sample(node)

        self._node_samples = dict(run_on_each_node(self._nodes.primaries, get_or_start, notes))

    def _grow_samples(
        self, goal: _Goal, named: Sequence[bytes], deadline_s: float, notes: list[str]
    ) -> None:
        """Grow the samples concurrently, and discard those whose nodes fail."""

        def grow(node: Node) -> _NodeSample:
            part = self._node_samples[node]
            part.add_keys_by_name([key for key in named if self._nodes.owner_of(key) is node])
            part.grow(goal, deadline_s)
            return part

        self._node_samples = dict(run_on_each_node(list(self._node_samples), grow, notes))

    def _update_estimate(
        self, parts: Sequence[_NodeSample], notes: Sequence[str]
    ) -> dict[str, Json]:
        """Update `access_metric` and `_keys_by_pattern`, and return the overview."""
        if parts:
            self.access_metric = parts[0].access_metric
        keys = [key for part in parts for key in part.weighted_keys()]
        groups = _group_by_pattern(keys)
        self._keys_by_pattern = groups
        largest_first = sorted(
            groups, key=lambda name: (-_weighted_bytes(groups[name]), -len(groups[name]), name)
        )
        shown_patterns = largest_first[:_PATTERNS_SHOWN_MAX]
        other_patterns = largest_first[_PATTERNS_SHOWN_MAX:]
        seen_bytes = _weighted_bytes(keys)
        unseen_bytes = _unseen_bytes(parts, seen_bytes)
        total_bytes = seen_bytes + unseen_bytes
        is_exact = all(part.covers_all_keys for part in parts)
        return {
            "is_estimate": not is_exact,
            "keys": len(keys) if is_exact else sum(part.node_key_count for part in parts),
            "sampled_keys": len(keys),
            "can_extend": not is_exact and self._target_key_count < _SAMPLED_KEYS_MAX,
            "age_s": round(time.monotonic() - self._started_s),
            "bytes": total_bytes,
            "unseen_bytes": unseen_bytes,
            "other_bytes": sum(_weighted_bytes(groups[name]) for name in other_patterns),
            "other_patterns": len(other_patterns),
            "usage": self.access_metric.name,
            "patterns": [
                self._pattern_summary(name, groups[name], total_bytes) for name in shown_patterns
            ],
            "largest": _largest_keys_json(keys),
            "notes": [*notes, *_describe_omissions(parts, keys)],
        }

    def _pattern_summary(
        self, pattern: str, keys: Sequence[WeightedKey], total_bytes: int
    ) -> dict[str, Json]:
        size_bytes = _weighted_bytes(keys)
        main_node = _main_node_of(keys) if len(self._nodes.primaries) > 1 else None
        ttls_ms = [key.metadata.ttl_ms for key in keys if key.metadata.ttl_ms is not None]
        unused = [key for key in keys if _is_unused(key.metadata, self.access_metric)]
        return {
            "pattern": pattern,
            "only_key": escape_bytes(keys[0].metadata.key) if _is_single_key(keys) else None,
            "keys": round(sum(key.weight for key in keys)),
            "sampled_keys": len(keys),
            "bytes": size_bytes,
            "share": round(size_bytes / total_bytes, 4) if total_bytes else None,
            "types": sorted({key.metadata.type for key in keys}),
            "node": None if main_node is None else main_node.display_number,
            "expiring_share": round(len(ttls_ms) / len(keys), 4),
            "longest_lifetime_ms": max(ttls_ms, default=None),
            "unused_bytes": _weighted_bytes(unused),
        }

    def weighted_keys(self) -> list[WeightedKey]:
        """Return the keys on which the most recent estimate is based."""
        return [key for group in self._keys_by_pattern.values() for key in group]

    def keys_with_same_pattern(self, key: bytes) -> dict[str, Json]:
        """Return the pattern that matches a key and its sampled keys, or {} if none matches."""
        groups = self._keys_by_pattern
        fitting = [name for name in groups if any(matching_keys(name, [key]))]
        if not fitting:
            return {}
        pattern = max(fitting, key=len)
        return {"pattern": pattern, "keys": _largest_keys_json(groups[pattern])}

    def pattern_details(self, pattern: str) -> dict[str, Json]:
        """Return a pattern's sampled keys, and histograms of their sizes, TTLs, usage and nodes."""
        keys = self._keys_by_pattern.get(pattern)
        if keys is None:
            key_by_name = {key.metadata.key: key for key in self.weighted_keys()}
            keys = [key_by_name[name] for name in matching_keys(pattern, key_by_name)]
        sizes = sorted(key.metadata.memory_bytes or 0 for key in keys)
        typical_bytes = sizes[len(sizes) // 2] if sizes else 0
        middle_bound = max(2, _round_to_one_digit(typical_bytes))
        size_bounds = (middle_bound // 2, middle_bound, middle_bound * 2)
        use_bounds = _BUCKET_BOUNDS_BY_ACCESS_METRIC[self.access_metric.name]
        node_numbers = [node.display_number for node in self._nodes.primaries]
        node_shares = _histogram_shares(keys, node_numbers, lambda each: each.node.display_number)
        return {
            "pattern": pattern,
            "keys": _largest_keys_json(keys),
            "typical_bytes": typical_bytes,
            "size_bounds": size_bounds,
            "sizes": _histogram_shares(keys, size_bounds, lambda each: each.memory_bytes),
            "ttls": _histogram_shares(
                keys, _TTL_BUCKETS_MS, lambda it: math.inf if it.ttl_ms is None else it.ttl_ms
            ),
            "uses": _histogram_shares(keys, use_bounds, lambda each: each.access_metric_value),
            "nodes": list(zip(node_numbers, node_shares, strict=False)),
        }


def _weighted_bytes(keys: Iterable[WeightedKey]) -> int:
    """Return the estimated memory usage of all the keys that a sample represents."""
    return round(sum(key.represented_bytes for key in keys))


def _group_by_pattern(keys: Sequence[WeightedKey]) -> dict[str, list[WeightedKey]]:
    groups: dict[str, list[WeightedKey]] = {}
    patterns = detect_patterns([split_key_segments(key.metadata.key) for key in keys])
    for pattern, key in zip(patterns, keys, strict=True):
        groups.setdefault(pattern, []).append(key)
    return groups


def _unseen_bytes(parts: Sequence[_NodeSample], seen_bytes: int) -> int:
    """Return the memory that the samples don't explain, or 0 if that is insignificant."""
    gap_bytes = sum(
        part.dataset_bytes - _weighted_bytes(part.weighted_keys())
        for part in parts
        if part.dataset_bytes and part.sampled_keys and not part.covers_all_keys
    )
    threshold_bytes = max(_UNEXPLAINED_MEMORY_MIN_SHARE * seen_bytes, _UNEXPLAINED_MEMORY_MIN_BYTES)
    return gap_bytes if seen_bytes and gap_bytes > threshold_bytes else 0


def _describe_omissions(parts: Sequence[_NodeSample], keys: Sequence[WeightedKey]) -> Iterator[str]:
    if keys and not _weighted_bytes(keys):
        yield "The server refuses MEMORY USAGE, so the map is sized by key count."
    fully_scanned = [part for part in parts if part.covers_all_keys]
    if any(len(part.sampled_keys) < part.node_key_count / 2 for part in fully_scanned):
        yield (
            "Many keys are omitted: they no longer exist, or this user isn't allowed to read them."
        )
    if any(part.has_overlong_keys for part in parts):
        yield OVERLONG_KEYS_NOTE


def _is_single_key(keys: Sequence[WeightedKey]) -> bool:
    """Return whether a pattern's sample is one key that represents only itself."""
    return len(keys) == 1 and keys[0].weight == 1


def _is_unused(key: KeyMetadata, metric: AccessMetric) -> bool:
    value = key.access_metric_value
    return value is not None and value in metric.range_counted_as_unused


def _main_node_of(keys: Sequence[WeightedKey]) -> Node | None:
    """Return the node that holds nearly all of a pattern's memory, if there is one."""
    if len(keys) < _SINGLE_NODE_PATTERN_KEYS_MIN and not _is_single_key(keys):
        return None
    bytes_by_node = Counter[Node]()
    for key in keys:
        bytes_by_node[key.metadata.node] += round(key.represented_bytes)
    node, node_bytes = bytes_by_node.most_common(1)[0]
    return node if node_bytes > _SINGLE_NODE_PATTERN_SHARE * _weighted_bytes(keys) else None


def _largest_keys_json(keys: Sequence[WeightedKey]) -> list[Json]:
    return largest_keys_json([key.metadata for key in keys])


def _round_to_one_digit(number: int) -> int:
    """Round a number to one significant digit, such as 1,270 to 1,000."""
    return round(number, -int(math.log10(max(1, number))))


def _histogram_shares(
    keys: Sequence[WeightedKey],
    bounds: Sequence[int],
    value_of: Callable[[KeyMetadata], float | None],
) -> list[float]:
    """Return the share of keys in each histogram bucket, plus a final overflow bucket."""
    sums = [0.0] * (len(bounds) + 1)
    for key in keys:
        if (value := value_of(key.metadata)) is not None:
            sums[bisect_left(bounds, value)] += key.weight
    return [round(each / (sum(sums) or 1), 4) for each in sums]
