"""A snapshot for a replica that reads no more: what ends the sending before the time is up."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from clustrio.node.config import Config
from clustrio.node.runtime.server import Server

from .test_replica_link import until
from .test_server import ask, connect, running

PSYNC = b"REPLCONF capa eof capa psync2\r\nPSYNC ? -1\r\n"


@asynccontextmanager
async def sending(tmp_path: Path) -> AsyncIterator[Server]:
    """A server that is in the middle of a snapshot."""
    settings = "repl-diskless-sync-delay 0\nrdbcompression no\nrepl-timeout 3600"
    async with running(tmp_path, settings) as server, await connect(tmp_path) as replica:
        # More than sockets and the server itself take in.
        database = server.machine.keyspace.database(0)
        for number in range(8):
            database.set(b"%d" % number, b"x" * (1 << 20))
        await replica.send_all(PSYNC)
        peers, state = server.machine.replication.peers, server.machine.persistence
        await until(lambda: bool(peers) and peers[0].session.transport.rest_bytes > 1 << 20)
        assert state.is_saving
        yield server
        # Without a byte being read.
        await until(lambda: state.run is None and not peers)


async def test_data_that_is_flushed_is_sent_no_further(tmp_path: Path) -> None:
    async with sending(tmp_path), await connect(tmp_path) as client:
        assert await ask(client, b"FLUSHALL\r\n", 5) == b"+OK\r\n"


async def test_a_new_time_limit_holds_for_a_replica_that_is_slow_already(tmp_path: Path) -> None:
    async with sending(tmp_path) as server:
        server.config.put(Config.repl_timeout, 0)


async def test_replicas_wait_for_the_snapshot_while_it_is_sent(tmp_path: Path) -> None:
    async with sending(tmp_path) as server, await connect(tmp_path) as client:
        reply = await ask(client, b"INFO replication\r\n", 1)
        assert b"state=wait_bgsave," in reply
        server.machine.replication.disconnect_peers()
