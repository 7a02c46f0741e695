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
