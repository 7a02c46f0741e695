"""Opens, keeps and replaces the links to other nodes.

* There is one outbound link per member, used to ping it. The node that answers must have the
  member's id.
* As soon as a link closes, its node counts as owing an answer, so an unreachable node is suspected
  on time, whatever the reason.
* Reconnection attempts slow down to about two per timeout, and start again at once when the node
  shows activity.
* After a link was replaced for being silent, the next one gets twice the time, within limits. On a
  machine where everything takes longer than half the timeout, no link would last otherwise, and
  replacing them would make the machine even busier.
* If a link was silent for the whole timeout, later data from it is ignored.
"""

from typing import Final

from attrs import evolve

from . import inputs, reasons
from .messages import NodeFlag, NodeId, PlanMessage
from .packets import send_ping
from .state import Link, Node
from .turn import GossipTurn

FIRST_BACKOFF_MS: Final = 100
MIN_CONNECT_TIMEOUT_MS: Final = 500
#: The limit on busy machines, unless half the node timeout is longer.
MAX_CONNECT_TIMEOUT_MS: Final = 2_000


def on_accepted(turn: GossipTurn, event: inputs.LinkAccepted) -> None:
    """A peer connected to us."""
    turn.state.links[event.link_id] = Link(
        event.link_id,
        turn.now,
        is_inbound=True,
        peer_ip=event.peer_ip,
        local_ip=event.local_ip,
        is_up=True,
    )


def probe_sender(node_id: NodeId) -> NodeId:
    """Turns a node's id into the one that its probes have, and back.

    Under the real one, a member without a planner would take the link of a probe for the node's
    new link, and close the one that is in use.
    """
    return node_id[::-1]


def on_established(turn: GossipTurn, event: inputs.LinkEstablished) -> None:
    """Ping a node as soon as the link is up; a silent link would be replaced."""
    link = turn.state.links.get(event.link_id)
    if link is not None and link.probe is not None:
        header = evolve(turn.header(), sender=probe_sender(turn.state.myself.node_id))
        turn.send_on(link, PlanMessage(header, link.probe.text))
    if link is None or link.node is None:
        return
    link.is_up, link.local_ip, link.created_at = True, event.local_ip, turn.now
    link.node.is_refusing = False
    turn.state.attach(link)
    send_ping(turn, link.node)


def on_failed(turn: GossipTurn, event: inputs.LinkFailed) -> Node | None:
    """An outbound connection failed; returns its node, if it is still of interest."""
    link = turn.state.links.pop(event.link_id, None)
    if link is None or link.node is None:
        return None
    node = link.node
    turn.state.detach(link)
    note_failure(turn, node)
    return node


def on_closed(turn: GossipTurn, event: inputs.LinkClosed) -> None:
    """An open link ended."""
    link = turn.state.links.pop(event.link_id, None)
    if link is None or link.node is None:
        return
    node = link.node
    turn.state.detach(link)
    if link.is_inbound:
        return
    if link.data_at is not None:
        node.connect_failures = 0
        expect_answer(turn, node)
    else:
        # A connection that is accepted and then reset is as bad as a refused one.
        note_failure(turn, node)


def on_data(turn: GossipTurn, event: inputs.DataSeen) -> None:
    """Any byte is a sign of life."""
    link = turn.state.links.get(event.link_id)
    if link is not None and not is_stale(turn, link):
        link.data_at = turn.now
        if link.node is not None:
            note_life(turn, link.node, link)


def is_stale(turn: GossipTurn, link: Link) -> bool:
    """Whether data on a link may be outdated; closes the link in that case.

    This is so if the node is suspected, and the link was silent for the whole timeout. Then it was
    probably cut, and the data was waiting in it. The peer will reconnect and send its present view.
    (Silence alone means nothing, because a large cluster needs few direct pings.)

        B reports A as failing, but the link from B to C is cut, so the report is stuck. A recovers.
        Later, the link works again, and C loses sight of A for a moment. With the old report, C
        would count a majority against A, which is fine.
    """
    node = link.node
    if not link.is_inbound or node is None or not node.is_failing:
        return False
    heard_at = link.created_at if link.data_at is None else link.data_at
    if turn.now - heard_at <= turn.config.node_timeout_ms:
        return False
    turn.close_link(link, reasons.LinkLoss.STALE)
    return True


def note_life(turn: GossipTurn, node: Node, link: Link) -> None:
    """Take note of data from a node: it is alive, and worth connecting to.

    It may still be unable to receive our packets. A node that receives none considers the cluster
    down, and in that case its own pings do not replace the answers that it owes.
    """
    node.is_refusing = False
    if node.says_ok or not link.is_inbound:
        node.data_received_at = turn.now
    if node.link is None and node.connect_at is not None:
        node.connect_at = None


def note_inbound(turn: GossipTurn, node: Node, link: Link) -> None:
    """Connect an inbound link with the member that it comes from."""
    if node.inbound is link:
        # During a handshake, it sends one ping. This is the second, so it knows us as a member.
        node.flags &= ~NodeFlag.MEET
        return
    turn.close_link(node.inbound, reasons.LinkLoss.REPLACED)
    turn.state.detach(link)
    link.node = node
    node.inbound = link


def maybe_connect(turn: GossipTurn, node: Node) -> None:
    """Connect to a node without a link, unless it is too early to try again."""
    if not node.has_address:
        expect_answer(turn, node)
        return
    link = node.link
    if link is not None:
        timeout_ms = max(turn.config.node_timeout_ms // 2, MIN_CONNECT_TIMEOUT_MS)
        if _may_be_slow(turn, node):
            timeout_ms = patience_ms(node, timeout_ms, MAX_CONNECT_TIMEOUT_MS)
        if not link.is_up and turn.now - link.created_at > timeout_ms:
            node.slow_links += 1
            turn.close_link(link, reasons.LinkLoss.CONNECT_TIMEOUT)
            note_failure(turn, node)
        return
    if node.connect_at is not None and turn.now < node.connect_at:
        return
    turn.open_link(node)


def _may_be_slow(turn: GossipTurn, node: Node) -> bool:
    """Whether a node is alive or still starting; others are tried more often instead."""
    link = node.inbound
    if link is None or link.data_at is None:
        return node.pong_received_at is None
    return turn.now - link.data_at <= turn.config.node_timeout_ms


def patience_ms(node: Node, shortest_ms: int, longest_ms: int) -> int:
    """How long to wait for a node; longer if its last links were too slow."""
    return max(shortest_ms, min(shortest_ms << min(node.slow_links, 16), longest_ms))


def note_failure(turn: GossipTurn, node: Node) -> None:
    longest_ms = max(turn.config.node_timeout_ms // 2, FIRST_BACKOFF_MS)
    # The exponent is limited, because a node may stay dead for years.
    delay_ms = min(FIRST_BACKOFF_MS << min(node.connect_failures, 16), longest_ms)
    node.connect_failures += 1
    node.connect_at = turn.now + delay_ms
    expect_answer(turn, node)


def expect_answer(turn: GossipTurn, node: Node) -> None:
    """Start waiting for an answer, although there is no link to send a ping over."""
    if not node.in_handshake:
        turn.state.await_answer(node, turn.now)
