"""Follows which of two shards is responsible for each write of a slot that moves key by key.

`owners` applies the ordinary rules for failovers and restarts to each shard's share of the writes.
"""

from collections.abc import Collection
from typing import Final

from clustrio.slots.hashing import SLOT_COUNT

from ..cluster import Node
from . import stored_writes
from .ledger import LossCause, WriteLedger
from .migrations import MigrationChecks

#: An operator only moves the tracked slots, and the first few slots of each shard.
_ANCHOR_SLOTS: Final = sum(1 << slot for slot in range(1023, SLOT_COUNT, 1024))


class OpenSlot:
    """One key-by-key migration. Each of its shards is identified by its `anchor_slot`."""

    def __init__(
        self, tag: str, source: Node, target: Node, ledger: WriteLedger, checks: MigrationChecks
    ) -> None:
        self._tag = tag
        self._ledger = ledger
        self._checks = checks
        self.source_anchor = anchor_slot(source)
        self.target_anchor = anchor_slot(target)
        self._migration = checks.new_migration(source, target)
        self._batch = self._migration
        self.writes_on_target: set[bytes] = set()
        self._acknowledged_by_target: set[bytes] = set()
        #: The writes that have ever left the source, even if an outdated successor has them again.
        self._moved_writes: set[bytes] = set()
        self._sent_keys: set[str] = set()
        #: The keys of the running MIGRATE that weren't on both sides before it.
        self._keys_in_transit: set[str] = set()
        #: Whether the source has had a primary that may be missing the mark, or a settled deletion.
        self._source_lacks_record = False
        #: Whether the operator has found the source empty, and has sent SETSLOT NODE.
        self.is_closing = False
        #: Whether keys may have returned to the source since then.
        self._is_overridden = False
        ledger.keys_on_both_sides |= self._keys_on(target)

    def _keys_on(self, node: Node) -> set[str]:
        return {key.decode() for key in stored_writes.slot_contents(node, self._tag)}

    def share_of(self, anchor: int) -> set[bytes]:
        """Return the required writes for which one of the two shards is responsible."""
        required = self._ledger.required_writes_by_hash_tag[self._tag]
        is_target = anchor == self.target_anchor
        return required & self.writes_on_target if is_target else required - self.writes_on_target

    def on_write_on_target(self, token: bytes, source: Node | None) -> None:
        """Record a write that the target has acknowledged."""
        self.writes_on_target.add(token)
        self._acknowledged_by_target.add(token)
        key = self._ledger.writes[token].key
        has_two_versions = key in self._ledger.keys_on_both_sides - self._keys_in_transit
        if has_two_versions and source is not None and key in self._keys_on(source):
            # A MIGRATE that is already running may replace the target's copy at any moment.
            self.permit_hidden_writes(source, [key])

    def on_migrate_sent(self, source: Node, keys: Collection[bytes]) -> None:
        """Record that some keys may be on both sides, until MIGRATE has succeeded."""
        self.permit_hidden_writes(source, [key.decode() for key in keys])
        self._keys_in_transit = {key.decode() for key in keys} - self._ledger.keys_on_both_sides
        self._sent_keys |= self._keys_in_transit
        self._ledger.keys_on_both_sides |= self._keys_in_transit

    def on_migrate_redirected(self, target: Node) -> None:
        """Record that a former target has rejected a batch, so its keys are only on the source."""
        if target.is_loaded:
            self._ledger.keys_on_both_sides -= self._keys_in_transit - self._keys_on(target)

    def on_migrate_succeeded(self, source: Node, target: Node) -> None:
        """Start a new batch, for which earlier skips are no excuse."""
        self._ledger.keys_on_both_sides -= self._keys_in_transit
        if source.is_loaded and target.is_loaded:
            self._batch = self._checks.new_migration(source, target)

    def follow_keys(self, source: Node, target: Node) -> set[bytes]:
        """Make the target responsible for the writes that have left the source, and return them."""
        if self._source_lacks_record and not self.is_taken_by_force(target):
            self.permit_hidden_writes(source, self._keys_on(source))
        gone = self.share_of(self.source_anchor) - stored_writes.tokens_in_memory(source, self._tag)
        if gone:
            self.writes_on_target |= gone
            self._moved_writes |= gone
            self._checks.record_move(self._batch, target, self._tag, gone)
        return gone

    def on_source_serving(self, source: Node) -> None:
        """Record that a node sends ASK for the keys that it lacks, even if it has been replaced."""
        self._source_lacks_record |= self._checks.may_lack_record(source.node_id, self._migration)

    def on_new_source(self, source: Node, target: Node) -> None:
        """Take back the keys whose deletion a promoted or restarted source doesn't have."""
        self.on_source_serving(source)
        keys = self._keys_on(source)
        self._is_overridden |= self.is_closing and (bool(keys) or self._source_lacks_record)
        self._ledger.keys_on_both_sides |= self._sent_keys
        self._keys_in_transit = set()
        if target.is_loaded:
            # The node that moved a key may replace an outdated successor, which had taken it back.
            self.writes_on_target |= self._moved_writes & (
                stored_writes.tokens_in_memory(target, self._tag)
                - stored_writes.tokens_in_memory(source, self._tag)
            )
        if not target.owns_key(self._tag):
            # The target's own writes stay required: no ASK is sent before a deletion is settled.
            moved = self.writes_on_target - self._acknowledged_by_target
            returned = moved & self._writes_to(keys)
            self.writes_on_target -= returned
            # A lagging replica may still receive the previous primary's deletion of these writes.
            deleted = returned - stored_writes.tokens_in_memory(source, self._tag)
            for replica in source.replicas:
                self._ledger.outdated_copies[replica] |= deleted

    def _writes_to(self, keys: Collection[str]) -> set[bytes]:
        required = self._ledger.required_writes_by_hash_tag[self._tag]
        return {each for each in required if self._ledger.writes[each].key in keys}

    def permit_hidden_writes(self, node: Node, keys: Collection[str]) -> None:
        """Let a node's keys hide those writes on the other side that no settled ASK protects."""
        hidden = self._writes_to(keys) - self.share_of(anchor_slot(node))
        if self._source_lacks_record:
            self._ledger.keys_on_both_sides.update(keys)
        else:
            hidden &= self._ledger.unredirected_writes & self._acknowledged_by_target
        if hidden or self._source_lacks_record:
            hidden -= stored_writes.tokens_in_memory(node, self._tag)
            self._ledger.permit_loss(self._tag, hidden, LossCause.KEY_ON_BOTH_SIDES, node)

    def is_taken_by_force(self, target: Node) -> bool:
        """Return whether SETSLOT NODE has taken the slot from a source that has keys again."""
        return self._is_overridden and target.owns_key(self._tag)

    def permit_overridden_writes(self, source: Node, target: Node) -> None:
        """Stop requiring the writes that such a SETSLOT NODE has left behind on the source."""
        if self.is_taken_by_force(target):
            left = self.share_of(self.source_anchor)
            self._ledger.permit_loss(self._tag, left, LossCause.OVERRIDDEN_MIGRATION, source)

    def close(self) -> None:
        """Stop predicting the deleted registers that may have been on both sides."""
        for key in self._ledger.keys_on_both_sides:
            if None in self._ledger.possible_register_values.get(key, ()):
                del self._ledger.possible_register_values[key]
        self._ledger.keys_on_both_sides.clear()


def anchor_slot(node: Node) -> int:
    """Return a slot that identifies a primary's shard because no operator moves it, or -1."""
    return (node.gossip_state.myself.slot_mask & _ANCHOR_SLOTS).bit_length() - 1
