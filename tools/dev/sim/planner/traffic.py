"""Estimate the bus traffic of a large cluster, including `cluster-secret` but not TCP overhead.

Planner traffic is measured from the real messages. The bus model sends no heartbeats, so this
module counts the minimum that `gossip` would send: a ping and a pong on each new link and once per
second per node, plus a PONG to all members when a node takes slots or changes its primary. Real
nodes send more, especially with a short timeout.
"""

from typing import Final

from attrs import define

from .....gossip.actions import packets
from .....gossip.heartbeat import RANDOM_PING_TICKS
from .....gossip.model.config import TICK_MS
from .....gossip.planner.messages import Identity, Message, Probe
from .....gossip.planner.wire import encode
from .....gossip.protocol import limits
from .....gossip.protocol.signing import INITIAL_PROOF_BYTES

PING_INTERVAL_MS: Final = RANDOM_PING_TICKS * TICK_MS


@define
class Traffic:
    """The bytes sent by all nodes since a given time."""

    since_ms: int = 0
    planning_bytes: int = 0
    heartbeat_bytes: int = 0

    def add_message(self, message: Message, count: int) -> None:
        is_light = not isinstance(message, Probe | Identity)
        header_bytes = limits.LIGHT_HEADER_BYTES if is_light else limits.HEADER_BYTES
        body_bytes = limits.MODULE_PREFIX_BYTES + len(encode(message))
        self.planning_bytes += count * (INITIAL_PROOF_BYTES + header_bytes + body_bytes)

    def add_heartbeats(self, member_count: int, count: int) -> None:
        entry_count = max(
            packets.MIN_GOSSIP_ENTRIES, member_count // packets.MEMBERS_PER_GOSSIP_ENTRY
        )
        body_bytes = min(entry_count, member_count) * limits.GOSSIP_ENTRY_BYTES
        self.heartbeat_bytes += count * (INITIAL_PROOF_BYTES + limits.HEADER_BYTES + body_bytes)

    @property
    def planner_to_heartbeat_ratio(self) -> float:
        """The ratio of planner traffic to heartbeat traffic."""
        return self.planning_bytes / self.heartbeat_bytes

    def format_rates(self, now: int, node_count: int) -> str:
        """Format the average rates per node."""
        planning, heartbeats = (
            1000 * each // (now - self.since_ms) // node_count
            for each in (self.planning_bytes, self.heartbeat_bytes)
        )
        return f"{planning:>9,} {heartbeats:>11,} {self.planner_to_heartbeat_ratio:>7.1%}"
