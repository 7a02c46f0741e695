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
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from attrs import define, field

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
_RANDOM_KEYS_PER_BATCH: Final = 2 * BATCH_KEYS
_PATTERNS_SHOWN_MAX: Final = 30
#: A key that uses more than this share of its node's memory isn't extrapolated.
_OUTLIER_KEY_MEMORY_SHARE: Final = 0.01
#: A pattern is attributed to a single node if more than this share of its memory is there.
_SINGLE_NODE_PATTERN_SHARE: Final = 0.9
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

#: A sampled key, and the number of keys that it represents.
WeightedKey = tuple[KeyMetadata, float]


@define
class _NodeSample:
    """The sample taken from one node."""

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
    covers_all_keys: bool = False
    can_use_randomkey: bool = True
    has_overlong_keys: bool = False

    def needs_more_keys(self, share: float) -> bool:
        """Return whether the sample still covers less than the given share of the keys."""
        quota = max(SCAN_COUNT, share * self.node_key_count)
        if self.can_use_randomkey and share < 1:
            return not self.covers_all_keys and self.random_draw_count < quota
        # Allow extra steps, because scanning a sparse hash table takes more steps than its key
        # count suggests.
        return not self.covers_all_keys and self.scanned_count < (
            quota if share < 1 else quota + KEYS_EXAMINED_PER_REQUEST
        )

    def sample_batch(self, node: Node, share: float) -> None:
        """Add one more batch of keys to the sample."""
        if self.can_use_randomkey and share < 1:
            keys = fetch_random_keys(node, _RANDOM_KEYS_PER_BATCH)
            self.can_use_randomkey = bool(keys)
            self.random_draw_count += _RANDOM_KEYS_PER_BATCH
            is_last = False
        else:
            self.cursor, keys = scan_step(node, self.cursor)
            self.scanned_count += SCAN_COUNT
            is_last = self.cursor == "0"
        self.has_overlong_keys |= OVERLONG_KEY_PLACEHOLDER in keys
        new = [key for key in dict.fromkeys(keys) if key not in self.sampled_keys]
        self.sampled_keys.update(
            (each.key, each) for each in fetch_key_metadata(node, new, self.access_metric)
        )
        self.covers_all_keys = is_last

    def weighted_keys(self) -> list[WeightedKey]:
        if self.covers_all_keys:
            return [(each, 1) for each in self.sampled_keys.values()]
        mean = sum(each.memory_bytes or 0 for each in self.sampled_keys.values()) / max(
            1, len(self.sampled_keys)
        )
        large = _OUTLIER_KEY_MEMORY_SHARE * (self.dataset_bytes or mean * self.node_key_count)
        known = [*self.sampled_keys.values(), *filter(None, self.keys_requested_by_name.values())]
        outliers = {each.key: each for each in known if (each.memory_bytes or 0) > large}
        usual = [each for key, each in self.sampled_keys.items() if key not in outliers]
        weight = max(1, (self.node_key_count - len(outliers)) / max(1, len(usual)))
        return [(each, 1) for each in outliers.values()] + [(each, weight) for each in usual]


def _start_node_sample(node: Node) -> _NodeSample:
    key_count = node.call_for_int("DBSIZE")
    texts = node.call_pipeline([("INFO", "memory"), ("INFO", "keyspace")])
    info = NodeInfoSample(
        0, parse_info_fields("\n".join(as_text(each) for each in texts if type(each) is bytes))
    )
    has_others = any(database != node.database for database in info.keys_by_database)
    dataset_bytes = 0 if has_others else info.info_int("used_memory_dataset")
    return _NodeSample(
        access_metric_for_policy(info.info.get("maxmemory_policy", "")), key_count, dataset_bytes
    )


