"""MEMORY: reports memory usage, as estimated by `node/values/memory.py`."""

from typing import Final

from ...slots.keyspec import one_key
from ..core import KEY_BYTES, LIFETIME_BYTES
from ..core.call.call import integer_in
from ..dispatch.clients import Clients
from ..dispatch.parts import Parts
from ..dispatch.registry import command, since
from ..dispatch.session import Session
from ..errors import SYNTAX
from ..observe.sections_data import MemoryReport, growth, memory_report
from ..resp.encoder import OK, integer
from ..scripting.functions import Functions
from ..scripting.scripts import Scripts
from ..values.memory import SAMPLES
from ..values.numbers import format_bytes_for_humans
from .arguments import options_from
from .containers import container

_SHARDS: Final = "nondeterministic_output request_policy:all_shards response_policy:special"
#: MEMORY DOCTOR doesn't analyze nodes that use less memory than this.
_LITTLE_BYTES: Final = 5 * 1024 * 1024
_HIGH_PEAK_RATIO: Final = 1.5
_HIGH_RESIDENT_RATIO: Final = 2.0
_BIG_CLIENT_BYTES: Final = 200 * 1024

container("MEMORY", "Returns information about memory usage.", "4.0.0", "4.0.0", group="server")


@command("MEMORY USAGE key [SAMPLES count]", "readonly", (one_key(2, "RO"),))
@since("4.0.0", "O(N) in the number of samples")
def usage(session: Session, args: list[bytes]) -> bytes:
    """Estimates the memory of a key and its value in bytes."""
    samples = SAMPLES
    for _, words in options_from(args, 3, SAMPLES=1):
        samples = integer_in(words[0])
        if samples < 0:
            raise SYNTAX
    db = session.db
    key = args[2]
    value = db.look(key)
    if value is None:
        return session.encoder.null
    return integer(db.memory_of(key, value, samples))


@command("MEMORY STATS")
@since("4.0.0", tips=_SHARDS)
def stats(
    session: Session, args: list[bytes], parts: Parts, scripts: Scripts, functions: Functions
) -> bytes:
    """Returns statistics on memory usage."""
    report = parts.call(memory_report)
    use = report.use
    databases = [
        (database, count)
        for database in session.kernel.keyspace.existing()
        if (count := database.key_count())
    ]
    keys = sum(count for _, count in databases)
    figures: dict[str, object] = {
        "peak.allocated": report.peak,
        "total.allocated": report.used,
        "startup.allocated": 0,
        "replication.backlog": use.backlog,
        "clients.slaves": use.replicas,
        "clients.normal": use.clients,
        "cluster.links": 0,
        "aof.buffer": use.aof_buffer,
        "lua.caches": scripts.size_bytes,
        "functions.caches": functions.size_bytes,
    }
    if use.dictionaries:
        figures["compression.dictionaries"] = use.dictionaries
    for database, count in databases:
        figures[f"db.{database.index}"] = {
            "overhead.hashtable.main": count * KEY_BYTES,
            "overhead.hashtable.expires": database.lifetime_count * LIFETIME_BYTES,
        }
    surplus = report.resident - report.allocated
    figures |= {
        "overhead.db.hashtable.lut": keys * KEY_BYTES,
        "overhead.db.hashtable.rehashing": 0,
        "overhead.total": report.overhead,
        "db.dict.rehashing.count": 0,
        "keys.count": keys,
        "keys.bytes-per-key": report.used // keys if keys else 0,
        "dataset.bytes": report.dataset,
        "dataset.percentage": report.dataset_percentage,
        "peak.percentage": report.peak_percentage,
        "allocator.allocated": report.allocated,
        "allocator.active": report.active,
        "allocator.resident": report.kept,
        "allocator.muzzy": 0,
        **_growth("allocator-fragmentation", report.active, report.allocated),
        **_growth("allocator-rss", report.kept, report.active),
        **_growth("rss-overhead", report.resident, report.kept),
        "fragmentation": report.fragmentation_ratio,
        "fragmentation.bytes": surplus,
    }
    return session.encoder.encode(figures)


def _growth(name: str, larger: int, smaller: int) -> dict[str, float]:
    return dict(zip((f"{name}.ratio", f"{name}.bytes"), growth(larger, smaller), strict=True))


@command("MEMORY DOCTOR")
@since("4.0.0", tips=_SHARDS)
def doctor(session: Session, args: list[bytes], parts: Parts, clients: Clients) -> bytes:
    """Reports problems with memory usage."""
    report = parts.call(memory_report)
    return session.encoder.verbatim(_diagnosis(report, len(clients.sessions)).encode())


def _diagnosis(report: MemoryReport, client_count: int) -> str:
    if report.used < _LITTLE_BYTES:
        return "This node has too little data for a meaningful memory analysis.\n"
    findings: list[str] = []
    if report.peak > report.used * _HIGH_PEAK_RATIO:
        findings.append(
            f"Peak: memory usage peaked at {_human(report.peak)} and is now "
            f"{_human(report.used)}. Unused memory is returned to the operating system within "
            "seconds, except for some memory used by extensions."
        )
    if report.resident > report.allocated * _HIGH_RESIDENT_RATIO:
        findings.append(
            f"Fragmentation: the process occupies {_human(report.resident)}, "
            f"{report.fragmentation_ratio:.1f} times what is in use. If this ratio grows while "
            "the data does not, restart the node."
        )
    if client_count and report.use.clients // client_count > _BIG_CLIENT_BYTES:
        findings.append(
            f"Clients: their buffers hold {_human(report.use.clients)}. A client is reading too "
            "slowly. Find it with CLIENT LIST (omem), and limit its buffer with "
            "client-output-buffer-limit."
        )
    if not findings:
        return "No memory problems were found.\n"
    return "The following problems were found:\n\n" + "".join(
        f" * {finding}\n\n" for finding in findings
    )


def _human(size_bytes: int) -> str:
    return format_bytes_for_humans(size_bytes).decode()


@command("MEMORY PURGE")
@since("4.0.0", tips="request_policy:all_shards response_policy:all_succeeded")
def purge(session: Session, args: list[bytes]) -> bytes:
    """Does nothing, because memory is returned to the operating system automatically."""
    return OK


@command("MEMORY MALLOC-STATS")
@since("4.0.0", tips=_SHARDS)
def allocator_statistics(session: Session, args: list[bytes], parts: Parts) -> bytes:
    """Returns the statistics of the allocator, if available."""
    report = parts.call(memory_report)
    pages = report.pages
    text = (
        f"Pages: {pages.held} bytes, with {pages.live} bytes of keys and collections\n"
        f"Pages that can be emptied: {pages.reclaimable + pages.marked} bytes\n"
        f"Empty pages: {pages.spare} bytes\n"
        "Everything else comes from the allocators of Python and the C library.\n"
        f"Accounted for: {report.used} bytes, resident: {report.resident} bytes\n"
    )
    return session.encoder.verbatim(text.encode())
