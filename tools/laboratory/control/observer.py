"""Monitor a running cluster and record its activity in the event log.

The observer collects the nodes' reports and checks whether a recovering node is back in sync. While
a page is open, it also runs the `Prober`. Reports are ordered by timestamp rather than by arrival.
"""

import contextlib
import traceback
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final

import trio

from ....node.client.channel import Command, Reply
from ....node.platforms import clocks
from ....slots.address import Address
from ...local.cluster import LocalCluster
from ...local.shape import HOST
from ...observe.derived_reports import reports_of
from ...observe.event_log import Event, EventLog
from ...observe.plans import NodePlan, plan_of
from ...observe.poller import Poller
from ...observe.reports import Decision, ReportSocket
from .losses import lost_writes
from .prober import (
    COUNTERS_COMMANDS,
    Counters,
    Prober,
    behind_of,
    counters_of,
    hot_keys_of,
    is_durable,
)
from .stream import Stream

#: How long reports are buffered, so that those arriving out of order can be sorted.
_SETTLE_S: Final = 0.015
_READY_POLL_S: Final = 0.05
_QUESTION_PERIOD_S: Final = 0.1
#: Polling interval for the plan, keyed by whether the plan is pending.
_PLAN_PERIODS_S: Final = {True: 0.15, False: 0.5}
_LOAD_PERIOD_S: Final = 0.1
#: While the cluster is idle, only every fifth `load` event is emitted.
_CALM_TURNS: Final = 5
#: Time to poll the counters of all primaries once. A round takes longer in large clusters.
_COUNTERS_PERIOD_S: Final = 1.0
_COUNTERS_PAUSE_S: Final = 0.25
_ASK_TIMEOUT_S: Final = 0.5
_RESTART_S: Final = 1.0
_HEARTBEATS_MAX: Final = 20
_HOT_KEYS_MAX: Final = 5
#: Minimum share of all requests to the cluster for a key to count as hot.
_HOT_SHARE_MIN: Final = 0.02
#: Minimum replication lag to report. A busy replica always lags slightly.
_BEHIND_BYTES_MIN: Final = 100_000


