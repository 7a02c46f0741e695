"""Probe a cluster as a client would, and parse the request counters of its nodes.

`Prober` behaves like a cluster client: it sends each request to the presumed slot owner, follows
MOVED redirects, and tries another node after a failure. Each request counts as either answered or
refused. The request rate drops while the cluster is idle. Probes use WATCH, which is routed like
any other command with a key but affects neither the data nor the hit counters.
"""

import math
import operator
import re
from collections import Counter
from collections.abc import Sequence
from functools import cache
from typing import Final

import hiredis
import trio
from attrs import astuple, define, frozen

from ....node.cluster_client.cluster_request import ClusterRequest, Done, Send
from ....node.cluster_client.nodes import parse_info_fields
from ....node.cluster_client.topology import Topology
from ....node.runtime.clients.link import Link
from ....slots.address import Address
from ....slots.hashing import SLOT_COUNT, hash_tag_for_slot, key_slot
from ...admin.commands.hotkeys import parse_hotkeys_info
from ...common.login import open_link
from ...common.wire import INTERNAL_CMDSTAT_FIELDS
from ...local.shape import HOST
from ...observe.event_log import Event

#: The number of probe clients. Each one covers a different part of the slot range.
_CLIENT_COUNT: Final = 12
#: Each client's request interval while the cluster is active, and while it is idle.
_ACTIVE_PROBE_INTERVAL_S: Final = 0.1
_IDLE_PROBE_INTERVAL_S: Final = 2.0
#: The cluster is considered idle this long after the last event.
_IDLE_AFTER_S: Final = 5.0
#: Request timeout. A slower reply counts as a failure.
_TIMEOUT_S: Final = 0.5
_PRIMARY_OFFSET_PATTERN: Final = re.compile(r"^master_repl_offset:(\d+)", re.MULTILINE)
_REPLICA_LINE_PATTERN: Final = re.compile(r"^slave\d+:.*?port=(\d+),.*?offset=(\d+)", re.MULTILINE)
_CONNECTION_ERRORS: Final = (OSError, trio.BrokenResourceError, trio.ClosedResourceError)


@define
class _ProbeClient:
    """A probe client that sends requests for a single slot."""

    key: bytes
    port: int = 0
    link: Link | None = None


@define
class _ProbeStats:
    """The results since the last report."""

    answered_count: int = 0
    failed_count: int = 0
    slowest_ms: float = 0.0


class Prober:
    """A set of probe clients and their aggregated results."""

    def __init__(self, ports: Sequence[int], password: str | None = None) -> None:
        self._password = password
        self._topology = Topology([(HOST, port) for port in ports])
        self._stats = _ProbeStats()
        self._reply_counts: Counter[str] = Counter()
        self._becomes_idle_at = -math.inf
        self._wakeup = trio.Event()

    @property
    def is_idle(self) -> bool:
        """Whether the cluster has been idle for a while."""
        return trio.current_time() >= self._becomes_idle_at

    def use_active_rate(self) -> None:
        """Switch to the high request rate in response to cluster activity."""
        was_idle = self.is_idle
        self._becomes_idle_at = trio.current_time() + _IDLE_AFTER_S
        if was_idle:
            self._wakeup.set()
            self._wakeup = trio.Event()

    async def run(self) -> None:
        """Run until cancelled."""
        async with trio.open_nursery() as nursery:
            for number, key in enumerate(_probe_keys()):
                nursery.start_soon(self._probe_forever, _ProbeClient(key), number)

    async def _probe_forever(self, client: _ProbeClient, number: int) -> None:
        due = trio.current_time() + _ACTIVE_PROBE_INTERVAL_S * number / _CLIENT_COUNT
        try:
            while True:
                await trio.sleep_until(due)
                await self._probe_once(client)
                if self.is_idle:
                    with trio.move_on_after(_IDLE_PROBE_INTERVAL_S):
                        await self._wakeup.wait()
                # Like a real client, don't make up for the requests missed while waiting.
                due = max(due + _ACTIVE_PROBE_INTERVAL_S, trio.current_time())
        finally:
            await _disconnect(client)

    async def _probe_once(self, client: _ProbeClient) -> None:
        started_s = trio.current_time()
        result = "no reply"
        with trio.move_on_after(_TIMEOUT_S):
            try:
                result = await self._send_probe(client)
            except _CONNECTION_ERRORS:
                result = "no connection"
        if result != "OK":
            await _disconnect(client)
            self._topology.deprioritize(Address(HOST, client.port))
            self._stats.failed_count += 1
            self.use_active_rate()
        else:
            self._stats.answered_count += 1
            elapsed_ms = (trio.current_time() - started_s) * 1000
            self._stats.slowest_ms = max(self._stats.slowest_ms, elapsed_ms)
        self._reply_counts[result] += 1

    async def _send_probe(self, client: _ProbeClient) -> str:
        slot = key_slot(client.key)
        exchange = ClusterRequest(
            self._topology, slot, ("WATCH", client.key), retries_only_redirects=True
        )
        for _ in range(3):
            send = exchange.next_step
            assert isinstance(send, Send)
            if client.link is None or client.port != send.address.port:
                await _disconnect(client)
                client.port = send.address.port
                client.link = await open_link(HOST, client.port, self._password)
            exchange.on_replies(await client.link.call(send.commands))
            if isinstance(exchange.next_step, Done):
                (reply,) = exchange.next_step.replies
                return (
                    str(reply).partition(" ")[0] if isinstance(reply, hiredis.ReplyError) else "OK"
                )
            self._reply_counts["MOVED"] += 1
        return "MOVED"

    def take_stats_event(self) -> Event:
        """Return the results since the last report."""
        stats = self._stats
        self._stats = _ProbeStats()
        reply_counts = self._reply_counts
        self._reply_counts = Counter()
        # A redirect is reported only if there is no worse result.
        worst = [
            result for result, _ in reply_counts.most_common() if result not in ("OK", "MOVED")
        ]
        if reply_counts["MOVED"]:
            worst.append("MOVED")
        return {
            "ok": stats.answered_count,
            "refused": stats.failed_count,
            "slowest": round(stats.slowest_ms, 2),
            "hear": worst[0] if worst else "OK",
        }


