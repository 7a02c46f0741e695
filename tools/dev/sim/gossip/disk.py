"""The disk that holds nodes.conf. Synced writes survive a crash; later ones may be lost.

A write with `must_sync` is durable when it returns, as are all earlier writes. Other writes become
durable after a delay. The file is replaced atomically, so after a crash it contains either the last
durable version or a later one, never a mixture.
"""

from attrs import Factory, define

from clustrio.gossip.model.nodes_conf import StoredCluster
from clustrio.slots.randomness import RandomGenerator


@define(eq=False)
class FakeDisk:
    """One node's nodes.conf."""

    synced_nodes_conf: StoredCluster
    flush_delay_ms: int
    #: Later writes and their times. These may still be in the operating system's cache.
    unsynced_writes: list[tuple[int, StoredCluster]] = Factory(list)

    def write(self, stored: StoredCluster, now: int, *, must_sync: bool) -> None:
        """Write the file."""
        if must_sync:
            self.synced_nodes_conf = stored
            self.unsynced_writes.clear()
        else:
            self.unsynced_writes.append((now, stored))
            self._flush_old_writes(now)

    def _flush_old_writes(self, now: int) -> None:
        """Mark writes that are at least `flush_delay_ms` old as durable."""
        while self.unsynced_writes and self.unsynced_writes[0][0] + self.flush_delay_ms <= now:
            self.synced_nodes_conf = self.unsynced_writes.pop(0)[1]

    def crash(self, now: int, rng: RandomGenerator) -> StoredCluster:
        """Simulate a crash, and return the version of the file that survives."""
        self._flush_old_writes(now)
        survivors = rng.randrange(len(self.unsynced_writes) + 1)
        if survivors:
            self.synced_nodes_conf = self.unsynced_writes[survivors - 1][1]
        self.unsynced_writes.clear()
        return self.synced_nodes_conf
