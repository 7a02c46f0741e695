"""The model's states. Every write and every ping advances the replication offset by 1."""

from enum import IntEnum
from typing import NamedTuple, TypeAlias

from clustrio.node.persistence.stored_history import HistoryRecord


class Status(IntEnum):
    UP = 0
    DOWN = 1
    ISOLATED = 2


class Link(IntEnum):
    """A replica's link to the owner of the slots."""

    DOWN = 0
    STREAMING = 1
    #: The link was up until the primary failed.
    ORPHANED = 2


class Write(NamedTuple):
    #: The value of `State.promotions` when the write was made.
    promotion: int
    offset: int


#: The true contents of a copy. The checks use them, but a real node only has its history.
Writes: TypeAlias = tuple[Write, ...]


class Stream(NamedTuple):
    """A node's replication IDs and its backlog, in which None is a ping."""

    replication_id: str = ""
    start: int = 0
    entries: tuple[Write | None, ...] = ()
    #: The previous replication ID, and the offset at which the current one started.
    former: tuple[str, int] = ("", 0)

    @property
    def offset(self) -> int:
        return self.start + len(self.entries)


class Copy(NamedTuple):
    """A copy of the shard's data, in memory or in a file."""

    writes: Writes = ()
    record: HistoryRecord = HistoryRecord()
    stream: Stream = Stream()


class Volume(NamedTuple):
    node_id: int = 0
    start_count: int = 0
    #: The contents of the files since the last fsync. A power failure keeps any one of them.
    versions: tuple[Copy, ...] = (Copy(),)


class Node(NamedTuple):
    status: Status = Status.UP
    copy: Copy = Copy()
    link: Link = Link.DOWN
    volume: Volume = Volume()
    unmounted_volume: Volume | None = None
    #: Whether the node runs in place of a member that the shard hasn't forgotten yet.
    is_stand_in: bool = False


class Budget(NamedTuple):
    """The number of actions of each kind that may still happen."""

    writes: int
    faults: int
    pings: int = 0


class State(NamedTuple):
    nodes: tuple[Node, ...]
    budget: Budget
    #: The index and the node ID of the slots' owner.
    owner: tuple[int, int] = (0, 0)
    #: False from when the owner stops until a node is promoted, which may be the owner again.
    is_owner_active: bool = False
    epoch: int = 1
    promotions: int = 0
    #: The writes in set-aside files, which are never deleted.
    set_aside: frozenset[Write] = frozenset()
    #: The writes of the last primary that served.
    served_writes: Writes = ()

    def with_node(self, index: int, node: Node) -> State:
        return self._replace(nodes=(*self.nodes[:index], node, *self.nodes[index + 1 :]))

    def with_links(self, old: Link, new: Link) -> State:
        nodes = (node._replace(link=new) if node.link is old else node for node in self.nodes)
        return self._replace(nodes=tuple(nodes))

    def is_owner(self, index: int) -> bool:
        return self.owner == (index, self.nodes[index].volume.node_id)

    @property
    def primary(self) -> int | None:
        """The index of the node that is serving clients, if any."""
        index = self.owner[0]
        return index if self.is_owner_active and self.nodes[index].status is Status.UP else None

    def surviving_writes(self) -> set[Write]:
        """Return the writes that exist in any memory, volume or set-aside file."""
        found = set(self.set_aside)
        for node in self.nodes:
            found.update(node.copy.writes, node.volume.versions[-1].writes)
            found.update(node.unmounted_volume.versions[-1].writes if node.unmounted_volume else ())
        return found
