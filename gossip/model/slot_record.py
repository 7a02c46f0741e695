"""The slot record, which lists the unfinished migrations of an ordinary shard.

The primary's changes travel in the replication stream, in order with the keys, and every member
saves them in nodes.conf before it acknowledges them. A promoted or restarted primary therefore
continues where its predecessor stopped. A replica only changes its own copy to follow the claims of
a failover.

The record doesn't list the shard's other slots. **A primary serves the slots that its slot table
gives it, minus the released ones.** `node/migration/README.md` describes the protocol.
"""

import re
from functools import lru_cache
from typing import Final, TypeAlias

from attrs import evolve, field, frozen

from ...slots.hashing import SLOT_COUNT
from ...slots.slotset import SlotSet
from ..protocol.messages import NodeId

#: A source whose receipt is gone sets its keys aside instead of deleting them.
RECEIPTS_MAX: Final = 16
_ID_PATTERN: Final = re.compile(r"(?:[0-9a-z]{40})?")
_NUMBER_PATTERN: Final = re.compile(r"[0-9]{1,20}")
#: Converting fragmented slots takes milliseconds, and every reply to a poll lists the same ones.
_SLOTS_CACHE_SIZE: Final = 128
_SLOTS_TEXT_LENGTH_MAX: Final = SLOT_COUNT * len("16383,")

#: Open slots in ascending order, each with the node on the other side.
SlotMarks: TypeAlias = tuple[tuple[int, NodeId], ...]


@lru_cache(_SLOTS_CACHE_SIZE)
def encode_slots(mask: int) -> str:
    """Encode a slot mask as in `0-99,200`."""
    return SlotSet(mask).text().replace(" ", ",")


@frozen
class Release:
    """Slots that this shard has stopped serving, and offers to another shard."""

    migration_id: str
    slots: int = field(repr=encode_slots)
    target_id: NodeId
    #: Empty if the target runs Valkey, which doesn't answer offers.
    target_shard_id: str
    #: The source's config epoch. Any claim with a greater epoch is newer than the release.
    epoch: int


@frozen
class Gain:
    """Slots that this shard has accepted, but whose claim a majority hasn't saved yet."""

    #: Empty if the keys were migrated one by one.
    migration_id: str
    slots: int = field(repr=encode_slots)
    #: Another shard's claim with a greater epoch is newer than this gain, and cancels it.
    epoch: int
    #: A copy of the shard's data only has the keys if it has the writes up to this offset.
    offset: int = 0


@frozen
class SlotRecord:
    """The unfinished migrations of a shard."""

    #: The replication offset just before this version of the record.
    offset: int = 0
    migrating_to: SlotMarks = ()
    #: A gained slot keeps its mark here, so that its keys are safe even if the gain is canceled.
    importing_from: SlotMarks = ()
    #: The slots whose keys an atomic migration is copying to this shard.
    incoming_slots: int = field(default=0, repr=encode_slots)
    release: Release | None = None
    gains: tuple[Gain, ...] = ()
    #: The IDs of the last migrations that this shard has committed, oldest first.
    receipts: tuple[str, ...] = ()
    #: The slots that stayed in this shard after an aborted migration. A successor with an older
    #: record still regards them as leaving, and doesn't claim them at first.
    retained_slots: int = field(default=0, repr=encode_slots)
    #: The slots that a failover has left without an owner; see `open_slots.record_unowned_slots`.
    unowned_slots: int = field(default=0, repr=encode_slots)

    @property
    def is_changing_owner(self) -> bool:
        """Whether any slots are released, gained or without an owner."""
        return bool(self.release or self.gains or self.unowned_slots)

    @property
    def has_handover(self) -> bool:
        """Whether any slots are being copied, released or gained."""
        return self.is_changing_owner or bool(self.incoming_slots)

    @property
    def is_unfinished(self) -> bool:
        """Whether the shard has keys to look after, even if it owns no slots."""
        return self.has_handover or bool(self.migrating_to or self.importing_from)

    @property
    def released_slots(self) -> int:
        return 0 if self.release is None else self.release.slots

    @property
    def gained_slots(self) -> int:
        mask = 0
        for gain in self.gains:
            mask |= gain.slots
        return mask

    @property
    def arriving_slots(self) -> int:
        """The slots that are on their way to this shard, in either kind of migration."""
        return self.incoming_slots | self.gained_slots | marked_slots(self.importing_from)

    @property
    def leaving_slots(self) -> int:
        """The slots that are on their way to another shard, in either kind of migration."""
        return self.released_slots | marked_slots(self.migrating_to)

    @property
    def atomically_moving_slots(self) -> int:
        """The slots whose keys are in transit until a handover ends, in either direction."""
        arriving = self.arriving_slots & ~marked_slots(self.importing_from)
        return arriving | self.released_slots | self.unowned_slots

    @property
    def polled_slots(self) -> int:
        """The slots whose owners a poll asks for."""
        return self.arriving_slots | self.released_slots | self.unowned_slots

    def without_gained_slots(self, mask: int) -> SlotRecord:
        """Return a record in which some slots are no longer gained.

        A partial gain loses its ID, because a receipt would let the source delete all of its keys.
        """
        gains = (
            evolve(gain, migration_id="", slots=gain.slots & ~mask) if gain.slots & mask else gain
            for gain in self.gains
        )
        return evolve(self, gains=tuple(gain for gain in gains if gain.slots))

    def without_slots(self, mask: int) -> SlotRecord:
        """Return a record in which some slots are neither gained nor released."""
        left = self.released_slots & ~mask
        release = evolve(self.release, slots=left) if self.release and left else None
        return evolve(self.without_gained_slots(mask), release=release)

    def encode(self) -> str:
        """Encode the record without spaces."""
        parts = [str(self.offset)]
        for name, marks in ("migrating", self.migrating_to), ("importing", self.importing_from):
            for peer_id in sorted({peer_id for _, peer_id in marks}):
                slots = SlotSet.of(slot for slot, each in marks if each == peer_id)
                parts.append(f"{name}:{peer_id}:{encode_slots(slots.mask)}")
        if self.incoming_slots:
            parts.append(f"incoming:{encode_slots(self.incoming_slots)}")
        if (release := self.release) is not None:
            parts.append(
                f"released:{release.migration_id}:{encode_slots(release.slots)}:"
                f"{release.target_id}:{release.target_shard_id}:{release.epoch}"
            )
        parts += [
            f"gained:{gain.migration_id}:{encode_slots(gain.slots)}:{gain.epoch}:{gain.offset}"
            for gain in self.gains
        ]
        if self.receipts:
            parts.append(":".join(("receipts", *self.receipts)))
        if self.retained_slots:
            parts.append(f"retained:{encode_slots(self.retained_slots)}")
        if self.unowned_slots:
            parts.append(f"unowned:{encode_slots(self.unowned_slots)}")
        return ";".join(parts)


