"""Measure a node's memory usage by category.

The memory of an empty node (the interpreter and its tables) is excluded. The size of the data is
always tracked, except for collections: they are measured while `maxmemory` requires it, and
estimated from samples otherwise.
"""

from typing import Final

from attrs import frozen

from ..data.database import Database
from ..dispatch.clients import Clients
from ..dispatch.kernel import Kernel
from ..features.client_eviction import clients_bytes
from ..persistence.status import Persistence
from ..replication.state import Replication
from ..values.memory import value_size

#: The number of keys sampled in each database.
_SAMPLES: Final = 200


@frozen
class MemoryUse:
    """The parts of `used_memory`."""

    #: Keys, values and additional data stored by extensions.
    data: int
    #: Unprocessed input and unsent output of clients.
    clients: int
    #: The table of keys that clients have cached.
    tracking: int
    #: The dictionaries of value compression, and the samples for the next one.
    dictionaries: int
    #: Unsent output for replicas.
    replicas: int
    backlog: int
    #: Pending data of the append-only file.
    aof_buffer: int

    @property
    def uncounted(self) -> int:
        """Memory excluded from `maxmemory`, because propagating evictions also consumes it."""
        return self.replicas + self.backlog + self.aof_buffer

    @property
    def total(self) -> int:
        """The value of `used_memory`."""
        return self.data + self.clients + self.tracking + self.dictionaries + self.uncounted


def memory_use(
    kernel: Kernel, clients: Clients, persistence: Persistence, replication: Replication
) -> MemoryUse:
    """Measure the node's memory usage."""
    held = 0 if replication.backlog is None else replication.backlog.held_bytes
    peers = replication.peers
    # The backlog and all waiting replicas share one copy. Replicas may need more than its
    # configured size.
    held = max((held, *(peer.session.output_bytes for peer in peers)))
    held += sum(peer.spooled_bytes for peer in peers)
    kept = max(0, held - kernel.config.repl_backlog_size) if peers else 0
    return MemoryUse(
        data=sum(map(database_bytes, kernel.keyspace.existing()))
        + kernel.keyspace.measure_metadata()
        + kernel.keyspace.measure_field_index()
        + kernel.keyspace.lease_bytes
        + (0 if kernel.keyspace.adaptive is None else kernel.keyspace.adaptive.ghost_bytes),
        clients=clients_bytes(clients),
        tracking=clients.tracking_bytes,
        dictionaries=kernel.compression.used_bytes,
        replicas=kept,
        backlog=held - kept,
        aof_buffer=persistence.files.aof_buffer_bytes(),
    )


def database_bytes(database: Database) -> int:
    """Return the memory usage of the keys and values in a database."""
    if database.measures:
        return database.used_bytes
    sizes = list(map(value_size, database.uncounted(_SAMPLES)))
    return database.used_bytes + (
        sum(sizes) * database.key_count() // min(_SAMPLES, database.key_count()) if sizes else 0
    )
