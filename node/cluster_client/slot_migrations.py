"""A parser for CLUSTER GETSLOTMIGRATIONS replies."""

from collections.abc import Iterable
from typing import Final

from attrs import frozen

from ...slots.slotset import SlotSet
from .channel import Reply

_FINAL_STATES: Final = frozenset({"success", "failed", "cancelled", "canceled"})


@frozen
class SlotMigrationJob:
    """An atomic migration, as reported by its source."""

    name: str
    operation: str
    slots: SlotSet
    target_id: str
    state: str
    message: str

    @property
    def is_active(self) -> bool:
        return self.state not in _FINAL_STATES


def parse_migration_jobs(entries: Iterable[Reply]) -> list[SlotMigrationJob]:
    """Return the jobs listed in a reply, newest first."""
    return [_parse_job(entry) for entry in entries if isinstance(entry, list)]


def _parse_job(entry: list[Reply]) -> SlotMigrationJob:
    tokens = [part.decode(errors="replace") if isinstance(part, bytes) else "" for part in entry]
    fields = dict(zip(tokens[::2], tokens[1::2], strict=False))
    return SlotMigrationJob(
        fields.get("name", ""),
        fields.get("operation", "").upper(),
        SlotSet.of_text(fields.get("slot_ranges", "").replace(",", " ")),
        fields.get("target_node", ""),
        fields.get("state", "").lower(),
        fields.get("message", ""),
    )
