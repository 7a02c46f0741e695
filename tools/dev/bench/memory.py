"""Memory per key, and per element of many small collections and one large one of each type.

Each figure is the growth of a fresh process, including the share of the keys. There are enough
small collections to make the buffers that a server keeps ready irrelevant.
"""

from collections.abc import Iterator, Sequence
from functools import partial
from typing import Final

from attrs import evolve, frozen

from clustrio.tools.common.wire import encode
from clustrio.tools.dev.server_process import ServerProcess, StartError

from .charts import ChartSection
from .comparison import chart_bar, comparison_rows
from .measure import QUICK_SCALE, BenchmarkStats, sample_alternately
from .results import Sample, SectionResults
from .section import Case, Setup, Table
from .workloads import VALUE_BYTES

_METRIC: Final = "bytes_per_element"
#: The size of a batch, which is small enough for its buffers not to matter.
_BATCH_BYTES: Final = 16_384
#: The number of elements per command.
_ELEMENTS_PER_COMMAND: Final = 100


@frozen
class _CollectionKind:
    """The commands that fill a type of collection; `{}` stands for the number of an element."""

    name: str
    command: str
    element_args: tuple[str, ...]
    #: Each XADD adds one element.
    elements_per_command: int = _ELEMENTS_PER_COMMAND


@frozen
class _Dataset:
    """A number of keys of one type, and the number of elements in each."""

    name: str
    kind: _CollectionKind
    key_count: int
    elements_per_key: int


_STRING_KIND: Final = _CollectionKind("String", "SET", (f"{{:0{VALUE_BYTES}}}",), 1)
_COLLECTION_KINDS: Final = (
    _CollectionKind("List", "RPUSH", ("element:{:08}",)),
    _CollectionKind("Hash", "HSET", ("element:{:08}", "value:{:010}")),
    _CollectionKind("Set", "SADD", ("element:{:08}",)),
    _CollectionKind("Set of integers", "SADD", ("{}",)),
    _CollectionKind("Sorted set", "ZADD", ("{}", "element:{:08}")),
    _CollectionKind("Stream", "XADD", ("*", "field", "value:{:010}"), elements_per_command=1),
)
_DATASETS: Final = (
    _Dataset(f"String of {VALUE_BYTES} bytes", _STRING_KIND, 1_000_000, 1),
    *(
        _Dataset(f"{kind.name}, {size:,} elements", kind, key_count, size)
        for kind in _COLLECTION_KINDS
        for key_count, size in ((100_000, 5), (100_000, 10), (1, 300_000))
    ),
)


def _batches(dataset: _Dataset) -> Iterator[list[bytes]]:
    """Yield the commands in batches."""
    batch: list[bytes] = []
    size = 0
    for request in _requests(dataset):
        batch.append(request)
        size += len(request)
        if size >= _BATCH_BYTES:
            yield batch
            batch = []
            size = 0
    if batch:
        yield batch


def _requests(dataset: _Dataset) -> Iterator[bytes]:
    kind = dataset.kind
    number = 0
    for collection in range(dataset.key_count):
        left = dataset.elements_per_key
        while left:
            count = min(left, kind.elements_per_command)
            left -= count
            args = [kind.command, f"key:{collection:012}"]
            for _ in range(count):
                args += [arg.format(number) for arg in kind.element_args]
                number += 1
            yield encode(args)


def _measure_growth(
    dataset: _Dataset, batches: Sequence[list[bytes]], command: Sequence[str]
) -> BenchmarkStats:
    """Fill a new server and return the growth of its memory."""
    kind = dataset.kind
    with ServerProcess(command) as server, server.connect(timeout_s=60.0) as connection:
        before_bytes = server.rss_bytes()
        #: These return a string, the others return a number.
        reply_prefix = {"SET": b"+", "XADD": b"$"}.get(kind.command, b":")
        for batch in batches:
            connection.sendall(b"".join(batch))
            missing = len(batch)
            while missing > 0:
                replies = connection.recv(65536)
                if not replies or b"-ERR" in replies:
                    raise StartError(f"{server.name} refused {kind.command}: {replies[:200]!r}")
                missing -= replies.count(reply_prefix)
        grown_bytes = server.rss_bytes() - before_bytes
    return {_METRIC: grown_bytes / (dataset.key_count * dataset.elements_per_key)}


def _sample_dataset(dataset: _Dataset, setup: Setup) -> list[Sample]:
    if setup.is_quick and dataset.key_count > 1:
        dataset = evolve(dataset, key_count=int(dataset.key_count * QUICK_SCALE))
    measure = partial(_measure_growth, dataset, list(_batches(dataset)))
    # The README shows the figure for strings, and promises a median of three runs.
    is_in_readme = dataset.kind is _STRING_KIND and not setup.is_quick
    return sample_alternately(setup.servers, measure, rounds=3 if is_in_readme else 1)


def memory_cases(setup: Setup) -> Iterator[Case]:
    """Yield a case for each data set."""
    for dataset in _DATASETS:
        yield Case(f"memory: {dataset.name}", partial(_sample_dataset, dataset, setup))


def memory_table(results: SectionResults) -> Table:
    """Compare the servers on all data sets."""
    cases = {each.name: f"memory: {each.name}" for each in _DATASETS}
    return Table("memory", comparison_rows(results, "Bytes per element", cases, _METRIC))


def memory_chart_section(results: SectionResults) -> ChartSection:
    """Return the memory bars of the chart on the documentation's home page."""
    names = {"a 64-byte string": _DATASETS[0].name, "a field of a hash": "Hash, 300,000 elements"}
    bars = [chart_bar(results, label, f"memory: {name}", _METRIC) for label, name in names.items()]
    return "Memory", "bytes", bars
