"""Sets aside the writes that no other node has, before this node discards them.

Every cluster node has one `DataGuard`, and asks it before it discards keys automatically:

    prepare_to_discard_keys --another node has every write--------------------> True
              |
              +--> False; a chore finds the keys and saves them; ask again ----> True

The evidence that another node has a write is its data history (see `slots.history`). Only primaries
and the source of a full sync count. Otherwise, two replicas that both have to discard their keys
could each rely on the other.
"""

from collections.abc import Callable, Collection, Iterable, Iterator
from enum import Enum
from functools import partial
from itertools import chain
from typing import Final, NamedTuple

from attrs import Factory, define

from ...gossip.model.state import ClusterView, Link
from ...slots.hashing import key_slot
from ...slots.history import History, common_prefix_offset, includes_all_writes
from ..dispatch.context import NodeContext
from ..dispatch.gate import Gate
from ..errors import CommandError
from ..formats.aof_reader import AofFormatError, read_entries
from ..persistence.snapshot import KeySelection
from ..persistence.status import Persistence
from ..replication.state import Replication
from .disk_backoff import DiskBackoff

#: If the names of the written keys need more memory than this, whole slots are saved instead.
_KEY_NAMES_MAX_BYTES: Final = 8 * 1024 * 1024
_KEY_NAME_OVERHEAD_BYTES: Final = 80
#: A primary whose reply is this late may be dead, so its copy doesn't count.
_PRIMARY_REPLY_MAX_MS: Final = 1_000


class _FollowedPrimary(NamedTuple):
    """A primary whose stream this replica was receiving, so it has all of the replica's writes."""

    #: While this bus link is open, the primary hasn't restarted.
    link: Link
    lineage: History


class _JobState(Enum):
    FINDING_KEYS = "finding keys"
    #: Only one snapshot can run at a time.
    QUEUED = "queued"
    WRITING = "writing"
    DONE = "done"


@define(eq=False)
class _Job:
    """The work for one set-aside file."""

    reason: str
    slots: set[int]
    #: Another node has the writes up to this offset.
    common_offset: int
    #: The history of the data if all of it is being discarded, and otherwise None.
    history: History | None
    #: The commands after `common_offset` that haven't been examined yet.
    command_batches: Iterator[list[list[bytes]]]
    #: The existing keys that those commands wrote, by slot. None if that can't be determined.
    keys: dict[int, set[bytes]] | None = Factory(dict)
    key_name_bytes: int = 0
    state: _JobState = _JobState.FINDING_KEYS


