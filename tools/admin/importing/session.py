"""The work of a follower from one connect to the next failure.

A session works in rounds. Each round polls both sides, copies the keys that have changed, spends
some time on the current *pass* over all keys, and responds to `--finish`. Once the follower has
confirmed a cutover, a round only polls the source and responds.
"""

import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from time import monotonic
from typing import Final

from attrs import frozen

from ....node.cluster_client.channel import Reply
from ..failures import ClassifiedAdminError
from .backlog import LARGE_KEY_BYTES, UNKNOWN_PAST_TIME, Backlog
from .claim import TargetClaim
from .comparing import compare_all_keys
from .copying import Copier
from .cutover import wait_for_replicas
from .endpoint import ImportEndpoint
from .errors import format_key
from .link import Link
from .marker import FINISH_REQUEST_KEY, count_keys
from .monitors import SourceMonitor, TargetMonitor
from .parsing import as_bytes, as_list, as_text
from .progress import Progress

_ROUND_INTERVAL_S: Final = 0.05
#: The longest that a round works on one queue, so that the tracking links are read regularly.
_TIME_SLICE_S: Final = 0.25
#: Without client tracking, the minimum time from the start of one pass to the start of the next.
_REPEATED_PASS_INTERVAL_S: Final = 1.0


@frozen(kw_only=True)
class ImportContext:
    """The parts of a follower that outlive a reconnect."""

    source: ImportEndpoint
    target: ImportEndpoint
    source_monitor: SourceMonitor
    target_monitor: TargetMonitor
    claim: TargetClaim
    copier: Copier
    progress: Progress
    should_verify: bool


