"""With `value-compression yes`, a node can load what it holds within the same memory limit.

The data is so much larger than the limit that a node that loads it raw exceeds the allowance.
"""

import json
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from itertools import islice
from pathlib import Path
from random import Random
from typing import Any, Final

import pytest

from clustrio.node.core import IS_COMPILED
from clustrio.slots.hashing import key_slot

from ..support.platforms import IS_LINUX
from ..support.servers import ServerProcess, client_of, start_clustrio, start_redis
from ..support.waiting import wait_for

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not IS_LINUX, reason="reads /proc"),
    pytest.mark.skipif(not IS_COMPILED, reason="the pure-Python core only estimates its memory"),
]

_MB: Final = 1 << 20
_LIMIT_BYTES: Final = 16 * _MB
#: The documented allowance, and a margin: at this size, training and the digest use most of it.
_ALLOWED_BYTES: Final = 1.15 * _LIMIT_BYTES + 16 * _MB + 6 * _MB
_KEY_COUNT: Final = 12_000
_COMPRESSION_OPTIONS: Final = ("--maxmemory", str(_LIMIT_BYTES), "--value-compression", "yes")
_NO_SYNC_DELAY_OPTIONS: Final = ("--repl-diskless-sync-delay", "0")
_CLUSTER_OPTIONS: Final = ("--cluster-enabled", "yes", "--cluster-databases", "2")

Request = tuple[str | int, ...]


