"""Anything that a node can hold, it can also load within the same memory limit.

The cases are generated from the declared types, so a new type fails until it has a recipe. By
default the values are small, to keep the tests cheap. For a thorough run, use for example
`--load-megabytes 75 -s`, which also prints the measurements.
"""

import json
import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from itertools import count, islice
from pathlib import Path
from random import Random
from typing import Final

import hiredis
import pytest
import redis
from attrs import frozen

from clustrio.node.commands import load_families
from clustrio.node.core import IS_COMPILED
from clustrio.node.data.module_types import Value
from clustrio.node.data.value_types import _VALUE_TYPES
from clustrio.node.extensions.declaring import _MODULE_BY_TYPE
from clustrio.node.formats.rdb.lengths import encode_length, encode_string

from ..support.platforms import IS_LINUX
from ..support.servers import ServerProcess, start_clustrio
from ..support.waiting import GENEROUS_TIMEOUT_S, wait_for

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not IS_LINUX, reason="reads /proc"),
    pytest.mark.skipif(not IS_COMPILED, reason="the pure-Python core only estimates its memory"),
]

_MB: Final = 1 << 20
#: The documented allowance. Loading uses about half of it, which leaves a wide margin.
_SLACK_BYTES: Final = 16 * _MB
_RANDOM_BYTES: Final = Random(1).randbytes(_MB)

Request = tuple[str | bytes | int | float, ...]
#: Yields the requests that make the key `k` about as large as the given number of bytes.
Fill = Callable[[int], Iterator[Request]]


@frozen
class Recipe:
    """How to build a large value, and the documented limits on loading it."""

    fill: Fill
    #: Peak memory as a multiple of the data: from a snapshot, and from an AOF without a preamble.
    snapshot_factor: float = 1.15
    commands_factor: float = 1.15
    #: Types that are slow to fill use this fraction of the size.
    size_fraction: float = 1


def _random_slice(number: int, size: int) -> bytes:
    start = number * 7919 % (_MB - size)
    return _RANDOM_BYTES[start : start + size]


