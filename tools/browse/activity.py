"""Collect node activity: request rates, hot keys, slow commands and the miss ratio curve.

The browser's own commands are excluded. If a node rejects or doesn't support a command, only that
part of the result is missing, and its `note` field explains why.
"""

import threading
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final

from attrs import frozen

from ...node.client.nodes import fields_of
from ..admin.commands.hotkeys import sampled_keys
from ..admin.diagnosis import maybe_plan
from ..admin.failures import AdminError
from ..admin.load_samples import Sample
from ..admin.scanning import Leaders
from ..admin.screen import Json
from ..common.wire import Reply
from ..observe.miss_ratio import combined, maybe_curve
from .compression import actual_saving
from .names import parts_of, shown
from .nodes import CLIENT_NAME, Node, Nodes, from_each, word_of

_SECTIONS: Final = ("stats", "memory", "keyspace", "commandstats", "hotkeys")
_SHOWN: Final = 5
_SLOW_ENTRIES: Final = 128
_SLOW_PERIOD_S: Final = 5.0
_SLOW_WINDOW_S: Final = 15 * 60
#: Minimum and maximum interval between the two samples used to compute a rate.
_RATE_SPAN_S: Final = (0.5, 30.0)
_SHARE_UNITS: Final = 10_000
#: Housekeeping commands from nodes and monitoring tools, in addition to those `Sample` excludes.
_CHATTER: Final = frozenset({"ping", "client", "readwrite", "auth", "select", "hello"})
#: Commands that nodes send to each other or that set up a connection, rather than an application's
#: requests. So are the commands that start with an underscore, such as `_FT.READ`.
_INTERNAL: Final = frozenset({"REPLCONF", "PSYNC", "SYNC", "READWRITE", "READONLY", "ASKING"})


@frozen
class _Look:
    """The statistics of a primary at one point in time."""

    sample: Sample
    text: str
    #: The number of calls per command, excluding our own.
    calls: Counter[str]


@frozen
class _Slow:
    """A slow log entry."""

    at_s: int
    microseconds: int
    command: str
    key: bytes | None


