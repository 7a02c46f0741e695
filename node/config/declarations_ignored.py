"""Redis directives that have no effect in Clustrio.

They are accepted and reported by CONFIG so that existing configuration files and tools keep
working.
"""

from typing import Final

from .directive import Directive, DirectiveSection, Trait
from .kinds import (
    LONG_MAX,
    UINT_MAX,
    EnumKind,
    boolean,
    enum,
    integer,
    memory,
    optional_string,
    string,
)
from .special_kinds import OomScoresKind

_IMMUTABLE: Final = Trait.IMMUTABLE
_HIDDEN: Final = Trait.HIDDEN

#: The error for directives that restrict access, which would be unsafe to ignore.
UNSUPPORTED_SECURITY_OPTION_ERROR: Final = (
    "This directive restricts access, and Clustrio does not support it. Remove it only if every "
    "client and node with a valid certificate should have access"
)

_FIXED_SEARCH_SETTINGS: Final = (
    "search-bm25std-tanh-factor",
    "search-cursor-max-idle",
    "search-cursor-read-size",
    "search-default-scorer",
    "search-ext-load",
    "search-friso-ini",
    "search-index-cursor-limit",
    "search-max-aggregate-results",
    "search-max-expansions",
    "search-max-prefix-expansions",
    "search-max-search-results",
    "search-min-phonetic-term-len",
    "search-min-prefix",
    "search-min-stem-len",
    "search-multi-text-slop",
    "search-on-oom",
    "search-upgrade-index",
)
#: The directives of RediSearch that would be misleading to ignore, with the reasons.
UNSUPPORTED_SEARCH_DIRECTIVES: Final = {
    "search-timeout": (
        "Clustrio has no default query timeout. Pass TIMEOUT in each query, or set "
        "extension-time-limit"
    ),
    **dict.fromkeys(
        _FIXED_SEARCH_SETTINGS,
        "Clustrio's search doesn't have this setting, and ignoring it could change the results of "
        "queries. Remove it",
    ),
}


def _validate_search_dialect(dialect: int) -> str | None:
    if dialect == 2:
        return None
    return "Clustrio always uses dialect 2 by default. Pass DIALECT 3 or 4 in each query"


def _validate_search_timeout_policy(policy: str) -> str | None:
    if policy == "fail":
        return None
    return "Clustrio never returns partial results after a timeout, so the value must be 'fail'"


def _validate_array_slice_size(size: int) -> str | None:
    return "array-slice-size must be a power of two" if size & (size - 1) else None


def _validate_tls_auth_clients_user(field: str) -> str | None:
    return None if field == "off" else UNSUPPORTED_SECURITY_OPTION_ERROR


