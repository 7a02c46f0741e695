"""Checks that a quiet period (`gossip/quiet.py`) only skips work that would change nothing.

A copy of the gossip core gets each skipped heartbeat, or ticks while the node would sleep.
"""

from copy import deepcopy
from functools import partial
from itertools import count
from typing import Any

from attrs import fields

from ......gossip.core import GossipCore
from ......gossip.model.inputs import MessageReceived
from ......gossip.model.state import ClusterState, Node
from ......gossip.protocol.messages import Heartbeat, HistoryTipExtension, Ping
from ......gossip.protocol.wire import decode_untrusted
from ......gossip.quiet import is_uneventful
from ......gossip.serving import lease
from ......node.cluster.cluster import Cluster
from ......node.machine import Machine
from .timers import check_timers

#: Copying the gossip core takes as long as dozens of heartbeats.
HEARTBEATS_PER_CHECK = 101
#: Links are compared separately, and the others are updated lazily.
_IGNORED_FIELDS = (
    *("outbound_link", "inbound_link"),
    *("cached_stored_node", "replicated_us_at", "orphaned_at"),
)
_NODE_FIELDS = [each.name for each in fields(Node) if each.name not in _IGNORED_FIELDS]


def _copy_core(cluster: Cluster) -> GossipCore:
    """Return a copy that isn't quiet, and that reads the data of the same node."""
    on_end, config = cluster.core.quiet.on_end, cluster.core.config
    core = deepcopy(cluster.core, {id(cluster): cluster, id(on_end): bool, id(config): config})
    core.quiet.end()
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
    assert not differences, f"a quiet period differs from the core: {differences}"


def _without_gossip(message: Heartbeat) -> tuple[object, ...]:
    """Return the contents, except for a flag that may be as old as the core's last tick."""
    extensions = [e.tip if isinstance(e, HistoryTipExtension) else e for e in message.extensions]
    return type(message), message.header, extensions


def check_skipped_work(machine: Machine) -> None:
    """From now on, check a node's timers, and some of the heartbeats that its core doesn't get."""
    machine.timers.add_check(partial(check_timers, machine))
    if (cluster := machine.cluster) is None:
        return
    receive, numbers = cluster.timer.receive_repeated_heartbeat, count(1)

    def receive_and_check(link_id: int, frame: bytes) -> bytes | None:
        if not cluster.core.state.heartbeats.is_quiet or next(numbers) % HEARTBEATS_PER_CHECK:
            return receive(link_id, frame)
        core = _copy_core(cluster)
        reply = receive(link_id, frame)
        try:
            if reply is not None:
                event = MessageReceived(link_id, decode_untrusted(frame))
                _check_heartbeat(cluster, core, event, reply)
            if reply is not None and cluster.core.state.heartbeats.is_quiet:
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
    state, now = cluster.core.state, cluster.core.quiet.last_run_at
    outputs = core.step(event, now)
    assert is_uneventful(outputs), f"a skipped heartbeat had effects: {outputs}"
    sent = [each.message for each in outputs.packets_to_send]
    replies = [decode_untrusted(reply)] if reply else []
    assert [_without_gossip(each) for each in replies if isinstance(each, Heartbeat)] == [
        _without_gossip(each) for each in sent if isinstance(each, Heartbeat)
    ], f"a quiet period replied {replies} instead of {sent}"
    _assert_equal(_describe(state), _describe(core.state))
    lease.renew(core.turn_at(now))
    assert state.lease.ends_at <= core.state.lease.ends_at, "a quiet period overextended the lease"


def _check_skipped_tick(cluster: Cluster, core: GossipCore) -> None:
    """Check that a tick just before the node wakes up would only send pings."""
    quiet = cluster.core.quiet
    now = max(quiet.last_run_at, quiet.due_at - 1)
    before = _describe(core.state, includes_pings=False)
    outputs = core.tick(now)
    is_idle = is_uneventful(outputs) and all(
        isinstance(each.message, Ping) for each in outputs.packets_to_send
    )
    assert is_idle, f"a skipped tick had effects: {outputs}"
    _assert_equal(_describe(core.state, includes_pings=False), before)
