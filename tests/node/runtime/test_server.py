"""Tests of a server on real sockets: a Unix socket in a temporary directory, or a free TCP port."""

from pathlib import Path

import pytest
import trio
import trio.testing

from clustrio.node.platforms import clocks
from clustrio.node.runtime.system.clock import SystemClock

from ...support.platforms import IS_LINUX
from ...support.trio_server import connect, running_server, send_and_receive


async def send_forever(stream: trio.SocketStream, data: bytes) -> None:
    while True:
        await stream.send_all(data)


def test_new_system_clock_starts_at_current_monotonic_time() -> None:
    before_ms = int(clocks.monotonic() * 1000)
    assert before_ms <= SystemClock().monotonic_ms <= clocks.monotonic() * 1000


async def test_pipelined_requests_are_answered_in_order(tmp_path: Path) -> None:
    async with running_server(tmp_path), await connect(tmp_path) as stream:
        request = b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$1\r\nv\r\n*2\r\n$3\r\nGET\r\n$1\r\nk\r\nPING\r\n"
        expected = b"+OK\r\n$1\r\nv\r\n+PONG\r\n"
        assert await send_and_receive(stream, request, len(expected)) == expected


@pytest.mark.slow
async def test_large_value_round_trips_over_socket(tmp_path: Path) -> None:
    value = bytes(range(256)) * 40_000
    async with running_server(tmp_path), await connect(tmp_path) as stream:
        async with trio.open_nursery() as nursery:
            request = b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$%d\r\n%b\r\n" % (len(value), value)
            nursery.start_soon(stream.send_all, request)
            assert await send_and_receive(stream, b"", 5) == b"+OK\r\n"
        expected = b"$%d\r\n%b\r\n" % (len(value), value)
        assert (
            await send_and_receive(stream, b"*2\r\n$3\r\nGET\r\n$1\r\nk\r\n", len(expected))
            == expected
        )


@pytest.mark.slow
async def test_half_closed_client_still_receives_replies(tmp_path: Path) -> None:
    async with running_server(tmp_path), await connect(tmp_path) as stream:
        await send_and_receive(
            stream, b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$1048576\r\n" + b"x" * 1048576 + b"\r\n", 5
        )
        await stream.send_all(b"*2\r\n$3\r\nGET\r\n$1\r\nk\r\n" * 20)
        await trio.testing.wait_all_tasks_blocked(0.01)
        await stream.send_eof()
        size = 20 * (len(b"$1048576\r\n") + 1048576 + 2)
        assert len(await send_and_receive(stream, b"", size)) == size


async def test_quit_replies_ok_and_closes_connection(tmp_path: Path) -> None:
    async with running_server(tmp_path), await connect(tmp_path) as stream:
        assert (
            await send_and_receive(stream, b"PING\r\nQUIT\r\nPING\r\n", 1000) == b"+PONG\r\n+OK\r\n"
        )


async def test_protocol_error_is_reported_and_closes_only_that_connection(tmp_path: Path) -> None:
    async with (
        running_server(tmp_path),
        await connect(tmp_path) as good,
        await connect(tmp_path) as bad,
    ):
        reply = await send_and_receive(bad, b"PING\r\n*abc\r\n", 1000)
        assert reply == b"+PONG\r\n-ERR Protocol error: invalid multibulk length\r\n"
        assert await send_and_receive(good, b"PING\r\n", 7) == b"+PONG\r\n"


async def test_client_kill_closes_other_connection(tmp_path: Path) -> None:
    async with (
        running_server(tmp_path),
        await connect(tmp_path) as one,
        await connect(tmp_path) as other,
    ):
        client_id = (await send_and_receive(other, b"CLIENT ID\r\n", 4)).strip(b":\r\n")
        assert await send_and_receive(one, b"CLIENT KILL ID " + client_id + b"\r\n", 4) == b":1\r\n"
        assert await send_and_receive(other, b"", 1) == b""


async def test_connection_beyond_maxclients_gets_error(tmp_path: Path) -> None:
    async with running_server(tmp_path, "maxclients 1"), await connect(tmp_path) as first:
        assert await send_and_receive(first, b"PING\r\n", 7) == b"+PONG\r\n"
        async with await connect(tmp_path) as second:
            assert (
                await send_and_receive(second, b"", 100)
                == b"-ERR max number of clients reached\r\n"
            )


async def test_client_unpause_resumes_paused_writes(tmp_path: Path) -> None:
    async with (
        running_server(tmp_path),
        await connect(tmp_path) as one,
        await connect(tmp_path) as other,
    ):
        assert await send_and_receive(one, b"CLIENT PAUSE 60000 WRITE\r\n", 5) == b"+OK\r\n"
        await other.send_all(b"SET k v\r\nGET k\r\n")
        assert await send_and_receive(one, b"GET k\r\n", 5) == b"$-1\r\n"
        assert await send_and_receive(one, b"CLIENT UNPAUSE\r\n", 5) == b"+OK\r\n"
        assert await send_and_receive(other, b"", 12) == b"+OK\r\n$1\r\nv\r\n"


@pytest.mark.parametrize("secret", ["pw", "with space"])
async def test_requirepass_rejects_commands_until_auth_succeeds(
    tmp_path: Path, secret: str
) -> None:
    async with (
        running_server(tmp_path, f'requirepass "{secret}"'),
        await connect(tmp_path) as stream,
    ):
        expected = b"-NOAUTH Authentication required.\r\n"
        assert await send_and_receive(stream, b"PING\r\n", len(expected)) == expected
        wrong = await send_and_receive(stream, b"AUTH nope\r\n", 20)
        assert wrong.startswith(b"-WRONGPASS")
        assert (
            await send_and_receive(stream, b'AUTH "' + secret.encode() + b'"\r\n', 5) == b"+OK\r\n"
        )
        assert await send_and_receive(stream, b"PING\r\n", 7) == b"+PONG\r\n"


@pytest.mark.slow
async def test_unauthenticated_client_that_never_reads_errors_is_disconnected(
    tmp_path: Path,
) -> None:
    async with (
        running_server(tmp_path, "requirepass pw") as server,
        await connect(tmp_path) as stream,
    ):
        with pytest.raises(trio.BrokenResourceError), trio.fail_after(120):
            await send_forever(stream, b"PING\r\n" * 2000)
        assert not server.machine.clients.sessions


async def test_shutdown_rejects_new_connections(tmp_path: Path) -> None:
    async with running_server(tmp_path) as server:
        server.request_stop()
        with pytest.raises(OSError, match=r"refused|Failed"):
            await connect(tmp_path)


async def test_server_with_pure_python_core_logs_warning(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("clustrio.node.runtime.server.IS_COMPILED", False)
    async with running_server(tmp_path), await connect(tmp_path) as stream:
        await send_and_receive(stream, b"PING\r\n", 7)
    assert "install a C compiler" in (tmp_path / "log").read_text()


@pytest.mark.skipif(not IS_LINUX, reason="elsewhere, the server has no Unix socket")
async def test_clean_shutdown_removes_unix_socket_and_logs_exit(tmp_path: Path) -> None:
    async with running_server(tmp_path) as server:
        pass
    assert server.exit_code == 0
    assert not (tmp_path / "s").exists()
    assert "bye bye" in (tmp_path / "log").read_text()