class IgnoredDirectives(DirectiveSection):
    """Directives without any effect. They're undocumented, so they have no section."""

    socket_mark_id = integer(0, traits=_IMMUTABLE, maximum=UINT_MAX)
    cluster_ping_interval = integer(0, traits=_HIDDEN, maximum=LONG_MAX)
    enable_module_command = enum("no", ("no", "yes", "local"), traits=_IMMUTABLE)
    activerehashing = boolean(default=True)
    activedefrag = boolean(default=False)
    active_defrag_ignore_bytes = memory(100 * 1024**2, minimum=1)
    active_defrag_threshold_lower = integer(10, maximum=1000)
    active_defrag_threshold_upper = integer(100, maximum=1000)
    active_defrag_cycle_min = integer(1, minimum=1, maximum=99)
    active_defrag_cycle_max = integer(25, minimum=1, maximum=99)
    active_defrag_max_scan_fields = integer(1000, minimum=1, maximum=LONG_MAX)
    jemalloc_bg_thread = boolean(default=True)
    crash_memcheck_enabled = boolean(default=True)
    repl_rdb_channel = boolean(default=True, traits=_HIDDEN)
    use_exit_on_panic = boolean(default=False, traits=_HIDDEN)
    locale_collate = string("")
    io_threads_do_reads = boolean(default=False, traits=_IMMUTABLE)
    max_new_connections_per_cycle = integer(10, minimum=1, maximum=1000)
    max_new_tls_connections_per_cycle = integer(1, minimum=1, maximum=1000)
    hide_user_data_from_log = boolean(default=False)
    server_cpulist = optional_string(traits=_IMMUTABLE, alias="server_cpulist")
    bio_cpulist = optional_string(traits=_IMMUTABLE, alias="bio_cpulist")
    aof_rewrite_cpulist = optional_string(traits=_IMMUTABLE, alias="aof_rewrite_cpulist")
    bgsave_cpulist = optional_string(traits=_IMMUTABLE, alias="bgsave_cpulist")
    disable_thp = boolean(default=True, traits=_IMMUTABLE)
    oom_score_adj = enum("no", ("no", "yes", "relative", "absolute"), synonyms={"relative": "yes"})
    oom_score_adj_values = Directive(OomScoresKind(), (0, 200, 800))
    ignore_warnings = string("")
    watchdog_period = integer(0, traits=_HIDDEN)
    tls_ciphersuites = optional_string()
    tls_session_cache_size = integer(20 * 1024)
    tls_session_cache_timeout = integer(300)
    tls_auth_clients_user = Directive(
        EnumKind(("cn", "off"), {}), "off", validate=_validate_tls_auth_clients_user
    )
    lookahead = integer(16, minimum=1)
    array_slice_size = integer(
        4096, minimum=256, maximum=65536, validate=_validate_array_slice_size
    )
    array_sparse_kmax = integer(10, maximum=256)
    array_sparse_kmin = integer(5, maximum=256)
    vset_force_single_threaded_execution = boolean(default=False)
    replica_full_sync_buffer_limit = memory(0)
    cluster_compatibility_sample_ratio = integer(0, maximum=100)
    cluster_slot_migration_handoff_max_lag_bytes = memory(1024**2)
    replica_lazy_flush = boolean(default=False, alias="slave-lazy-flush")
    lazyfree_lazy_eviction = boolean(default=False)
    lazyfree_lazy_user_del = boolean(default=False)
    lazyfree_lazy_user_flush = boolean(default=False)
    list_compress_depth = integer(0)
    sanitize_dump_payload = enum("no", ("no", "yes", "clients"))
    loading_process_events_interval_bytes = integer(512 * 1024, traits=_HIDDEN, minimum=1024)
    syslog_enabled = boolean(default=False, traits=_IMMUTABLE)
    syslog_ident = string("redis", traits=_IMMUTABLE)
    syslog_facility = enum(
        "local0", ("user", *(f"local{number}" for number in range(8))), traits=_IMMUTABLE
    )
    dynamic_hz = boolean(default=True)

    # The directives of RediSearch that can't change a result. They are hidden, so that tools don't
    # copy these values to the Redis nodes of a mixed cluster, where they do have an effect.
    search_default_dialect = integer(2, traits=_HIDDEN, validate=_validate_search_dialect)
    search_on_timeout = Directive(
        EnumKind(("return", "fail"), {}),
        "fail",
        traits=_HIDDEN,
        validate=_validate_search_timeout_policy,
    )
    search_bg_index_sleep_gap = integer(100, traits=_HIDDEN, maximum=LONG_MAX)
    search_conn_per_shard = integer(0, traits=_HIDDEN, maximum=LONG_MAX)
    search_cursor_reply_threshold = integer(1, traits=_HIDDEN, maximum=LONG_MAX)
    search_fork_gc_clean_threshold = integer(100, traits=_HIDDEN, maximum=LONG_MAX)
    search_fork_gc_retry_interval = integer(5, traits=_HIDDEN, maximum=LONG_MAX)
    search_fork_gc_run_interval = integer(30, traits=_HIDDEN, maximum=LONG_MAX)
    search_fork_gc_sleep_before_exit = integer(0, traits=_HIDDEN, maximum=LONG_MAX)
    search_gc_scan_size = integer(100, traits=_HIDDEN, maximum=LONG_MAX)
    search_io_threads = integer(1, traits=_HIDDEN, maximum=LONG_MAX)
    search_max_doctablesize = integer(1_000_000, traits=_HIDDEN, maximum=LONG_MAX)
    search_min_operation_workers = integer(4, traits=_HIDDEN, maximum=LONG_MAX)
    search_no_gc = boolean(default=False, traits=_HIDDEN)
    search_no_mem_pools = boolean(default=False, traits=_HIDDEN)
    search_partial_indexed_docs = boolean(default=False, traits=_HIDDEN)
    search_raw_docid_encoding = boolean(default=False, traits=_HIDDEN)
    search_threads = integer(20, traits=_HIDDEN, maximum=LONG_MAX)
    search_tiered_hnsw_buffer_limit = integer(1024, traits=_HIDDEN, maximum=LONG_MAX)
    search_topology_validation_timeout = integer(30_000, traits=_HIDDEN, maximum=LONG_MAX)
    search_union_iterator_heap = integer(20, traits=_HIDDEN, maximum=LONG_MAX)
    search_vss_max_resize = integer(0, traits=_HIDDEN, maximum=LONG_MAX)
    search_workers = integer(0, traits=_HIDDEN, maximum=LONG_MAX)
    search_workers_priority_bias_threshold = integer(1, traits=_HIDDEN, maximum=LONG_MAX)
