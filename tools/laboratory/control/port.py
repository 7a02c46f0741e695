"""The control port of a running cluster, which serves its web page, events and actions.

`requests.py` parses requests, `controller.py` executes actions and `observer.py` produces events.
Socket handling is in `tools/common/web.py`.
"""

import contextlib
import time
from collections.abc import Callable, Iterator
from functools import cached_property, partial
from typing import TYPE_CHECKING

import trio

from ....node.http.conversation import Request, Response, encode_head
from ....node.platforms import clocks
from ....slots.address import Address
from ...admin.connection import Access
from ...common.web import Streaming, WebPort, json_response, page_file, response_of, send
from ...local.cluster import LocalCluster
from ...local.control_address import ControlAddress, published
from ...local.errors import LocalServerError
from ...local.shape import HOST
from ...observe.event_log import Event, EventLog, NewNode
from ...observe.plans import plan_of
from . import requests
from .controller import Controller
from .observer import ClusterObserver

if TYPE_CHECKING:
    from ...browse.view import DataView


class ControlPort(WebPort):
    """A context manager that serves a cluster's web page, event stream and actions."""

    def __init__(
        self,
        cluster: LocalCluster,
        port: int | None = None,
        *,
        host: str = HOST,
        on_nodes: Callable[[], None] = lambda: None,
    ) -> None:
        """`cluster` must be running with `reports` enabled. `port` defaults to a free port.

        `on_nodes` is called whenever a node is added or removed.
        """
        self._cluster = cluster
        self._began_s = clocks.monotonic()
        self._event_log = EventLog(_members(cluster), cluster.node_timeout_ms)
        if cluster.is_self_managed:
            self._event_log.plan = plan_of(cluster.nodes[0].items("CLUSTER", "PLAN"))
        try:
            super().__init__(port, host)
        except OSError as failure:
            raise LocalServerError(str(failure)) from None
        self.address = ControlAddress(self.url, self.guard.token)
        self._controller = Controller(cluster, self._event_log, self._tell, on_nodes)
        self._closing = contextlib.ExitStack()
        self._closing.callback(self._controller.close)

    def __exit__(self, *exc_info: object) -> None:
        super().__exit__(*exc_info)
        self._closing.close()

    def _tell(self, tell: Callable[[EventLog, float], list[Event]]) -> int:
        """Add events to the event log from outside the trio thread."""
        return trio.from_thread.run_sync(self._observer.tell, tell, trio_token=self._token)

    # --- methods that run in the trio thread ------------------------------------------------------

    def begin(self, nursery: trio.Nursery) -> None:
        self._observer = ClusterObserver(self._cluster, self._event_log, self._began_s)
        nursery.start_soon(self._observer.run, self._controller.supply)

    @cached_property
    def _data(self) -> "DataView":
        # Imported lazily, because the data browser is rarely opened.
        from ...browse.view import PATIENCE_S, DataView

        seeds = [Address(node.host, node.port) for node in self._cluster.nodes]
        view = DataView(seeds, Access(timeout_s=PATIENCE_S), has_ring=True)
        self._closing.callback(view.close)
        return view

    async def answer(self, request: Request) -> Response | Streaming:
        order = requests.read_request_untrusted(request, self.guard)
        match order:
            case requests.EventsWanted():
                return partial(self._send_events, watch=order)
            case requests.File(name):
                return page_file(name)
            case requests.Describe():
                return json_response(200, self._event_log.hello(self._observer.now_ms()))
            case requests.AboutData(name, body):
                return await self.in_thread(self._data.answer, name, body)
            case _:
                seq = await trio.to_thread.run_sync(self._controller.carry_out, order)
                return json_response(202, {"seq": seq})

    async def _send_events(self, stream: trio.SocketStream, watch: requests.EventsWanted) -> None:
        """Send events until the client disconnects."""
        events, after = self._observer.stream, watch.after
        stream_of_events = response_of(200, "application/x-ndjson", b"")
        head = encode_head(stream_of_events, int(time.time()), keeps_open=False)
        await send(stream, head + b"\r\n")
        events.reader_count += not watch.is_quiet
        try:
            while True:
                lines, after = events.after(after)
                if lines:
                    await send(stream, lines)
                await events.wait(after)
        finally:
            events.reader_count -= not watch.is_quiet


@contextlib.contextmanager
def controlled(
    cluster: LocalCluster,
    name: str,
    port: int | None = None,
    *,
    host: str = HOST,
    on_nodes: Callable[[], None] = lambda: None,
) -> Iterator[ControlAddress]:
    """Open a control port and publish its address for the current user's programs."""
    with (
        ControlPort(cluster, port, host=host, on_nodes=on_nodes) as control,
        published(name, control.address),
    ):
        yield control.address


def _members(cluster: LocalCluster) -> list[NewNode]:
    """Return the cluster's members, based on each node's view of itself."""
    lines = {node: node.myself() for node in cluster.nodes}
    numbers = {own.node_id: node.number for node, own in lines.items()}
    members = []
    for node, own in lines.items():
        primary = numbers.get(own.primary_id or "")
        zone = cluster.zone_of(node) if cluster.is_self_managed else ""
        members.append(NewNode(own.node_id, node.address, primary, own.slots, zone))
    return members
