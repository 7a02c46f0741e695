"""Tests for the events that abort a full sync to a replica that has stopped reading, before the
original timeout.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from clustrio.node.config import Config
from clustrio.node.runtime.server import Server

from ...support.trio_server import connect, running_server, send_and_receive
from ...support.waiting import wait_until

PSYNC = b"REPLCONF capa eof capa psync2\r\nPSYNC ? -1\r\n"


@asynccontextmanager
async def server_with_stalled_full_sync(tmp_path: Path) -> AsyncIterator[Server]:
    """Yield a server whose full sync is stalled, and wait for the sync to be aborted on exit."""
    settings = "repl-diskless-sync-delay 0\nrdbcompression no\nrepl-timeout 3600"
    async with running_server(tmp_path, settings) as server, await connect(tmp_path) as replica:
        # This is more data than the socket buffers and the server's own buffer can hold.
        database = server.machine.keyspace.database(0)
        for number in range(8):
            database.set(b"%d" % number, b"x" * (1 << 20))
        await replica.send_all(PSYNC)
        peers = server.machine.replication.replicas
        state = server.machine.persistence
        await wait_until(lambda: bool(peers) and peers[0].session.transport.unsent_bytes > 1 << 20)
        assert state.is_saving
        yield server
        # The sync must end even though the replica reads nothing.
        await wait_until(lambda: state.background_save is None and not peers)


async def test_flushall_aborts_full_sync_in_progress(tmp_path: Path) -> None:
    async with server_with_stalled_full_sync(tmp_path), await connect(tmp_path) as client:
        assert await send_and_receive(client, b"FLUSHALL\r\n", 5) == b"+OK\r\n"


async def test_lowering_repl_timeout_aborts_already_stalled_full_sync(tmp_path: Path) -> None:
    async with server_with_stalled_full_sync(tmp_path) as server:
        server.config.set_without_hooks(Config.repl_timeout, 0)


async def test_replica_state_is_wait_bgsave_during_diskless_sync(tmp_path: Path) -> None:
    async with server_with_stalled_full_sync(tmp_path) as server, await connect(tmp_path) as client:
        reply = await send_and_receive(client, b"INFO replication\r\n", 1)
        assert b"state=wait_bgsave," in reply
        server.machine.replication.disconnect_replicas()
