"""A node that runs out of file descriptors must keep running, and report the problem without
flooding its log.
"""

import contextlib
import socket
from time import monotonic, sleep

import psutil
import pytest

from clustrio.gossip.protocol.limits import BUS_PORT_OFFSET
from clustrio.tools.local.server_process import CLUSTRIO_SERVER_COMMAND, ServerProcess

from ...support.platforms import IS_LINUX, limit_open_descriptors
from ...support.raw import simple
from ...support.servers import client_of, start_clustrio
from ...support.waiting import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.posix]

OBSERVATION_TIME_S = 2.0


@pytest.mark.skipif(not IS_LINUX, reason="changes the limits of another process")
def test_too_many_open_files_is_logged_at_most_once_per_minute() -> None:
    with (
        start_clustrio() as server,
        client_of(server) as client,
        contextlib.ExitStack() as connections,
    ):
        with limit_open_descriptors(server.pid, 3):
            started = monotonic()
            for _ in range(20):
                connections.enter_context(server.connect())
            while monotonic() - started < OBSERVATION_TIME_S:
                assert client.call("PING") == simple("PONG")
                sleep(0.05)
            warning_count = server.log().count("Too many open files")
            assert 1 <= warning_count <= (monotonic() - started) / 60 + 1
        connections.close()
        with client_of(server) as late:
            assert late.call("PING") == simple("PONG")


@pytest.mark.parametrize("descriptors", [200, 420])
def test_flood_of_bus_and_client_connections_leaves_fds_for_saving(descriptors: int) -> None:
    limited = ("sh", "-c", f'ulimit -n {descriptors}; exec "$0" "$@"', *CLUSTRIO_SERVER_COMMAND)
    with (
        ServerProcess(limited, ("--cluster-enabled", "yes"), name="clustrio-server") as server,
        client_of(server) as client,
        contextlib.ExitStack() as connections,
    ):
        for _ in range(256):
            address = "127.0.0.1", server.port + BUS_PORT_OFFSET
            last = connections.enter_context(socket.create_connection(address, 10.0))
        # Once the node closes the last connection, it has accepted all of them.
        last.sendall(b"this is no message of the bus")
        assert last.recv(1) == b""
        for _ in range(descriptors):
            connections.enter_context(server.connect())
        assert client.call("BGSAVE") == simple("Background saving started")
        while b"rdb_bgsave_in_progress:1" in client.call("INFO", "persistence").text:
            sleep(0.05)
        assert b"rdb_last_bgsave_status:ok" in client.call("INFO", "persistence").text
        assert client.call("CLUSTER", "ADDSLOTS", 1) == simple("OK")
        assert "Too many open files" not in server.log()


@pytest.mark.skipif(not IS_LINUX, reason="changes the limits of another process")
def test_commands_that_import_modules_work_without_free_descriptors() -> None:
    # A forked server may already have the modules.
    command = ("sh", "-c", 'exec "$0" "$@"', *CLUSTRIO_SERVER_COMMAND)
    with (
        ServerProcess(command, (), name="clustrio-server") as server,
        client_of(server) as client,
        contextlib.ExitStack() as connections,
        limit_open_descriptors(server.pid, 3),
    ):
        for _ in range(20):
            connections.enter_context(server.connect())

        wait_for(lambda: "Too many open files" in server.log())
        assert client.call("EVAL", "return redis.call('PING')", 0) == simple("PONG")
        # The waiting connections take any descriptors that the import has left free.
        process = psutil.Process(server.pid)
        wait_for(lambda: process.num_fds() >= process.rlimit(psutil.RLIMIT_NOFILE)[0])
        assert client.call("JSON.SET", "json", "$", "1") == simple("OK")
        assert client.call("TS.CREATE", "series") == simple("OK")
        client.call("VADD", "vectors", "VALUES", 2, 1, 2, "element")
        assert client.call("TYPE", "vectors") == simple("vectorset")
