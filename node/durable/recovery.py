"""Decide what a starting member may trust in its files, and what it must remember about them.

A member that votes with less than it has acknowledged could elect a primary without those writes.
Any doubt about the AOF therefore marks the log as *incomplete* in nodes.conf, and the member then
only votes again once it has caught up with a primary.
"""

from typing import Protocol

from attrs import evolve

from ..dispatch.context import NodeContext
from ..persistence.status import Persistence
from ..replication.state import Replication
from .ports import ClusterPort, ShardRuntime
from .raft.records import ConfigHistory
from .raft.state import HardState
from .storage import ShardStorage, parse_shard_history


class RecoveringShard(Protocol):
    """The parts of `Shard` that `ShardRecovery` reads."""

    is_durable_mode_on: bool
    shard_id: str
    runtime: ShardRuntime


class ShardRecovery:
    """Turns nodes.conf, the AOF and the stored log position into the state of a new `Member`."""

    def __init__(
        self,
        shard: RecoveringShard,
        context: NodeContext,
        persistence: Persistence,
        replication: Replication,
        cluster: ClusterPort,
        storage: ShardStorage,
    ) -> None:
        self._shard = shard
        self._context = context
        self._persistence = persistence
        self._replication = replication
        self._cluster = cluster
        self._storage = storage

    # --- while the data is loading ----------------------------------------------------------------

    def may_continue_startup(self, *, is_loaded: bool) -> bool:
        """Return whether startup may continue after the attempt to load data. If not, log why."""
        storage = self._storage
        positions = self._persistence.aof_position_reader
        log = self._context.log
        directory = self._context.config.appenddirname
        if not is_loaded and storage.hard_state is not None:
            _, is_position_latest = self._shard.runtime.position_store.read()
            if not is_position_latest:
                # Without a stored position, we couldn't detect that repairing the AOF had truncated
                # acknowledged writes.
                self._persist_log_incomplete_flag()
            log.warning(
                "Durable shard: cannot load the AOF (see above). If the shard has a primary, move "
                f"{directory} elsewhere and restart this node to sync. Otherwise, repair the AOF, "
                "restart this node, and run 'clustrio check' to see how to resume the shard."
            )
        elif (
            positions
            and positions.has_shard_records
            and storage.hard_state is None
            and not storage.promised_term_at_last_leave
        ):
            log.warning(
                "The AOF belongs to a member of a durable shard, but the cluster config file "
                f"does not, so the data may be out of date. Move {directory} elsewhere, add this "
                "node as a new replica, and CLUSTER FORGET its old ID. If no other member is "
                "left (and only then), start this node with cluster-durable no, then use CONFIG "
                "SET cluster-durable yes."
            )
            return False
        return is_loaded

    def on_log_discarded(self) -> None:
        """Prepare to start without the corrupt AOF. The node won't vote until it has caught up."""
        if self._shard.is_durable_mode_on:
            self._persistence.aof_position_reader = None
            self._persist_log_incomplete_flag()

    def try_record_lost_write(self) -> str:
        """Record that the AOF is missing a write that this member may have acknowledged.

        Return an error message if that can't be saved, and otherwise an empty string.

        Only call this during startup. It saves the hard state that was read from nodes.conf, so a
        running member would forget the terms that it has promised since then.
        """
        if self._storage.hard_state is None:
            return ""
        self._context.log.warning(
            "Durable shard: the AOF has lost a write that this node may have acknowledged, so "
            "the node won't vote until it has caught up with a primary."
        )
        self._store_log_incomplete_flag()
        return self._cluster.nodes_conf.try_save()

    def _store_log_incomplete_flag(self) -> None:
        """Set the flag in memory. The caller must save nodes.conf."""
        storage = self._storage
        assert storage.hard_state is not None
        storage.hard_state = evolve(storage.hard_state, is_log_incomplete=True)
        storage.store_hard_state(storage.hard_state, self._shard.shard_id, is_synced=False)

    def _persist_log_incomplete_flag(self) -> None:
        """Set the flag and save nodes.conf, if this node has a hard state."""
        if self._storage.hard_state is not None:
            self._store_log_incomplete_flag()
            self._cluster.nodes_conf.save()

    # --- once the data is loaded ------------------------------------------------------------------

    def resume_loaded_log(self) -> tuple[int, ConfigHistory]:
        """Continue the stream at the end of the loaded log. Return that offset and its records."""
        positions = self._persistence.aof_position_reader
        self._persistence.aof_position_reader = None
        if positions is None or positions.last_stream_position is None:
            return 0, ()
        end = positions.last_stream_position.offset
        self._replication.resume_from_aof_position(positions.last_stream_position)
        if self._storage.has_former_shard_log:
            # Ignore a previous shard's records, whose terms and offsets could be mistaken for the
            # new shard's.
            return end, ()
        return end, parse_shard_history(positions.shard_records, end)

    def initial_hard_state(self) -> HardState:
        """Return the saved state of the member, or the state of a node that has yet to sync."""
        hard_state = self._storage.hard_state
        if hard_state is None:
            return HardState(self._storage.promised_term_at_last_leave, is_log_incomplete=True)
        if not self._shard.shard_id:
            return hard_state
        stored_position, _ = self._shard.runtime.position_store.read()
        min_log_position = max(hard_state.min_log_position, stored_position)
        return evolve(hard_state, min_log_position=min_log_position)

    def may_create_shard(self) -> bool:
        """Return whether this node has never been in a shard, has left it, or was creating it."""
        hard_state = self._storage.hard_state
        if hard_state is None:
            return True
        # A node that has left its shard remembers its last term, but has promised nothing since.
        last_term = 0 if self._shard.shard_id else self._storage.promised_term_at_last_leave
        return hard_state.promised_term <= last_term or _was_creating_shard(hard_state)


def _was_creating_shard(hard_state: HardState) -> bool:
    """Return whether the node stopped while creating a shard, before anything was committed.

    Only the creator of a shard can be complete without a shard record, and it saves its position
    again before committing the first record (see `MemberDriver._save_position_and_run_outputs()`).
    """
    return not (hard_state.is_log_incomplete or hard_state.min_log_position.term)
