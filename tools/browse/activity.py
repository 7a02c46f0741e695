"""Collect node activity: request rates, hot keys, slow commands and the miss ratio curve.

The browser's own commands are excluded. If a node rejects or doesn't support a command, only that
part of the result is missing, and its `note` field explains why.
"""

import threading
import time
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from typing import Final

from attrs import field, frozen

from ...node.cluster_client.nodes import parse_info_fields
from ..admin.commands.hotkeys import parse_hotkeys_info
from ..admin.diagnosis import maybe_read_cluster_plan
from ..admin.failures import AdminError
from ..admin.load_samples import NodeInfoSample
from ..admin.scanning import TopKeys
from ..admin.screen import Json
from ..observe.miss_ratio import combine_curves, parse_curve
from .names import escape_bytes
from .nodes import Node, NodePool, as_text, run_on_each_node
from .slow_commands import SlowLogReader, summarize_slow_logs

_INFO_SECTIONS: Final = ("stats", "memory", "keyspace", "commandstats", "hotkeys")
_MAX_ROWS_SHOWN: Final = 5
#: A rate is only computed from two samples that are within this range of each other.
_RATE_SAMPLE_GAP_MIN_S: Final = 0.5
_RATE_SAMPLE_GAP_MAX_S: Final = 30.0
_SHARE_TO_BASIS_POINTS: Final = 10_000
#: Housekeeping commands from nodes and monitoring tools, in addition to those `NodeInfoSample`
#: excludes.
_HOUSEKEEPING_COMMANDS: Final = frozenset(
    {"ping", "client", "readwrite", "auth", "select", "hello"}
)


@frozen
class _NodeStats:
    """The statistics of a primary at one point in time."""

    sample: NodeInfoSample
    info_text: str
    #: The number of calls per command, excluding our own.
    calls_by_command: Counter[str]


@frozen
class _Rates:
    """The rates of one or more nodes, per second."""

    calls_by_command: Counter[str] = field(factory=Counter)
    evictions: int = 0

    @property
    def requests(self) -> int:
        return self.calls_by_command.total()


@frozen
class _HotKey:
    name: bytes
    #: The key's share of its node's requests.
    share: float
    node_number: int

    def as_json(self) -> Json:
        return {"key": escape_bytes(self.name), "share": self.share, "node": self.node_number}


class ActivityMonitor:
    """Polls the nodes, and assembles the results for the page."""

    def __init__(self, nodes: NodePool) -> None:
        self._nodes = nodes
        #: Guards the three objects below, so that polls run one at a time.
        self._lock = threading.Lock()
        self._rate_meter = _RateMeter()
        self._slow_log_reader = SlowLogReader()
        self._plan_reader = _PlanReader(nodes)
        #: Keys that were hot or slow. These are often large, but too rare to show up in a random
        #: sample.
        self.hot_or_slow_keys: list[bytes] = []

    def current_activity(self) -> dict[str, Json]:
        nodes = self._nodes
        nodes.refresh()
        notes: list[str] = []
        with self._lock:
            answered = dict(run_on_each_node(nodes.members, self._poll_node, notes))
            stats_by_node = {node: stats for node, stats in answered.items() if stats is not None}
            rates_by_node = self._rate_meter.update(stats_by_node)
            hot_keys = _hottest_keys(stats_by_node, rates_by_node)
            slow_logs = [self._slow_log_reader.logs[node] for node in answered]
            slow_commands = summarize_slow_logs(slow_logs, time.time())
            self.hot_or_slow_keys = [key.name for key in hot_keys] + slow_commands.key_names
            plan = self._plan_reader.read(list(answered))
        samples = [stats.sample for stats in stats_by_node.values()]
        if answered and not stats_by_node:
            notes.append("The server refuses INFO, so load statistics are unavailable.")
        databases = sum((Counter(each.keys_by_database) for each in samples), Counter[int]())
        rates = _sum_rates(rates_by_node.values())
        return {
            "server": str(nodes.seeds[0]),
            "is_cluster": nodes.is_cluster,
            "nodes": [
                {
                    "number": node.display_number,
                    "address": str(node.address),
                    "role": "primary" if node in nodes.primaries else "replica",
                    "shard": node.shard_index,
                    "slots": node.slots.text(),
                    "answers": node in answered,
                }
                for node in nodes.members
            ],
            "database": nodes.database,
            "databases": sorted({*databases, nodes.database}),
            "keys": databases[nodes.database] if stats_by_node else None,
            "counts_as_use": any(node.reads_count_as_access for node in answered),
            "requests_per_second": rates.requests if rates_by_node else None,
            "hot": _hot_keys_summary(hot_keys, rates, stats_by_node.values()),
            "slow": slow_commands.as_json(),
            "misses": _miss_ratio_summary(samples, rates.evictions if rates_by_node else None),
            "plan": plan,
            "notes": notes,
        }

    def _poll_node(self, node: Node) -> _NodeStats | None:
        """Read a node's slow log if that is due. Return its statistics if it is a primary."""
        if self._slow_log_reader.is_due(node):
            self._slow_log_reader.read(node)
        elif node.last_error is not None:
            # A replica gets no other command, and would count as having answered.
            node.call_pipeline([("PING",)])
        return _read_stats(node) if node in self._nodes.primaries else None


def _read_stats(node: Node) -> _NodeStats | None:
    """Return a node's statistics, or None if it refuses INFO."""
    with node.lock:
        # Request one section at a time, so that the node can serve other clients in between.
        replies = [node.call_pipeline([("INFO", section)])[0] for section in _INFO_SECTIONS]
        own_calls = node.sent_command_counts.copy()
    text = "\n".join(as_text(each) for each in replies if isinstance(each, bytes))
    sample = NodeInfoSample(time.monotonic(), parse_info_fields(text))
    calls = sample.calls_by_command
    calls.subtract({name: count for name, count in own_calls.items() if name in calls})
    return _NodeStats(sample, text, calls) if text else None


