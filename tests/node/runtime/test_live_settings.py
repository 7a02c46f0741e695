"""Tests for CONFIG SET on a running server: listening addresses, limits, logging and the
configuration file.
"""

import socket
from pathlib import Path

import pytest
import trio

from clustrio.node.dispatch.request_stats import RequestStats
from clustrio.node.runtime.clients import listeners
from clustrio.node.runtime.cluster.bus import UNIDENTIFIED_LINKS_MAX
from clustrio.node.runtime.live_settings import (
    RESERVED_DESCRIPTORS,
    ServerConfigFile,
    reserved_descriptors,
)
from clustrio.node.runtime.server import Server

from ...support.clustered_node import node_serving_slots
from ...support.memory_node import MemoryNode
from ...support.platforms import IS_LINUX
from ...support.raw import encode_command
from ...support.trio_server import config_set, connect, running_server, send_and_receive


def free_port() -> int:
    """Return a port that is currently unused."""
    with socket.socket() as finder:
        finder.bind(("127.0.0.1", 0))
        return int(finder.getsockname()[1])


async def is_serving_on(port: int) -> bool:
    """Return whether a server replies to PING on this port."""
    try:
        stream = await trio.open_tcp_stream("127.0.0.1", port)
    except OSError:
        return False
    async with stream:
        return await send_and_receive(stream, b"PING\r\n", 7) == b"+PONG\r\n"


async def test_new_connections_use_current_tcp_keepalive_setting(tmp_path: Path) -> None:
    port = free_port()
    async with (
        running_server(tmp_path, "bind 127.0.0.1") as server,
        await connect(tmp_path) as stream,
    ):
        assert await config_set(stream, "port", str(port)) == b"+OK\r\n"
        for seconds in (300, 300, 0, 0, 7, 7):
            assert await config_set(stream, "tcp-keepalive", str(seconds)) == b"+OK\r\n"
            async with await trio.open_tcp_stream("127.0.0.1", port) as client:
                assert await send_and_receive(client, b"PING\r\n", 7) == b"+PONG\r\n"
                *_, newest = server.plane.connections.values()
                option = newest.socket.getsockopt
                assert option(socket.IPPROTO_TCP, socket.TCP_NODELAY)
                assert bool(option(socket.SOL_SOCKET, socket.SO_KEEPALIVE)) == bool(seconds)
                if seconds:
                    assert option(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL) == seconds // 3


async def test_config_set_port_moves_listener_and_keeps_connections(tmp_path: Path) -> None:
    first, second = free_port(), free_port()
    async with running_server(tmp_path, "bind 127.0.0.1"), await connect(tmp_path) as stream:
        assert await config_set(stream, "port", str(first)) == b"+OK\r\n"
        assert await is_serving_on(first)
        kept = await trio.open_tcp_stream("127.0.0.1", first)
        # Closing a listener resets the connections that it hasn't accepted yet.
        assert await send_and_receive(kept, b"PING\r\n", 7) == b"+PONG\r\n"
        assert await config_set(stream, "port", str(second)) == b"+OK\r\n"
        assert await is_serving_on(second)
        assert not await is_serving_on(first)
        # Existing connections stay open.
        assert await send_and_receive(kept, b"PING\r\n", 7) == b"+PONG\r\n"
        await kept.aclose()
        assert await config_set(stream, "port", "0") == b"+OK\r\n"
        assert not await is_serving_on(second)


async def test_config_set_empty_bind_leaves_only_unix_socket(tmp_path: Path) -> None:
    port = free_port()
    async with running_server(tmp_path, "bind 127.0.0.1"), await connect(tmp_path) as stream:
        assert await config_set(stream, "port", str(port)) == b"+OK\r\n"
        assert await config_set(stream, "bind", "") == b"+OK\r\n"
        assert not await is_serving_on(port)
        assert await config_set(stream, "bind", "127.0.0.1") == b"+OK\r\n"
        assert await is_serving_on(port)


async def test_config_set_port_in_use_fails_and_keeps_old_port(tmp_path: Path) -> None:
    with socket.socket() as other:
        other.bind(("127.0.0.1", 0))
        other.listen()
        taken = other.getsockname()[1]
        port = free_port()
        lines = ("bind 127.0.0.1", f"port {port}")
        async with running_server(tmp_path, *lines) as server, await connect(tmp_path) as stream:
            refusal = await config_set(stream, "port", str(taken))
            assert refusal == (
                b"-ERR CONFIG SET failed (possibly related to argument 'port') - Unable to listen "
                b"on this port. Check server logs.\r\n"
            )
            assert server.config.port == port
            assert await is_serving_on(port)


async def test_config_set_bind_to_unavailable_address_fails_and_keeps_old_one(
    tmp_path: Path,
) -> None:
    port = free_port()
    lines = ("bind 127.0.0.1", f"port {port}")
    async with running_server(tmp_path, *lines) as server, await connect(tmp_path) as stream:
        refusal = await config_set(stream, "bind", "192.0.2.1")
        assert refusal.endswith(b" - Failed to bind to specified addresses.\r\n")
        assert server.config.bind == ("127.0.0.1",)
        assert await is_serving_on(port)
        # Setting both in one command applies them as a single change.
        new_port = free_port()
        reply = await config_set(stream, "bind", "127.0.0.1 -192.0.2.1", "port", str(new_port))
        assert reply == b"+OK\r\n"
        assert await is_serving_on(new_port)


