"""Nodes do not keep reconnecting to a dead node at a high rate."""

from typing import TYPE_CHECKING, ClassVar

from clustrio.gossip.model.inputs import LinkId
from clustrio.gossip.model.outputs import Connect, Outputs
from clustrio.gossip.protocol.messages import Message, NodeId

from .base import Checker

if TYPE_CHECKING:
    from ..process import Process
    from ..world import World

RATE_WINDOW_IN_NODE_TIMEOUTS = 4
#: Backoff (100 ms, 200, 400 ... half the timeout) allows 12 attempts per window; add a margin.
MAX_ATTEMPTS = 16


class ReconnectRateChecker(Checker):
    """Counts the attempts to connect to an unresponsive node."""

    name: ClassVar[str] = "reconnects"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self.attempt_times: dict[tuple[int, int, NodeId], list[int]] = {}

    def after_message(self, process: Process, link_id: LinkId, message: Message) -> None:
        """Reset the count, since the sender is alive."""
        if self.attempt_times and message.header is not None:
            self.attempt_times.pop((process.index, process.boot_count, message.header.sender), None)

    def on_outputs(self, process: Process, outputs: Outputs) -> None:
        for link_action in outputs.link_actions:
            if isinstance(link_action, Connect):
                self.on_connect(process, link_action.node_id)

    def on_connect(self, process: Process, node_id: NodeId) -> None:
        """Record a connection attempt and check the rate."""
        window_ms = RATE_WINDOW_IN_NODE_TIMEOUTS * process.config.node_timeout_ms
        key = (process.index, process.boot_count, node_id)
        recent = [at for at in self.attempt_times.get(key, []) if self.now - at < window_ms]
        recent.append(self.now)
        self.attempt_times[key] = recent
        if len(recent) > MAX_ATTEMPTS:
            name = self.world.name_of(node_id)
            self.fail(f"{process.name} connected to {name} {len(recent)} times in {window_ms} ms")
