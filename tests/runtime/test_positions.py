"""The append-only file says how much of the replication stream it has: after a crash, nobody needs
a full sync."""

from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from ..support.engines import NEWEST, REDIS_7_4
from ..support.platforms import kill_process
from ..support.raw import RawClient, integer
from ..support.servers import ServerProcess, client_of, start_clustrio, start_redis
from ..support.waiting import wait_for

pytestmark = pytest.mark.slow

LOG = ("--appendonly", "yes", "--save", "", "--repl-diskless-sync-delay", "0")


def info(client: RawClient, name: str) -> str:
    lines = client.call("INFO").text.decode().splitlines()
    return next(line.partition(":")[2] for line in lines if line.startswith(f"{name}:"))


def ends_with_position(server: ServerProcess, client: RawClient) -> bool:
    """Whether the file says that it has all of the stream."""
    files = sorted(Path(server.directory, "appendonlydir").glob("*.incr.aof"))
    offset = info(client, "master_repl_offset").encode()
    last = files[-1].read_bytes().splitlines()[-1:]
    return bool(last) and last[0].split(b":")[::2] == [b"#OFFSET", offset]


@pytest.fixture
def pair() -> Iterator[tuple[ServerProcess, ServerProcess]]:
    """A primary and its replica, which both have everything in their files."""
    with start_clustrio(*LOG) as primary:
        options = ("--replicaof", f"127.0.0.1 {primary.port}")
        with start_clustrio(*LOG, *options) as replica, client_of(primary) as client:
            client.call("SELECT", "3")
            client.call("SET", "counted", "1")
            client.call("WAIT", "1", "60000")
            client.call("INCR", "counted")
            client.call("WAIT", "1", "60000")
            for server in (primary, replica):
                wait_for(partial(ends_with_position, server, client))
            yield primary, replica


def crash(server: ServerProcess) -> None:
    kill_process(server.pid)
    server.restart()


def check(primary: ServerProcess, replica: ServerProcess, syncs: tuple[str, str]) -> None:
    """The two continue together; a command that is applied twice would be seen."""
    with client_of(primary) as upper, client_of(replica) as lower:
        wait_for(lambda: info(lower, "master_link_status") == "up")
        upper.call("SELECT", "3")
        lower.call("SELECT", "3")
        upper.call("INCR", "counted")
        assert upper.call("WAIT", "1", "60000") == integer(1)
        assert (upper.call("GET", "counted").text, lower.call("GET", "counted").text) == (b"3",) * 2
        assert (info(upper, "sync_full"), info(upper, "sync_partial_ok")) == syncs


def test_a_killed_replica_needs_no_full_copy(pair: tuple[ServerProcess, ServerProcess]) -> None:
    primary, replica = pair
    crash(replica)
    check(primary, replica, ("1", "1"))


def test_nor_do_the_replicas_of_a_killed_primary(pair: tuple[ServerProcess, ServerProcess]) -> None:
    primary, replica = pair
    crash(primary)
    with client_of(replica) as client:
        client.call("REPLICAOF", "127.0.0.1", primary.port)
    check(primary, replica, ("0", "1"))


@pytest.mark.redis_server
@pytest.mark.redis_model
def test_other_servers_skip_the_positions(pair: tuple[ServerProcess, ServerProcess]) -> None:
    primary, _ = pair
    with client_of(primary) as client:
        client.call("SET", "later", "v")
    kill_process(primary.pid)
    for start in (start_redis, REDIS_7_4.start, *(engine.start for engine in NEWEST)):
        with start(*LOG, "--dir", str(primary.directory)) as other, client_of(other) as client:
            assert client.call("GET", "later").text == b"v"
            client.call("SELECT", "3")
            assert client.call("GET", "counted").text == b"2"