class Activity:
    """Polls the nodes, and keeps the previous samples in order to compute rates."""

    def __init__(self, nodes: Nodes) -> None:
        self._nodes = nodes
        self._lock = threading.Lock()
        self._before: dict[Node, _Look] = {}
        #: When each node's slow log was last read, and its entries (None if SLOWLOG was rejected).
        self._slow: dict[Node, tuple[float, list[_Slow] | None]] = {}
        self._zones: dict[Node, str] = {}
        self._first_keys: dict[bytes, int] = {}
        #: Keys that were hot or slow. These are often large, but too rare to show up in a random
        #: sample.
        self.notable_keys: list[bytes] = []

    def now(self) -> dict[str, Json]:
        nodes = self._nodes
        nodes.refresh()
        notes: list[str] = []
        with self._lock:
            answered = dict(from_each(nodes.members, self._ask, notes))
            looks = {node: look for node, look in answered.items() if look is not None}
            rates = self._rates(looks)
            hot, hot_keys = _hot(looks, rates)
            slow, slow_keys = self._slowest(list(answered))
            self.notable_keys = hot_keys + slow_keys
            plan = self._maybe_plan(list(answered)) if nodes.is_cluster else None
        samples = [look.sample for look in looks.values()]
        if answered and not looks:
            notes.append("The server refuses INFO, so load statistics are unavailable.")
        databases = sum((Counter(each.keys_by_database) for each in samples), Counter[int]())
        requests = sum((each for each in rates.values()), Counter[str]())
        return {
            "server": str(nodes.seeds[0]),
            "is_cluster": nodes.is_cluster,
            "nodes": [
                {
                    "number": node.ordinal,
                    "address": str(node.address),
                    "role": "primary" if node in nodes.primaries else "replica",
                    "shard": node.shard,
                    "slots": node.slots.text(),
                    "answers": node in answered,
                }
                for node in nodes.members
            ],
            "database": nodes.database,
            "databases": sorted({*databases, nodes.database}),
            "keys": databases[nodes.database] if looks else None,
            "counts_as_use": any(node.is_touching for node in answered),
            "requests_per_second": _requests(requests) if rates else None,
            "hot": hot,
            "slow": slow,
            "misses": _misses(samples, requests["#evicted"] if rates else None),
            "compression": actual_saving(samples),
            "plan": plan,
            "notes": notes,
        }

    def _maybe_plan(self, nodes: Sequence[Node]) -> Json:
        """Return a self-managing cluster's plan and the node numbers in each zone, or None."""
        # Prefer a node with slots, since a node that has just lost its disk may have no plan yet.
        for asked in sorted(nodes, key=lambda node: not node.slots)[:1]:
            # Ignore errors. The user may not have permission, and if the node has just failed, the
            # next poll reports that.
            with suppress(AdminError):
                if (plan := maybe_plan(asked)) is not None:
                    return {**plan.as_json(), "zones": self._zones_of(nodes)}
        return None

    def _zones_of(self, nodes: Sequence[Node]) -> Json:
        for node in nodes:
            if node not in self._zones:
                self._zones[node] = node.info("server").get("availability_zone", "")
        # Unreachable nodes keep their last known zone.
        zones = [(self._zones.get(node, ""), node.ordinal) for node in self._nodes.members]
        names = sorted({name for name, _ in zones if name})
        return {name: [number for zone, number in zones if zone == name] for name in names}

    def _ask(self, node: Node) -> _Look | None:
        if time.monotonic() > self._slow.get(node, (0, None))[0] + _SLOW_PERIOD_S:
            (entries,) = node.replies([("SLOWLOG", "GET", _SLOW_ENTRIES)])
            found = self._read_slow(node, entries) if isinstance(entries, list) else None
            self._slow[node] = time.monotonic(), found
        elif node.failure is not None:
            node.replies([("PING",)])
        if node not in self._nodes.primaries:
            return None
        with node.lock:
            # Request one section at a time, so that the node can serve other clients in between.
            replies = [node.replies([("INFO", section)])[0] for section in _SECTIONS]
            own = node.sent.copy()
        text = "\n".join(word_of(each) for each in replies if isinstance(each, bytes))
        sample = Sample(time.monotonic(), fields_of(text))
        calls = sample.calls
        calls.subtract({name: count for name, count in own.items() if name in calls})
        return _Look(sample, text, calls) if text else None

    def _rates(self, looks: Mapping[Node, _Look]) -> dict[Node, Counter[str]]:
        """Return each node's calls per second by command, with evictions under `#evicted`."""
        rates = {}
        shortest_s, longest_s = _RATE_SPAN_S
        for node, look in looks.items():
            before = self._before.setdefault(node, look)
            seconds = look.sample.at_s - before.sample.at_s
            if seconds >= shortest_s:
                self._before[node] = look
            if shortest_s <= seconds <= longest_s:
                counts = {name: count - before.calls[name] for name, count in look.calls.items()}
                evicted = [each.sample.number("evicted_keys") for each in (look, before)]
                counts["#evicted"] = evicted[0] - evicted[1]
                rates[node] = +Counter(
                    {name: round(n / seconds) for name, n in counts.items() if name not in _CHATTER}
                )
        return rates

    def _read_slow(self, node: Node, entries: Sequence[Reply]) -> list[_Slow]:
        found = []
        for entry in entries:
            match entry:
                case [_, _, _, _, _, client, *_] if client == CLIENT_NAME:
                    continue
                case [_, int(at_s), int(microseconds), [bytes(name), *arguments], *_]:
                    place = self._first_key(node, name.lower())
                    key = arguments[place - 1] if 0 < place <= len(arguments) else None
                    known = key if isinstance(key, bytes) else None
                    found.append(_Slow(at_s, microseconds, shown(name.upper()), known))
        return found

    def _first_key(self, node: Node, name: bytes) -> int:
        """Return the position of a command's first key, or 0 if it has none or is unknown."""
        if name not in self._first_keys:
            match node.replies([("COMMAND", "INFO", name)]):
                case [[[_, _, _, int(place), *_]]]:
                    self._first_keys[name] = place
        return self._first_keys.setdefault(name, 0)

    def _slowest(self, nodes: Sequence[Node]) -> tuple[Json, list[bytes]]:
        """Return the slowest commands, grouped by command and key pattern, and their keys."""
        logs = {node: self._slow[node][1] for node in nodes}
        groups: dict[tuple[str, tuple[str, ...]], list[tuple[_Slow, Node]]] = {}
        internal_us = 0
        for node, entries in logs.items():
            for entry in entries or ():
                if entry.at_s <= time.time() - _SLOW_WINDOW_S:
                    continue
                if entry.command in _INTERNAL or entry.command.startswith("_"):
                    internal_us = max(internal_us, entry.microseconds)
                else:
                    parts = () if entry.key is None else parts_of(entry.key)
                    groups.setdefault((entry.command, parts), []).append((entry, node))
        worst = [
            (*max(group, key=lambda pair: pair[0].microseconds), len(group))
            for group in groups.values()
        ]
        worst = sorted(worst, key=lambda row: -row[0].microseconds)[:_SHOWN]
        rows: list[Json] = [
            {
                "command": entry.command,
                "key": None if entry.key is None else shown(entry.key),
                "node": node.ordinal,
                "count": count,
                "ms": entry.microseconds / 1000,
            }
            for entry, node, count in worst
        ]
        is_refused = None in logs.values()
        note = "The server refuses SLOWLOG to this user." if is_refused else None
        keys = [entry.key for entry, _, _ in worst if entry.key is not None]
        return {"commands": rows, "internal_ms": internal_us / 1000, "note": note}, keys


