"""INFO memory and keyspace."""

from collections import Counter
from collections.abc import Sequence
from functools import lru_cache
from itertools import islice
from typing import Final

from attrs import frozen

from ..cluster.cluster import Cluster
from ..config.kinds import AutoSize
from ..core import IS_COMPILED, LIFETIME_BYTES, PageUse, page_use
from ..data.database import Database
from ..data.field_expiry import count_volatile_hashes
from ..data.kinds import type_name
from ..dispatch.clients import Clients
from ..dispatch.kernel import Kernel
from ..dispatch.parts import Parts
from ..dispatch.process import Process
from ..features.memory_limit import MemoryLimit
from ..persistence.status import Persistence
from ..replication.state import Replication
from ..scripting.functions import Functions
from ..scripting.scripts import Scripts
from ..values.numbers import format_bytes_for_humans
from .data_size import MemoryUse, memory_use
from .registry import Field
from .traffic import Traffic

#: The number of keys sampled for the average TTL.
_LIFETIME_SAMPLES: Final = 100
#: The number of keys sampled for the size histograms.
_SIZE_SAMPLES: Final = 2000
#: Maps a type to the name of its length histogram.
_LENGTHS: Final = {
    b"string": "strings_sizes",
    b"list": "lists_items",
    b"set": "sets_items",
    b"zset": "zsets_items",
    b"hash": "hashes_items",
    b"stream": "streams_items",
}
#: Maps a type to the name of its memory histogram.
_MEMORY: Final = {
    b"list": "lists_sizes",
    b"set": "sets_sizes",
    b"zset": "zsets_sizes",
    b"hash": "hashes_sizes",
    b"stream": "streams_sizes",
}


@frozen
class MemoryReport:
    """The statistics shared by INFO memory and MEMORY STATS."""

    use: MemoryUse
    peak: int
    #: The memory used to store TTLs.
    lifetimes: int
    resident: int
    #: The interpreter and the tables of an empty node, which `maxmemory` doesn't limit.
    startup: int
    #: The value of `used_memory`.
    used: int
    pages: PageUse

    @property
    def allocated(self) -> int:
        """All accounted memory, including the interpreter."""
        return self.startup + self.used

    @property
    def active(self) -> int:
        """`allocated`, plus the free chunks in the slab allocator's pages."""
        return self.allocated + self.pages.held - self.pages.live

    @property
    def kept(self) -> int:
        """`active`, plus the empty pages that haven't been returned to the OS yet."""
        return self.active + self.pages.spare

    @property
    def overhead(self) -> int:
        """Memory other than data: TTLs, buffers and compression dictionaries."""
        return self.used - self.use.data + self.lifetimes

    @property
    def dataset(self) -> int:
        """The memory of keys and values."""
        return max(0, self.used - self.overhead)

    @property
    def dataset_percentage(self) -> float:
        """The dataset as a percentage of the used memory."""
        return 100.0 * self.dataset / self.used if self.used else 0.0

    @property
    def peak_percentage(self) -> float:
        """The used memory as a percentage of its peak."""
        return 100.0 * self.used / self.peak if self.peak else 0.0

    @property
    def fragmentation_ratio(self) -> float:
        """The ratio of resident to allocated memory. A value close to 1 is healthy."""
        return self.resident / self.allocated if self.allocated else 0.0


def growth(larger: int, smaller: int) -> tuple[float, int]:
    """Return the ratio and the difference between two memory sizes."""
    return larger / smaller if smaller else 0.0, larger - smaller


def _growth_fields(name: str, larger: int, smaller: int) -> Sequence[Field]:
    ratio, difference = growth(larger, smaller)
    return [(f"{name}_ratio", f"{ratio:.2f}"), (f"{name}_bytes", difference)]


def memory_report(
    kernel: Kernel,
    clients: Clients,
    process: Process,
    persistence: Persistence,
    replication: Replication,
    traffic: Traffic,
) -> MemoryReport:
    """Measure the node's memory usage."""
    use = memory_use(kernel, clients, persistence, replication)
    used = use.total
    ttl_count = sum(database.lifetime_count for database in kernel.keyspace.existing())
    return MemoryReport(
        use=use,
        peak=traffic.note_memory(used),
        lifetimes=ttl_count * LIFETIME_BYTES,
        resident=process.resident_bytes(),
        startup=process.startup_bytes,
        used=used,
        pages=page_use(),
    )


