"""Monitor a running cluster and record its activity in the event log.

The observer collects the nodes' reports and checks whether a recovering node is back in sync. While
a page is open, it also runs the `Prober` and the `TrafficMeter`. Reports are ordered by timestamp
rather than by arrival.
"""

import contextlib
import traceback
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final

import trio

from ....node.cluster_client.channel import Command, Reply
from ....node.cluster_client.nodes import myself_line, parse_nodes
from ....node.platforms import clocks
from ....slots.address import Address
from ...discovery.membership import removed_ports
from ...local.cluster import LocalCluster, network_of, supervisor_of
from ...local.shape import HOST
from ...observe.derived_reports import reports_from_cluster_nodes
from ...observe.event_log import Event, EventLog
from ...observe.plans import ClusterPlanReply, parse_plan
from ...observe.poller import Poller
from ...observe.reports import EventReport, ReportSocket
from .fault_events import FaultEvents
from .losses import count_lost_writes
from .prober import Prober
from .stream import EventStream
from .traffic import TrafficMeter

#: How long reports are buffered, so that those arriving out of order can be sorted.
_REORDER_BUFFER_S: Final = 0.015
_IN_SYNC_POLL_S: Final = 0.05
_NODE_POLL_PERIOD_S: Final = 0.1
#: After these reports, a node may have been added to the cluster or removed from it.
_MEMBERSHIP_REPORTS: Final = ("NodeJoined", "NodeForgotten", "HealthChanged")
_MEMBERSHIP_POLL_PAUSE_S: Final = 0.5
_PLAN_POLL_S: Final = 0.5
_PENDING_PLAN_POLL_S: Final = 0.15
_LOAD_EVENT_PERIOD_S: Final = 0.1
#: While the cluster is idle, only every fifth `load` event is emitted.
_IDLE_LOAD_EVENT_EVERY_NTH: Final = 5
_QUERY_TIMEOUT_S: Final = 0.5
_TASK_RESTART_DELAY_S: Final = 1.0
_SAMPLED_HEARTBEATS_MAX: Final = 20