async def test_config_set_port_is_rejected_on_cluster_node(tmp_path: Path) -> None:
    nodes = tmp_path / "nodes.conf"
    lines = ("cluster-enabled yes", f"cluster-config-file {nodes}", f"cluster-port {free_port()}")
    async with running_server(tmp_path, *lines), await connect(tmp_path) as stream:
        refusal = await config_set(stream, "port", str(free_port()))
        assert b"the port of a running cluster node" in refusal


def test_cluster_node_reserves_extra_file_descriptors_for_bus() -> None:
    alone = MemoryNode()
    clustered = node_serving_slots([0])
    assert reserved_descriptors(alone.machine) == RESERVED_DESCRIPTORS
    assert (
        reserved_descriptors(clustered.machine) == RESERVED_DESCRIPTORS + UNIDENTIFIED_LINKS_MAX + 2
    )


async def test_config_set_loglevel_applies_immediately(tmp_path: Path) -> None:
    async with running_server(tmp_path) as server, await connect(tmp_path) as stream:
        assert await config_set(stream, "loglevel", "debug") == b"+OK\r\n"
        assert server.log.level == "debug"


def test_config_file_reads_as_empty_if_missing_and_round_trips_bytes(tmp_path: Path) -> None:
    path = tmp_path / "server.conf"
    file = ServerConfigFile(str(path))
    assert file.read() == ""
    file.replace("odd \udcff byte\n")
    assert path.read_bytes() == b"odd \xff byte\n"
    assert file.read() == "odd \udcff byte\n"
    with pytest.raises(OSError, match="No such file"):
        ServerConfigFile(str(tmp_path / "missing" / "file")).replace("")


async def test_shutdown_closes_connection_and_exits_with_zero(tmp_path: Path) -> None:
    async with running_server(tmp_path) as server, await connect(tmp_path) as stream:
        assert await send_and_receive(stream, b"SHUTDOWN NOSAVE\r\nPING\r\n", 1) == b""
        assert server.exit_code == 0


async def test_monitor_receives_commands_of_other_clients(tmp_path: Path) -> None:
    async with running_server(tmp_path), await connect(tmp_path) as watcher:
        assert await send_and_receive(watcher, b"MONITOR\r\n", 5) == b"+OK\r\n"
        async with await connect(tmp_path) as stream:
            await send_and_receive(stream, b"PING\r\n", 7)
        line = await send_and_receive(watcher, b"", 10)
        assert line.endswith(b'"PING"\r\n')
        assert (b" [0 unix:" if IS_LINUX else b" [0 127.0.0.1:") in line


async def test_real_server_reports_process_and_traffic_stats(tmp_path: Path) -> None:
    async with running_server(tmp_path) as server, await connect(tmp_path) as stream:
        await send_and_receive(stream, b"PING\r\n" * 10, 70)
        machine = server.machine
        assert machine.process.resident_bytes() > 1_000_000
        assert machine.process.total_memory_bytes > machine.process.resident_bytes()
        assert machine.process.cpu_times().user_s > 0
        assert machine.parts[RequestStats].input_bytes == 60
        assert machine.parts[RequestStats].output_bytes == 70
        assert machine.parts[RequestStats].reads == machine.parts[RequestStats].writes == 1
        assert machine.parts[RequestStats].event_loop_cycles >= 1


async def test_output_bytes_stat_includes_reply_sent_in_several_writes(tmp_path: Path) -> None:
    value = b"x" * 3_000_000
    async with running_server(tmp_path) as server, await connect(tmp_path) as stream:
        await send_and_receive(stream, encode_command([b"SET", b"k", value]), 5)
        await send_and_receive(stream, encode_command([b"GET", b"k"]), len(value) + 12)
        assert server.machine.parts[RequestStats].output_bytes == 5 + len(value) + 12


def test_config_file_is_none_if_server_started_without_one(tmp_path: Path) -> None:
    from ...support.trio_server import make_server

    server: Server = make_server(tmp_path)
    assert server.machine.process.config_file is None
    server.plane.close_all()
    for listener in server.listeners:
        listener.close()


async def test_protected_mode_and_requirepass_apply_only_to_new_connections(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Make every client appear to be remote.
    monkeypatch.setattr(listeners, "Peer", lambda *_, **__: listeners.UNKNOWN_PEER)
    async with running_server(tmp_path, "protected-mode no"), await connect(tmp_path) as early:
        assert await config_set(early, "protected-mode", "yes") == b"+OK\r\n"
        async with await connect(tmp_path) as denied:
            assert (await send_and_receive(denied, b"", 7)).startswith(b"-DENIED")
        # An existing client stays connected, and can lift the protection by setting a password.
        assert await send_and_receive(early, b"PING\r\n", 7) == b"+PONG\r\n"
        assert await config_set(early, "requirepass", "pw") == b"+OK\r\n"
        async with await connect(tmp_path) as late:
            refusal = b"-NOAUTH Authentication required.\r\n"
            assert await send_and_receive(late, b"PING\r\n", len(refusal)) == refusal
            assert await send_and_receive(late, b"AUTH pw\r\n", 5) == b"+OK\r\n"
        assert await send_and_receive(early, b"PING\r\n", 7) == b"+PONG\r\n"
        assert await config_set(early, "requirepass", "", "protected-mode", "no") == b"+OK\r\n"
        async with await connect(tmp_path) as late:
            assert await send_and_receive(late, b"PING\r\n", 7) == b"+PONG\r\n"
