"""The append-only file records its replication offset, so no full sync is needed after a crash."""

from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from ..support.engines import NEWEST_ENGINES, REDIS_7_4
from ..support.platforms import kill_process
from ..support.raw import RawClient, integer
from ..support.servers import ServerProcess, client_of, start_clustrio, start_redis
from ..support.waiting import wait_for

pytestmark = pytest.mark.slow

AOF_OPTIONS = ("--appendonly", "yes", "--save", "", "--repl-diskless-sync-delay", "0")


def info_field(client: RawClient, name: str) -> str:
    lines = client.call("INFO").text.decode().splitlines()
    return next(line.partition(":")[2] for line in lines if line.startswith(f"{name}:"))


def aof_ends_with_current_offset(server: ServerProcess, client: RawClient) -> bool:
    """Return whether the AOF ends with an annotation of the current replication offset."""
    files = sorted(Path(server.directory, "appendonlydir").glob("*.incr.aof"))
    offset = info_field(client, "master_repl_offset").encode()
    last = files[-1].read_bytes().splitlines()[-2:]  # A checksum follows.
    return bool(last) and last[0].split(b":")[::2] == [b"#OFFSET", offset]


@pytest.fixture
def pair() -> Iterator[tuple[ServerProcess, ServerProcess]]:
    """Start a primary and a replica whose AOFs both contain all writes."""
    with start_clustrio(*AOF_OPTIONS) as primary:
        options = ("--replicaof", f"127.0.0.1 {primary.port}")
        with start_clustrio(*AOF_OPTIONS, *options) as replica, client_of(primary) as client:
            client.call("SELECT", "3")
            client.call("SET", "counted", "1")
            client.call("WAIT", "1", "60000")
            client.call("INCR", "counted")
            client.call("WAIT", "1", "60000")
            for server in (primary, replica):
                wait_for(partial(aof_ends_with_current_offset, server, client))
            yield primary, replica


def kill_and_restart(server: ServerProcess) -> None:
    kill_process(server.pid)
    server.restart()


def assert_replication_resumes(
    primary: ServerProcess, replica: ServerProcess, syncs: tuple[str, str]
) -> None:
    """Assert that replication resumes with the given sync counts, and that no command is applied
    twice.
    """
    with client_of(primary) as primary_client, client_of(replica) as replica_client:
        wait_for(lambda: info_field(replica_client, "master_link_status") == "up")
        primary_client.call("SELECT", "3")
        replica_client.call("SELECT", "3")
        primary_client.call("INCR", "counted")
        assert primary_client.call("WAIT", "1", "60000") == integer(1)
        assert (
            primary_client.call("GET", "counted").text,
            replica_client.call("GET", "counted").text,
        ) == (b"3",) * 2
        assert (
            info_field(primary_client, "sync_full"),
            info_field(primary_client, "sync_partial_ok"),
        ) == syncs


def test_killed_replica_with_aof_resumes_with_partial_sync(
    pair: tuple[ServerProcess, ServerProcess],
) -> None:
    primary, replica = pair
    kill_and_restart(replica)
    assert_replication_resumes(primary, replica, ("1", "1"))


def test_replica_of_killed_primary_with_aof_resumes_with_partial_sync(
    pair: tuple[ServerProcess, ServerProcess],
) -> None:
    primary, replica = pair
    kill_and_restart(primary)
    with client_of(replica) as client:
        client.call("REPLICAOF", "127.0.0.1", primary.port)
    assert_replication_resumes(primary, replica, ("0", "1"))


@pytest.mark.redis_server
@pytest.mark.redis_model
def test_redis_loads_aof_with_replication_offset_annotations(
    pair: tuple[ServerProcess, ServerProcess],
) -> None:
    primary, _ = pair
    with client_of(primary) as client:
        client.call("SET", "later", "v")
    kill_process(primary.pid)
    for start in (start_redis, REDIS_7_4.start, *(engine.start for engine in NEWEST_ENGINES)):
        with (
            start(*AOF_OPTIONS, "--dir", str(primary.directory)) as other,
            client_of(other) as client,
        ):
            assert client.call("GET", "later").text == b"v"
            client.call("SELECT", "3")
            assert client.call("GET", "counted").text == b"2"
