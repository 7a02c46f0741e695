"""Ties a node's data history (see `slots.history`) to its shard, its epoch and its restarts."""

from typing import Final

from ...gossip.model.state import ALL_SLOTS, ClusterView
from ...gossip.protocol.messages import NodeId
from ...slots.history import (
    NO_TERM,
    PRIMARY_START_COUNT_MAX,
    History,
    Term,
    branch_id_of,
    is_ahead,
    last_tip,
)
from ..dispatch.context import NodeContext
from ..persistence.status import Persistence
from ..persistence.stored_history import KEEP_LOADED_DATA_HINT, FileOrigin, parse_history_record
from ..replication.state import Replication

#: A restart doesn't change the config epoch, so this count orders the branches of one primary.
#: It is always saved, so a nodes.conf without it was last written by another server.
_START_COUNT_VAR: Final = "history-starts"
#: The history of the last snapshot, or of the AOF at the last shutdown.
SAVED_HISTORY_VAR: Final = "history-saved"


class ShardHistory:
    """The `ShardAndTermProvider` of a cluster node.

    nodes.conf must be saved after this object is created.
    """

    def __init__(
        self,
        context: NodeContext,
        persistence: Persistence,
        replication: Replication,
        state: ClusterView,
    ) -> None:
        self._context = context
        self._persistence = persistence
        self._replication = replication
        self._state = state
        text = state.extra_vars.get(_START_COUNT_VAR, "")[:10]
        self._follows_other_server = not text
        self._epoch_at_start = state.myself.config_epoch
        self._start_count = min(int(text), PRIMARY_START_COUNT_MAX - 1) if text.isdigit() else 0
        if state.myself.is_primary and (state.myself.slot_mask or len(state.nodes) > 1):
            self._start_count += 1
        # The first start counts as 1, with or without a prepared nodes.conf.
        self._start_count = max(1, self._start_count)
        state.extra_vars[_START_COUNT_VAR] = str(self._start_count)
        replication.shard_and_term_provider = self
        replication.begin_history_branch()

    def shard_id(self) -> str:
        return self._state.myself.shard_id

    def term(self) -> Term:
        state = self._state
        if (primary := state.primary_of(state.myself)) is not None:
            return primary.config_epoch, 0
        # Before the comparison, a write such as FLUSHDB doesn't get a term above the replicas'.
        if not state.availability.has_verified_data:
            return NO_TERM
        return self._own_term()

    def _own_term(self) -> Term:
        epoch = self._state.myself.config_epoch
        # This node hasn't restarted in a later epoch, which outranks any count anyway.
        return epoch, 0 if epoch > self._epoch_at_start else self._start_count

    def update_shard_id(self, followed_id: NodeId | None) -> None:
        """Keep the history's shard ID up to date, since a shard can be renamed."""
        myself = self._state.myself
        replication = self._replication
        is_following = replication.is_synced and myself.replica_of == followed_id
        if is_following or (myself.is_primary and not replication.is_replica):
            replication.lineage.assign_to_shard(myself.shard_id)

    def restore(self) -> None:
        """Restore the history, replication ID and offset of the data loaded at startup."""
        replication = self._replication
        lineage = replication.lineage
        loaded = self._persistence.loaded_history_reader
        position = self._persistence.loaded_stream_position
        lineage.replace_history(loaded.record)
        # If Redis has continued this primary's AOF, it has also given the shard a new ID.
        is_continued = loaded.has_extra_writes and self._has_keys_in(self._state.myself.slot_mask)
        if is_continued or (not loaded.has_stored_history and self._has_shard_keys()):
            lineage.assign_to_shard(self.shard_id())
        if self._is_unranked_replica():
            lineage.assign_to_shard("")
        has_unknown_keys = self._context.keyspace.key_count() and not lineage.history
        if loaded.has_extra_writes or has_unknown_keys or self._persistence.has_skipped_items:
            branch = branch_id_of(replication.new_replid())
            position = None
            # Without a position to count from, the size only reflects the time of the last rewrite.
            # It must not let a replica outrank its primary.
            is_unranked = self._context.keyspace.is_replica and not loaded.record.lineage
            size_bytes = 1 if is_unranked else max(loaded.command_bytes_after_record, 1)
            term = self._raise_own_term() if self._has_loaded_redis_aof_as_primary() else NO_TERM
            lineage.add_writes_of_unknown_origin(size_bytes, branch, term)
        if loaded.has_stored_history and self._is_restored_backup():
            self._context.log.warning(
                "This primary has loaded older data than it had saved. If a replica with newer "
                f"data takes over, the loaded keys are set aside. {KEEP_LOADED_DATA_HINT}"
            )
            position = None
            lineage.detach_from_origin(branch_id_of(replication.new_replid()))
        # A durable shard restores its own position.
        if position is None or self._context.config.cluster_durable:
            replication.raise_offset_to(lineage.last_write_offset)
        else:
            replication.restore_loaded_position(position)
        if not self._context.keyspace.is_replica:
            replication.begin_history_branch()
            if self._state.replicas_of(self._state.myself):
                replication.ensure_backlog()

    def _is_unranked_replica(self) -> bool:
        """Return whether this replica has loaded data that must never replace its primary's."""
        config = self._context.config
        loaded = self._persistence.loaded_history_reader
        if not self._context.keyspace.is_replica or config.cluster_durable:
            return False
        # Without persistence, a snapshot may be of any age, and the primary rightly starts empty.
        return loaded.has_standalone_writes or not (config.appendonly or config.save)

    def _raise_own_term(self) -> Term:
        """Return a term above that of the loaded data, although Redis has dropped the count."""
        loaded_count = last_tip(self._replication.lineage.branch_tips).primary_start_count
        self._start_count = min(max(self._start_count, loaded_count + 1), PRIMARY_START_COUNT_MAX)
        self._state.extra_vars[_START_COUNT_VAR] = str(self._start_count)
        return self._own_term()

    def _has_loaded_redis_aof_as_primary(self) -> bool:
        """Return whether this primary's data can't be compared, but is presumably the newest."""
        config = self._context.config
        loaded = self._persistence.loaded_history_reader
        is_continued = self._follows_other_server and loaded.has_extra_writes
        has_history = loaded.has_stored_history or loaded.record.lineage
        if loaded.origin is FileOrigin.CORRUPT or (has_history and not is_continued):
            return False
        # A snapshot may be of any age, and so may Redis's files once this node has saved its own.
        is_snapshot = not config.appendonly or (
            self._persistence.loaded_aux_fields.get(b"aof-base") == b"0" and not is_continued
        )
        may_be_old = is_snapshot or SAVED_HISTORY_VAR in self._state.extra_vars
        if may_be_old or config.cluster_durable:
            return False
        return self._has_keys_in(self._state.myself.slot_mask)

    def _is_restored_backup(self) -> bool:
        """Return whether this primary has loaded older data than it is known to have saved."""
        saved = parse_history_record(self._state.extra_vars.get(SAVED_HISTORY_VAR, "").encode())
        history = self._replication.lineage.history
        if saved is None or not history or self._context.keyspace.is_replica:
            return False
        is_older = is_ahead(last_tip(saved.history_to_last_write), last_tip(history))
        return is_older and saved.shard_id == self.shard_id()

    def _has_shard_keys(self) -> bool:
        """Return whether data without a stored history appears to belong to this node's shard."""
        state = self._state
        primary = state.primary_of(state.myself)
        return self._has_keys_in(ALL_SLOTS if primary is None else primary.slot_mask)

    def _has_keys_in(self, mask: int) -> bool:
        return any(mask >> slot & 1 for slot in self._context.keyspace.non_empty_slots())

    def history_for_skipping_sync(self, *, has_functions: bool) -> History | None:
        """Return the history with which this replica may skip to the start of a branch, if any."""
        replication = self._replication
        history = replication.history_in_own_shard()
        if history is None or replication.is_durable_member or replication.is_data_ahead_of_offset:
            return None
        # A new replica has an empty history too, but starts with a snapshot, as in Redis.
        has_synced = replication.resume_point() is not None
        is_empty = not (has_functions or self._context.keyspace.key_count())
        return history if history or (has_synced and is_empty) else None