class _RateMeter:
    """Computes rates by comparing each node's statistics with earlier ones."""

    def __init__(self) -> None:
        self._previous_stats: dict[Node, _NodeStats] = {}

    def update(self, stats_by_node: Mapping[Node, _NodeStats]) -> dict[Node, _Rates]:
        """Record new statistics, and return the rates of the nodes that have suitable old ones."""
        rates = {}
        for node, stats in stats_by_node.items():
            before = self._previous_stats.setdefault(node, stats)
            seconds = stats.sample.taken_at_s - before.sample.taken_at_s
            if seconds < _RATE_SAMPLE_GAP_MIN_S:
                continue
            self._previous_stats[node] = stats
            if seconds <= _RATE_SAMPLE_GAP_MAX_S:
                rates[node] = _rates_between(before, stats, seconds)
        return rates


def _rates_between(before: _NodeStats, after: _NodeStats, seconds: float) -> _Rates:
    """Return a node's rates. A counter that has decreased, as after a restart, has no rate."""
    calls = Counter[str]()
    for name, count in after.calls_by_command.items():
        rate = round((count - before.calls_by_command[name]) / seconds)
        if rate > 0 and name not in _HOUSEKEEPING_COMMANDS:
            calls[name] = rate
    evicted = after.sample.info_int("evicted_keys") - before.sample.info_int("evicted_keys")
    return _Rates(calls, evictions=max(0, round(evicted / seconds)))


def _sum_rates(rates: Collection[_Rates]) -> _Rates:
    return _Rates(
        sum((each.calls_by_command for each in rates), Counter[str]()),
        evictions=sum(each.evictions for each in rates),
    )


class _PlanReader:
    """Reads the plan of a self-managing cluster, and the zones of its nodes."""

    def __init__(self, nodes: NodePool) -> None:
        self._nodes = nodes
        #: Each zone is only read once, so an unreachable node keeps its last known zone.
        self._zone_by_node: dict[Node, str] = {}

    def read(self, reachable: Sequence[Node]) -> Json:
        """Return the plan and the node numbers in each zone, or None if there is no plan."""
        if not (self._nodes.is_cluster and reachable):
            return None
        # Prefer a node with slots, since a node that has just lost its disk may have no plan yet.
        source = next((node for node in reachable if node.slots), reachable[0])
        # Ignore errors. The user may not have permission, and if the node has just failed, the
        # next poll reports that.
        with suppress(AdminError):
            if (plan := maybe_read_cluster_plan(source)) is not None:
                self._read_unknown_zones(reachable)
                return {**plan.as_json(), "zones": self._node_numbers_by_zone()}
        return None

    def _read_unknown_zones(self, reachable: Sequence[Node]) -> None:
        for node in reachable:
            if node not in self._zone_by_node:
                self._zone_by_node[node] = node.info("server").get("availability_zone", "")

    def _node_numbers_by_zone(self) -> Json:
        numbers: dict[str, list[int]] = {}
        for node in self._nodes.members:
            if zone := self._zone_by_node.get(node):
                numbers.setdefault(zone, []).append(node.display_number)
        return dict(sorted(numbers.items()))


def _hottest_keys(
    stats_by_node: Mapping[Node, _NodeStats], rates_by_node: Mapping[Node, _Rates]
) -> list[_HotKey]:
    hottest = TopKeys(_MAX_ROWS_SHOWN)
    for node, stats in stats_by_node.items():
        is_idle = node in rates_by_node and not rates_by_node[node].requests
        if is_idle:
            continue  # It keeps reporting the hot keys of its last requests indefinitely.
        for share, key in parse_hotkeys_info(stats.info_text):
            hottest.add(round(share * _SHARE_TO_BASIS_POINTS), key, str(node.display_number))
    return [
        _HotKey(key, basis_points / _SHARE_TO_BASIS_POINTS, int(node_number))
        for basis_points, key, node_number in hottest.highest_first()
    ]


def _hot_keys_summary(
    hot_keys: Sequence[_HotKey], rates: _Rates, stats: Collection[_NodeStats]
) -> Json:
    """Return the hottest keys and the busiest commands."""
    reports_hot_keys = bool(stats) and all("# Hotkeys" in each.info_text for each in stats)
    return {
        "keys": [key.as_json() for key in hot_keys],
        "commands": [
            {"command": name.upper(), "per_second": count}
            for name, count in rates.calls_by_command.most_common(_MAX_ROWS_SHOWN)
        ],
        "note": None if reports_hot_keys else "This server does not report hot keys.",
    }


def _miss_ratio_summary(samples: Sequence[NodeInfoSample], evicted_per_second: int | None) -> Json:
    def total(name: str) -> int:
        return sum(each.info_int(name) for each in samples)

    curve = combine_curves(filter(None, (parse_curve(each.info) for each in samples)))
    reads = total("keyspace_hits") + total("keyspace_misses")
    note = "The miss ratio curve requires a Clustrio server with maxmemory set and enough reads."
    ratio = None
    if curve:
        ratio = curve.current_miss_ratio
    elif reads:
        ratio = total("keyspace_misses") / reads
    return {
        "ratio": ratio,
        "curve": curve.points if curve else None,
        "curve_bytes": curve.memory_bytes if curve else None,
        "used_bytes": total("used_memory"),
        "limit_bytes": total("maxmemory") or None,
        "evicted_keys": total("evicted_keys") if samples else None,
        "evicted_per_second": evicted_per_second,
        "note": None if curve else note,
    }
