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

from ...node.client.nodes import fields_of
from ..admin.load_samples import Sample
from ..admin.screen import Json
from .keys import (
    BATCH_KEYS,
    BUDGET_KEYS,
    OVERLONG,
    OVERLONG_NOTE,
    SCAN_KEYS,
    Measured,
    Usage,
    draw,
    largest_first,
    measure,
    scan_step,
    usage_under,
)
from .names import matching, parts_of, patterns_of, shown
from .nodes import Node, Nodes, from_each, word_of

_SAMPLE_MAX: Final = 10 * BUDGET_KEYS
_DRAWN_AT_ONCE: Final = 2 * BATCH_KEYS
_PATTERNS_MAX: Final = 30
#: A key that uses more than this share of its node's memory isn't extrapolated.
_OUTLIER_SHARE: Final = 0.01
#: A pattern is attributed to a single node if more than this share of its memory is there.
_ONE_NODE_SHARE: Final = 0.9
#: Thresholds for reporting memory as "not in the sample". Servers count some overhead as data, so a
#: smaller gap doesn't indicate missed keys.
_GAP_SHARE: Final = 0.15
_GAP_BYTES: Final = 4_000_000
#: Upper bounds of the histogram buckets. A final bucket holds all larger values.
_LIFETIMES_MS: Final = (3_600_000, 86_400_000, 2**63)
_USES: Final = {"reads": (0, 1, 14), "frequency": (5, 10, 50), "idle_s": (60, 3600, 86_399)}

#: A sampled key, and the number of keys that it represents.
Weighted = tuple[Measured, float]


@define
class _Part:
    """The sample taken from one node."""

    usage: Usage
    key_count: int
    #: The size of the node's data set, or 0 if it is unknown or includes other databases.
    dataset_bytes: int
    seen: dict[bytes, Measured] = field(factory=dict)
    #: Keys that were requested by name rather than sampled. None marks a key that doesn't exist.
    named: dict[bytes, Measured | None] = field(factory=dict)
    drawn: int = 0
    scanned: int = 0
    cursor: str = "0"
    is_complete: bool = False
    may_draw: bool = True
    has_overlong: bool = False

    def wants_more(self, share: float) -> bool:
        """Return whether the sample still covers less than the given share of the keys."""
        quota = max(SCAN_KEYS, share * self.key_count)
        if self.may_draw and share < 1:
            return not self.is_complete and self.drawn < quota
        # Allow extra steps, because scanning a sparse hash table takes more steps than its key
        # count suggests.
        return not self.is_complete and self.scanned < (quota if share < 1 else quota + BUDGET_KEYS)

    def grow(self, node: Node, share: float) -> None:
        """Add one more batch of keys to the sample."""
        if self.may_draw and share < 1:
            keys = draw(node, _DRAWN_AT_ONCE)
            self.may_draw = bool(keys)
            self.drawn += _DRAWN_AT_ONCE
            is_last = False
        else:
            self.cursor, keys = scan_step(node, self.cursor)
            self.scanned += SCAN_KEYS
            is_last = self.cursor == "0"
        self.has_overlong |= OVERLONG in keys
        new = [key for key in dict.fromkeys(keys) if key not in self.seen]
        self.seen.update((each.key, each) for each in measure(node, new, self.usage))
        self.is_complete = is_last

    def weighted(self) -> list[Weighted]:
        if self.is_complete:
            return [(each, 1) for each in self.seen.values()]
        mean = sum(each.size or 0 for each in self.seen.values()) / max(1, len(self.seen))
        large = _OUTLIER_SHARE * (self.dataset_bytes or mean * self.key_count)
        known = [*self.seen.values(), *filter(None, self.named.values())]
        alone = {each.key: each for each in known if (each.size or 0) > large}
        usual = [each for key, each in self.seen.items() if key not in alone]
        weight = max(1, (self.key_count - len(alone)) / max(1, len(usual)))
        return [(each, 1) for each in alone.values()] + [(each, weight) for each in usual]


