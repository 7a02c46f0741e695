"""Slot migration between simulated shards: the server's side of `node/durable/raft/handover`.

The source pauses the slots and copies their keys. Once the target has committed the copy, the
source hands the slots over. If the migration times out before then, the source resumes serving
them.
"""

from collections.abc import Sequence
from typing import Final

from .log import FlushImportedKeys, ImportedKeys
from .node import Node
from .world import World

MIGRATION_TIMEOUT_MS: Final = 1_000
MESSAGE_DELAY_MS: Final = 10


class _SlotMigration:
    """A single slot migration."""

    def __init__(self, world: World, source: Node, target: str, keys: Sequence[int]) -> None:
        assert source.consensus_member is not None
        self.world = world
        self.source = source
        self.target = target
        self.slot_mask = sum(1 << key for key in keys)
        self.source_boot_count = source.boot_count
        self.primary_state = source.consensus_member.state.primary_state
        self.deadline = world.queue.now + MIGRATION_TIMEOUT_MS
        world.last_appended_number += 1
        self.import_id = f"copy-{world.last_appended_number}"
        source.paused_slots |= self.slot_mask
        values = tuple((key, source.data.values.get(key, ())) for key in keys)
        self.imported_keys_log_entry = ImportedKeys(self.import_id, values)

    def schedule_step(self, action: str) -> None:
        """Schedule the method named `action` after one message delay."""
        self.world.queue.push(self.world.queue.now + MESSAGE_DELAY_MS, self._run_step, action, None)

    def _run_step(self, action: str, unused_first: None) -> None:
        if not self.is_source_still_primary or self.world.queue.now > self.deadline:
            self.abort()
        else:
            getattr(self, action)()

    @property
    def is_source_still_primary(self) -> bool:
        """Whether the source is still the primary that started the migration."""
        member = self.source.consensus_member
        return (
            self.source.is_responsive
            and member is not None
            and member.state.primary_state is self.primary_state
        )

    def abort(self) -> None:
        """Abort the migration and unpause the slots, unless the source has restarted."""
        if self.source.boot_count == self.source_boot_count:
            self.source.paused_slots &= ~self.slot_mask

    def copy_keys(self) -> None:
        """Append the copied keys to the log of the target's primary."""
        for node in self.world.nodes_of(self.target):
            if node.is_primary and node.is_responsive:
                node.append(self.imported_keys_log_entry)
                self.target_primary = node
                self.import_end_offset = len(node.log)
                self.term = node.consensus_member.state.term if node.consensus_member else 0
                self.schedule_step("wait_for_import_commit")
                return
        self.schedule_step("copy_keys")

    def wait_for_import_commit(self) -> None:
        """Wait until the target has committed the copy."""
        member = self.target_primary.consensus_member
        if (
            member is None
            or member.state.term != self.term
            or not self.target_primary.is_responsive
        ):
            self.abort()
        elif member.commit_offset >= self.import_end_offset:
            self.schedule_step("hand_over_slots")
        else:
            self.schedule_step("wait_for_import_commit")

    def hand_over_slots(self) -> None:
        """Hand the slots over to the target."""
        source = self.source
        assert source.consensus_member is not None
        refusal, outputs = source.consensus_member.hand_over_slots(
            self.slot_mask, self.target, self.import_id, source.now
        )
        source.apply_outputs(outputs)
        if refusal is None:
            source.paused_slots &= ~self.slot_mask
        else:
            self.schedule_step("hand_over_slots")


def migrate_slots(
    world: World, source: Node, target: str, keys: Sequence[int], *, drops_imported_keys: bool
) -> None:
    """Migrate the slots of `keys`.

    With `drops_imported_keys`, the target drops its imported keys midway.
    """
    _SlotMigration(world, source, target, keys).schedule_step("copy_keys")
    if drops_imported_keys:

        def forget(unused_first: None, unused_second: None) -> None:
            for node in world.nodes_of(target):
                if node.is_primary and node.is_responsive:
                    node.append(FlushImportedKeys())

        world.queue.push(world.queue.now + 4 * MESSAGE_DELAY_MS, forget, None, None)