class ClusterObserver:
    """A cluster monitor whose tasks all run in a single trio event loop."""

    def __init__(self, cluster: LocalCluster, event_log: EventLog, started_s: float) -> None:
        """`started_s` is the start time of the event log, on the monotonic clock."""
        supervisor = supervisor_of(cluster)
        self._report_socket = supervisor.reports
        self._fault_events = FaultEvents(supervisor.faults, event_log)
        self._membership_report_event = trio.Event()
        self._polling_scope = trio.CancelScope()
        self._may_poll = trio.Event()
        self._may_poll.set()
        self._cluster = cluster
        self._event_log = event_log
        self._started_s = started_s
        self._buffered_reports: list[EventReport] = []
        self._node_report_arrived_event = trio.Event()
        self._traffic_meter = TrafficMeter(cluster, event_log, self._query_text)
        self._poller = Poller(_QUERY_TIMEOUT_S, password=cluster.password)
        self.event_stream = EventStream(lambda: event_log.full_state_event(self.now_ms()))

    def now_ms(self) -> float:
        """Return the number of milliseconds since the event log started."""
        return (clocks.monotonic() - self._started_s) * 1000

    def publish(self, make_events: Callable[[EventLog, float], list[Event]]) -> int:
        """Publish the events returned by `make_events` and return the last sequence number."""
        return self.event_stream.add(make_events(self._event_log, self.now_ms()))

    async def run(self, provision_nodes: Callable[[ClusterPlanReply], None]) -> None:
        """Run until cancelled, calling `provision_nodes` with each plan in a worker thread."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._restart_on_error, self._receive_reports)
            while True:
                self._polling_scope = trio.CancelScope()
                with self._polling_scope:
                    await self._may_poll.wait()
                    await self._poll(provision_nodes)

    def pause_polling(self) -> None:
        """Cancel the tasks that query the nodes, whose results a reset would make outdated."""
        self._may_poll = trio.Event()
        self._polling_scope.cancel()

    def resume_polling(self) -> None:
        self._may_poll.set()

    async def _poll(self, provision_nodes: Callable[[ClusterPlanReply], None]) -> None:
        tasks = [
            self._report_synced_nodes,
            self._report_lost_writes,
            self._probe_when_page_opens,
            self._poll_processes,
        ]
        tasks += [
            partial(self._poll_node_forever, node.number)
            for node in self._cluster.nodes
            if not node.is_clustrio
        ]
        if self._event_log.cluster_plan is not None:
            tasks.append(partial(self._poll_plan, provision_nodes))
        else:
            tasks.append(self._poll_membership)
        try:
            async with trio.open_nursery() as nursery:
                for task in tasks:
                    nursery.start_soon(self._restart_on_error, task)
        finally:
            self._poller.close()

    async def _restart_on_error(self, task: Callable[[], Awaitable[None]]) -> None:
        """Run a task and restart it on errors, so that other tasks and the page keep working."""
        while True:
            try:
                await task()
                return
            except Exception:
                traceback.print_exc()
            await trio.sleep(_TASK_RESTART_DELAY_S)

    # --- reports ----------------------------------------------------------------------------

    async def _receive_reports(self) -> None:
        reports = self._report_socket
        if reports is None:
            return
        # Use a duplicate, because the cluster closes the original socket.
        listener = trio.SocketListener(trio.socket.from_stdlib_socket(reports.socket.dup()))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(
                trio.serve_listeners, partial(self._receive_node_reports, reports), [listener]
            )
            while True:
                await self._node_report_arrived_event.wait()
                self._node_report_arrived_event = trio.Event()
                while self._buffered_reports:
                    await trio.sleep(_REORDER_BUFFER_S)
                    self._flush_buffered_reports()

    async def _receive_node_reports(self, reports: ReportSocket, node: trio.SocketStream) -> None:
        reader = reports.new_reader()
        # A killed node may reset its connection, and a stranger doesn't know the secret.
        with contextlib.suppress(trio.BrokenResourceError, ValueError):
            async for data in node:
                self._buffered_reports += reader.feed(bytes(data))
                self._node_report_arrived_event.set()

    def _flush_buffered_reports(self) -> None:
        """Add reports to the event log once no earlier report can still arrive."""
        self._buffered_reports.sort(key=lambda report: report.timestamp_ms)
        # An exit must precede the reports that it has caused.
        self.log_faults(self._buffered_reports[0].timestamp_ms - self._started_s * 1000)
        settled_ms = (clocks.monotonic() - _REORDER_BUFFER_S) * 1000
        while self._buffered_reports and self._buffered_reports[0].timestamp_ms <= settled_ms:
            self._log_node_report(self._buffered_reports.pop(0))

    def _log_node_report(self, report: EventReport) -> None:
        if report.kind in _MEMBERSHIP_REPORTS:
            self._membership_report_event.set()
        t = report.timestamp_ms - self._started_s * 1000
        if t < 0:
            # The event log's initial state already reflects this report.
            return
        events = self._event_log.handle_report(t, report.node_id, report.kind, report.fields)
        if events:
            self.event_stream.add(events)

    # --- polling nodes ----------------------------------------------------------------------------

    def log_faults(self, t: float | None = None) -> int:
        """Log the faults that have begun or ended, and return the last sequence number."""
        # The nodes that a reset restarts aren't faulty.
        if self._may_poll.is_set():
            t = self.now_ms() if t is None else t
            if events := self._fault_events.record_changes(self._cluster.nodes, t):
                self.event_stream.add(events)
        return self.event_stream.last_sequence_number

    async def _poll_processes(self) -> None:
        """Notice SIGSTOP and SIGCONT, and exits that no other node reports."""
        while True:
            await trio.sleep(_NODE_POLL_PERIOD_S)
            if not self._buffered_reports:
                self.log_faults()

    async def _poll_membership(self) -> None:
        """Notice nodes that were removed from the cluster, or have been added again."""
        while True:
            await trio.sleep(_MEMBERSHIP_POLL_PAUSE_S)
            self._membership_report_event = trio.Event()
            nodes = self._cluster.nodes[: self._event_log.node_count]
            views = {}
            for node in nodes:
                query = ("CLUSTER", "NODES")
                text = await self._query_text(node.number, query) if node.is_up else ""
                if node.is_up and not text:
                    self._membership_report_event.set()  # Try again.
                views[node.port] = parse_nodes(text)
            removed = removed_ports(views)
            for node in nodes:
                node_id = myself_line(views[node.port]).node_id if views[node.port] else None
                if events := self._event_log.record_membership(
                    self.now_ms(), node.number, node_id, is_removed=node.port in removed
                ):
                    self.event_stream.add(events)
                    await self._poll_cluster_nodes(node.number)
            # Other servers send no reports.
            if all(node.is_clustrio for node in nodes):
                await self._membership_report_event.wait()

    async def _query_text(self, number: int, *commands: tuple[str, ...]) -> str:
        """Return a node's concatenated replies, or an empty string if it doesn't respond."""
        replies = await self._query_replies(number, commands)
        return "".join(r.decode(errors="replace") for r in replies if isinstance(r, bytes))

    async def _query_replies(self, number: int, commands: Sequence[Command]) -> list[Reply]:
        # A spare node may have been removed in the meantime.
        node = next(iter(self._cluster.nodes[number - 1 : number]), None)
        return [] if node is None else await self._poller.poll(Address(HOST, node.port), commands)

    async def _poll_plan(self, provision_nodes: Callable[[ClusterPlanReply], None]) -> None:
        while True:
            if (plan := await self._query_cluster_plan()) is not None:
                if events := self._event_log.record_plan(self.now_ms(), plan):
                    self.event_stream.add(events)
                # Prefer the event log's plan, which has the newer shape if the polled node is
                # stale.
                await trio.to_thread.run_sync(provision_nodes, self._event_log.cluster_plan or plan)
            is_pending = plan is None or plan.is_pending
            await trio.sleep(_PENDING_PLAN_POLL_S if is_pending else _PLAN_POLL_S)

    async def _query_cluster_plan(self) -> ClusterPlanReply | None:
        """Return the plan of the first cluster member, falling back to that of any node."""
        unconfigured_plan = None
        for number in self._event_log.queryable_nodes:
            match await self._query_replies(number, [("CLUSTER", "PLAN")]):
                case [list(items)]:
                    plan = parse_plan(items)
                    if plan.cluster_id is not None:
                        return plan
                    unconfigured_plan = unconfigured_plan or plan
        return unconfigured_plan

    async def _poll_node_forever(self, number: int) -> None:
        """Poll a server that doesn't report events."""
        while True:
            await self._poll_cluster_nodes(number)
            await trio.sleep(_NODE_POLL_PERIOD_S)

    async def _poll_cluster_nodes(self, number: int) -> None:
        """Update the event log from a node's CLUSTER NODES output."""
        text = await self._query_text(number, ("CLUSTER", "NODES"))
        for node_id, kind, fields in reports_from_cluster_nodes(text):
            events = self._event_log.handle_report(self.now_ms(), node_id, kind, fields)
            if events:
                self.event_stream.add(events)

    async def _report_synced_nodes(self) -> None:
        """Emit an event when a node is back in sync after recovering or changing its role."""
        while True:
            if not self._event_log.syncing_nodes:
                await self.event_stream.wait_for_event_after(self.event_stream.last_sequence_number)
            for number in self._event_log.syncing_nodes:
                if await self._is_node_in_sync(number):
                    info = await self._query_text(number, ("INFO", "persistence"))
                    if not info:
                        continue
                    # Whether the node loaded any data when it started.
                    restored = "aof_enabled:1" in info or "rdb_last_load_keys_loaded:0" not in info
                    events = self._event_log.record_in_sync(self.now_ms(), number)
                    self.event_stream.add([{**each, "restored": restored} for each in events])
            await trio.sleep(_IN_SYNC_POLL_S)

    async def _is_node_in_sync(self, number: int) -> bool:
        if self._event_log.is_unknowingly_replaced(number):
            # The node may have been killed before it could report its demotion to replica.
            await self._poll_cluster_nodes(number)
        text = await self._query_text(number, ("INFO", "replication"), ("CLUSTER", "INFO"))
        if "cluster_state:ok" not in text or self._event_log.is_unknowingly_replaced(number):
            return False
        return "role:master" in text or "master_link_status:up" in text

    async def _report_lost_writes(self) -> None:
        """Report how many writes an isolated primary will lose when it rejoins."""
        while True:
            if not self._event_log.isolated_primary_successor_pairs:
                await self.event_stream.wait_for_event_after(self.event_stream.last_sequence_number)
            for number, successor in self._event_log.isolated_primary_successor_pairs:
                old = await self._query_text(number, ("INFO", "replication"))
                new = await self._query_text(successor, ("INFO", "replication"))
                if not (old and new):
                    continue
                count = 0
                with (
                    trio.move_on_after(_QUERY_TIMEOUT_S),
                    contextlib.suppress(OSError, trio.BrokenResourceError),
                ):
                    port = self._cluster.nodes[number - 1].port
                    count = await count_lost_writes(port, self._cluster.password, old, new)
                self.event_stream.add(
                    self._event_log.record_lost_writes(self.now_ms(), number, count)
                )
            await trio.sleep(_IN_SYNC_POLL_S)

    # --- load -------------------------------------------------------------------------------

    async def _probe_when_page_opens(self) -> None:
        while True:
            await trio.sleep(_LOAD_EVENT_PERIOD_S)
            if self.event_stream.reader_count:
                await self._run_prober()

    async def _run_prober(self) -> None:
        """Send probe requests for as long as a page is open."""
        prober = Prober([node.port for node in self._cluster.nodes], self._cluster.password)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(prober.run)
            nursery.start_soon(self._traffic_meter.run)
            last = 0
            turn = 0
            while self.event_stream.reader_count:
                await trio.sleep(_LOAD_EVENT_PERIOD_S)
                turn += 1
                if (
                    self.event_stream.last_sequence_number != last
                    or self._event_log.is_sending_test_requests
                ):
                    prober.use_active_rate()
                if turn % _IDLE_LOAD_EVENT_EVERY_NTH and prober.is_idle:
                    continue
                last = self.event_stream.add(
                    [{**self._build_traffic_event(), **prober.take_stats_event()}]
                )
            nursery.cancel_scope.cancel()

    def _build_traffic_event(self) -> Event:
        return {
            "t": round(self.now_ms(), 1),
            "what": "load",
            **self._traffic_meter.event_fields(),
            "beats": self._sample_heartbeats(),
        }

    def _sample_heartbeats(self) -> list[list[int]]:
        """Return a sample of recent cluster bus packets as [sender, receiver] pairs."""
        packets = network_of(self._cluster).relay.recent_bus_packet_endpoints
        pairs = [[source + 1, target + 1] for source, target in list(packets)]
        packets.clear()
        return [pair for pair in pairs if min(pair) > 0][-_SAMPLED_HEARTBEATS_MAX:]
