"""In-memory nodes in cluster mode, with no peers to receive their messages."""

from collections.abc import Callable, Iterable

from clustrio.gossip.model.nodes_conf import StoredCluster
from clustrio.gossip.model.outputs import LinkAction, Send

from .memory_node import MemoryNode


class SilentBus:
    """A bus that delivers nothing. It records each saved configuration, and whether it had to be
    synced.
    """

    buffer_limit_exceeded_count = 0

    def __init__(self) -> None:
        self.saved: list[tuple[StoredCluster, bool]] = []
        #: Pending DNS lookups: the callback for each hostname.
        self.pending_lookups: dict[str, Callable[[str], None]] = {}

    def save_nodes_conf(self, stored: StoredCluster, must_sync: bool) -> None:
        self.saved.append((stored, must_sync))

    def try_save_nodes_conf(self, stored: StoredCluster, must_sync: bool) -> str:
        self.save_nodes_conf(stored, must_sync)
        return ""

    def send(self, order: Send) -> None:
        """Discard the packet."""

    @property
    def owes_sync(self) -> bool:
        """Return False, because nothing is saved."""
        return False

    def send_frame(self, link_id: int, frame: bytes) -> None:
        """Drop the packet."""

    def apply_link_action(self, order: LinkAction) -> None:
        """Do nothing, because there are no peers to connect to."""

    def flush(self) -> None:
        """Do nothing, because no packets are buffered."""

    def resolve_hostname(self, host: str, then: Callable[[str], None]) -> None:
        self.pending_lookups[host] = then

    @property
    def has_unsaved_state(self) -> bool:
        return False

    def link_backlog_bytes(self, link_id: int) -> int:
        return 0

    def buffered_bytes_by_link(self) -> dict[int, int]:
        return {}


def node_serving_slots(slots: Iterable[int]) -> MemoryNode:
    """Return a node of a healthy cluster that serves `slots`. The other slots are unassigned."""
    node = MemoryNode(cluster_enabled="yes", cluster_require_full_coverage="no")
    machine = node.machine
    cluster = machine.enable_cluster_mode(SilentBus(), None)
    assert node.call("CLUSTER", "ADDSLOTS", *slots) == "OK"
    for _ in range(100):
        machine.clock.now_ms += 100
        machine.clock.monotonic_ms += 100
        cluster.tick()
    return node
