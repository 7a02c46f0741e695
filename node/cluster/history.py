"""Ties a node's data history (see `slots.history`) to its shard, its epoch and its restarts.

`ShardHistory` provides the shard ID and the term for each new branch. After the node has loaded its
files, `ShardHistory.restore` sets the history, and thereby the rank, of the data. `_LoadedData` has
the rules for files whose record can't be taken as it is, for example because Redis wrote them.
"""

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
        #: Whether nodes.conf was last written by another server, or didn't exist.
        self._follows_other_server = not state.extra_vars.get(_START_COUNT_VAR)
        self._epoch_at_start = state.myself.config_epoch
        self._start_count = _next_start_count(state)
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
        loaded = _LoadedData(
            self._context,
            self._persistence,
            self._state,
            follows_other_server=self._follows_other_server,
        )
        lineage.replace_history(loaded.record)
        lineage.assign_to_shard(loaded.shard_id())

        differs_from_record = loaded.differs_from_record()
        if differs_from_record:
            self._add_unrecorded_writes(loaded)

        # The comparison includes the unrecorded writes, so it must come after they were added.
        is_backup = loaded.is_restored_backup(lineage.history)
        if is_backup:
            self._detach_backup()

        position = self._persistence.loaded_stream_position
        is_history_changed = differs_from_record or is_backup
        # A changed history matches no position. A durable shard restores its own position.
        if position is None or is_history_changed or self._context.config.cluster_durable:
            replication.raise_offset_to(lineage.last_write_offset)
        else:
            replication.restore_loaded_position(position)

        if not self._context.keyspace.is_replica:
            replication.begin_history_branch()
            if self._state.replicas_of(self._state.myself):
                replication.ensure_backlog()

    def _add_unrecorded_writes(self, loaded: _LoadedData) -> None:
        """Put the difference between the data and its record on a branch that no other copy has."""
        branch = branch_id_of(self._replication.new_replid())
        size_bytes = loaded.unrecorded_bytes()
        term = self._raise_own_term() if loaded.is_current_redis_aof() else NO_TERM
        self._replication.lineage.add_writes_of_unknown_origin(size_bytes, branch, term)

    def _raise_own_term(self) -> Term:
        """Return a term above that of the loaded data, although Redis has dropped the count."""
        loaded_count = last_tip(self._replication.lineage.branch_tips).primary_start_count
        self._start_count = min(max(self._start_count, loaded_count + 1), PRIMARY_START_COUNT_MAX)
        self._state.extra_vars[_START_COUNT_VAR] = str(self._start_count)
        return self._own_term()

    def _detach_backup(self) -> None:
        """Keep newer copies from covering a backup, so that a full sync sets its keys aside."""
        self._context.log.warning(
            "This primary has loaded older data than it had saved. If a replica with newer "
            f"data takes over, the loaded keys are set aside. {KEEP_LOADED_DATA_HINT}"
        )
        self._replication.lineage.detach_from_origin(branch_id_of(self._replication.new_replid()))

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


def _next_start_count(state: ClusterView) -> int:
    """Return the count in nodes.conf, plus one if this node restarts as a primary of a cluster."""
    stored = state.extra_vars.get(_START_COUNT_VAR, "")[:10]
    count = min(int(stored), PRIMARY_START_COUNT_MAX - 1) if stored.isdigit() else 0
    if state.myself.is_primary and (state.myself.slot_mask or len(state.nodes) > 1):
        count += 1
    # The first start counts as 1, with or without a prepared nodes.conf.
    return max(1, count)


class _LoadedData:
    """Answers questions about the data that was loaded at startup. It changes nothing."""

    def __init__(
        self,
        context: NodeContext,
        persistence: Persistence,
        state: ClusterView,
        *,
        follows_other_server: bool,
    ) -> None:
        self._config = context.config
        self._keyspace = context.keyspace
        self._persistence = persistence
        self._files = persistence.loaded_history_reader
        self._state = state
        self._follows_other_server = follows_other_server
        #: The history according to the files.
        self.record = self._files.record

    # --- the shard --------------------------------------------------------------------------------

    def shard_id(self) -> str:
        """Return the only shard in which the data has a rank, or "" if there is none."""
        if self._must_not_replace_primary():
            return ""
        if self._has_keys_of_own_shard():
            return self._state.myself.shard_id
        return self.record.shard_id

    def _must_not_replace_primary(self) -> bool:
        """Return whether this replica has loaded data that must never replace its primary's."""
        config = self._config
        if not self._keyspace.is_replica or config.cluster_durable:
            return False
        # Without persistence, a snapshot may be of any age, and the primary rightly starts empty.
        return self._files.has_standalone_writes or not (config.appendonly or config.save)

    def _has_keys_of_own_shard(self) -> bool:
        """Return whether the keys place the data in this node's shard, whatever the record says."""
        # If Redis has continued this primary's AOF, it has also given the shard a new ID.
        if self._files.has_extra_writes and self._has_keys_in(self._state.myself.slot_mask):
            return True
        if self._files.has_stored_history:
            return False
        primary = self._state.primary_of(self._state.myself)
        return self._has_keys_in(ALL_SLOTS if primary is None else primary.slot_mask)

    def _has_keys_in(self, mask: int) -> bool:
        return any(mask >> slot & 1 for slot in self._keyspace.non_empty_slots())

    # --- unrecorded writes ------------------------------------------------------------------------

    def differs_from_record(self) -> bool:
        """Return whether the data has writes that the record doesn't, or is missing some keys."""
        has_unknown_keys = self._keyspace.key_count() > 0 and not self.record.history_to_last_write
        return (
            self._files.has_extra_writes or has_unknown_keys or self._persistence.has_skipped_items
        )

    def unrecorded_bytes(self) -> int:
        """Return the amount by which the unrecorded writes advance the offset."""
        # Without a position to count from, the size only reflects the time of the last rewrite.
        # It must not let a replica outrank its primary.
        if self._keyspace.is_replica and not self.record.lineage:
            return 1
        return max(self._files.command_bytes_after_record, 1)

    def is_current_redis_aof(self) -> bool:
        """Return whether this primary has loaded the AOF that Redis was writing until it stopped.

        That data can't be compared with the replicas', but is presumably the newest.
        """
        files = self._files
        if files.origin is FileOrigin.CORRUPT or self._config.cluster_durable:
            return False
        # A snapshot may be of any age, and so may Redis's files once this node has saved its own.
        if not self._config.appendonly or SAVED_HISTORY_VAR in self._state.extra_vars:
            return False
        is_comparable = files.has_stored_history or bool(self.record.lineage)
        starts_with_plain_snapshot = self._persistence.loaded_aux_fields.get(b"aof-base") == b"0"
        has_redis_appended = self._follows_other_server and files.has_extra_writes
        if (is_comparable or starts_with_plain_snapshot) and not has_redis_appended:
            return False
        return self._has_keys_in(self._state.myself.slot_mask)

    # --- backups ----------------------------------------------------------------------------------

    def is_restored_backup(self, history: History) -> bool:
        """Return whether this primary's `history` is older than one that it has saved."""
        if not self._files.has_stored_history or not history or self._keyspace.is_replica:
            return False
        saved = parse_history_record(self._state.extra_vars.get(SAVED_HISTORY_VAR, "").encode())
        if saved is None or saved.shard_id != self._state.myself.shard_id:
            return False
        return is_ahead(last_tip(saved.history_to_last_write), last_tip(history))