def _write_requests() -> Iterator[Request]:
    """Yield the writes for one slot. Only a dictionary that has seen a database can shrink it."""
    rng = Random(1)
    for database in range(2):
        yield "SELECT", database
        phrases = [rng.randbytes(250).hex() for _ in range(16)]
        for number in range(_KEY_COUNT // 2):
            key = f"{{tag}}{number}"
            parts = rng.sample(phrases, 8)
            if number % 8 == 0:
                yield "JSON.SET", key, "$", json.dumps(parts)
            elif number % 8 == 1:
                yield "HSET", key, *(arg for n in range(8) for arg in (n, parts[n][:60]))
            else:
                yield "SET", key, "".join(parts)


def _send_pipelined(server: ServerProcess, requests: Iterator[Request]) -> None:
    with client_of(server) as client:
        while batch := [*islice(requests, 100)]:
            for request in batch:
                client.send(*request)
            for _ in batch:
                assert (reply := client.read()).type_byte != b"-", reply


def _call(server: ServerProcess, *args: str | int | bytes) -> Any:
    with client_of(server) as client:
        reply = client.call(*args)
    assert reply.type_byte != b"-", reply
    return reply.value


def _info(server: ServerProcess) -> dict[str, str]:
    lines = _call(server, "INFO").decode().splitlines()
    return dict(line.split(":", 1) for line in lines if ":" in line)


def _wait_for_sync(primary: ServerProcess, replica: ServerProcess) -> None:
    wait_for(lambda: _info(replica)["master_link_status"] == "up")
    offset = int(_info(primary)["master_repl_offset"])
    wait_for(lambda: int(_info(replica)["slave_repl_offset"]) >= offset)


def _rewrite_aof(server: ServerProcess) -> None:
    _call(server, "CONFIG", "SET", "appendonly", "yes")
    fields = ("aof_rewrite_in_progress", "aof_rewrite_scheduled")
    wait_for(lambda: {*map(_info(server).get, fields)} == {"0"})
    _call(server, "CONFIG", "SET", "appendonly", "no")


class ReferenceNode:
    """A node filled with data, against which other nodes that load the data are checked."""

    def __init__(self, server: ServerProcess) -> None:
        self.server = server
        _call(server, "JSON.SET", "k", "$", "1")
        _call(server, "DEL", "k")
        self._empty_bytes = server.rss_bytes()
        _send_pipelined(server, _write_requests())
        self.digest = _call(server, "DEBUG", "DIGEST")

    def check(self, copy: ServerProcess) -> None:
        status = Path(f"/proc/{copy.pid}/status").read_text()
        peak_bytes = int(status.partition("VmHWM:")[2].split()[0]) * 1024 - self._empty_bytes
        print(f"{peak_bytes / _MB:.1f} MB for {_info(copy)['used_memory_human']}")
        assert peak_bytes <= _ALLOWED_BYTES
        assert _call(copy, "DEBUG", "DIGEST") == self.digest
        assert _info(copy)["evicted_keys"] == "0"


@pytest.fixture(scope="module")
def original() -> Iterator[ReferenceNode]:
    with start_clustrio(*_COMPRESSION_OPTIONS, *_NO_SYNC_DELAY_OPTIONS) as server:
        yield ReferenceNode(server)


@pytest.mark.ci_cases("AOF")
@pytest.mark.parametrize("way", ["RDB", "AOF", "commands"])
def test_restart_with_compression_loads_all_keys_within_memory_limit(
    original: ReferenceNode, way: str
) -> None:
    server = original.server
    if way == "RDB":
        _call(server, "SAVE")
    else:
        _call(server, "CONFIG", "SET", "aof-use-rdb-preamble", "yes" if way == "AOF" else "no")
        _rewrite_aof(server)
    files = ("--dir", str(server.directory), "--appendonly", "no" if way == "RDB" else "yes")
    with start_clustrio(*_COMPRESSION_OPTIONS, "--maxmemory-policy", "allkeys-lru", *files) as copy:
        wait_for(lambda: _info(copy)["loading"] == "0")
        original.check(copy)
    original.check(server)


def test_debug_reload_trains_compression_dictionary_without_event_loop(
    original: ReferenceNode,
) -> None:
    _call(original.server, "SAVE")
    with start_clustrio(*_COMPRESSION_OPTIONS) as copy:
        shutil.copy(original.server.directory / "dump.rdb", copy.directory)
        _call(copy, "DEBUG", "RELOAD", "NOSAVE")
        original.check(copy)


@pytest.mark.ci_cases("swapdb")
@pytest.mark.parametrize("way", ["disabled", "on-empty-db", "swapdb"])
def test_replica_compresses_values_during_full_sync(original: ReferenceNode, way: str) -> None:
    with start_clustrio(*_COMPRESSION_OPTIONS, "--repl-diskless-load", way) as copy:
        _call(copy, "REPLICAOF", "127.0.0.1", original.server.port)
        _wait_for_sync(original.server, copy)
        original.check(copy)


@pytest.mark.nightly
def test_compressing_replica_stays_within_memory_limit_during_fast_catch_up(
    original: ReferenceNode,
) -> None:
    with (
        start_clustrio(*_NO_SYNC_DELAY_OPTIONS, "--repl-backlog-size", "100mb") as primary,
        start_clustrio(
            *_COMPRESSION_OPTIONS, "--replicaof", "127.0.0.1", str(primary.port)
        ) as copy,
    ):
        _wait_for_sync(primary, copy)
        # The replica misses the writes, and then receives them as fast as it can read.
        _call(primary, "ACL", "SETUSER", "default", "-psync")
        _call(primary, "CLIENT", "KILL", "TYPE", "replica")
        _send_pipelined(primary, _write_requests())
        _call(primary, "ACL", "SETUSER", "default", "+psync")
        _wait_for_sync(primary, copy)
        original.check(copy)
        assert (_info(primary)["sync_full"], _info(primary)["sync_partial_ok"]) == ("1", "1")


@pytest.mark.redis_server
def test_redis_can_replicate_and_read_snapshot_of_compressing_node() -> None:
    with (
        start_clustrio(*_COMPRESSION_OPTIONS, *_NO_SYNC_DELAY_OPTIONS) as primary,
        start_redis() as replica,
    ):
        _send_pipelined(
            primary, (each for each in islice(_write_requests(), 4000) if each[0] != "JSON.SET")
        )
        wait_for(lambda: int(_info(primary)["compression_values"]) > 1000)
        _call(replica, "REPLICAOF", "127.0.0.1", primary.port)
        _wait_for_sync(primary, replica)
        assert _call(replica, "DEBUG", "DIGEST") == _call(primary, "DEBUG", "DIGEST")
        _call(primary, "SAVE")
        command = ["redis-check-rdb", str(primary.directory / "dump.rdb")]
        subprocess.run(command, check=True, capture_output=True)


def _migrate_slot(source: ServerProcess, target: ServerProcess) -> dict[bytes, Any]:
    """Try to move the slot of the keys, and return the result of the job."""
    target_id = _call(target, "CLUSTER", "MYID")
    slot = key_slot(b"tag")
    _call(source, "CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", slot, slot, "NODE", target_id)

    def job() -> dict[bytes, Any]:
        fields = _call(source, "CLUSTER", "GETSLOTMIGRATIONS")[0].value
        return {
            name.value: each.value for name, each in zip(fields[::2], fields[1::2], strict=True)
        }

    wait_for(lambda: job()[b"state"] in (b"success", b"failed"))
    return job()


def test_oversized_slot_migrates_only_if_target_enables_compression() -> None:
    with ExitStack() as stack:
        source, target = (
            stack.enter_context(start_clustrio(*_COMPRESSION_OPTIONS, *_CLUSTER_OPTIONS))
            for _ in range(2)
        )
        _call(source, "CLUSTER", "ADDSLOTSRANGE", 0, 16_383)
        bus_port = _call(target, "CLUSTER", "NODES").split()[1].split(b"@")[1].split(b",")[0]
        _call(source, "CLUSTER", "MEET", "127.0.0.1", target.port, bus_port)
        for node in (source, target):
            wait_for(lambda: b"cluster_state:ok" in _call(node, "CLUSTER", "INFO"))  # noqa: B023
        wait_for(lambda: _call(target, "CLUSTER", "MYID") in _call(source, "CLUSTER", "NODES"))
        original = ReferenceNode(source)
        _call(target, "CONFIG", "SET", "value-compression", "no")
        assert b"OOM" in _migrate_slot(source, target)[b"message"]
        original.check(source)
        wait_for(lambda: int(_info(target)["used_memory_dataset"]) < _MB)
        _call(target, "CONFIG", "SET", "value-compression", "yes")
        assert _migrate_slot(source, target)[b"state"] == b"success"
        original.check(target)


def test_migrate_target_compresses_received_keys(original: ReferenceNode) -> None:
    keys = [f"{{tag}}{number}" for number in range(_KEY_COUNT // 2)]
    with start_clustrio(*_COMPRESSION_OPTIONS) as copy:
        for database in range(2):
            args: Request = ("127.0.0.1", copy.port, "", database, 60_000, "COPY", "KEYS", *keys)
            _send_pipelined(original.server, iter([("SELECT", database), ("MIGRATE", *args)]))
        original.check(copy)