class DataGuard:
    """Prevents a cluster node from automatically deleting the last copy of a key."""

    def __init__(
        self,
        context: NodeContext,
        gate: Gate,
        persistence: Persistence,
        replication: Replication,
        state: ClusterView,
        disk_backoff: DiskBackoff,
    ) -> None:
        self._context = context
        self._gate = gate
        self._persistence = persistence
        self._replication = replication
        self._gossip_state = state
        self._disk_backoff = disk_backoff
        #: Returns the histories of the other primaries. Only planners exchange them.
        self.other_primaries_histories: Callable[[], Iterable[History]] = tuple
        self._followed_primary: _FollowedPrimary | None = None
        self._exported_slots: set[int] = set()
        self._job: _Job | None = None
        self._idle_callbacks: list[Callable[[], None]] = []
        self._chore = context.chores.add(
            "set_aside", self._step, lambda: int(self.is_saving), high_backlog=2
        )

    # --- evidence of other copies -----------------------------------------------------------------

    def record_exported_slots(self, slots: Iterable[int]) -> None:
        """Record that the new owner of some slots has received all their keys from this node."""
        self._exported_slots |= self._context.keyspace.slots_with_keys(slots)

    def record_followed_primary(self, primary_id: str | None) -> None:
        """Record the primary that this node is about to stop following, if their link is up."""
        primary = self._gossip_state.find_member(primary_id or "")
        if primary and primary.outbound_link and self._replication.is_link_up:
            lineage = self._replication.lineage.branch_tips
            self._followed_primary = _FollowedPrimary(primary.outbound_link, lineage)

    def invalidate_copies(self, slots: Collection[int]) -> None:
        """Stop relying on earlier exports and files of some slots, whose keys may now change."""
        self._exported_slots.difference_update(slots)
        if self._job is not None and self._job.history is None:
            self._job.slots.difference_update(slots)

    def _histories_of_other_copies(self, source: History | None) -> Iterator[History]:
        yield source or ()
        # A status may predate a restart of its sender, so within a shard only the source counts.
        if source is not None and self._replication.history_in_own_shard() is not None:
            return
        yield from self.other_primaries_histories()
        followed = self._followed_primary
        now_ms = self._context.clock.monotonic_ms
        if followed is not None and (primary := followed.link.node) is not None:
            is_answering = now_ms - (primary.ping_sent_at or now_ms) < _PRIMARY_REPLY_MAX_MS
            if is_answering and not primary.is_failing:
                yield followed.lineage

    # --- discarding keys --------------------------------------------------------------------------

    def prepare_to_discard_keys(
        self, reason: str, slots: Collection[int] | None = None, source: History | None = None
    ) -> bool:
        """Return whether the keys in some slots, or all keys, may be discarded right now.

        If this returns False, keep the keys and ask again later: either they are being saved
        (`is_saving`), or the disk has failed. `reason` completes "because ..." in the log, and
        `source` is the history of the data that replaces the keys.
        """
        keyspace = self._context.keyspace
        filled_slots = (
            set(keyspace.non_empty_slots()) if slots is None else keyspace.slots_with_keys(slots)
        )
        history = self._replication.current_lineage().history
        others = list(self._histories_of_other_copies(source))
        is_covered = history and any(includes_all_writes(other, history) for other in others)
        if not is_covered and (endangered_slots := filled_slots - self._exported_slots):
            offset = max(common_prefix_offset(history, other) for other in others)
            job = _Job(
                reason,
                endangered_slots,
                offset,
                history if slots is None else None,
                self._commands_after(offset),
            )
            if not self._ensure_done(job):
                return False
        self.invalidate_copies(filled_slots)
        if slots is None:
            self._followed_primary = None
        return True

    def _ensure_done(self, job: _Job) -> bool:
        """Return whether a job is unnecessary by now. If it isn't, try to start it."""
        last = self._job
        if last is not None and last.state is _JobState.DONE:
            self._job = None
            is_same_data = job.history == last.history and job.slots <= last.slots
            if is_same_data and last.common_offset <= job.common_offset:
                return True
        if not self._context.config.cluster_set_aside:
            self._warn(job, "They were discarded, because cluster-set-aside is no.")
            return True
        if self._job is None and not self._disk_backoff.is_waiting:
            self._job = job
            self._chore.wake()
        return False

    @property
    def is_saving(self) -> bool:
        """Whether keys are being set aside."""
        return self._job is not None and self._job.state is not _JobState.DONE

    def call_after_saving(self, callback: Callable[[], None]) -> None:
        """Call a function once, as soon as `is_saving` becomes false.

        A caller that stops waiting must use `cancel_call`, because a save can take a long time.
        """
        if callback not in self._idle_callbacks:
            self._idle_callbacks.append(callback)

    def cancel_call(self, callback: Callable[[], None]) -> None:
        """Undo `call_after_saving`, unless the function has already been called."""
        if callback in self._idle_callbacks:
            self._idle_callbacks.remove(callback)

    def info_fields(self) -> list[tuple[str, int | str]]:
        """Return the fields for INFO."""
        sizes = self._persistence.set_aside_files.file_sizes()
        if self._disk_backoff.error:
            state = "blocked"
        elif self.is_saving:
            state = "saving"
        else:
            state = "idle"
        return [
            ("cluster_set_aside_files", len(sizes)),
            ("cluster_set_aside_bytes", sum(sizes)),
            ("cluster_set_aside_state", state),
        ]

    # --- the background work ----------------------------------------------------------------------

    def _step(self, is_time_up: Callable[[], bool]) -> bool:
        job = self._job
        if job is not None and job.state is _JobState.FINDING_KEYS:
            self._find_written_keys(job, is_time_up)
            return True
        if job is not None and job.state is _JobState.QUEUED:
            self._start_writing(job)
        while self._idle_callbacks and not self.is_saving:
            self._idle_callbacks.pop(0)()
        return False

    def _commands_after(self, offset: int) -> Iterator[list[list[bytes]]]:
        """Yield the commands after an offset in batches. Raise LookupError if some are missing."""
        backlog = self._replication.backlog
        if not offset:
            raise LookupError("no other copy has the same origin")
        if backlog is not None and backlog.can_resume_from(offset + 1):
            yield from ([args] for args in read_entries(backlog.chunks_since(offset + 1)))
        else:
            yield from self._persistence.set_aside_files.aof_commands_after(offset)

    def _find_written_keys(self, job: _Job, is_time_up: Callable[[], bool]) -> None:
        try:
            for batch in job.command_batches:
                for key in chain.from_iterable(map(self._keys_of, batch)):
                    self._add_key(job, key)
                if is_time_up():
                    return
        except (LookupError, ValueError, AofFormatError, CommandError) as failure:
            self._context.log.verbose(
                f"Cannot find the writes after offset {job.common_offset}: {failure!r}"
            )
            job.keys = None
            job.command_batches = iter(())
        job.state = _JobState.QUEUED

    def _keys_of(self, args: list[bytes]) -> Iterable[bytes]:
        """Return the keys of a command. Raise LookupError if it may write any key."""
        command = self._gate.commands_by_original_name[args[0].upper()]
        if command.subcommands:
            command = self._gate.resolve_subcommand(command, args)
        if command.key_finder is None and command.is_write:
            raise LookupError(command.full_name)
        return () if command.key_finder is None else command.key_finder(args)

    def _add_key(self, job: _Job, key: bytes) -> None:
        """Select a key if it still exists. Raise LookupError if there are too many."""
        assert job.keys is not None
        slot = key_slot(key)
        databases = self._context.keyspace.existing_databases()
        if slot not in job.slots or key in job.keys.get(slot, ()):
            return
        if any(database.get_even_if_expired(key) is not None for database in databases):
            job.keys.setdefault(slot, set()).add(key)
            job.key_name_bytes += len(key) + _KEY_NAME_OVERHEAD_BYTES
            if job.key_name_bytes > _KEY_NAMES_MAX_BYTES:
                raise LookupError("too many keys")

    def _start_writing(self, job: _Job) -> None:
        selection: KeySelection = dict.fromkeys(job.slots) if job.keys is None else job.keys
        if not selection:
            job.state = _JobState.DONE
            self._context.log.warning(
                f"This node discards writes because {job.reason}. They left no keys to set aside, "
                "but keys that they deleted may reappear."
            )
        elif self._persistence.can_start_background_save:
            job.state = _JobState.WRITING
            files = self._persistence.set_aside_files
            files.save_in_background(selection, partial(self._on_writing_ended, job))

    def _on_writing_ended(self, job: _Job, result: str | OSError | None) -> None:
        config = self._context.config
        self._chore.wake()
        if result is None:
            job.state = _JobState.QUEUED
            return
        if isinstance(result, OSError) and (config.appendonly or config.save):
            self._job = None
            self._disk_backoff.record_error(result)
            self._warn(
                job,
                f"It keeps them until it can save them: {result.strerror}. Free some space or "
                "repair the disk. To lose the keys instead, run CONFIG SET cluster-set-aside no.",
            )
            return
        job.state = _JobState.DONE
        self._disk_backoff.reset()
        if isinstance(result, OSError):
            self._warn(
                job,
                "They were discarded, because this node has no persistence and cannot save them: "
                f"{result.strerror}.",
            )
        else:
            self._warn(
                job,
                f"They were set aside in {result} in its data directory, which may be their only "
                "copy. List them with 'clustrio dump FILE'. To add the keys that the cluster "
                "doesn't have, including any that clients have since deleted, run 'clustrio "
                "cluster restore HOST:PORT FILE --skip-existing'. Delete the file when you are "
                "done.",
            )

    def _warn(self, job: _Job, outcome: str) -> None:
        self._context.log.warning(
            f"This node must discard keys because {job.reason}, but no other node is known to "
            f"have them. {outcome}"
        )
