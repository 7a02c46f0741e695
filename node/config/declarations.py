"""The combined set of all directives, and lookup by name."""

from typing import Final

from .declarations_cluster import ClusterDirectives, ReplicationDirectives, SecurityDirectives
from .declarations_data import ClientDirectives, EncodingDirectives, MemoryDirectives
from .declarations_ignored import IgnoredDirectives
from .declarations_network import NetworkDirectives, ProcessDirectives, TlsDirectives
from .declarations_persistence import AppendOnlyDirectives, SnapshotDirectives
from .directive import AnyDirective


class AllDirectives(
    NetworkDirectives,
    ClusterDirectives,
    ReplicationDirectives,
    SecurityDirectives,
    MemoryDirectives,
    SnapshotDirectives,
    AppendOnlyDirectives,
    ClientDirectives,
    EncodingDirectives,
    ProcessDirectives,
    TlsDirectives,
    IgnoredDirectives,
):
    """Every directive, section by section, in the order of the example file."""


def _index_directives_by_name() -> dict[str, AnyDirective]:
    table: dict[str, AnyDirective] = {}
    for directive in AllDirectives.directives():
        for name in (directive.name, directive.alias):
            if name is not None:
                assert name not in table, f"{name} is declared twice"
                table[name] = directive
    return table


#: All directives that CONFIG accepts, keyed by lowercase name and alias.
DIRECTIVES: Final = _index_directives_by_name()

#: Obsolete directives, which are allowed in configuration files but rejected by CONFIG.
OBSOLETE_DIRECTIVES: Final = frozenset(
    {"list-max-ziplist-entries", "list-max-ziplist-value", "lua-replicate-commands"},
)

#: Valkey's names for directives that it renamed. They're accepted in configuration files.
VALKEY_DIRECTIVE_ALIASES: Final = {
    "primaryauth": "masterauth",
    "primaryuser": "masteruser",
    "commandlog-execution-slower-than": "slowlog-log-slower-than",
    "commandlog-slow-execution-max-len": "slowlog-max-len",
}

#: Directives of Redis up to 8.12 and Valkey up to 9.2 that `CONFIG GET *` doesn't list on Redis
#: 8.8. In a file, they are skipped with a warning. CONFIG doesn't accept them.
UNSUPPORTED_NEWER_DIRECTIVES: Final = frozenset(
    {
        "active-defrag-cycle-us",
        "backup-sealed-ttl",
        "backupdirname",
        "bgsave-default-method",
        "bitmap-default-roaring",
        "cluster-announce-client-ipv4",
        "cluster-announce-client-ipv6",
        "cluster-announce-client-port",
        "cluster-announce-client-tls-port",
        "cluster-blacklist-ttl",
        "cluster-config-save-behavior",
        "cluster-manual-failover-timeout",
        "cluster-message-gossip-perc",
        "cluster-replica-priority",
        "cluster-slot-migration-log-max-len",
        "cluster-slot-migration-sync-buffer-drain-timeout",
        "debug-context",
        "dual-channel-replication-enabled",
        "enable-debug-assert",
        "events-per-io-thread",
        "extended-redis-compatibility",
        "forkless-infrastructure-enabled",
        "hash-max-template-entries",
        "hash-min-template-entries",
        "hash-rdb-load-max-template-entries",
        "hash-rdb-load-min-template-entries",
        "hash-rdb-load-template-disassembly-threshold",
        "hash-seed",
        "import-mode",
        "io-threads-always-active",
        "log-format",
        "log-timestamp-format",
        "lua-enable-deprecated-api",
        "lua-enable-insecure-api",
        "min-io-threads-avoid-copy-reply",
        "min-string-size-avoid-copy-reply",
        "min-string-size-avoid-copy-reply-threaded",
        "mptcp",
        "off-cpu-tracking",
        "prefetch-batch-max-size",
        "preload-file",
        "rdb-version-check",
        "rdma-bind",
        "rdma-completion-vector",
        "rdma-port",
        "rdma-rx-size",
        "repl-compression",
        "repl-mptcp",
        "repl-throttling-enabled",
        "slot-migration-log-max-len",
        "slot-migration-max-failover-repl-bytes",
        "stream-stats",
        "tls-auto-reload-interval",
        "tls-groups",
        "unixsocketgroup",
    },
)

#: Newer, unsupported directives that restrict access, mapped to their no-op value. Ignoring any
#: other value would admit more clients or nodes than the operator intended, so the node refuses to
#: start.
UNSUPPORTED_SECURITY_DIRECTIVES: Final = {"tls-expected-peer-name": ""}

#: Values that only newer versions support, mapped to the closest supported value. Using one also
#: logs a warning.
FALLBACKS_FOR_UNSUPPORTED_VALUES: Final = {
    **{("cluster-slot-stats-enabled", metric): "yes" for metric in ("cpu", "net", "mem")},
    **{("rdbcompression", codec): "yes" for codec in ("lzf", "lz4", "zstd")},
    # A replica without its shard's data is never elected here.
    ("cluster-replica-no-failover", "if-empty"): "no",
    ("repl-diskless-load", "flush-before-load"): "flushdb",
}

#: Directives that are only valid in a file or on the command line, with their minimum and maximum
#: number of arguments (None means unlimited).
FILE_ONLY_DIRECTIVES: Final[dict[str, tuple[int, int | None]]] = {
    "include": (1, 1),
    "rename-command": (2, 2),
    "user": (1, None),
    "loadmodule": (1, None),
    "extension": (1, 1),
}


def find_directive_for_config_file(name: str) -> AnyDirective | None:
    """Return the directive for a lowercase name in a configuration file, or None."""
    return DIRECTIVES.get(VALKEY_DIRECTIVE_ALIASES.get(name, name))
