"""Schedule the running snapshot, and make writers wait for large unsaved values."""

from collections.abc import Callable, Iterable
from typing import Final

from ..data.database import Database
from ..dispatch.chore_waits import ChoreWait
from ..dispatch.clients import Clients
from ..dispatch.context import NodeContext
from ..dispatch.gate import Gate
from ..dispatch.registry import Command, Flag
from ..dispatch.session import Session
from ..dispatch.transaction import effective_requests
from ..formats.rdb.layout import SnapshotLayout
from ..values.numbers import parse_integer
from .snapshot import LARGE_VALUE_BYTES, KeySelection, Snapshot
from .spool import SpillFunction, Spool, no_spill

#: The fraction of time that a snapshot is guaranteed under any load.
_SNAPSHOT_MIN_CPU_SHARE: Final = 0.25
#: Effectively infinite. Unsaved keys don't accumulate, so their number shouldn't raise the share.
_INFINITE_CHORE_BACKLOG_LIMIT: Final = 1 << 40
#: A script has one of these flags unless it is read-only.
_MAY_WRITE_FLAGS: Final = Flag.WRITE | Flag.MAY_REPLICATE


class SnapshotScheduler:
    """The snapshots of one node; there is at most one at a time."""

    def __init__(self, context: NodeContext, clients: Clients, gate: Gate) -> None:
        self._context = context
        self._clients = clients
        self._gate = gate
        #: Where spools store data that doesn't fit in memory.
        self.spill_to_disk: SpillFunction = no_spill
        #: The snapshot that is iterating over the keys, even if it was aborted.
        self.current_snapshot: Snapshot | None = None
        self._on_step: Callable[[], object] | None = None
        self._chore = context.chores.add(
            "snapshot",
            self._step,
            self._unsaved_key_count,
            high_backlog=_INFINITE_CHORE_BACKLOG_LIMIT,
            share=_SNAPSHOT_MIN_CPU_SHARE,
        )
        #: When the snapshot started.
        self._started_ns = 0
        #: The delay per key that `rdb-key-save-delay` sets.
        self._key_save_delay_ns = 0
        # The readable keys of corrupt files are set aside before loading ends.
        self._ticker = context.timers.add_ticker(
            "snapshot", self.wake, lambda: self.current_snapshot is not None, is_essential=True
        )

    def set_spill_function(self, spill: SpillFunction) -> None:
        """Set the function that spills data to temporary files."""
        self.spill_to_disk = spill

    def start_snapshot(
        self,
        layout: SnapshotLayout,
        on_step: Callable[[], object],
        large_value_bytes: int = LARGE_VALUE_BYTES,
        selection: KeySelection | None = None,
    ) -> Snapshot:
        """Start a snapshot between two commands. `on_step` should read it and call `wake`."""
        while self.current_snapshot is not None:
            assert self.current_snapshot.is_aborted or not self.current_snapshot.has_keys_left
            self._step(bool)
        context = self._context
        snapshot = Snapshot(
            context, layout, Spool(self.spill_to_disk), large_value_bytes, selection
        )
        self.current_snapshot = snapshot
        self._on_step = on_step
        self._gate.snapshot_postpone_check = self._block_until_value_saved
        # Like a Redis child process, ignore later changes to the setting.
        self._started_ns = context.timer_ns()
        self._key_save_delay_ns = context.config.rdb_key_save_delay * 1000
        if self._key_save_delay_ns > 0:
            snapshot.chunk_bytes = 1
        self.wake()
        self._ticker.update()
        return snapshot

    def wake(self) -> None:
        """Resume the snapshot after the reader has caught up or aborted it."""
        if self.current_snapshot is not None:
            self._chore.wake()

    def _unsaved_key_count(self) -> int:
        snapshot = self.current_snapshot
        return 0 if snapshot is None else max(1, snapshot.keys_total - snapshot.keys_done)

    def _step(self, is_time_up: Callable[[], bool]) -> bool:
        snapshot = self.current_snapshot
        on_step = self._on_step
        if snapshot is None or on_step is None:
            return False
        while (
            has_more := not self._is_key_save_delay_pending(snapshot) and snapshot.step()
        ) and not is_time_up():
            pass
        if not snapshot.has_keys_left:
            self.current_snapshot = None
            self._on_step = None
            self._gate.snapshot_postpone_check = None
        on_step()
        return has_more

    def _is_key_save_delay_pending(self, snapshot: Snapshot) -> bool:
        """Return whether `rdb-key-save-delay` (for tests) pauses the chore until the next tick."""
        if self._key_save_delay_ns <= 0 or snapshot.is_aborted or snapshot.has_waiting_clients:
            return False
        return (
            self._context.timer_ns()
            < self._started_ns + snapshot.keys_done * self._key_save_delay_ns
        )

    def _block_until_value_saved(
        self, session: Session, command: Command, args: list[bytes]
    ) -> bool:
        """Block a client that is about to modify a large value until the value is saved."""
        if not (command.key_finder or session.multi_queue) or not ChoreWait.can_wait(session):
            return False
        wait = ChoreWait(self._clients, session)
        if not self.maybe_wait_for_large_values(
            session.db, effective_requests(session, command, args), wait.resume_client
        ):
            return False
        wait.park_client(args)
        return True

    def maybe_wait_for_large_values(
        self,
        database: Database,
        requests: Iterable[tuple[Command, list[bytes]]],
        resume: Callable[[], None],
    ) -> bool:
        """Return whether requests should wait for a large value that they may modify.

        If so, the value is saved next, and `resume` is called afterward, possibly during another
        command. The caller must then check again. Only declared keys are considered.
        """
        snapshot = self.current_snapshot
        keyspace = self._context.keyspace
        if snapshot is None:
            return False
        for command, args in requests:
            if command.full_name == "select":
                index = parse_integer(args[1])
                if index is not None and 0 <= index < keyspace.database_count:
                    database = keyspace.database(index)
            elif (
                command.key_finder
                and (command.is_write or command.variant_for_request(args).flags & _MAY_WRITE_FLAGS)
                and any(
                    snapshot.maybe_wait_for_large_value(database, key, resume)
                    for key in command.key_finder(args)
                )
            ):
                self.wake()
                return True
        return False