class SyncSession:
    """Copies keys over one set of connections. Any method may raise TransientImportError."""

    def __init__(
        self, context: ImportContext, write_commands: frozenset[str], tracking_links: Sequence[Link]
    ) -> None:
        """Start a session. Without `tracking_links`, it makes one pass after another."""
        self._context = context
        self._write_commands = write_commands
        self._tracking_links = tracking_links
        progress = context.progress
        self._backlog = Backlog(progress.synced_up_to_time, has_tracking=bool(tracking_links))
        #: The remaining batches of the current pass, including its verification.
        self._current_pass: Iterator[None] = iter(())
        # Earlier invalidations can be dropped, because the first pass hasn't started yet.
        for link in tracking_links:
            link.on_push = self._on_push
        context.copier.start_session(self._backlog.stream_checksums)
        progress.state = "copying"
        progress.change_detection_mode = "tracking" if tracking_links else "scan"

    def run_round(self) -> None:
        started_at = monotonic()
        claim = self._context.claim
        request = as_text(self._context.target.call("GET", FINISH_REQUEST_KEY) or b"")
        if claim.has_confirmed_cutover and request != claim.marker.request:
            claim.withdraw_response()  # The request that we confirmed is gone.
        self._poll_source()
        if not claim.has_confirmed_cutover:
            self._check_blocked_clients(is_new_request=request not in ("", claim.marker.request))
            self._context.source_monitor.check_identity_if_due()
            self._poll_target()
            self._copy_pending_keys(started_at, is_urgent=bool(request))
        claim.respond(request, self._cutover_obstacle() if request else "")
        time.sleep(max(0.0, started_at + _ROUND_INTERVAL_S - monotonic()))

    def _cutover_obstacle(self) -> str:
        """Return the reason why the import can't finish now, or an empty string."""
        context = self._context
        if reason := self._backlog.not_ready_reason():
            return reason
        if context.claim.has_confirmed_cutover:
            return ""
        if context.progress.state == "verifying":
            return "the follower is still verifying keys"
        views = (primary.topology_view for primary in context.target.primaries.values())
        if any(view and view.open_slots for view in views):
            # A pass can miss obsolete keys that move between nodes while it scans them.
            return "a slot of the target is being migrated"
        reason = context.source.check_seed_identity() or wait_for_replicas(context.target)
        self._poll_target()
        return reason or self._backlog.not_ready_reason()

    # --- polling ----------------------------------------------------------------------------------

    def _on_push(self, parts: list[Reply]) -> None:
        match parts:
            case [b"invalidate", keys]:
                self._backlog.record_invalidation(
                    None if keys is None else map(as_bytes, as_list(keys))
                )

    def _poll_source(self) -> None:
        """Add every write that the source acknowledged before this call to the backlog."""
        context = self._context
        started_at = monotonic()
        # The invalidations of those writes arrive before the reply to the PING.
        for link in self._tracking_links:
            link.send([("PING",)])
        for link in self._tracking_links:
            link.raise_if_error(["PING"], link.read_pipeline_replies()[0])
        statistics = context.source_monitor.poll(self._write_commands)
        context.claim.record_source_shards(statistics.shards)
        self._backlog.record_poll(statistics.command_counters, started_at, monotonic())
        if self._backlog.has_stale_libraries and not context.claim.has_confirmed_cutover:
            context.copier.copy_function_libraries()
            self._backlog.has_stale_libraries = False

    def _check_blocked_clients(self, *, is_new_request: bool) -> None:
        monitor = self._context.source_monitor
        if is_new_request or monitor.is_client_check_due():
            self._backlog.source_had_blocked_clients |= monitor.check_for_blocked_clients()
        if is_new_request:
            self._backlog.prepare_cutover()

    def _poll_target(self) -> None:
        """Raise an error if the target has evicted keys, and request a pass if it was flushed."""
        if self._context.target_monitor.check_for_lost_keys():
            self._backlog.full_scan_schedule.request_scan(UNKNOWN_PAST_TIME)

    # --- copying changes --------------------------------------------------------------------------

    def _copy_pending_keys(self, round_started_at: float, *, is_urgent: bool) -> None:
        """Work on each part of the backlog. With `is_urgent`, nothing is paced."""
        self._copy_dirty_keys()
        self._copy_paced_keys(is_urgent=is_urgent)
        self._update_progress()
        # A pass gets at least half of the time, so that it ends under any load.
        now = monotonic()
        deadline = now + max(_ROUND_INTERVAL_S, now - round_started_at)
        self._start_pass_if_due(is_urgent=is_urgent)
        for _ in self._current_pass:
            if monotonic() >= deadline:
                break
        self._update_progress()

    def _update_progress(self) -> None:
        progress = self._context.progress
        progress.synced_up_to_time = self._backlog.synced_up_to_time
        progress.keys_waiting = self._backlog.pending_key_count
        progress.keys_copied = self._context.copier.keys_copied

    def _copy_dirty_keys(self) -> None:
        """Copy the changed keys for one time slice, and postpone those that are large."""
        context = self._context
        backlog = self._backlog
        deadline = monotonic() + _TIME_SLICE_S
        while (keys := backlog.dirty_keys.next_batch()) and monotonic() < deadline:
            sizes_by_database = {
                database: context.source.estimate_key_sizes(database, keys)
                for database in context.source_monitor.databases
            }
            # Keep the order of the queue, which determines the lag.
            for key in keys:
                size = max((sizes[key] for sizes in sizes_by_database.values()), default=0)
                if size >= LARGE_KEY_BYTES:
                    backlog.postpone_large_key(key, size)
                    for sizes in sizes_by_database.values():
                        del sizes[key]
            for database, sizes in sizes_by_database.items():
                context.copier.copy_with_sizes(database, sizes)
            backlog.dirty_keys.remove(keys)

    def _copy_paced_keys(self, *, is_urgent: bool) -> None:
        """Copy large keys and streams for up to one time slice."""
        deadline = monotonic() + _TIME_SLICE_S
        while (now := monotonic()) < deadline:
            if not self._backlog.is_throttled_copy_due(now, is_urgent=is_urgent):
                return
            self._copy_batch_of_large_keys()
            self._copy_batch_of_streams()
            self._backlog.delay_throttled_copy(now, monotonic())

    def _copy_batch_of_large_keys(self) -> None:
        keys = self._backlog.large_keys.next_batch()
        for database in self._context.source_monitor.databases:
            self._context.copier.copy(database, keys)
        self._backlog.large_keys.remove(keys)

    def _copy_batch_of_streams(self) -> None:
        streams = defaultdict[int, list[bytes]](list)
        for database, key in self._backlog.next_stream_batch():
            streams[database].append(key)
        for database, keys in streams.items():
            self._context.copier.copy(database, keys, is_sweep=True)
        self._backlog.finish_stream_batch()

    # --- passes -----------------------------------------------------------------------------------

    def _start_pass_if_due(self, *, is_urgent: bool) -> None:
        """Start a requested pass, which replaces any verification that is still running."""
        progress = self._context.progress
        schedule = self._backlog.full_scan_schedule
        if not schedule.can_start:
            return
        # Without client tracking, repeating the pass is the normal way to follow the source.
        is_routine = not self._tracking_links and progress.state == "following"
        is_early = monotonic() < progress.phase_started_at + _REPEATED_PASS_INTERVAL_S
        if is_routine and is_early and not is_urgent:
            return
        schedule.start()
        self._current_pass = self._run_pass()
        progress.full_copy_count += 1
        if not is_routine:
            progress.state = "copying"

    def _run_pass(self) -> Iterator[None]:
        """Copy everything, yielding after each batch. Deletions come first, to free memory."""
        context = self._context
        schedule = self._backlog.full_scan_schedule
        self._start_phase()
        context.copier.copy_function_libraries()
        yield from self._delete_obsolete_keys()
        self._start_phase()
        yield from self._copy_all_keys()
        # The scans are only complete if no slots have moved and no keys were evicted.
        context.source.read_info_and_check_topology()
        self._poll_target()
        schedule.finish()
        self._update_progress()
        if self._tracking_links:
            if schedule.is_pending:
                return  # The target isn't in sync until the next pass has ended.
            if context.should_verify:
                context.progress.state = "verifying"
                self._start_phase()
                yield from self._verify_all_keys()
        context.progress.state = "following"

    def _start_phase(self) -> None:
        source_key_count = count_keys(self._context.claim.marker.shards)
        self._context.progress.start_phase(source_key_count, monotonic())

    def _delete_obsolete_keys(self) -> Iterator[None]:
        context = self._context
        for database, keys in context.target.scan():
            is_used = database in context.source_monitor.databases
            obsolete = context.source.missing_keys(database, keys) if is_used else keys
            context.copier.delete(database, obsolete)
            yield

    def _copy_all_keys(self) -> Iterator[None]:
        context = self._context
        for database, keys in context.source.scan():
            context.source_monitor.databases.add(database)
            context.copier.copy(database, keys)
            context.progress.phase_keys_done += len(keys)
            yield

    def _verify_all_keys(self) -> Iterator[None]:
        context = self._context
        for database, compared, different in compare_all_keys(context.source, context.target):
            if different:
                # A recent change explains a difference, so bring the backlog up to date.
                self._poll_source()
                self._poll_target()
                if unexplained := self._backlog.keys_expected_in_sync(database, different):
                    raise ClassifiedAdminError(
                        "different",
                        f"the key {format_key(unexplained[0])} in database {database} differs, "
                        "although it hasn't changed on the source",
                        "make sure that no client writes to the target, then run the command again",
                    )
            context.progress.keys_verified += compared
            context.progress.phase_keys_done += compared
            yield
