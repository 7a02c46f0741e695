"""Polls each node ten times per second for its role, slots, state and failed peers.

The results are stored as the history's views. Where possible, polls bypass network faults. A view
lasts from the first reply that reported it until the last request that got the same reply was sent,
so a slow reply on a busy machine doesn't extend it.
"""

import hashlib
from collections.abc import Mapping
from typing import Final

import trio
from attrs import evolve

from ...node.cluster_client.nodes import (
    FAIL,
    ClusterNodesLine,
    myself_line,
    parse_info_fields,
    parse_nodes,
)
from ...slots.address import Address
from ...slots.hashing import hash_tag_for_slot
from ..observe.poller import Poller
from .history import NodeViewSpan
from .recorder import HistoryRecorder

POLL_INTERVAL_S: Final = 0.1
_REPLY_TIMEOUT_S: Final = 0.4


def build_view(
    node: int,
    now_ms: float,
    lines: Mapping[str, ClusterNodesLine],
    info: str,
    index_of: Mapping[str, int],
) -> NodeViewSpan:
    """Build a node's current view. `index_of` maps `host:port` to node indexes."""
    own = myself_line(lines)
    owners = sorted((line.node_id, line.slots.text()) for line in lines.values() if line.slots)
    failed = {
        index_of.get(str(line.address), -1) for line in lines.values() if line.failure_flag == FAIL
    }
    return NodeViewSpan(
        node=node,
        start_ms=now_ms,
        end_ms=now_ms,
        role="replica" if own.is_replica else "primary",
        is_ok=parse_info_fields(info).get("cluster_state") == "ok",
        epoch=own.config_epoch,
        slots=tuple(own.slots.ranges()),
        slot_map_hash=hashlib.blake2b(repr(owners).encode(), digest_size=6).hexdigest(),
        failed=tuple(sorted(failed)),
    )


class NodeObserver:
    """Records the views of one node."""

    def __init__(
        self, node: int, address: Address, recorder: HistoryRecorder, index_of: Mapping[str, int]
    ) -> None:
        self._node = node
        self._address = address
        self._recorder = recorder
        self._node_index_by_address = index_of
        # A view must not extend across a restart.
        self._poller = Poller(_REPLY_TIMEOUT_S, reconnects_silently=False)
        self._read_poller = Poller(POLL_INTERVAL_S)
        self._view: NodeViewSpan | None = None

    async def run(self) -> None:
        """Poll until cancelled."""
        try:
            while True:
                started_s = trio.current_time()
                sent_ms = self._recorder.now_ms()
                self.on_view(await self._poll(), sent_ms)
                await trio.sleep_until(started_s + POLL_INTERVAL_S)
        finally:
            self.record_current_view()
            self._poller.close()
            self._read_poller.close()

    def on_view(self, view: NodeViewSpan, sent_ms: float) -> None:
        """Extend the current view, or start a new one."""
        last = self._view
        if last is not None and evolve(view, start_ms=last.start_ms, end_ms=last.end_ms) == last:
            self._view = evolve(last, end_ms=max(last.end_ms, sent_ms))
            return
        self.record_current_view()
        self._view = view

    def record_current_view(self) -> None:
        """Record the current view."""
        if self._view is not None:
            self._recorder.history.views.append(self._view)
        self._view = None

    async def _poll(self) -> NodeViewSpan:
        replies = await self._poller.poll(
            self._address, [["CLUSTER", "NODES"], ["CLUSTER", "INFO"], ["INFO", "clients"]]
        )
        now_ms = self._recorder.now_ms()
        match replies:
            case [bytes(nodes), bytes(info), clients]:
                lines = parse_nodes(nodes.decode())
                view = build_view(
                    self._node, now_ms, lines, info.decode(), self._node_index_by_address
                )
                if view.slots and "paused_reason:out_of_contact" in str(clients):
                    # The node holds back writes, but only a request shows whether reads wait too.
                    read = [b"EXISTS", hash_tag_for_slot(view.slots[0][0])]
                    is_answered = await self._read_poller.poll(self._address, [read])
                    return evolve(view, holds_requests=not is_answered)
                return view
            case _:
                # It does not answer, or cannot report its view, for example while loading.
                return NodeViewSpan(self._node, now_ms, now_ms, "")