class ClusterObserver:
    """A cluster monitor whose tasks all run in a single trio event loop."""

    def __init__(self, cluster: LocalCluster, event_log: EventLog, began_s: float) -> None:
        """`began_s` is the start time of the event log, on the monotonic clock."""
        self._cluster = cluster
        self._event_log = event_log
        self._began_s = began_s
        self._waiting: list[Decision] = []
        self._arrived = trio.Event()
        self._counters = Counters()
        #: The increase in the counters during the last polling round, and that round's duration.
        self._gained = Counters()
        self._round_s = 1.0
        self._behind: dict[int, int] = {}
        self._hot_keys: list[tuple[str, float]] = []
        #: The primaries of durable shards.
        self._durable: set[int] = set()
        self._poller = Poller(_ASK_TIMEOUT_S)
        self.stream = Stream(lambda: event_log.hello(self.now_ms()))

    def now_ms(self) -> float:
        """Return the number of milliseconds since the event log started."""
        return (clocks.monotonic() - self._began_s) * 1000

    def tell(self, tell: Callable[[EventLog, float], list[Event]]) -> int:
        """Publish the events returned by `tell` and return the last sequence number."""
        return self.stream.add(tell(self._event_log, self.now_ms()))

    async def run(self, supply: Callable[[NodePlan], None]) -> None:
        """Run until cancelled, calling `supply` with each plan in a worker thread."""
        tasks = [self._hear_reports, self._await_data, self._await_losses, self._take_pulse]
        tasks += [
            partial(self._question, node.number)
            for node in self._cluster.nodes
            if not node.is_clustrio
        ]
        if self._cluster.is_self_managed:
            tasks.append(partial(self._follow_plan, supply))
        try:
            async with trio.open_nursery() as nursery:
                for task in tasks:
                    nursery.start_soon(self._keep_running, task)
        finally:
            self._poller.close()

    async def _keep_running(self, task: Callable[[], Awaitable[None]]) -> None:
        """Run a task and restart it on errors, so that other tasks and the page keep working."""
        while True:
            try:
                await task()
                return
            except Exception:
                traceback.print_exc()
            await trio.sleep(_RESTART_S)

    # --- reports ----------------------------------------------------------------------------

    async def _hear_reports(self) -> None:
        reports = self._cluster.reports
        if reports is None:
            return
        # Use a duplicate, because the cluster closes the original socket.
        listener = trio.SocketListener(trio.socket.from_stdlib_socket(reports.socket.dup()))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(trio.serve_listeners, partial(self._hear_node, reports), [listener])
            while True:
                await self._arrived.wait()
                self._arrived = trio.Event()
                while self._waiting:
                    await trio.sleep(_SETTLE_S)
                    self._add_settled()

    async def _hear_node(self, reports: ReportSocket, node: trio.SocketStream) -> None:
        reader = reports.reader()
        # A killed node may reset its connection, and a stranger doesn't know the secret.
        with contextlib.suppress(trio.BrokenResourceError, ValueError):
            async for data in node:
                self._waiting += reader.feed(bytes(data))
                self._arrived.set()

    def _add_settled(self) -> None:
        """Add reports to the event log once no earlier report can still arrive."""
        self._waiting.sort(key=lambda report: report.moment_ms)
        settled_ms = (clocks.monotonic() - _SETTLE_S) * 1000
        while self._waiting and self._waiting[0].moment_ms <= settled_ms:
            self._add_report(self._waiting.pop(0))

    def _add_report(self, report: Decision) -> None:
        t = report.moment_ms - self._began_s * 1000
        if t < 0:
            # The event log's initial state already reflects this report.
            return
        events = self._event_log.decided(t, report.node_id, report.kind, report.fields)
        if events:
            self.stream.add(events)

    # --- polling nodes ----------------------------------------------------------------------------

    async def _ask(self, number: int, *commands: tuple[str, ...]) -> str:
        """Return a node's concatenated replies, or an empty string if it doesn't respond."""
        replies = await self._replies(number, commands)
        return "".join(r.decode(errors="replace") for r in replies if isinstance(r, bytes))

    async def _replies(self, number: int, commands: Sequence[Command]) -> list[Reply]:
        # A spare node may have been removed in the meantime.
        node = next(iter(self._cluster.nodes[number - 1 : number]), None)
        return [] if node is None else await self._poller.ask(Address(HOST, node.port), commands)

    async def _follow_plan(self, supply: Callable[[NodePlan], None]) -> None:
        while True:
            if (plan := await self._maybe_plan()) is not None:
                if events := self._event_log.planned(self.now_ms(), plan):
                    self.stream.add(events)
                # Prefer the event log's plan, which has the newer shape if the polled node is
                # stale.
                await trio.to_thread.run_sync(supply, self._event_log.plan or plan)
            await trio.sleep(_PLAN_PERIODS_S[plan is None or plan.is_pending])

    async def _maybe_plan(self) -> NodePlan | None:
        """Return the plan of the first cluster member, falling back to that of any node."""
        blank = None
        for number in self._event_log.witnesses:
            match await self._replies(number, [("CLUSTER", "PLAN")]):
                case [list(items)]:
                    plan = plan_of(items)
                    if plan.cluster_id is not None:
                        return plan
                    blank = blank or plan
        return blank

    async def _question(self, number: int) -> None:
        """Poll a server that doesn't report events."""
        while True:
            await self._look(number)
            await trio.sleep(_QUESTION_PERIOD_S)

    async def _look(self, number: int) -> None:
        """Update the event log from a node's CLUSTER NODES output."""
        text = await self._ask(number, ("CLUSTER", "NODES"))
        for node_id, kind, fields in reports_of(text):
            events = self._event_log.decided(self.now_ms(), node_id, kind, fields)
            if events:
                self.stream.add(events)

    async def _await_data(self) -> None:
        """Emit an event when a node is back in sync after recovering or changing its role."""
        while True:
            if not self._event_log.unready:
                await self.stream.wait(self.stream.last)
            for number in self._event_log.unready:
                if await self._is_ready(number):
                    self.stream.add(self._event_log.ready(self.now_ms(), number))
            await trio.sleep(_READY_POLL_S)

    async def _is_ready(self, number: int) -> bool:
        if self._event_log.is_replaced(number):
            # The node may have been killed before it could report its demotion to replica.
            await self._look(number)
        text = await self._ask(number, ("INFO", "replication"), ("CLUSTER", "INFO"))
        if "cluster_state:ok" not in text or self._event_log.is_replaced(number):
            return False
        return "role:master" in text or "master_link_status:up" in text

    async def _await_losses(self) -> None:
        """Report how many writes an isolated primary will lose when it rejoins."""
        while True:
            if not self._event_log.isolated:
                await self.stream.wait(self.stream.last)
            for number, successor in self._event_log.isolated:
                # PSYNC is disabled on this node (see `controller.py`), but `lost_writes` needs it.
                # Enabling it is safe because the node has no replicas now.
                may_read = ("ACL", "SETUSER", "default", "+psync")
                old = await self._ask(number, ("INFO", "replication"), may_read)
                new = await self._ask(successor, ("INFO", "replication"))
                if not (old and new):
                    continue
                count = 0
                with (
                    trio.move_on_after(_ASK_TIMEOUT_S),
                    contextlib.suppress(OSError, trio.BrokenResourceError),
                ):
                    count = await lost_writes(self._cluster.nodes[number - 1].port, old, new)
                self.stream.add(self._event_log.lost(self.now_ms(), number, count))
            await trio.sleep(_READY_POLL_S)

    # --- load -------------------------------------------------------------------------------

    async def _take_pulse(self) -> None:
        while True:
            await trio.sleep(_LOAD_PERIOD_S)
            if self.stream.reader_count:
                await self._be_a_client()

    async def _be_a_client(self) -> None:
        """Send probe requests for as long as a page is open."""
        prober = Prober([node.port for node in self._cluster.nodes])
        async with trio.open_nursery() as nursery:
            nursery.start_soon(prober.run)
            nursery.start_soon(self._count)
            last = turn = 0
            while self.stream.reader_count:
                await trio.sleep(_LOAD_PERIOD_S)
                turn += 1
                if self.stream.last != last or self._event_log.is_sending:
                    prober.speed_up()
                if turn % _CALM_TURNS and prober.is_calm:
                    continue
                last = self.stream.add([{**self._load(), **prober.report()}])
            nursery.cancel_scope.cancel()

    def _load(self) -> Event:
        gained = self._gained
        reads = gained.hits + gained.misses
        return {
            "t": round(self.now_ms(), 1),
            "what": "load",
            "requests": round(gained.requests / self._round_s),
            "hits": round(gained.hits / reads, 3) if reads else None,
            "keys": self._counters.keys,
            "hot": self._hot_keys,
            "behind": self._behind,
            "durable": sorted(self._durable),
            "beats": self._heartbeats(),
        }

    def _heartbeats(self) -> list[list[int]]:
        """Return a sample of recent cluster bus packets as [sender, receiver] pairs."""
        packets = self._cluster.relay.packets
        pairs = [[source + 1, target + 1] for source, target in list(packets)]
        packets.clear()
        return [pair for pair in pairs if min(pair) > 0][-_HEARTBEATS_MAX:]

    async def _count(self) -> None:
        """Poll the primaries for statistics about requests from the user's clients."""
        last: dict[int, Counters] = {}
        while True:
            began_s = trio.current_time()
            now: dict[int, Counters] = {}
            behind: dict[int, int] = {}
            hot: dict[int, list[tuple[str, float]]] = {}
            owners = self._event_log.owners
            for number in owners:
                text = await self._ask(number, *COUNTERS_COMMANDS)
                if text:
                    now[number] = counters_of(text)
                    behind.update(behind_of(text))
                    hot[number] = hot_keys_of(text)
                    (self._durable.add if is_durable(text) else self._durable.discard)(number)
                await trio.sleep(max(_COUNTERS_PERIOD_S / len(owners), _COUNTERS_PAUSE_S))
            self._behind = {
                node.number: behind[node.port]
                for node in self._cluster.nodes
                if behind.get(node.port, 0) >= _BEHIND_BYTES_MIN
            }
            self._counters = sum(now.values(), Counters())
            rates = {number: now[number] - last[number] for number in now.keys() & last.keys()}
            self._gained = sum(rates.values(), Counters())
            self._round_s = trio.current_time() - began_s
            requests = max(1, self._gained.requests)
            keys = [
                (key, round(share * rates[number].requests / requests, 3))
                for number in rates
                for key, share in hot[number]
            ]
            keys.sort(key=lambda pair: -pair[1])
            self._hot_keys = [pair for pair in keys[:_HOT_KEYS_MAX] if pair[1] >= _HOT_SHARE_MIN]
            last = now
            if not owners:
                await trio.sleep(_COUNTERS_PERIOD_S)