def _fill_with_elements(
    size_bytes: int, request: Callable[[int], Request], element: Callable[[int], Request]
) -> Fill:
    """Return a recipe that adds elements of about `size_bytes`, 50 in each request."""

    def fill(total_bytes: int) -> Iterator[Request]:
        numbers = iter(range(total_bytes // size_bytes + 1))
        while batch := [*islice(numbers, 50)]:
            yield (*request(len(batch)), *(arg for each in batch for arg in element(each)))

    return fill


def _fill_string(size: int) -> Iterator[Request]:
    # A third of the string can be compressed.
    for number in range(size // 3000 + 1):
        yield "APPEND", "k", _random_slice(number, 2000) + bytes(1000)


def _fill_stream(size: int) -> Iterator[Request]:
    yield "XGROUP", "CREATE", "k", "group", 0, "MKSTREAM"
    for number in range(size // 1060 + 1):
        yield "XADD", "k", "*", "field", _random_slice(number, 1000)
    yield "EVAL", "redis.call('XREADGROUP', 'GROUP', 'group', 'me', 'STREAMS', 'k', '>')", 0


def _fill_vector_set(size: int) -> Iterator[Request]:
    dimensions = min(size // 4, 4096)
    # With these bytes, every float is finite.
    vector = bytes(each % 64 + 1 for each in _RANDOM_BYTES[: 4 * dimensions])
    for number in range(size // len(vector)):
        yield "VADD", "k", "FP32", vector, number, "NOQUANT"


def _fill_json(size: int) -> Iterator[Request]:
    yield "JSON.SET", "k", "$", json.dumps([{"a": []}] * (size // 9))


def _fill_tdigest(size: int) -> Iterator[Request]:
    yield "TDIGEST.CREATE", "k", "COMPRESSION", size // 96 + 1
    yield from _fill_with_elements(96, lambda _: ("TDIGEST.ADD", "k"), lambda n: (n,))(size)


def _fill_time_series(size: int) -> Iterator[Request]:
    yield "TS.CREATE", "k"
    yield from _fill_with_elements(16, lambda _: ("TS.MADD",), lambda n: ("k", n, n))(size)


def _hash_field_and_value(number: int) -> Request:
    return number, _random_slice(number, 2000)


def _single_command_recipe(fill: Fill, share: float = 1) -> Recipe:
    """Return the recipe for a type that an AOF without a preamble stores as a single command."""
    return Recipe(fill, commands_factor=2.15, size_fraction=share)


def _preallocated_recipe(request: Callable[[int], Request]) -> Recipe:
    return _single_command_recipe(lambda size: iter([request(size)]))


#: By the name of the type, optionally followed by a slash and the name of a variant.
_RECIPES: Final = {
    "string": _single_command_recipe(_fill_string),
    "list": Recipe(
        _fill_with_elements(500, lambda _: ("RPUSH", "k"), lambda n: (_random_slice(n, 500),))
    ),
    "set": Recipe(
        _fill_with_elements(500, lambda _: ("SADD", "k"), lambda n: (_random_slice(n, 500),))
    ),
    "zset": Recipe(
        _fill_with_elements(500, lambda _: ("ZADD", "k"), lambda n: (n, _random_slice(n, 500)))
    ),
    "hash": Recipe(_fill_with_elements(2000, lambda _: ("HSET", "k"), _hash_field_and_value)),
    "hash/ttl": Recipe(
        _fill_with_elements(
            2000, lambda n: ("HSETEX", "k", "EX", 9999, "FIELDS", n), _hash_field_and_value
        )
    ),
    "stream": _single_command_recipe(_fill_stream),
    "red-array": _single_command_recipe(
        _fill_with_elements(1000, lambda _: ("ARMSET", "k"), lambda n: (n, _random_slice(n, 940)))
    ),
    "MBbloom--": _preallocated_recipe(lambda size: ("BF.RESERVE", "k", 0.01, size * 7 // 10)),
    "MBbloomCF": _preallocated_recipe(lambda size: ("CF.RESERVE", "k", 1 << size.bit_length() - 1)),
    "CMSk-TYPE": _preallocated_recipe(lambda size: ("CMS.INITBYDIM", "k", size // 20, 5)),
    "TopK-TYPE": _preallocated_recipe(lambda size: ("TOPK.RESERVE", "k", 10, size // 40, 5, 0.9)),
    "vectorset": _single_command_recipe(_fill_vector_set),
    "TSDB-TYPE": _single_command_recipe(_fill_time_series, share=1 / 16),
    "TDIS-TYPE": _single_command_recipe(_fill_tdigest, share=1 / 16),
    # A document is parsed to validate it, and tiny objects are the worst case.
    "ReJSON-RL": Recipe(_fill_json, snapshot_factor=50, commands_factor=50, size_fraction=1 / 32),
}


def _declared_types() -> list[str]:
    load_families()
    native = {
        kind.type_name.decode() for cls, kind in _VALUE_TYPES.items() if not issubclass(cls, Value)
    }
    return sorted({*native, *_MODULE_BY_TYPE, *_RECIPES})


@pytest.fixture
def size_bytes(request: pytest.FixtureRequest) -> int:
    megabytes: int = request.config.option.load_megabytes
    return megabytes * _MB


def _status_bytes(server: ServerProcess, field: str) -> int:
    status = Path(f"/proc/{server.pid}/status").read_text()
    return int(status.partition(f"{field}:")[2].split()[0]) * 1024


def _client(server: ServerProcess) -> redis.Redis:
    client = redis.Redis("127.0.0.1", server.port, socket_timeout=GENEROUS_TIMEOUT_S)
    client.response_callbacks.pop("DEBUG", None)
    return client


def _send_pipelined(client: redis.Redis, requests: Iterator[Request]) -> None:
    while batch := [*islice(requests, 100)]:
        with client.pipeline(transaction=False) as pipeline:
            for request in batch:
                pipeline.execute_command(*request)  # type: ignore[no-untyped-call]
            pipeline.execute()


def _debug_digest(server: ServerProcess) -> object:
    with _client(server) as client:
        return client.execute_command("DEBUG", "DIGEST")


def _save_rdb_and_aof(client: redis.Redis) -> None:
    """Write a snapshot and an AOF, and wait for both."""
    client.save()
    client.config_set("appendonly", "yes")

    def is_written() -> bool:
        info = client.info("persistence")
        return not (info["aof_rewrite_in_progress"] or info["aof_rewrite_scheduled"])

    wait_for(is_written)
    assert client.info("persistence")["aof_last_bgrewrite_status"] == "ok"
    client.config_set("appendonly", "no")


def _load_methods(
    primary: ServerProcess, client: redis.Redis
) -> Iterator[tuple[str, tuple[str, ...]]]:
    """Yield each way to load the data of the primary, and the arguments of a server that does."""
    files = ("--dir", str(primary.directory))
    _save_rdb_and_aof(client)
    yield "RDB", files
    yield "AOF", (*files, "--appendonly", "yes")
    client.config_set("aof-use-rdb-preamble", "no")
    _save_rdb_and_aof(client)
    yield "commands", (*files, "--appendonly", "yes")
    yield "a full sync", ("--replicaof", "127.0.0.1", str(primary.port))


def _check_loading(recipe: Recipe, size_bytes: int, requests: Iterator[Request]) -> None:
    with ExitStack() as stack:
        primary = stack.enter_context(start_clustrio("--repl-diskless-sync-delay", "0"))
        client = stack.enter_context(_client(primary))
        # The code of the type is part of an empty server.
        _send_pipelined(client, recipe.fill(1000))
        client.flushall()
        empty_bytes = primary.rss_bytes()
        unused_bytes = client.info("memory")["used_memory"]
        _send_pipelined(client, requests)
        used_bytes = client.info("memory")["used_memory"]
        held_bytes = used_bytes - unused_bytes
        limit = str(max(used_bytes, size_bytes))
        digest = _debug_digest(primary)
        for load_method, more in _load_methods(primary, client):
            with start_clustrio("--maxmemory", limit, *more) as server, _client(server) as other:
                wait_for(lambda: other.info("replication").get("master_link_status", "up") == "up")
                peak_bytes = _status_bytes(server, "VmHWM") - empty_bytes
                print(f"{load_method}: {peak_bytes / _MB:.1f} MB for {held_bytes / _MB:.1f} MB")
                factor = (
                    recipe.commands_factor if load_method == "commands" else recipe.snapshot_factor
                )
                assert peak_bytes <= factor * held_bytes + _SLACK_BYTES, load_method
                assert _debug_digest(server) == digest, load_method


@pytest.mark.ci_cases("hash", "stream", "string")
@pytest.mark.parametrize("name", _declared_types())
def test_one_large_key_loads_within_memory_limit(name: str, size_bytes: int) -> None:
    assert name in _RECIPES, f"add a recipe for the type {name}"
    recipe = _RECIPES[name]
    _check_loading(recipe, size_bytes, recipe.fill(int(size_bytes * recipe.size_fraction)))


def test_many_small_keys_load_within_memory_limit(size_bytes: int) -> None:
    def requests() -> Iterator[Request]:
        numbers = count()
        for recipe in _RECIPES.values():
            yield from recipe.fill(2000)
            for number in islice(numbers, size_bytes // len(_RECIPES) // 4000):
                yield "COPY", "k", number
            yield "DEL", "k"

    # Measure the empty server with NumPy imported, which vector sets need.
    _check_loading(Recipe(_fill_vector_set), size_bytes, requests())


def _accept_replica(listener: socket.socket) -> socket.socket:
    """Return the first connection that requests a sync. A replica that backs off only pings."""
    while True:
        link = listener.accept()[0]
        if _answer_until_psync(link):
            return link
        link.close()


def _answer_until_psync(link: socket.socket) -> bool:
    """Answer the handshake up to PSYNC. Return False if the replica disconnects first."""
    link.settimeout(GENEROUS_TIMEOUT_S)
    reader = hiredis.Reader()
    while True:
        while not (request := reader.gets()):
            try:
                data = link.recv(4096)
            except ConnectionResetError:
                return False
            if not data:
                return False
            reader.feed(data)
        if request[0] == b"PSYNC":
            return True
        link.sendall(b"+PONG\r\n" if request[0] == b"PING" else b"+OK\r\n")


@pytest.mark.ci_cases("disconnect-one key", "corruption-many keys")
@pytest.mark.parametrize("shape", ["one key", "many keys"])
@pytest.mark.parametrize("fault", ["disconnect", "corruption"])
def test_failed_full_syncs_do_not_leak_memory(shape: str, fault: str, size_bytes: int) -> None:
    fields = size_bytes // 2000
    value = encode_string(_random_slice(0, 2000), False)
    pairs = [encode_string(b"%d" % n, False) + value for n in range(fields)]
    if shape == "one key":
        items = [b"\x04\x01k", encode_length(fields), *pairs]
    else:
        items = [b"\x00" + pair for pair in pairs]
    snapshot = b"".join([b"REDIS0010", *items, b"\xff", bytes(8)])
    head = b"+FULLRESYNC %b 0\r\n$%d\r\n" % (b"e" * 40, len(snapshot))
    # 0xfe doesn't start any string.
    broken = b"".join([head, b"REDIS0010", *items[:-1], b"\x00\xfe" * (fault == "corruption")])
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        start_clustrio("--repl-diskless-load", "swapdb") as server,
        _client(server) as client,
    ):
        listener.settimeout(GENEROUS_TIMEOUT_S)
        empty_bytes = server.rss_bytes()
        client.replicaof(*listener.getsockname())
        for attempt in (broken, broken, head + snapshot):
            with _accept_replica(listener) as link:
                wait_for(lambda: not client.info("memory")["lazyfree_pending_objects"])
                link.sendall(attempt)
                if attempt is broken:
                    link.shutdown(socket.SHUT_WR)
                    # Closing with unread input would reset the link, and discard what was sent.
                    with suppress(ConnectionResetError):
                        while link.recv(4096):
                            pass
                else:
                    wait_for(lambda: client.info("replication")["master_link_status"] == "up")
        assert (client.hlen("k") if shape == "one key" else client.dbsize()) == fields
        assert _status_bytes(server, "VmHWM") - empty_bytes <= 1.15 * size_bytes + _SLACK_BYTES
