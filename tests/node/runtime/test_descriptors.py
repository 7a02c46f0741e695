"""A node that runs out of file descriptors goes on, and says so without flooding its log."""

import contextlib
import socket
from time import monotonic, sleep

import pytest

from clustrio.gossip.limits import BUS_PORT_OFFSET
from clustrio.tools.local.server_process import CLUSTRIO, ServerProcess

from ...support.platforms import IS_LINUX, few_descriptors
from ...support.raw import simple
from ...support.servers import client_of, start_clustrio

pytestmark = [pytest.mark.slow, pytest.mark.posix]

WATCHED_S = 2.0


@pytest.mark.skipif(not IS_LINUX, reason="changes the limits of another process")
def test_the_log_says_it_once_a_second() -> None:
    with start_clustrio() as server, client_of(server) as client, contextlib.ExitStack() as crowd:
        with few_descriptors(server.pid, 3):
            started = monotonic()
            for _ in range(20):
                crowd.enter_context(server.connect())
            while monotonic() - started < WATCHED_S:
                assert client.call("PING") == simple("PONG")
                sleep(0.05)
            complaints = server.log().count("Too many open files")
            assert 1 <= complaints <= monotonic() - started + 1
        crowd.close()
        with client_of(server) as late:
            assert late.call("PING") == simple("PONG")


@pytest.mark.parametrize("descriptors", [200, 420])
def test_strangers_on_the_bus_and_a_crowd_of_clients_leave_room_for_files(descriptors: int) -> None:
    limited = ("sh", "-c", f'ulimit -n {descriptors}; exec "$0" "$@"', *CLUSTRIO)
    with (
        ServerProcess(limited, ("--cluster-enabled", "yes"), name="clustrio-server") as server,
        client_of(server) as client,
        contextlib.ExitStack() as crowd,
    ):
        for _ in range(256):
            address = "127.0.0.1", server.port + BUS_PORT_OFFSET
            last = crowd.enter_context(socket.create_connection(address, 10.0))
        # When the node hangs up on the last one, it has accepted all.
        last.sendall(b"this is no message of the bus")
        assert last.recv(1) == b""
        for _ in range(descriptors):
            crowd.enter_context(server.connect())
        assert client.call("BGSAVE") == simple("Background saving started")
        while b"rdb_bgsave_in_progress:1" in client.call("INFO", "persistence").text:
            sleep(0.05)
        assert b"rdb_last_bgsave_status:ok" in client.call("INFO", "persistence").text
        assert client.call("CLUSTER", "ADDSLOTS", 1) == simple("OK")
        assert "Too many open files" not in server.log()
