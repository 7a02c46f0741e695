"""Checks that `gossip/routine.py` only skips work that would change nothing.

A copy of the gossip core gets each skipped heartbeat, or ticks while the node would sleep.
"""

from collections.abc import Sequence
from copy import deepcopy
from functools import partial
from itertools import count
from typing import Any

from attrs import fields

from clustrio.gossip.actions.packets import send_ping
from clustrio.gossip.core import GossipCore
from clustrio.gossip.model.inputs import MessageReceived
from clustrio.gossip.model.outputs import Outputs
from clustrio.gossip.model.state import ClusterState, Link, Node
from clustrio.gossip.protocol.messages import (
    Extension,
    ForgottenNode,
    Heartbeat,
    HistoryTipExtension,
    Message,
)
from clustrio.gossip.protocol.wire import decode_untrusted
from clustrio.gossip.routine import Routine, is_uneventful
from clustrio.node.cluster.cluster import Cluster
from clustrio.node.machine import Machine

from ...gossip.process import assert_only_pings
from .timers import check_timers

#: Copying the gossip core takes as long as dozens of heartbeats.
HEARTBEATS_PER_CHECK = 101
#: Links are compared separately, and the others are updated lazily.
_IGNORED_FIELDS = (
    "outbound_link",
    "inbound_link",
    "cached_stored_node",
    "replicated_us_at",
    "orphaned_at",
)
_NODE_FIELDS = [each.name for each in fields(Node) if each.name not in _IGNORED_FIELDS]


def _copy_core(cluster: Cluster) -> GossipCore:
    """Return a copy that skips nothing, and that reads the data of the same node."""
    listener = cluster.core.routine.on_deadline_changed
    config = cluster.core.config
    core = deepcopy(cluster.core, {id(cluster): cluster, id(listener): bool, id(config): config})
    core.routine.suspend()
    return core


def _describe(state: ClusterState, *, includes_pings: bool = True) -> dict[str, Any]:
    values: dict[str, Any] = {
        f"{node.node_id}.{name}": getattr(node, name)
        for node in state.nodes.values()
        for name in _NODE_FIELDS
        if includes_pings or name != "ping_sent_at"
    }
    values |= {f"link {key}": link.data_received_at for key, link in state.links.items()}
    values |= {"epoch": state.current_epoch, "phase": state.availability.phase}
    if includes_pings:
        values |= {"sent": state.traffic.sent_counts, "received": state.traffic.received_counts}
    return values


def _assert_equal(actual: dict[str, Any], expected: dict[str, Any]) -> None:
    differences = {
        key: (actual[key], each) for key, each in expected.items() if actual[key] != each
    }
    assert not differences, f"the routine differs from the core: {differences}"


def _bans(extensions: Sequence[Extension]) -> list[ForgottenNode]:
    return [each for each in extensions if isinstance(each, ForgottenNode)]


def _without_gossip(message: Message, bans: list[ForgottenNode] | None = None) -> object:
    """Return the contents, except for a flag that may be as old as the core's last tick.

    If `bans` is given, it replaces the bans of the message.
    """
    assert isinstance(message, Heartbeat)
    extensions = [
        each.tip if isinstance(each, HistoryTipExtension) else each
        for each in message.extensions
        if not isinstance(each, ForgottenNode)
    ]
    if bans is None:
        bans = _bans(message.extensions)
    return type(message), message.header, extensions, bans


def _assert_same_heartbeats(
    frame: bytes, outputs: Outputs, bans: list[ForgottenNode] | None = None
) -> None:
    actual = [_without_gossip(decode_untrusted(frame))] if frame else []
    expected = [_without_gossip(each.message, bans) for each in outputs.packets_to_send]
    assert actual == expected, f"the routine sent {actual} instead of {expected}"


def check_skipped_work(machine: Machine) -> None:
    """From now on, check a node's timers, and some of the heartbeats that its core doesn't get."""
    machine.timers.add_check(partial(check_timers, machine))
    if (cluster := machine.cluster) is None:
        return
    routine = cluster.core.routine
    ping_numbers = count(1)

    def encode_and_check_ping(link: Link) -> bytes:
        if next(ping_numbers) % HEARTBEATS_PER_CHECK:
            return Routine.encode_ping(routine, link)
        assert link.node is not None
        turn = _copy_core(cluster).turn_at(routine.last_run_at)
        send_ping(turn, turn.state.nodes[link.node.node_id])
        frame = Routine.encode_ping(routine, link)
        _assert_same_heartbeats(frame, turn.outputs())
        return frame

    routine.encode_ping = encode_and_check_ping  # type: ignore[method-assign]
    receive = cluster.timer.receive_repeated_heartbeat
    numbers = count(1)

    def receive_and_check(link_id: int, frame: bytes) -> bytes | None:
        if not routine.tick_at or next(numbers) % HEARTBEATS_PER_CHECK:
            return receive(link_id, frame)
        core = _copy_core(cluster)
        reply = receive(link_id, frame)
        try:
            if reply is not None:
                event = MessageReceived(link_id, decode_untrusted(frame))
                _check_heartbeat(cluster, core, event, reply)
            if reply is not None and routine.tick_at > machine.clock.monotonic_ms:
                _check_skipped_tick(cluster, core)
        except AssertionError as failure:
            # The bus would only close the link, whereas a timer's exception stops the node.
            machine.timers.add_check(partial(_raise, failure))
        return reply

    cluster.timer.receive_repeated_heartbeat = receive_and_check  # type: ignore[method-assign]


def _raise(failure: AssertionError) -> None:
    raise failure


def _check_heartbeat(
    cluster: Cluster, core: GossipCore, event: MessageReceived, reply: bytes
) -> None:
    state = cluster.core.state
    now = cluster.core.routine.last_run_at
    tick_at = cluster.core.routine.tick_at
    bans = None
    if tick_at <= now:
        # Ticks count down the bans, and the routine goes on replying until a due tick has run.
        bans = _bans(core.turn_at(tick_at - 1).heartbeat_extensions())
    outputs = core.step(event, now)
    assert is_uneventful(outputs), f"a skipped heartbeat had effects: {outputs}"
    assert not outputs.link_actions
    _assert_same_heartbeats(reply, outputs, bans)
    for node in state.nodes.values():
        # A repeated gossip section is skipped. At worst, that causes an unnecessary ping.
        copy = core.state.nodes[node.node_id]
        if event.message.header and node.node_id != event.message.header.sender:
            assert (node.pong_received_at or 0) <= (copy.pong_received_at or 0)
            copy.pong_received_at = node.pong_received_at
    _assert_equal(_describe(state), _describe(core.state))


def _check_skipped_tick(cluster: Cluster, core: GossipCore) -> None:
    """Check that a tick just before the node wakes up would only send pings."""
    routine = cluster.core.routine
    now = max(routine.last_run_at, min(routine.tick_at, routine.pings_at) - 1)
    before = _describe(core.state, includes_pings=False)
    assert_only_pings(core.tick(now))
    _assert_equal(_describe(core.state, includes_pings=False), before)