class MemorySample:
    """A sample of the keys on all primaries. It never grows in the background."""

    def __init__(self, nodes: NodePool) -> None:
        self._nodes = nodes
        self._lock = threading.Lock()
        self._node_samples: dict[Node, _NodeSample] = {}
        self._target_key_count = KEYS_EXAMINED_PER_REQUEST
        self._started_s = time.monotonic()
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
            known = self._node_samples
            primaries = self._nodes.primaries
            self._node_samples = dict(
                run_on_each_node(
                    primaries, lambda it: known.get(it) or _start_node_sample(it), notes
                )
            )
            key_count = sum(part.node_key_count for part in self._node_samples.values())
            # Scanning all keys is cheaper than drawing more than half of them at random.
            share = (
                self._target_key_count / key_count
                if key_count > 1.5 * self._target_key_count
                else 1
            )
            requested = list(named)

            def grow(node: Node) -> _NodeSample:
                part = self._node_samples[node]
                own = [key for key in requested if self._nodes.owner_of(key) is node]
                own = [key for key in own if key not in part.keys_requested_by_name]
                found = {
                    each.key: each for each in fetch_key_metadata(node, own, part.access_metric)
                }
                part.keys_requested_by_name.update({key: found.get(key) for key in own})
                while part.needs_more_keys(share):
                    part.sample_batch(node, share)
                    if time.monotonic() > deadline_s:
                        break
                return part

            self._node_samples = dict(run_on_each_node(list(self._node_samples), grow, notes))
            is_growing = any(part.needs_more_keys(share) for part in self._node_samples.values())
            return {**self._compute_estimate(notes), "is_growing": is_growing}

    def _compute_estimate(self, notes: list[str]) -> dict[str, Json]:
        parts = list(self._node_samples.values())
        self.access_metric = parts[0].access_metric if parts else self.access_metric
        keys = [pair for part in parts for pair in part.weighted_keys()]
        groups = defaultdict[str, list[WeightedKey]](list)
        patterns = detect_patterns([split_key_segments(each.key) for each, _ in keys])
        for pattern, pair in zip(patterns, keys, strict=True):
            groups[pattern].append(pair)
        self._keys_by_pattern = dict(groups)
        ordered = sorted(
            groups, key=lambda name: (-_weighted_bytes(groups[name]), -len(groups[name]), name)
        )
        gap = sum(
            part.dataset_bytes - _weighted_bytes(part.weighted_keys())
            for part in parts
            if part.dataset_bytes and part.sampled_keys and not part.covers_all_keys
        )
        found = _weighted_bytes(keys)
        unseen = (
            gap
            if found
            and gap > max(_UNEXPLAINED_MEMORY_MIN_SHARE * found, _UNEXPLAINED_MEMORY_MIN_BYTES)
            else 0
        )
        if keys and not found:
            notes.append("The server refuses MEMORY USAGE, so the map is sized by key count.")
        if any(
            part.covers_all_keys and len(part.sampled_keys) < part.node_key_count / 2
            for part in parts
        ):
            notes.append(
                "Many keys are omitted: they no longer exist, or this user isn't allowed to read "
                "them."
            )
        if any(part.has_overlong_keys for part in parts):
            notes.append(OVERLONG_KEYS_NOTE)
        is_exact = all(part.covers_all_keys for part in parts)
        return {
            "is_estimate": not is_exact,
            "keys": len(keys) if is_exact else sum(part.node_key_count for part in parts),
            "sampled_keys": len(keys),
            "can_extend": not is_exact and self._target_key_count < _SAMPLED_KEYS_MAX,
            "age_s": round(time.monotonic() - self._started_s),
            "bytes": found + unseen,
            "unseen_bytes": unseen,
            "other_bytes": sum(
                _weighted_bytes(groups[name]) for name in ordered[_PATTERNS_SHOWN_MAX:]
            ),
            "other_patterns": len(ordered[_PATTERNS_SHOWN_MAX:]),
            "usage": self.access_metric.name,
            "patterns": [
                self._pattern_summary(name, groups[name], found + unseen)
                for name in ordered[:_PATTERNS_SHOWN_MAX]
            ],
            "largest": largest_keys_json([each for each, _ in keys]),
            "notes": notes,
        }

    def _pattern_summary(
        self, pattern: str, keys: Sequence[WeightedKey], total: int
    ) -> dict[str, Json]:
        size = _weighted_bytes(keys)
        unused = [pair for pair in keys if pair[0].access_metric_value is not None]
        unused = [
            pair
            for pair in unused
            if pair[0].access_metric_value in self.access_metric.range_counted_as_unused
        ]
        by_node = Counter[Node]()
        for pair in keys:
            by_node[pair[0].node] += _weighted_bytes([pair])
        node, most = by_node.most_common(1)[0]
        is_alone = len(keys) == 1 and keys[0][1] == 1
        # Require enough samples, since a few keys could be on the same node by chance.
        is_skewed = most > _SINGLE_NODE_PATTERN_SHARE * size and (is_alone or len(keys) >= 10)
        ttls_ms = [each.ttl_ms for each, _ in keys if each.ttl_ms is not None]
        return {
            "pattern": pattern,
            "only_key": escape_bytes(keys[0][0].key) if is_alone else None,
            "keys": round(sum(weight for _, weight in keys)),
            "sampled_keys": len(keys),
            "bytes": size,
            "share": round(size / total, 4) if total else None,
            "types": sorted({each.type for each, _ in keys}),
            "node": node.display_number if is_skewed and len(self._nodes.primaries) > 1 else None,
            "expiring_share": round(len(ttls_ms) / len(keys), 4),
            "longest_lifetime_ms": max(ttls_ms, default=None),
            "unused_bytes": _weighted_bytes(unused),
        }

    def weighted_keys(self) -> list[WeightedKey]:
        """Return the keys on which the most recent estimate is based."""
        return [pair for group in self._keys_by_pattern.values() for pair in group]

    def keys_with_same_pattern(self, key: bytes) -> dict[str, Json]:
        """Return the pattern that matches a key and its sampled keys, or {} if none matches."""
        groups = self._keys_by_pattern
        fitting = [name for name in groups if any(matching_keys(name, [key]))]
        if not fitting:
            return {}
        pattern = max(fitting, key=len)
        return {
            "pattern": pattern,
            "keys": largest_keys_json([each for each, _ in groups[pattern]]),
        }

    def pattern_details(self, pattern: str) -> dict[str, Json]:
        """Return a pattern's sampled keys, and histograms of their sizes, TTLs, usage and nodes."""
        keys = self._keys_by_pattern.get(pattern)
        if keys is None:
            every = {pair[0].key: pair for pair in self.weighted_keys()}
            keys = [every[key] for key in matching_keys(pattern, every)]
        sizes = sorted(each.memory_bytes or 0 for each, _ in keys)
        typical = sizes[len(sizes) // 2] if sizes else 0
        step = max(2, round(typical, 0 - int(math.log10(max(1, typical)))))
        bounds = (step // 2, step, step * 2)
        uses = _BUCKET_BOUNDS_BY_ACCESS_METRIC[self.access_metric.name]
        owners = [node.display_number for node in self._nodes.primaries]
        return {
            "pattern": pattern,
            "keys": largest_keys_json([each for each, _ in keys]),
            "typical_bytes": typical,
            "size_bounds": bounds,
            "sizes": _histogram_shares(keys, bounds, lambda each: each.memory_bytes),
            "ttls": _histogram_shares(
                keys, _TTL_BUCKETS_MS, lambda it: math.inf if it.ttl_ms is None else it.ttl_ms
            ),
            "uses": _histogram_shares(keys, uses, lambda each: each.access_metric_value),
            "nodes": list(
                zip(
                    owners,
                    _histogram_shares(keys, owners, lambda it: it.node.display_number),
                    strict=False,
                )
            ),
        }


def _weighted_bytes(keys: Iterable[WeightedKey]) -> int:
    return round(sum((each.memory_bytes or 0) * weight for each, weight in keys))


def _histogram_shares(
    keys: Sequence[WeightedKey],
    bounds: Sequence[int],
    value_of: Callable[[KeyMetadata], float | None],
) -> list[float]:
    """Return the share of keys in each histogram bucket, plus a final overflow bucket."""
    sums = [0.0] * (len(bounds) + 1)
    for each, weight in keys:
        if (value := value_of(each)) is not None:
            sums[bisect_left(bounds, value)] += weight
    return [round(each / (sum(sums) or 1), 4) for each in sums]
