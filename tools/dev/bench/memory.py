"""Memory per key, and per element of many small collections and one large one of each type.

Each figure is the growth of a fresh process, including the share of the keys. There are enough
small collections to make the buffers that a server keeps ready irrelevant.
"""

import re
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Final

from attrs import frozen

from ...common.wire import encode
from ...local.server_process import ServerProcess, StartError
from .measure import BenchmarkStats, measure_alternately
from .report import Comparison, compare_with_best_baseline
from .workloads import MEMORY_GOAL, VALUE_BYTES, Goal

BYTES_PER_ELEMENT_GOAL: Final = Goal("bytes_per_element", 1.1)
#: The size of a batch, which is small enough for its buffers not to matter.
_BATCH_BYTES: Final = 16_384
#: The number of elements per command.
_ELEMENTS_PER_COMMAND: Final = 100


@frozen
class CollectionKind:
    """The commands that fill a type of collection; `{}` stands for the number of an element."""

    name: str
    command: str
    element_args: tuple[str, ...]
    #: Each XADD adds one element.
    elements_per_command: int = _ELEMENTS_PER_COMMAND


@frozen
class DatasetSize:
    """The number of collections, and of elements in each."""

    name: str
    collection_count: int
    elements_per_collection: int


_STRING_KIND: Final = CollectionKind(
    "string", "SET", (f"{{:0{VALUE_BYTES}}}",), elements_per_command=1
)
COLLECTION_KINDS: Final = (
    CollectionKind("list", "RPUSH", ("element:{:08}",)),
    CollectionKind("hash", "HSET", ("element:{:08}", "value:{:010}")),
    CollectionKind("set", "SADD", ("element:{:08}",)),
    CollectionKind("set of integers", "SADD", ("{}",)),
    CollectionKind("zset", "ZADD", ("{}", "element:{:08}")),
    CollectionKind("stream", "XADD", ("*", "field", "value:{:010}"), elements_per_command=1),
)
DATASET_SIZES: Final = (
    DatasetSize("5", 100_000, 5),
    DatasetSize("10", 100_000, 10),
    DatasetSize("300000", 1, 300_000),
)
_QUICK_DATASET_SIZES: Final = (DatasetSize("8", 30_000, 8), DatasetSize("100000", 1, 100_000))


def _batches(kind: CollectionKind, dataset_size: DatasetSize) -> Iterator[list[bytes]]:
    """Yield the commands in batches."""
    batch: list[bytes] = []
    size = 0
    for request in _requests(kind, dataset_size):
        batch.append(request)
        size += len(request)
        if size >= _BATCH_BYTES:
            yield batch
            batch, size = [], 0
    if batch:
        yield batch


def _requests(kind: CollectionKind, dataset_size: DatasetSize) -> Iterator[bytes]:
    number = 0
    for collection in range(dataset_size.collection_count):
        left = dataset_size.elements_per_collection
        while left:
            count = min(left, kind.elements_per_command)
            left -= count
            args = [kind.command, f"key:{collection:012}"]
            for _ in range(count):
                args += [arg.format(number) for arg in kind.element_args]
                number += 1
            yield encode(args)


def measure_memory_per_element(
    command: Sequence[str], kind: CollectionKind, dataset_size: DatasetSize
) -> BenchmarkStats:
    """Fill a new server and return the growth of its memory."""
    with ServerProcess(command) as server, server.connect(timeout_s=60.0) as connection:
        before_bytes = server.rss_bytes()
        #: These return a string, the others return a number.
        reply_prefix = {"SET": b"+", "XADD": b"$"}.get(kind.command, b":")
        for batch in _batches(kind, dataset_size):
            connection.sendall(b"".join(batch))
            missing = len(batch)
            while missing > 0:
                replies = connection.recv(65536)
                if not replies or b"-ERR" in replies:
                    raise StartError(f"{server.name} refused {kind.command}: {replies[:200]!r}")
                missing -= replies.count(reply_prefix)
        grown_bytes = server.rss_bytes() - before_bytes
        return {
            "bytes_per_element": grown_bytes
            / (dataset_size.collection_count * dataset_size.elements_per_collection)
        }


def compare_memory_per_key(commands: Sequence[Sequence[str]], count: int) -> Comparison:
    """Measure keys of 16 bytes with values of 64 bytes in all servers."""
    dataset_size = DatasetSize("1", count, 1)
    stats = [measure_memory_per_element(each, _STRING_KIND, dataset_size) for each in commands]
    sizes = [{MEMORY_GOAL.metric: each["bytes_per_element"]} for each in stats]
    return compare_with_best_baseline("memory", (MEMORY_GOAL,), sizes)


def compare_memory_per_element(
    commands: Sequence[Sequence[str]], only: str, *, is_quick: bool
) -> Iterator[Comparison]:
    """Measure all collections of matching shapes in all servers."""
    for kind in COLLECTION_KINDS:
        for dataset_size in _QUICK_DATASET_SIZES if is_quick else DATASET_SIZES:
            name = f"memory: {kind.name} of {dataset_size.name}"
            if re.search(only, name, re.I):
                runs = [
                    partial(measure_memory_per_element, each, kind, dataset_size)
                    for each in commands
                ]
                yield compare_with_best_baseline(
                    name, (BYTES_PER_ELEMENT_GOAL,), measure_alternately(runs, rounds=1)
                )