EMPTY_RECORD: Final = SlotRecord()


def marked_slots(marks: SlotMarks) -> int:
    """Return the mask of some open slots."""
    return sum(1 << slot for slot, _ in marks)


@lru_cache(_SLOTS_CACHE_SIZE)
def parse_slots(text: str) -> int:
    """Decode untrusted text from `encode_slots`, or raise ValueError."""
    if len(text) > _SLOTS_TEXT_LENGTH_MAX:
        raise ValueError("the list of slots is too long")
    return SlotSet.of_text(text.replace(",", " ")).mask


def parse_optional_id(text: str) -> str:
    """Return the ID of a node, shard or migration, which may be empty, or raise ValueError."""
    if not _ID_PATTERN.fullmatch(text):
        raise ValueError(f"not an ID: {text[:80]!a}")
    return text


def parse_number(text: str) -> int:
    """Decode an untrusted epoch or offset, or raise ValueError."""
    if not _NUMBER_PATTERN.fullmatch(text):
        raise ValueError(f"not a number: {text[:80]!a}")
    return int(text)


def parse_slot_record(text: str) -> SlotRecord:
    """Decode untrusted text from `SlotRecord.encode`, or raise ValueError."""
    offset, *parts = text.split(";")
    record = SlotRecord(parse_number(offset))
    marks: dict[str, dict[int, NodeId]] = {"migrating": {}, "importing": {}}
    gains: list[Gain] = []
    gained_slots = 0
    for part in parts:
        match part.split(":"):
            case [name, peer_id, slots] if name in marks:
                added = dict.fromkeys(SlotSet(parse_slots(slots)), parse_optional_id(peer_id))
                if not marks[name].keys().isdisjoint(added):
                    raise ValueError(f"a slot is {name} twice")
                marks[name] |= added
            case ["incoming", slots]:
                record = evolve(record, incoming_slots=parse_slots(slots))
            case ["retained", slots]:
                record = evolve(record, retained_slots=parse_slots(slots))
            case ["unowned", slots]:
                record = evolve(record, unowned_slots=parse_slots(slots))
            case ["released", name, slots, target_id, shard_id, epoch] if parse_slots(slots):
                target = parse_optional_id(target_id), parse_optional_id(shard_id)
                release = Release(
                    parse_optional_id(name), parse_slots(slots), *target, parse_number(epoch)
                )
                record = evolve(record, release=release)
            case ["gained", name, slots, epoch, end] if (
                mask := parse_slots(slots)
            ) & ~gained_slots:
                gained_slots |= mask
                gains.append(
                    Gain(parse_optional_id(name), mask, parse_number(epoch), parse_number(end))
                )
            case ["receipts", *names] if len(names) <= RECEIPTS_MAX:
                record = evolve(record, receipts=tuple(map(parse_optional_id, names)))
            case _:
                raise ValueError(f"not a part of a slot record: {part[:80]!a}")
    migrating, importing = (tuple(sorted(each.items())) for each in marks.values())
    return evolve(record, migrating_to=migrating, importing_from=importing, gains=tuple(gains))
