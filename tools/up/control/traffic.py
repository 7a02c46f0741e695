"""Measure the requests of the user's clients, for the `load` events of the live page."""

from collections.abc import Awaitable, Callable, Mapping
from typing import Final

import trio
from attrs import frozen

from ...local.cluster import LocalCluster
from ...observe.event_log import Event, EventLog
from .prober import (
    COUNTERS_COMMANDS,
    RequestCounters,
    is_primary_durable,
    parse_counters,
    parse_hot_keys,
    parse_replica_lags,
)

#: Time to poll the counters of all primaries once. A round takes longer in large clusters.
_POLL_ROUND_S: Final = 1.0
_POLL_PAUSE_MIN_S: Final = 0.25
_HOT_KEYS_MAX: Final = 5
#: Minimum share of all requests to the cluster for a key to count as hot.
_HOT_KEY_SHARE_MIN: Final = 0.02
#: Minimum replication lag to report. A busy replica always lags slightly.
_REPORTED_LAG_BYTES_MIN: Final = 100_000


@frozen
class _PrimarySample:
    counters: RequestCounters
    lag_bytes_by_replica_port: Mapping[int, int]
    #: Each key with its share of this primary's requests.
    hot_keys: list[tuple[str, float]]


#: The samples of the primaries that have replied in one polling round, by node number.
type _Round = Mapping[int, _PrimarySample]


class TrafficMeter:
    """Polls the primaries, and summarizes the difference between the last two rounds."""

    def __init__(
        self, cluster: LocalCluster, event_log: EventLog, query_text: Callable[..., Awaitable[str]]
    ) -> None:
        """`query_text(number, *commands)` returns a node's replies, or "" if it doesn't respond."""
        self._cluster = cluster
        self._event_log = event_log
        self._query_text = query_text
        #: The primaries of durable shards. One that doesn't respond keeps its last status.
        self._durable_primaries: set[int] = set()
        self._summary = self._summarize({}, {}, _POLL_ROUND_S)

    def event_fields(self) -> Event:
        """Return the fields of a `load` event that describe the traffic."""
        return {**self._summary, "durable": sorted(self._durable_primaries)}

    async def run(self) -> None:
        """Poll until cancelled."""
        previous: _Round = {}
        while True:
            started_s = trio.current_time()
            primaries = self._event_log.slot_owners
            current = {}
            for number in primaries:
                if (sample := await self._poll_primary(number)) is not None:
                    current[number] = sample
                await trio.sleep(max(_POLL_ROUND_S / len(primaries), _POLL_PAUSE_MIN_S))
            if not primaries:
                self._summary = self._summarize({}, {}, _POLL_ROUND_S)
                await trio.sleep(_POLL_ROUND_S)
            else:
                self._summary = self._summarize(previous, current, trio.current_time() - started_s)
            previous = current

    async def _poll_primary(self, number: int) -> _PrimarySample | None:
        text = await self._query_text(number, *COUNTERS_COMMANDS)
        if not text:
            return None
        if is_primary_durable(text):
            self._durable_primaries.add(number)
        else:
            self._durable_primaries.discard(number)
        return _PrimarySample(parse_counters(text), parse_replica_lags(text), parse_hot_keys(text))

    def _summarize(self, previous: _Round, current: _Round, duration_s: float) -> Event:
        increases = {
            number: current[number].counters - previous[number].counters
            for number in current.keys() & previous.keys()
        }
        total = sum(increases.values(), RequestCounters())
        reads = total.hits + total.misses
        return {
            "requests": round(total.requests / duration_s),
            "hits": round(total.hits / reads, 3) if reads else None,
            "keys": sum(sample.counters.key_count for sample in current.values()),
            "hot": _hottest_keys(current, increases),
            "behind": self._lagging_replicas(current),
        }

    def _lagging_replicas(self, samples: _Round) -> dict[int, int]:
        """Return the lag in bytes of each replica that is far behind, by node number."""
        lag_bytes: dict[int, int] = {}
        for sample in samples.values():
            lag_bytes.update(sample.lag_bytes_by_replica_port)
        return {
            node.number: lag_bytes[node.port]
            for node in self._cluster.nodes
            if lag_bytes.get(node.port, 0) >= _REPORTED_LAG_BYTES_MIN
        }


def _hottest_keys(
    samples: _Round, increases: Mapping[int, RequestCounters]
) -> list[tuple[str, float]]:
    """Return the hottest keys, each with its share of the whole cluster's requests."""
    all_requests = max(1, sum(increase.requests for increase in increases.values()))
    keys = [
        (key, round(share * increase.requests / all_requests, 3))
        for number, increase in increases.items()
        for key, share in samples[number].hot_keys
    ]
    keys.sort(key=lambda pair: -pair[1])
    return [(key, share) for key, share in keys[:_HOT_KEYS_MAX] if share >= _HOT_KEY_SHARE_MIN]