def _begin(node: Node) -> _Part:
    key_count = node.number("DBSIZE")
    texts = node.replies([("INFO", "memory"), ("INFO", "keyspace")])
    info = Sample(0, fields_of("\n".join(word_of(each) for each in texts if type(each) is bytes)))
    has_others = any(database != node.database for database in info.keys_by_database)
    dataset_bytes = 0 if has_others else info.number("used_memory_dataset")
    return _Part(usage_under(info.info.get("maxmemory_policy", "")), key_count, dataset_bytes)


class MemorySample:
    """A sample of the keys on all primaries. It never grows in the background."""

    def __init__(self, nodes: Nodes) -> None:
        self._nodes = nodes
        self._lock = threading.Lock()
        self._parts: dict[Node, _Part] = {}
        self._target = BUDGET_KEYS
        self._began_s = time.monotonic()
        self._groups: dict[str, list[Weighted]] = {}
        self.usage = usage_under("")

    def restart(self) -> None:
        with self._lock:
            self._parts, self._target, self._began_s = {}, BUDGET_KEYS, time.monotonic()

    def extend(self) -> None:
        """Raise the target sample size by BUDGET_KEYS, up to the maximum."""
        self._target = min(self._target + BUDGET_KEYS, _SAMPLE_MAX)

    def overview(self, seconds: float, named: Iterable[bytes] = ()) -> dict[str, Json]:
        """Continue sampling for about `seconds`, and return the current estimate.

        The keys in `named` are measured as well.
        """
        self._nodes.refresh()
        notes: list[str] = []
        with self._lock:
            deadline_s = time.monotonic() + seconds
            known = self._parts
            primaries = self._nodes.primaries
            self._parts = dict(from_each(primaries, lambda it: known.get(it) or _begin(it), notes))
            key_count = sum(part.key_count for part in self._parts.values())
            # Scanning all keys is cheaper than drawing more than half of them at random.
            share = self._target / key_count if key_count > 1.5 * self._target else 1
            wanted = list(named)

            def grow(node: Node) -> _Part:
                part = self._parts[node]
                own = [key for key in wanted if self._nodes.owner_of(key) is node]
                own = [key for key in own if key not in part.named]
                found = {each.key: each for each in measure(node, own, part.usage)}
                part.named.update({key: found.get(key) for key in own})
                while part.wants_more(share):
                    part.grow(node, share)
                    if time.monotonic() > deadline_s:
                        break
                return part

            self._parts = dict(from_each(list(self._parts), grow, notes))
            is_growing = any(part.wants_more(share) for part in self._parts.values())
            return {**self._estimate(notes), "is_growing": is_growing}

    def _estimate(self, notes: list[str]) -> dict[str, Json]:
        parts = list(self._parts.values())
        self.usage = parts[0].usage if parts else self.usage
        keys = [pair for part in parts for pair in part.weighted()]
        groups = defaultdict[str, list[Weighted]](list)
        patterns = patterns_of([parts_of(each.key) for each, _ in keys])
        for pattern, pair in zip(patterns, keys, strict=True):
            groups[pattern].append(pair)
        self._groups = dict(groups)
        ordered = sorted(groups, key=lambda name: (-_bytes(groups[name]), -len(groups[name]), name))
        gap = sum(
            part.dataset_bytes - _bytes(part.weighted())
            for part in parts
            if part.dataset_bytes and part.seen and not part.is_complete
        )
        found = _bytes(keys)
        unseen = gap if found and gap > max(_GAP_SHARE * found, _GAP_BYTES) else 0
        if keys and not found:
            notes.append("The server refuses MEMORY USAGE, so the map is sized by key count.")
        if any(part.is_complete and len(part.seen) < part.key_count / 2 for part in parts):
            notes.append(
                "Many keys are omitted: they no longer exist, or this user isn't allowed to read "
                "them."
            )
        if any(part.has_overlong for part in parts):
            notes.append(OVERLONG_NOTE)
        is_exact = all(part.is_complete for part in parts)
        return {
            "is_estimate": not is_exact,
            "keys": len(keys) if is_exact else sum(part.key_count for part in parts),
            "sampled_keys": len(keys),
            "can_extend": not is_exact and self._target < _SAMPLE_MAX,
            "age_s": round(time.monotonic() - self._began_s),
            "bytes": found + unseen,
            "unseen_bytes": unseen,
            "other_bytes": sum(_bytes(groups[name]) for name in ordered[_PATTERNS_MAX:]),
            "other_patterns": len(ordered[_PATTERNS_MAX:]),
            "usage": self.usage.name,
            "patterns": [
                self._summary(name, groups[name], found + unseen)
                for name in ordered[:_PATTERNS_MAX]
            ],
            "largest": largest_first([each for each, _ in keys]),
            "notes": notes,
        }

    def _summary(self, pattern: str, keys: Sequence[Weighted], total: int) -> dict[str, Json]:
        size = _bytes(keys)
        unused = [pair for pair in keys if pair[0].use is not None]
        unused = [pair for pair in unused if pair[0].use in self.usage.unused]
        by_node = Counter[Node]()
        for pair in keys:
            by_node[pair[0].node] += _bytes([pair])
        node, most = by_node.most_common(1)[0]
        is_alone = len(keys) == 1 and keys[0][1] == 1
        # Require enough samples, since a few keys could be on the same node by chance.
        is_skewed = most > _ONE_NODE_SHARE * size and (is_alone or len(keys) >= 10)
        ttls_ms = [each.left_ms for each, _ in keys if each.left_ms is not None]
        return {
            "pattern": pattern,
            "only_key": shown(keys[0][0].key) if is_alone else None,
            "keys": round(sum(weight for _, weight in keys)),
            "sampled_keys": len(keys),
            "bytes": size,
            "share": round(size / total, 4) if total else None,
            "types": sorted({each.type for each, _ in keys}),
            "node": node.ordinal if is_skewed and len(self._nodes.primaries) > 1 else None,
            "expiring_share": round(len(ttls_ms) / len(keys), 4),
            "longest_lifetime_ms": max(ttls_ms, default=None),
            "unused_bytes": _bytes(unused),
        }

    def weighted(self) -> list[Weighted]:
        """Return the keys on which the most recent estimate is based."""
        return [pair for group in self._groups.values() for pair in group]

    def neighbours(self, key: bytes) -> dict[str, Json]:
        """Return the pattern that matches a key and its sampled keys, or {} if none matches."""
        groups = self._groups
        fitting = [name for name in groups if any(matching(name, [key]))]
        if not fitting:
            return {}
        pattern = max(fitting, key=len)
        return {"pattern": pattern, "keys": largest_first([each for each, _ in groups[pattern]])}

    def details(self, pattern: str) -> dict[str, Json]:
        """Return a pattern's sampled keys, and histograms of their sizes, TTLs, usage and nodes."""
        keys = self._groups.get(pattern)
        if keys is None:
            every = {pair[0].key: pair for pair in self.weighted()}
            keys = [every[key] for key in matching(pattern, every)]
        sizes = sorted(each.size or 0 for each, _ in keys)
        typical = sizes[len(sizes) // 2] if sizes else 0
        step = max(2, round(typical, 0 - int(math.log10(max(1, typical)))))
        bounds = (step // 2, step, step * 2)
        uses = _USES[self.usage.name]
        owners = [node.ordinal for node in self._nodes.primaries]
        return {
            "pattern": pattern,
            "keys": largest_first([each for each, _ in keys]),
            "typical_bytes": typical,
            "size_bounds": bounds,
            "sizes": _shares(keys, bounds, lambda each: each.size),
            "lifetimes": _shares(
                keys, _LIFETIMES_MS, lambda it: math.inf if it.left_ms is None else it.left_ms
            ),
            "uses": _shares(keys, uses, lambda each: each.use),
            "nodes": list(
                zip(owners, _shares(keys, owners, lambda it: it.node.ordinal), strict=False)
            ),
        }


def _bytes(keys: Iterable[Weighted]) -> int:
    return round(sum((each.size or 0) * weight for each, weight in keys))


def _shares(
    keys: Sequence[Weighted], bounds: Sequence[int], value_of: Callable[[Measured], float | None]
) -> list[float]:
    """Return the share of keys in each histogram bucket, plus a final overflow bucket."""
    sums = [0.0] * (len(bounds) + 1)
    for each, weight in keys:
        if (value := value_of(each)) is not None:
            sums[bisect_left(bounds, value)] += weight
    return [round(each / (sum(sums) or 1), 4) for each in sums]
