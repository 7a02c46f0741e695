"""The dataset of a simulated node: its writes and its replication history.

A dataset is a log whose length is the replication offset. A replica's log is either a prefix of its
primary's log or is replaced by a full sync. The history corresponds to Redis' replication ID. A
promoted replica starts a new history but records where the old one ended, so that its siblings can
continue without a full sync.
"""

from attrs import Factory, define, frozen


@frozen
class DataChange:
    """An entry in the replication log."""

    at_ms: int
    slot: int
    #: The writes to add. Empty if the entry clears the slot.
    added_write_ids: tuple[int, ...] = ()
    clears_slot: bool = False


@define(eq=False)
class Dataset:
    """The data stored on one node."""

    history_id: str
    #: The offset of an empty log.
    start_offset: int = 1
    previous_history_id: str = ""
    previous_history_end: int = 0
    log: list[DataChange] = Factory(list)
    writes_by_slot: dict[int, set[int]] = Factory(dict)

    @property
    def offset(self) -> int:
        """The replication offset."""
        return self.start_offset + len(self.log)

    def append(self, entry: DataChange) -> None:
        """Append an entry to the log and apply it."""
        self.log.append(entry)
        if entry.clears_slot:
            self.writes_by_slot.pop(entry.slot, None)
        else:
            self.writes_by_slot.setdefault(entry.slot, set()).update(entry.added_write_ids)

    def start_new_history(self, history: str) -> None:
        """Start a new replication history after a promotion."""
        self.previous_history_end = self.offset
        self.previous_history_id = self.history_id
        self.history_id = history

    def can_partial_sync(self, primary: Dataset) -> bool:
        """Return whether this log is a prefix of the primary's log."""
        if self.start_offset != primary.start_offset or self.offset > primary.offset:
            return False
        if self.history_id == primary.history_id:
            return True
        return (
            self.history_id == primary.previous_history_id
            and self.offset <= primary.previous_history_end
        )

    def replicate_from(self, primary: Dataset, until: int) -> None:
        """Replicate the primary's log up to time `until`."""
        for entry in primary.log[len(self.log) :]:
            if entry.at_ms > until:
                break
            self.append(entry)
        if self.history_id != primary.history_id and self.offset >= primary.previous_history_end:
            self.history_id = primary.history_id
            self.previous_history_id = primary.previous_history_id
            self.previous_history_end = primary.previous_history_end

    def copy_for_full_sync(self) -> Dataset:
        """Return a copy of the dataset, as for a full sync."""
        return Dataset(
            self.history_id,
            self.start_offset,
            self.previous_history_id,
            self.previous_history_end,
            list(self.log),
            {slot: set(writes) for slot, writes in self.writes_by_slot.items()},
        )

    def count_keys_in_slot(self, slot: int) -> int:
        """Return the number of keys in a slot. Each write counts as one key."""
        return len(self.writes_by_slot.get(slot, ()))

    def count_keys(self) -> int:
        """Return the total number of keys."""
        return sum(map(len, self.writes_by_slot.values()))
