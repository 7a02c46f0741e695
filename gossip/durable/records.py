"""What a shard agrees on, and how far the logs of its members reach.

The log of a shard is its replication stream. *Shard records* are part of it: they name the term,
the members and the slots. A new primary begins with one, and each change is another one.
"""

from functools import cached_property
from typing import NamedTuple

from attrs import frozen

from ..messages import NodeId


class Version(NamedTuple):
    """Identifies a shard record; a later one is greater."""

    term: int
    number: int


class Position(NamedTuple):
    """The term of the last shard record in a log, and its length. The greater one is newer."""

    term: int
    offset: int


@frozen
class Witness:
    """A node of another shard that votes, but has no data."""

    node_id: NodeId
    #: The record that appointed it.
    since: Version


@frozen
class Gift:
    """Slots on their way to another shard: ours no more, and perhaps not yet theirs."""

    #: The record that gave them away.
    version: Version
    slots: int
    shard_id: str
    #: Names the copy of their keys that the other shard has.
    copy_id: str


@frozen
class Receipt:
    """What became of the last gift from another shard, named by its id."""

    giver: str
    version: Version
    #: The copy whose keys became visible; empty if the gift was declined.
    copy_id: str


@frozen
class Record:
    """A shard record; each one is complete."""

    version: Version
    members: tuple[NodeId, ...]
    #: A set of slots, as in `gossip.state`.
    slots: int
    witness: Witness | None = None
    gift: Gift | None = None
    receipts: tuple[Receipt, ...] = ()

    @property
    def electors(self) -> tuple[NodeId, ...]:
        """The nodes that have a vote."""
        return self.members if self.witness is None else (*self.members, self.witness.node_id)

    @cached_property
    def majority(self) -> int:
        """How many votes win an election, and how many copies make a write permanent."""
        return len(self.electors) // 2 + 1

    @property
    def kept_slots(self) -> int:
        """The slots whose keys the shard must keep: a gift may come back."""
        return self.slots | (self.gift.slots if self.gift else 0)

    def receipt_for(self, giver: str) -> Receipt | None:
        """What became of the last gift from a shard."""
        return next((each for each in self.receipts if each.giver == giver), None)


@frozen
class Mark:
    """A shard record in the log, from `begin` to `end`."""

    begin: int
    end: int
    record: Record


#: The shard records in a log.
History = tuple[Mark, ...]


def cut(history: History, offset: int) -> History:
    """The shard records that are left if a log ends at this offset."""
    return tuple(mark for mark in history if mark.end <= offset)


def ends_of_terms(history: History, end: int) -> tuple[Position, ...]:
    """How far each term reaches in a log."""
    ends = []
    for index, mark in enumerate(history):
        is_last = index + 1 == len(history)
        term, until = mark.record.version.term, end if is_last else history[index + 1].begin
        if is_last or history[index + 1].record.version.term != term:
            ends.append(Position(term, until))
    return tuple(ends)


def parting(ours: tuple[Position, ...], theirs: tuple[Position, ...]) -> int:
    """The offset up to which two logs are equal, given how far each term reaches in them.

    Only one node writes in a term, so two logs that contain the same term are equal up to the point
    where the first of them leaves it.
    """
    reached = dict(ours)
    return max((min(end, reached[term]) for term, end in theirs if term in reached), default=0)
