"""INFO persistence."""

from collections.abc import Sequence

from ..dispatch.context import NodeContext
from ..persistence.loading import LoadingState
from ..persistence.status import AofState, Persistence
from .registry import InfoField


def _ok_or_err(failed: object) -> str:
    return "err" if failed else "ok"


def _progress_fields(persistence: Persistence) -> list[InfoField]:
    """Report a snapshot's progress. Its spool is the equivalent of copy-on-write memory."""
    snapshot = None if persistence.background_save is None else persistence.background_save.snapshot
    size = 0
    peak = 0
    done = 0
    total = 0
    if snapshot is not None:
        size = snapshot.spool.memory_bytes
        peak = snapshot.spool.peak_bytes
        done = snapshot.keys_done
        total = snapshot.keys_total
    return [
        ("current_cow_peak", peak),
        ("current_cow_size", size),
        ("current_cow_size_age", 0),
        ("current_fork_perc", f"{100 * done / total if total else 0:.2f}"),
        ("current_save_keys_processed", done),
        ("current_save_keys_total", total),
    ]


def persistence_info(
    context: NodeContext, loading: LoadingState, persistence: Persistence
) -> Sequence[InfoField]:
    """Report the state of snapshots and the append-only file."""
    state = persistence
    snapshots = state.rdb_save_stats
    rewrites = state.rewrite_stats
    run = state.background_save
    run_s = max(0, context.clock.now_ms - run.started_ms) // 1000 if run is not None else -1
    has_aof = state.aof_state is not AofState.OFF
    fields: list[InfoField] = [
        ("loading", int(loading.is_active)),
        ("async_loading", int(loading.is_async_loading)),
        *_progress_fields(persistence),
        ("rdb_changes_since_last_save", state.dirty),
        ("rdb_bgsave_in_progress", int(state.is_saving)),
        ("rdb_last_save_time", state.last_save_s),
        ("rdb_last_bgsave_status", _ok_or_err(snapshots.did_last_run_fail)),
        ("rdb_last_bgsave_time_sec", snapshots.last_duration_s),
        ("rdb_current_bgsave_time_sec", run_s if state.is_saving else -1),
        ("rdb_saves", snapshots.count),
        ("rdb_saves_consecutive_failures", snapshots.consecutive_failures),
        ("rdb_last_cow_size", snapshots.last_spool_peak_bytes),
        ("rdb_last_load_keys_expired", loading.keys_expired),
        ("rdb_last_load_keys_loaded", loading.keys_loaded),
        ("aof_enabled", int(has_aof)),
        ("aof_rewrite_in_progress", int(state.is_rewriting)),
        ("aof_rewrite_scheduled", int(rewrites.is_scheduled)),
        ("aof_last_rewrite_time_sec", rewrites.last_duration_s),
        ("aof_current_rewrite_time_sec", run_s if state.is_rewriting else -1),
        ("aof_last_bgrewrite_status", _ok_or_err(rewrites.did_last_run_fail)),
        ("aof_rewrites", rewrites.count),
        ("aof_rewrites_consecutive_failures", rewrites.consecutive_failures),
        ("aof_last_write_status", _ok_or_err(state.aof_write_error or state.aof_sync_error)),
        ("aof_last_cow_size", rewrites.last_spool_peak_bytes),
        ("module_fork_in_progress", 0),
        ("module_fork_last_cow_size", 0),
    ]
    if has_aof:
        fields += [
            ("aof_current_size", state.aof_bytes),
            ("aof_base_size", state.aof_base_bytes),
            ("aof_pending_rewrite", 0),
            ("aof_buffer_length", state.files.aof_buffer_bytes()),
            ("aof_pending_bio_fsync", state.pending_fsyncs),
            ("aof_delayed_fsync", state.delayed_fsyncs),
        ]
    if loading.is_active or loading.is_async_loading:
        fields += loading.info_fields()
    return fields
