"""Checks that the replies to a query over all shards cover every slot.

If B answers, a slot migrates from A to B, and then A answers, the slot's keys are in neither reply.
They are also hidden on both nodes in the middle of a handover. Each shard therefore includes its
`covered_slots()` in its reply. Counts wouldn't be enough, because a slot that two shards have
reported could make up for a missing one.
"""

from collections.abc import Iterable

from ...slots.hashing import SLOT_COUNT
from .execution import Error


def encode_coverage(mask: int) -> bytes:
    """Convert a bitmask of slots to a string for a shard's reply."""
    return mask.to_bytes(SLOT_COUNT // 8, "little")


def coverage_error(coverages: Iterable[bytes]) -> Error | None:
    """Return an error unless each slot is in at least one result of `encode_coverage`."""
    covered = 0
    for each in coverages:
        covered |= int.from_bytes(each, "little")
    if missing_count := SLOT_COUNT - covered.bit_count():
        return Error(f"no primary has answered for {missing_count} of the slots", "TRYAGAIN")
    return None
