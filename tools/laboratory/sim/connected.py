"""Starts a cluster whose nodes are already connected, like one that has been running for a while.

Starting a large cluster takes much longer to simulate than running it: 1,600 nodes make 2.5 million
connections, and each begins with a ping and its answer.
"""

from attrs import evolve

from ....gossip.health import serve_at_once
from ....gossip.messages import NodeFlag
from ....gossip.promises import MAX_REJOIN_DELAY_MS
from ....gossip.state import Link, Node
from .clock import WALL_OFFSET_MS
from .network import Pipe
from .process import Process
from .world import World


def start_connected(world: World) -> None:
    """Starts all nodes at once, and connects them."""
    # All nodes have the same lines about each other in their files, so they share them.
    stored = {
        process.node_id: evolve(
            process.disk.durable.myself,
            flags=process.disk.durable.myself.flags & ~NodeFlag.MYSELF,
            is_connected=True,
            pong_received_ms=WALL_OFFSET_MS,
        )
        for process in world.processes
    }
    for process in world.processes:
        # One after the other: what a node knows just fits into the cache of a processor.
        world.revive(process)
        state, boot = process.core.state, process.boot
        now = process.clock.monotonic(world.queue.now)
        # Primaries get promises when they start, so a running cluster has old ones.
        state.voter_since = long_ago = now - MAX_REJOIN_DELAY_MS
        # Nodes that were all asked at the same time would be asked again at the same time.
        longest_ms = process.config.node_timeout_ms // 2
        # In the order in which they lie in memory, all of them are read much faster.
        state.deck = list(state.others())
        state.deck_at = world.rng.randrange(len(state.deck))
        state.checked_count = world.rng.randrange(len(state.deck))
        # Each node numbers its links to the others, and from them, in the order of their indices.
        for here, node in enumerate(state.deck, state.next_link_id):
            other = world.by_id[node.node_id]
            there = process.index + (process.index < other.index)
            node.stored = stored[node.node_id]
            node.pong_received_at = now - int(longest_ms * world.rng.random())
            node.flags |= NodeFlag.EXTENSIONS_SUPPORTED
            node.suspects_on_refusal = other.config.suspect_on_refusal
            node.prefers_restart = other.config.prefers_restart
            node.promised_at = long_ago
            node.link = _link(process, here, node, now)
            node.inbound = _link(process, -here, node, now)
            # The other one may have yet to start, but it will do so as often as this one.
            process.pipes[here] = Pipe(process, here, boot, other, -there, boot)
            process.pipes[-here] = Pipe(process, -here, boot, other, there, boot)
        state.next_link_id += len(state.deck)
        process.next_inbound -= len(state.deck)
        state.unlinked.clear()
        serve_at_once(state, now)


def _link(process: Process, link_id: int, node: Node, now: int) -> Link:
    """One end of a connection that stands, and over which something has come."""
    # By position: there are millions of them, and names take longer.
    link = Link(link_id, now, link_id < 0, node.ip, process.ip, True, now, node)
    process.core.state.links[link_id] = link
    return link