def _requests(rates: Counter[str]) -> int:
    return rates.total() - rates["#evicted"]


def _hot(
    looks: Mapping[Node, _Look], rates: Mapping[Node, Counter[str]]
) -> tuple[Json, list[bytes]]:
    """Return a summary of the hottest keys and busiest commands, and the hot keys' names."""
    hottest = Leaders(_SHOWN)
    for node, look in looks.items():
        # Skip idle nodes, which keep reporting the hot keys of their last requests indefinitely.
        if node not in rates or _requests(rates[node]):
            for share, key in sampled_keys(look.text):
                hottest.add(round(share * _SHARE_UNITS), key, str(node.ordinal))
    found = hottest.ordered()
    commands = sum(rates.values(), Counter[str]())
    del commands["#evicted"]
    is_known = all("# Hotkeys" in look.text for look in looks.values()) and bool(looks)
    return {
        "keys": [
            {"key": shown(key), "share": units / _SHARE_UNITS, "node": int(number)}
            for units, key, number in found
        ],
        "commands": [
            {"command": name.upper(), "per_second": count}
            for name, count in commands.most_common(_SHOWN)
        ],
        "note": None if is_known else "This server does not report hot keys.",
    }, [key for _, key, _ in found]


def _misses(samples: Sequence[Sample], evicted_per_second: int | None) -> Json:
    def total(name: str) -> int:
        return sum(each.number(name) for each in samples)

    curve = combined(filter(None, (maybe_curve(each.info) for each in samples)))
    reads = total("keyspace_hits") + total("keyspace_misses")
    note = "The miss ratio curve requires a Clustrio server with maxmemory set and enough reads."
    return {
        "ratio": curve.now if curve else total("keyspace_misses") / reads if reads else None,
        "curve": curve.points if curve else None,
        "curve_bytes": curve.memory_bytes if curve else None,
        "used_bytes": total("used_memory"),
        "limit_bytes": total("maxmemory") or None,
        "evicted_keys": total("evicted_keys") if samples else None,
        "evicted_per_second": evicted_per_second,
        "note": None if curve else note,
    }