async def _disconnect(client: _ProbeClient) -> None:
    link = client.link
    client.link = None
    if link is not None:
        with trio.CancelScope(shield=True):
            await link.aclose()


@cache
def _probe_keys() -> list[bytes]:
    """Return one key per client, spread evenly across the slots."""
    return [hash_tag_for_slot(SLOT_COUNT * part // _CLIENT_COUNT) for part in range(_CLIENT_COUNT)]


# --- node statistics ------------------------------------------------------------------------------


@frozen
class RequestCounters:
    """The nodes' statistics for requests from the user's clients."""

    requests: int = 0
    hits: int = 0
    misses: int = 0
    key_count: int = 0

    def __add__(self, other: RequestCounters) -> RequestCounters:
        return RequestCounters(*map(operator.add, astuple(self), astuple(other), strict=True))

    def __sub__(self, other: RequestCounters) -> RequestCounters:
        return RequestCounters(*map(operator.sub, astuple(self), astuple(other), strict=True))


#: The commands whose replies are parsed by the functions below.
COUNTERS_COMMANDS: Final = (
    ("INFO", "stats"),
    ("INFO", "commandstats"),
    ("INFO", "keyspace"),
    ("INFO", "replication"),
    ("INFO", "hotkeys"),
)


def parse_counters(text: str) -> RequestCounters:
    fields = parse_info_fields(text)
    requests = sum(
        int(value.removeprefix("calls=").partition(",")[0])
        for name, value in fields.items()
        if name.startswith("cmdstat_") and not name.startswith(INTERNAL_CMDSTAT_FIELDS)
    )
    keys = fields.get("db0", "keys=0").partition(",")[0].removeprefix("keys=")
    hits, misses = (int(fields.get(f"keyspace_{name}", 0)) for name in ("hits", "misses"))
    return RequestCounters(requests, hits, misses, int(keys))


def parse_replica_lags(text: str) -> dict[int, int]:
    """Return each replica's replication lag in bytes, keyed by port."""
    offset = (
        int(_PRIMARY_OFFSET_PATTERN.findall(text)[0]) if _PRIMARY_OFFSET_PATTERN.search(text) else 0
    )
    return {
        int(port): max(0, offset - int(replica_offset))
        for port, replica_offset in _REPLICA_LINE_PATTERN.findall(text)
    }


def is_primary_durable(text: str) -> bool:
    """Return whether the primary only acknowledges writes that reached a majority."""
    return "durable_lease_ms:" in text


def parse_hot_keys(text: str) -> list[tuple[str, float]]:
    """Return a node's most requested keys, each with its share of the requests."""
    return [
        (key.decode(errors="backslashreplace"), share) for share, key in parse_hotkeys_info(text)
    ]
