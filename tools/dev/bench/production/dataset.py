"""The keys of the load generator: strings and hashes of 1 KB on average.

Each value is derived from the number of its key and from a version, so any reply can be checked.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, closing
from functools import cache
from itertools import islice
from random import Random
from typing import Final

from clustrio.node.cluster_client.channel import Command
from clustrio.slots.hashing import key_slot
from clustrio.tools.common.wire import Argument, Reply
from clustrio.tools.local.node import Node, internals_of, myself_of

VALUE_BYTES: Final = 1024
#: One key in this many is a hash.
_HASH_INTERVAL: Final = 10
_FIELDS: Final = (b"profile", b"cart", b"orders", b"settings")
_BATCH_SIZE: Final = 3000


@cache
def compressible_text() -> bytes:
    """Return about 160 KB of JSON records."""
    rng = Random(0)
    row = b'{"order": %d, "status": "shipped", "currency": "EUR", "total": %d, "gift": false}, '
    return b"".join(row % (rng.randrange(10**5), rng.randrange(500)) for _ in range(2000))


def key_of(number: int) -> bytes:
    return b"key:%d" % number


def value_of(number: int, version: int) -> bytes:
    """Return a value. The sizes vary, because a single size would favor one of the allocators."""
    start = (number + version) * 7919 % 100_000
    size = VALUE_BYTES - 256 + number * 613 % 513
    return (b"%d %d " % (version, number) + compressible_text()[start : start + size])[:size]


def read_command(number: int) -> Command:
    key = key_of(number)
    return ("GET", key) if number % _HASH_INTERVAL else ("HMGET", key, *_FIELDS)


def write_command(number: int, version: int = 0) -> Command:
    key, value = key_of(number), value_of(number, version)
    if number % _HASH_INTERVAL:
        return ("SET", key, value)
    size = len(value) // len(_FIELDS) + 1
    args: list[Argument] = ["HSET", key]
    for index, field in enumerate(_FIELDS):
        args += (field, value[index * size : (index + 1) * size])
    return args


def version_in(number: int, reply: Reply) -> int | None:
    """Return the version that a read returned, or None if the value is missing or corrupt."""
    parts = reply if isinstance(reply, list) else [reply]
    value = b"".join([part for part in parts if isinstance(part, bytes)])
    version = value.partition(b" ")[0]
    return int(version) if version.isdigit() and value == value_of(number, int(version)) else None


def run_for_keys(
    primaries: Sequence[Node], numbers: Iterable[int], command: Callable[[int], Command]
) -> Iterator[tuple[int, Reply]]:
    """Run a command for each key of a stable cluster in pipelines, and yield the replies."""
    owners = {slot: node for node in primaries for slot in myself_of(node).slots}
    remaining = iter(numbers)
    with ExitStack() as stack:
        connections = {
            node: stack.enter_context(closing(internals_of(node).connect())) for node in primaries
        }
        while batch := list(islice(remaining, _BATCH_SIZE)):
            shares: dict[Node, list[int]] = {node: [] for node in primaries}
            for number in batch:
                shares[owners[key_slot(key_of(number))]].append(number)
            for node, share in shares.items():
                connections[node].send(*map(command, share))
            for node, share in shares.items():
                for number in share:
                    yield number, connections[node].read()


def fill(primaries: Sequence[Node], numbers: Iterable[int]) -> None:
    """Write version 0 of these keys."""
    for _ in run_for_keys(primaries, numbers, write_command):
        pass