def memory(
    kernel: Kernel,
    clients: Clients,
    process: Process,
    parts: Parts,
    scripts: Scripts,
    functions: Functions,
    persistence: Persistence,
    replication: Replication,
    traffic: Traffic,
    limit: MemoryLimit,
) -> Sequence[Field]:
    """Report memory usage by category. Unsupported features report 0."""
    report = memory_report(kernel, clients, process, persistence, replication, traffic)
    use = report.use
    config = kernel.config
    total = process.total_memory_bytes
    cluster = parts.maybe(Cluster)
    link_bytes = sum(cluster.buffered().values()) if cluster is not None else 0
    return [
        ("used_memory", report.used),
        ("used_memory_human", _human(report.used)),
        ("used_memory_rss", report.resident),
        ("used_memory_rss_human", _human(report.resident)),
        ("used_memory_peak", report.peak),
        ("used_memory_peak_human", _human(report.peak)),
        ("used_memory_peak_time", traffic.peak_memory_s),
        ("used_memory_peak_perc", f"{report.peak_percentage:.2f}%"),
        ("used_memory_overhead", report.overhead),
        ("used_memory_startup", 0),
        ("used_memory_dataset", report.dataset),
        ("used_memory_dataset_perc", f"{report.dataset_percentage:.2f}%"),
        ("allocator_allocated", report.allocated),
        ("allocator_active", report.active),
        ("allocator_resident", report.kept),
        ("allocator_muzzy", 0),
        ("total_system_memory", total),
        ("total_system_memory_human", _human(total)),
        *_script_fields(scripts, functions),
        ("maxmemory", config.maxmemory),
        ("maxmemory_human", _human(config.maxmemory)),
        ("maxmemory_policy", config.maxmemory_policy),
        ("maxmemory_auto", int(isinstance(config.maxmemory, AutoSize))),
        ("maxmemory_state", limit.state.value),
        *_growth_fields("allocator_frag", report.active, report.allocated),
        *_growth_fields("allocator_rss", report.kept, report.active),
        *_growth_fields("rss_overhead", report.resident, report.kept),
        *_growth_fields("mem_fragmentation", report.resident, report.allocated),
        ("mem_not_counted_for_evict", use.uncounted),
        ("mem_unaccounted", limit.unaccounted_bytes),
        ("mem_replication_backlog", use.backlog),
        ("mem_total_replication_buffers", use.backlog + use.replicas),
        ("mem_replica_full_sync_buffer", 0),
        ("mem_clients_slaves", use.replicas),
        ("mem_clients_normal", use.clients),
        ("mem_cluster_links", link_bytes),
        ("mem_aof_buffer", use.aof_buffer),
        ("mem_allocator", "pages" if IS_COMPILED else "python"),
        ("mem_overhead_db_hashtable_rehashing", 0),
        ("active_defrag_running", int(kernel.defrag.is_running)),
        ("lazyfree_pending_objects", kernel.garbage.pending),
        ("lazyfreed_objects", 0),
        *_compression_fields(kernel, use),
    ]


def _compression_fields(kernel: Kernel, use: MemoryUse) -> Sequence[Field]:
    dictionary_count, value_count, saved_bytes = kernel.compression.codec.usage()
    return [
        ("compression_enabled", int(kernel.config.value_compression)),
        ("compression_values", value_count),
        ("compression_saved_bytes", saved_bytes),
        ("compression_dictionaries", dictionary_count),
        ("mem_compression", use.dictionaries),
    ]


def _script_fields(scripts: Scripts, functions: Functions) -> Sequence[Field]:
    vm_total = scripts.lua_bytes + functions.lua_bytes
    kept = scripts.size_bytes + functions.size_bytes
    return [
        ("used_memory_lua", scripts.lua_bytes),
        ("used_memory_vm_eval", scripts.lua_bytes),
        ("used_memory_lua_human", _human(scripts.lua_bytes)),
        ("used_memory_scripts_eval", scripts.size_bytes),
        ("number_of_cached_scripts", len(scripts)),
        ("number_of_functions", len(functions)),
        ("number_of_libraries", len(functions.libraries)),
        ("used_memory_vm_functions", functions.lua_bytes),
        ("used_memory_vm_total", vm_total),
        ("used_memory_vm_total_human", _human(vm_total)),
        ("used_memory_functions", functions.size_bytes),
        ("used_memory_scripts", kept),
        ("used_memory_scripts_human", _human(kept)),
    ]


@lru_cache(maxsize=64)
def _human(size_bytes: int) -> str:
    return format_bytes_for_humans(size_bytes).decode()


def keyspace(kernel: Kernel) -> Sequence[Field]:
    """Report the number of keys in each non-empty database."""
    now_ms = kernel.clock.now_ms
    fields: list[Field] = []
    for database in kernel.keyspace.existing():
        keys = database.key_count()
        if keys or database.lifetime_count:
            text = (
                f"keys={keys},expires={database.lifetime_count},"
                f"avg_ttl={_mean_lifetime_ms(database, now_ms)},"
                f"subexpiry={count_volatile_hashes(database)}"
            )
            fields.append((f"db{database.index}", text))
    return fields


def keysizes(kernel: Kernel) -> Sequence[Field]:
    """Report histograms of key sizes by type. Large databases are sampled."""
    fields: list[Field] = []
    memory_rows = _MEMORY if kernel.config.key_memory_histograms else {}
    for database in kernel.keyspace.existing():
        counts = {row: Counter[int]() for row in (*_LENGTHS.values(), *memory_rows.values())}
        for key, value, _ in islice(database.items(), _SIZE_SAMPLES):
            kind = type_name(value)
            if kind not in _LENGTHS:
                continue  # An extension type.
            counts[_LENGTHS[kind]][len(value).bit_length()] += 1
            if kind in memory_rows:
                counts[memory_rows[kind]][database.memory_of(key, value).bit_length()] += 1
        scale = max(1.0, database.key_count() / _SIZE_SAMPLES)
        for row, by_bits in counts.items():
            if by_bits:
                text = ",".join(
                    f"{_size_class(bits)}={round(count * scale)}"
                    for bits, count in sorted(by_bits.items())
                )
                fields.append((f"db{database.index}_distrib_{row}", text))
    return fields


def _size_class(bits: int) -> str:
    """Format the smallest number with `bits` bits: 0, 1, 2, 4 ... 512, 1K, 2K ..."""
    if not bits:
        return "0"
    thousands, rest = divmod(bits - 1, 10)
    return f"{1 << rest}{' KMGTP'[thousands].strip()}"


def _mean_lifetime_ms(database: Database, now_ms: int) -> int:
    """Estimate the average TTL from a sample of keys."""
    if not database.lifetime_count:
        return 0
    ends = (end_ms for _, _, end_ms in islice(database.items(), _LIFETIME_SAMPLES))
    sample = [max(0, end_ms - now_ms) for end_ms in ends if end_ms is not None]
    return sum(sample) // len(sample) if sample else 0
