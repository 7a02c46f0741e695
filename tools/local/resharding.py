"""Adds nodes to a local cluster and moves its slots, with the code of the admin CLI.

Import this module lazily, so that starting a cluster doesn't have to load that code.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Final

from attrs import evolve

from ...slots.address import Address
from ...slots.plan_moves import SlotMove
from ...slots.slotset import SlotSet
from ..admin import joining
from ..admin.connection import ConnectionOptions
from ..admin.failures import AdminError
from ..admin.moving import MoveOptions, SlotMover
from ..admin.screen import CommandOutput
from ..admin.topology import Cluster
from ..common.wire import TOOL_CLIENT_NAME, restricted_ports
from .errors import LocalServerError, WaitTimeoutError
from .node import Node, cluster_nodes_of, internals_of, myself_of, reports_ok
from .shape import HOST
from .system_load import timeout_scale_factor
from .views import wait_while_pending

_SILENT: Final = CommandOutput(is_json=False, is_quiet=True)
_TIMEOUT_S: Final = 30.0
_MIGRATE_TIMEOUT_MS: Final = 5000
#: How long gossip may take in a cluster without faults.
_GOSSIP_TIMEOUT_S: Final = 2.0


class _ToolAccess(ConnectionOptions):
    """Lets a migration use the commands that a node hides from the application."""

    def login_commands(self, database: int = 0) -> list[list[str]]:
        naming = ["HELLO", "2", "SETNAME", TOOL_CLIENT_NAME.decode()]
        return [*super().login_commands(database), naming]


class _SelectedNodes(Cluster):
    """Some nodes in a fixed order, reached directly, so that unrelated faults don't interfere."""

    def __init__(self, nodes: Sequence[Node], password: str | None) -> None:
        self._lines = [
            evolve(myself_of(node), address=Address(HOST, internals_of(node).plan.ports.port))
            for node in nodes
        ]
        kind = _ToolAccess if self._lines[0].address.port in restricted_ports else ConnectionOptions
        access = kind(password=password, timeout_s=_TIMEOUT_S)
        super().__init__(self._lines[0].address, access)

    def refresh(self) -> None:
        self.nodes = [self._query_member(line) for line in self._lines]


@contextmanager
def _connect(nodes: Sequence[Node], password: str | None) -> Iterator[Cluster]:
    try:
        with _SelectedNodes(nodes, password) as cluster:
            yield cluster
    except AdminError as failure:
        # The hint is left out, because it refers to command-line options.
        raise LocalServerError(failure.text) from None


def join(new: Node, members: Sequence[Node], password: str | None) -> None:
    """Add a node to a cluster, and wait until it serves requests if the cluster does."""
    wait_while_pending(f"{new} has started", lambda: "" if new.call("PING") else "no reply", [new])
    with _connect([*members, new], password) as cluster:
        first, *_, joiner = cluster.nodes

        def not_ready_reason() -> str:
            # Repeat MEET if needed, because a handshake expires after the node timeout.
            if all(
                str(line.address) != new.address for line in cluster_nodes_of(members[0]).values()
            ):
                bus_port = internals_of(new).plan.ports.announced_bus_port
                joining.meet(first.connection, Address(HOST, new.port), bus_port)
            if reports_ok(members[0]) and not reports_ok(new):
                return f"{new} does not serve requests yet"
            return joining.describe_missing_link(
                [each.connection for each in cluster.nodes],
                {each.node_id for each in cluster.nodes},
            )

        wait_while_pending(f"{new} has joined", not_ready_reason, [*members, new])
        joining.copy_functions(cluster, joiner.connection, _SILENT)


def open_slot(source: Node, target: Node, slot: int, password: str | None) -> None:
    """Mark a slot as migrating, without moving its keys."""
    with _connect([source, target], password) as cluster:
        SlotMover(cluster, MoveOptions(), _SILENT).open_slot(slot, *cluster.nodes)


def move_slots(
    source: Node, target: Node, slots: SlotSet, method: str, password: str | None = None
) -> int:
    """Move slots with a method of `clustrio reshard`, and return the number of keys moved."""
    timeout_s = _TIMEOUT_S * timeout_scale_factor()
    options = MoveOptions(
        method,
        migrate_timeout_ms=_MIGRATE_TIMEOUT_MS,
        should_replace=True,
        timeout_s=timeout_s,
        job_timeout_s=timeout_s,
    )
    with _connect([source, target], password) as cluster:
        old, new = cluster.nodes
        # An atomic migration doesn't report how many keys it has moved.
        counts = old.connection.call_pipeline([("CLUSTER", "COUNTKEYSINSLOT", s) for s in slots])
        moves = [SlotMove(slot, old.node_id, new.node_id) for slot in slots]
        stats = SlotMover(cluster, options, _SILENT).execute(moves, "")
    return stats.moved_key_count or sum(count for count in counts if isinstance(count, int))


def wait_for_gossip(target: Node, slots: SlotSet, nodes: Sequence[Node]) -> None:
    """Give the nodes that `target` reaches a moment to list it as the owner of some slots."""

    def not_ready_reason() -> str:
        reached = {str(n.address) for n in cluster_nodes_of(target).values() if not n.failure_flag}
        for node in (each for each in nodes if each.is_up and each.address in reached):
            for line in cluster_nodes_of(node).values():
                if line.slots & slots and str(line.address) != target.address:
                    return f"{node} lists the old owner"
        return ""

    # The slots have moved in any case, and their old owner redirects the clients of other nodes.
    with suppress(WaitTimeoutError):
        wait_while_pending("all nodes agree", not_ready_reason, timeout_s=_GOSSIP_TIMEOUT_S)
