"""The follower, which makes the target a copy of the source and keeps it in sync: `--follow`.

It works in rounds. Each round polls both sides, copies the keys that have changed, and then spends
some time on the current pass. There is only one way to recover from a failure: reconnect, subscribe
again and make a new pass.
"""

import secrets
import time
from collections import defaultdict
from collections.abc import Iterator
from time import monotonic
from typing import Final

import hiredis
from attrs import evolve

from ....node.cluster_client.channel import Reply
from ..failures import ClassifiedAdminError
from ..screen import CommandOutput, format_count
from .backlog import (
    LARGE_KEY_BYTES,
    STATS_RESET_SENTINEL_COMMAND,
    UNKNOWN_PAST_TIME,
    Backlog,
    CommandCounters,
    diff_command_counters,
)
from .comparing import check_distinct_servers, compare_all_keys
from .copying import Copier
from .cutover import (
    FOLLOWER_CLIENT_NAME_PREFIX,
    disconnect_followers,
    read_marker,
    wait_for_replicas,
    was_import_finished,
)
from .endpoint import ImportEndpoint
from .errors import ADD_MEMORY_HINT, TransientImportError, format_key, unexpected_reply_error
from .link import Link
from .marker import (
    FINISH_REQUEST_KEY,
    MARKER_KEY,
    ImportMarker,
    SourceShard,
    check_resumable,
    describe_lost_keys,
    lost_keys_error,
)
from .parsing import (
    as_bytes,
    as_list,
    as_text,
    command_call_counts,
    key_counts_by_database,
    parse_leading_int,
    parse_write_commands,
)
from .progress import Progress, report_progress

_SOURCE_CLIENT_NAME: Final = "clustrio-import-source"
_TRACKING_PUBSUB_CHANNEL: Final = "clustrio-import"
_SYNC_ROUND_INTERVAL_S: Final = 0.05
#: The longest that a round works on one queue, so that the feeds are read regularly.
_TIME_SLICE_S: Final = 0.25
_MARKER_SAVE_INTERVAL_S: Final = 0.5
#: `INFO clients` may visit every connection of the source, so it isn't part of each poll.
_INFO_CLIENTS_INTERVAL_S: Final = 1.0
#: How often to check that a single server's address still leads to that server.
_SEED_CHECK_INTERVAL_S: Final = 1.0
#: The commands that remove keys from the target wholesale, and the counter that reveals a reset.
_TARGET_FLUSH_COMMANDS: Final = frozenset(
    {"flushall", "flushdb", "swapdb", "function|flush", STATS_RESET_SENTINEL_COMMAND}
)
#: Without a feed, the minimum time from the start of one pass to the start of the next.
_FULL_SCAN_INTERVAL_S: Final = 1.0
_RECONNECT_MIN_S: Final = 0.1
_RECONNECT_MAX_S: Final = 1.0


class Follower:
    """Call `check_preconditions()`, `claim_target()` and `run()`, in that order."""

    def __init__(
        self,
        source: ImportEndpoint,
        target: ImportEndpoint,
        screen: CommandOutput,
        *,
        should_verify: bool,
    ) -> None:
        self.progress = Progress()
        #: The number of keys on the source, and a description of the data in the target.
        self.source_key_count = 0
        self.target_data_description = ""
        self._source = source
        self._target = target
        self._screen = screen
        self._should_verify = should_verify
        self._copier = Copier(source, target)
        self._backlog = Backlog(UNKNOWN_PAST_TIME, has_tracking=True)
        self._marker = ImportMarker(str(source.seed), secrets.token_hex(8))
        self._marker_saved_at = UNKNOWN_PAST_TIME
        self._blocked_clients_checked_at = UNKNOWN_PAST_TIME
        self._seed_identity_checked_at = UNKNOWN_PAST_TIME
        #: The marker that this follower resumes from.
        self._resumed_marker: ImportMarker | None = None
        #: A failover of the target can bring back the marker of the previous follower.
        self._own_follower_ids = {self._marker.follower}
        self._has_confirmed_cutover = False
        self._tracking_links: list[Link] = []
        self._commands_to_count = frozenset({STATS_RESET_SENTINEL_COMMAND})
        self._source_databases: set[int] = set()
        self._target_run_ids: set[str] = set()
        self._target_eviction_counts: dict[str, int] = {}
        self._target_command_counters: dict[str, dict[str, int]] = {}
        self._full_copy_generator: Iterator[bool] = iter(())
        self._is_verifying = False
        self._printed_warnings: set[str] = set()

    # --- starting ---------------------------------------------------------------------------------

    def check_preconditions(self, *, should_replace: bool) -> None:
        """Check that the import is possible and safe, without writing anything."""
        source, target = self._source, self._target
        source.open(_SOURCE_CLIENT_NAME)
        target.open(FOLLOWER_CLIENT_NAME_PREFIX + self._marker.follower)
        check_distinct_servers(source, target)
        if source.call("EXISTS", MARKER_KEY):
            raise ClassifiedAdminError(
                "loop",
                f"the source {source.seed} is itself the target of an import",
                "end that import first: "
                + source.connection_options.hint_command_line("import", source.seed, "--finish"),
            )
        previous = read_marker(target)
        if keys := sum(sum(counts.values()) for counts in target.key_counts().values()):
            self.target_data_description = format_count(keys, "key")
        elif (
            libraries := target.all_function_libraries().items()
            - source.all_function_libraries().items()
        ):
            self.target_data_description = format_count(len(libraries), "function library")
        if previous:
            self._own_follower_ids.add(previous.follower)
        if not should_replace:
            name = self._marker.source
            check_resumable(
                previous,
                name,
                self.target_data_description,
                was_finished=was_import_finished(target, name),
            )
            self._resumed_marker = previous
        if any(
            STATS_RESET_SENTINEL_COMMAND not in counts
            for counts in self._refresh_source_info().values()
        ):
            raise unexpected_reply_error("INFO has no commandstats, so writes can't be detected")
        for database in self._source_databases:
            for address in target.primaries:
                target.get_or_open_link(address, database)

    def claim_target(self) -> None:
        """Write the marker, which also stops any other follower."""
        if self._resumed_marker:
            # Updating the existing marker fails if the import was finished in the meantime.
            self._marker = evolve(self._marker, shards=self._resumed_marker.shards)
            self._save_marker()
        else:
            self._target.call("SET", MARKER_KEY, self._marker.encode())
        # If the replicas are behind, the only risk is that a failover stops the follower.
        wait_for_replicas(self._target)

    def run(self) -> None:
        """Follow the source until the import is finished."""
        pause_s = _RECONNECT_MIN_S
        last_failure = ""
        with report_progress(self.progress, self._screen):
            while True:
                try:
                    self._connect()
                    while True:
                        self._run_round()
                        pause_s = _RECONNECT_MIN_S
                        last_failure = ""
                except TransientImportError as failure:
                    self.progress.state = "reconnecting"
                    # `--finish` closes the connections of a follower that has confirmed.
                    if str(failure) != last_failure and not self._has_confirmed_cutover:
                        self._screen.print_progress(f"{failure}; reconnecting", "yellow")
                        last_failure = str(failure)
                except ClassifiedAdminError as failure:
                    if failure.kind == "marker-gone" and self._has_confirmed_cutover:
                        return
                    raise
                self._source.close()
                self._target.close()
                time.sleep(pause_s)
                pause_s = min(2 * pause_s, _RECONNECT_MAX_S)

    def _connect(self) -> None:
        source = self._source
        target = self._target
        progress = self.progress
        name = FOLLOWER_CLIENT_NAME_PREFIX + secrets.token_hex(8)
        target.open(name)
        if self._target_run_ids - target.run_ids:
            # A new primary may be missing writes of any age.
            progress.synced_up_to_time = UNKNOWN_PAST_TIME
        self._target_run_ids = target.run_ids
        # `--finish` deletes the marker and then closes the named connections. Checking the marker
        # after naming a connection therefore guarantees that it can't write after the cutover.
        target.on_new_connection = self._save_marker
        self._save_cutover_response("", "")
        if self._marker.loss:
            raise lost_keys_error(self._marker.loss)
        if disconnect_followers(target, name) or not target.was_client_name_accepted:
            self._warn_once(
                "CLIENT isn't permitted on the target, so --force can't stop this follower"
            )
        source.open(_SOURCE_CLIENT_NAME)
        commands = source.get_or_open_link(next(iter(source.primaries))).call("COMMAND")
        self._commands_to_count = frozenset(
            {STATS_RESET_SENTINEL_COMMAND, *parse_write_commands(commands)}
        )
        self._backlog = Backlog(progress.synced_up_to_time, has_tracking=self._enable_tracking())
        self._copier.read_target_size_limits(self._backlog.stream_checksums)
        self._full_copy_generator = iter(())
        self._is_verifying = False
        progress.state = "copying"
        progress.change_detection_mode = "tracking" if self._tracking_links else "scan"

    def _enable_tracking(self) -> bool:
        """Enable client tracking on every primary, and return whether that is permitted."""
        # The server only limits the output buffers of subscribers. Without SUBSCRIBE, it would
        # buffer invalidations for a hanging follower until it runs out of memory.
        commands = (
            ("HELLO", "3"),
            ("SUBSCRIBE", _TRACKING_PUBSUB_CHANNEL),
            ("CLIENT", "TRACKING", "ON", "BCAST"),
        )
        self._tracking_links = []
        for address in self._source.primaries:
            self._tracking_links.append(feed := self._source.open_push_link(address))
            for command in commands:
                if isinstance(reply := feed.try_call(*command), hiredis.ReplyError):
                    skipped = ", and --verify is ignored" if self._should_verify else ""
                    self._warn_once(
                        f"{feed.label} rejected {' '.join(command)} ({reply}), so all keys are "
                        f"copied repeatedly{skipped}"
                    )
                    while self._tracking_links:
                        self._tracking_links.pop().close()
                    return False
        # Earlier invalidations can be dropped, because the first pass hasn't started yet.
        for feed in self._tracking_links:
            feed.on_push = self._on_push
        return True

    def _warn_once(self, text: str) -> None:
        if text not in self._printed_warnings:
            self._printed_warnings.add(text)
            self._screen.warn(text)

    # --- polling ----------------------------------------------------------------------------------

    def _on_push(self, parts: list[Reply]) -> None:
        match parts:
            case [b"invalidate", keys]:
                self._backlog.record_invalidation(
                    None if keys is None else map(as_bytes, as_list(keys))
                )

    def _poll_source_changes(self) -> None:
        """Add every write that the source acknowledged before this call to the backlog."""
        started_at = monotonic()
        for feed in self._tracking_links:
            feed.send([("PING",)])
        for feed in self._tracking_links:
            feed.raise_if_error(["PING"], feed.read_pipeline_replies()[0])
        known = self._marker
        counters = self._refresh_source_info()
        if loss := describe_lost_keys(known.shards, self._marker.shards):
            self._marker = evolve(known, loss=loss)
            self._save_marker()
            raise lost_keys_error(loss)
        self._backlog.record_poll(counters, started_at, monotonic())
        # After a confirmation, clients may already be using the target.
        if self._backlog.has_stale_libraries and not self._has_confirmed_cutover:
            self._copier.copy_function_libraries()
            self._backlog.has_stale_libraries = False

    def _refresh_source_info(self) -> CommandCounters:
        """Update the source's databases and shards, and return its command counters."""
        infos = self._source.read_info_and_check_topology("keyspace", "commandstats")
        shards = []
        for address, primary in self._source.primaries.items():
            counts = key_counts_by_database(infos[address])
            self._source_databases |= counts.keys()
            shards.append(SourceShard(primary.run_id, primary.slots.text(), sum(counts.values())))
        self._marker = evolve(self._marker, shards=shards)
        self.source_key_count = sum(shard.keys for shard in shards)
        return {
            address: command_call_counts(info, self._commands_to_count)
            for address, info in infos.items()
        }

    def _check_blocked_clients(self, *, is_cutover: bool) -> None:
        if is_cutover or monotonic() - self._blocked_clients_checked_at >= _INFO_CLIENTS_INTERVAL_S:
            self._blocked_clients_checked_at = monotonic()
            for info in self._source.read_info_and_check_topology("clients").values():
                self._backlog.source_had_blocked_clients |= info.get("blocked_clients") != "0"
        if is_cutover:
            self._backlog.prepare_cutover()

    def _check_source_identity(self) -> None:
        # A cluster's seed is only checked at the cutover, because it may be down for a long time.
        if (
            not self._source.is_cluster
            and monotonic() - self._seed_identity_checked_at >= _SEED_CHECK_INTERVAL_S
        ):
            self._source.check_seed_identity()
            self._seed_identity_checked_at = monotonic()

    def _check_target_lost_keys(self) -> None:
        """Raise an error if the target has evicted keys, and request a pass if it was flushed."""
        for address, info in self._target.read_info_and_check_topology(
            "stats", "commandstats"
        ).items():
            run_id = self._target.primaries[address].run_id
            counts = command_call_counts(info, _TARGET_FLUSH_COMMANDS)
            before = self._target_command_counters.get(run_id)
            if before is not None and any(diff_command_counters(before, counts)):
                self._backlog.full_scan_schedule.request_scan(UNKNOWN_PAST_TIME)
            self._target_command_counters[run_id] = counts
            evictions = parse_leading_int(info.get("evicted_keys", "0"))
            if (new := evictions - self._target_eviction_counts.get(run_id, evictions)) > 0:
                text = f"the target {address} is full, and has evicted {format_count(new, 'key')}"
                raise ClassifiedAdminError("target-full", text, ADD_MEMORY_HINT)
            self._target_eviction_counts[run_id] = evictions

    def _save_marker(self) -> None:
        """Update the marker, or raise an error if this follower may no longer write."""
        found = read_marker(self._target)
        if found and found.follower not in self._own_follower_ids:
            self._has_confirmed_cutover = False
            raise ClassifiedAdminError(
                "marker-gone",
                f"another follower has taken over the import into {self._target.seed}",
                "run only one follower for each target",
            )
        if not (found and self._target.call("SET", MARKER_KEY, self._marker.encode(), "XX")):
            if not self._has_confirmed_cutover:
                # The marker may have been evicted.
                self._check_target_lost_keys()
            raise ClassifiedAdminError(
                "marker-gone",
                f"the key {MARKER_KEY.decode()} no longer exists: the import was ended with "
                "--force, or the target lost its data",
                "if no clients use the target, start again with --follow --replace",
            )
        self._marker_saved_at = monotonic()

    def _save_cutover_response(self, request: str, reason: str) -> None:
        """Save the response to `--finish`."""
        self._marker = evolve(self._marker, request=request, obstacle=reason)
        # The confirmation may be stored even if the connection breaks before the reply.
        self._has_confirmed_cutover |= self._marker.is_ready_for_cutover
        self._save_marker()
        self._has_confirmed_cutover = self._marker.is_ready_for_cutover

    # --- copying ----------------------------------------------------------------------------------

    def _run_round(self) -> None:
        started_at = monotonic()
        request = as_text(self._target.call("GET", FINISH_REQUEST_KEY) or b"")
        if self._has_confirmed_cutover and request != self._marker.request:
            self._save_cutover_response("", "")
        self._poll_source_changes()
        if not self._has_confirmed_cutover:
            self._check_blocked_clients(is_cutover=request not in ("", self._marker.request))
            self._check_source_identity()
            self._check_target_lost_keys()
            self._copy_changes(is_urgent=bool(request))
            self._update_progress()
            # A pass gets at least half of the time, so that it ends under any load.
            now = monotonic()
            self._continue_full_copy(
                now + max(_SYNC_ROUND_INTERVAL_S, now - started_at), is_urgent=bool(request)
            )
            self._update_progress()
        reason = self._not_ready_reason() if request else ""
        is_unchanged = (request, reason) == (self._marker.request, self._marker.obstacle)
        if not is_unchanged or monotonic() - self._marker_saved_at >= _MARKER_SAVE_INTERVAL_S:
            self._save_cutover_response(request, reason)
        time.sleep(max(0.0, started_at + _SYNC_ROUND_INTERVAL_S - monotonic()))

    def _update_progress(self) -> None:
        self.progress.synced_up_to_time = self._backlog.synced_up_to_time
        self.progress.keys_waiting = self._backlog.pending_key_count
        self.progress.keys_copied = self._copier.keys_copied

    def _not_ready_reason(self) -> str:
        """Return the reason why the import can't finish now, or an empty string."""
        if (reason := self._backlog.not_ready_reason()) or self._has_confirmed_cutover:
            return reason
        if self._is_verifying:
            return "the follower is still verifying keys"
        if any(
            each.topology_view and each.topology_view.open_slots
            for each in self._target.primaries.values()
        ):
            # A pass can miss obsolete keys that move between nodes while it scans them.
            return "a slot of the target is being migrated"
        reason = self._source.check_seed_identity() or wait_for_replicas(self._target)
        self._check_target_lost_keys()
        return reason or self._backlog.not_ready_reason()

    def _copy_changes(self, *, is_urgent: bool) -> None:
        backlog = self._backlog
        deadline = monotonic() + _TIME_SLICE_S
        while (keys := backlog.dirty_keys.next_batch()) and monotonic() < deadline:
            sizes = {
                database: self._source.estimate_key_sizes(database, keys)
                for database in self._source_databases
            }
            # Keep the order of the queue, which determines the lag.
            for key in keys:
                if (
                    size := max((each[key] for each in sizes.values()), default=0)
                ) >= LARGE_KEY_BYTES:
                    backlog.postpone_large_key(key, size)
                    for each in sizes.values():
                        del each[key]
            for database, small in sizes.items():
                self._copier.copy_with_sizes(database, small)
            backlog.dirty_keys.remove(keys)
        deadline = monotonic() + _TIME_SLICE_S
        while (now := monotonic()) < deadline and backlog.is_throttled_copy_due(
            now, is_urgent=is_urgent
        ):
            self._copy_large_keys_and_streams()
            backlog.delay_throttled_copy(now, monotonic())

    def _copy_large_keys_and_streams(self) -> None:
        """Copy one batch of large keys, and one batch of streams."""
        keys = self._backlog.large_keys.next_batch()
        for database in self._source_databases:
            self._copier.copy(database, keys)
        self._backlog.large_keys.remove(keys)
        streams = defaultdict[int, list[bytes]](list)
        for database, key in self._backlog.next_stream_batch():
            streams[database].append(key)
        for database, keys in streams.items():
            self._copier.copy(database, keys, is_sweep=True)
        self._backlog.finish_stream_batch()

    def _continue_full_copy(self, deadline: float, *, is_urgent: bool) -> None:
        is_repetition = not self._tracking_links and self.progress.state == "following"
        is_early = monotonic() < self.progress.phase_started_at + _FULL_SCAN_INTERVAL_S
        if self._backlog.full_scan_schedule.can_start and (
            is_urgent or not (is_repetition and is_early)
        ):
            self._backlog.full_scan_schedule.start()
            self._full_copy_generator = self._full_copy_pass()
            self._is_verifying = False
            self.progress.full_copy_count += 1
            self.progress.state = "following" if is_repetition else "copying"
        while next(self._full_copy_generator, False) and monotonic() < deadline:
            pass

    def _full_copy_pass(self) -> Iterator[bool]:
        """Copy everything, yielding after each batch. Deletions come first, to free memory."""
        source = self._source
        progress = self.progress
        progress.start_phase(self.source_key_count, monotonic())
        self._copier.copy_function_libraries()
        for database, keys in self._target.scan():
            is_used = database in self._source_databases
            self._copier.delete(database, source.missing_keys(database, keys) if is_used else keys)
            yield True
        progress.start_phase(self.source_key_count, monotonic())
        for database, keys in source.scan():
            self._source_databases.add(database)
            self._copier.copy(database, keys)
            progress.phase_keys_done += len(keys)
            yield True
        # The scans are only complete if no slots have moved and no keys were evicted.
        source.read_info_and_check_topology()
        self._check_target_lost_keys()
        self._backlog.full_scan_schedule.finish()
        self._update_progress()
        if self._tracking_links and self._backlog.full_scan_schedule.is_pending:
            return
        if self._tracking_links and self._should_verify:
            yield from self._verify_keys()
        progress.state = "following"

    def _verify_keys(self) -> Iterator[bool]:
        progress = self.progress
        progress.state = "verifying"
        self._is_verifying = True
        progress.start_phase(self.source_key_count, monotonic())
        for database, compared, different in compare_all_keys(self._source, self._target):
            if different:
                self._poll_source_changes()
                self._check_target_lost_keys()
                for key in self._backlog.keys_expected_in_sync(database, different):
                    raise ClassifiedAdminError(
                        "different",
                        f"the key {format_key(key)} in database {database} differs, although it "
                        "hasn't changed on the source",
                        "make sure that no client writes to the target, then run the command again",
                    )
            progress.keys_verified += compared
            progress.phase_keys_done += compared
            yield True
        self._is_verifying = False
