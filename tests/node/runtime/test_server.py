"""A server on real sockets: a Unix socket in a temporary directory, or a port that is free."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import trio
import trio.testing

from clustrio.node.config import Config
from clustrio.node.platforms import clocks, sockets
from clustrio.node.runtime.server import Server, until_tick
from clustrio.node.runtime.system.clock import SystemClock
from clustrio.node.runtime.system.disk import Disk
from clustrio.node.runtime.system.log import RedisLog

from ...support.platforms import IS_LINUX

#: The ports that replace Unix sockets. Windows has none, and `tmp_path` is too long on macOS.
_ports: dict[Path, int] = {}


def open_server(config: Config, log: RedisLog, tmp_path: Path, disk: Disk | None = None) -> Server:
    """Return a listening server that `connect` can reach, regardless of its `port`."""
    if IS_LINUX:
        config.load(f"unixsocket {tmp_path / 's'}\nunixsocketperm 700")
    server = Server(config, log, disk=disk)
    if not IS_LINUX:
        server.listeners.append(sockets.listen_tcp("127.0.0.1", 0, 128))
        _ports[tmp_path] = server.listeners[0].getsockname()[1]
    server.open_listeners()
    return server


def make_server(tmp_path: Path, *lines: str, disk: Disk | None = None) -> Server:
    config = Config()
    config.load("\n".join(("port 0\nsave ''", *lines)))
    return open_server(config, RedisLog(str(tmp_path / "log")), tmp_path, disk)


@asynccontextmanager
async def running(tmp_path: Path, *lines: str, disk: Disk | None = None) -> AsyncIterator[Server]:
    server = make_server(tmp_path, *lines, disk=disk)
    failure = None
    async with trio.open_nursery() as nursery:
        nursery.start_soon(server.run)
        try:
            yield server
        except Exception as error:
            # A cancelled server leaks its sockets, and their ResourceWarning fails a later test.
            failure = error
        server.request_stop()
    if failure is not None:
        raise failure


async def ask(stream: trio.SocketStream, data: bytes, length: int) -> bytes:
    if data:
        await stream.send_all(data)
    reply = b""
    with trio.fail_after(120):
        while len(reply) < length:
            part = await stream.receive_some()
            if not part:
                break
            reply += part
    return reply


async def send_for_ever(stream: trio.SocketStream, data: bytes) -> None:
    while True:
        await stream.send_all(data)


async def connect(tmp_path: Path) -> trio.SocketStream:
    if not IS_LINUX:
        return await sockets.connect("127.0.0.1", _ports[tmp_path])
    return await trio.open_unix_socket(str(tmp_path / "s"))


def test_a_new_clock_has_the_monotonic_time_from_which_intervals_start() -> None:
    before_ms = int(clocks.monotonic() * 1000)
    assert before_ms <= SystemClock().monotonic_ms <= clocks.monotonic() * 1000


async def test_timers_end_together(autojump_clock: trio.testing.MockClock) -> None:
    ends: list[float] = []

    async def run(starts_at: float, interval_s: float) -> None:
        await trio.sleep_until(starts_at)
        for _ in range(2):
            await until_tick(interval_s)
            ends.append(round(trio.current_time(), 6))

    async with trio.open_nursery() as nursery:
        for starts_at in (0, 0.01, 0.03, 0.099):
            nursery.start_soon(run, starts_at, 0.1)
        nursery.start_soon(run, 0.15, 0.05)
    assert ends == [0.1] * 4 + [0.2] * 5 + [0.25]


async def test_a_pipeline_is_answered_in_order(tmp_path: Path) -> None:
    async with running(tmp_path), await connect(tmp_path) as stream:
        request = b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$1\r\nv\r\n*2\r\n$3\r\nGET\r\n$1\r\nk\r\nPING\r\n"
        expected = b"+OK\r\n$1\r\nv\r\n+PONG\r\n"
        assert await ask(stream, request, len(expected)) == expected


async def test_large_values_come_and_go_in_pieces(tmp_path: Path) -> None:
    value = bytes(range(256)) * 40_000
    async with running(tmp_path), await connect(tmp_path) as stream:
        async with trio.open_nursery() as nursery:
            request = b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$%d\r\n%b\r\n" % (len(value), value)
            nursery.start_soon(stream.send_all, request)
            assert await ask(stream, b"", 5) == b"+OK\r\n"
        expected = b"$%d\r\n%b\r\n" % (len(value), value)
        assert await ask(stream, b"*2\r\n$3\r\nGET\r\n$1\r\nk\r\n", len(expected)) == expected


@pytest.mark.slow
async def test_a_half_closed_client_still_gets_its_replies(tmp_path: Path) -> None:
    async with running(tmp_path), await connect(tmp_path) as stream:
        await ask(
            stream, b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$1048576\r\n" + b"x" * 1048576 + b"\r\n", 5
        )
        await stream.send_all(b"*2\r\n$3\r\nGET\r\n$1\r\nk\r\n" * 20)
        await trio.testing.wait_all_tasks_blocked(0.01)
        await stream.send_eof()
        size = 20 * (len(b"$1048576\r\n") + 1048576 + 2)
        assert len(await ask(stream, b"", size)) == size


async def test_quit_answers_and_hangs_up(tmp_path: Path) -> None:
    async with running(tmp_path), await connect(tmp_path) as stream:
        assert await ask(stream, b"PING\r\nQUIT\r\nPING\r\n", 1000) == b"+PONG\r\n+OK\r\n"


async def test_a_protocol_error_is_told_and_costs_only_its_connection(tmp_path: Path) -> None:
    async with running(tmp_path), await connect(tmp_path) as good, await connect(tmp_path) as bad:
        reply = await ask(bad, b"PING\r\n*abc\r\n", 1000)
        assert reply == b"+PONG\r\n-ERR Protocol error: invalid multibulk length\r\n"
        assert await ask(good, b"PING\r\n", 7) == b"+PONG\r\n"


async def test_client_kill_ends_another_connection(tmp_path: Path) -> None:
    async with running(tmp_path), await connect(tmp_path) as one, await connect(tmp_path) as other:
        number = (await ask(other, b"CLIENT ID\r\n", 4)).strip(b":\r\n")
        assert await ask(one, b"CLIENT KILL ID " + number + b"\r\n", 4) == b":1\r\n"
        assert await ask(other, b"", 1) == b""


async def test_too_many_clients_are_told_so(tmp_path: Path) -> None:
    async with running(tmp_path, "maxclients 1"), await connect(tmp_path) as first:
        assert await ask(first, b"PING\r\n", 7) == b"+PONG\r\n"
        async with await connect(tmp_path) as second:
            assert await ask(second, b"", 100) == b"-ERR max number of clients reached\r\n"


async def test_paused_clients_go_on_when_the_pause_ends(tmp_path: Path) -> None:
    async with running(tmp_path), await connect(tmp_path) as one, await connect(tmp_path) as other:
        assert await ask(one, b"CLIENT PAUSE 60000 WRITE\r\n", 5) == b"+OK\r\n"
        await other.send_all(b"SET k v\r\nGET k\r\n")
        assert await ask(one, b"GET k\r\n", 5) == b"$-1\r\n"
        assert await ask(one, b"CLIENT UNPAUSE\r\n", 5) == b"+OK\r\n"
        assert await ask(other, b"", 12) == b"+OK\r\n$1\r\nv\r\n"


@pytest.mark.parametrize("secret", ["pw", "with space"])
async def test_a_password_is_asked_for(tmp_path: Path, secret: str) -> None:
    async with running(tmp_path, f'requirepass "{secret}"'), await connect(tmp_path) as stream:
        expected = b"-NOAUTH Authentication required.\r\n"
        assert await ask(stream, b"PING\r\n", len(expected)) == expected
        wrong = await ask(stream, b"AUTH nope\r\n", 20)
        assert wrong.startswith(b"-WRONGPASS")
        assert await ask(stream, b'AUTH "' + secret.encode() + b'"\r\n', 5) == b"+OK\r\n"
        assert await ask(stream, b"PING\r\n", 7) == b"+PONG\r\n"


@pytest.mark.slow
async def test_an_unread_flood_of_errors_before_login_is_cut_off(tmp_path: Path) -> None:
    async with running(tmp_path, "requirepass pw") as server, await connect(tmp_path) as stream:
        with pytest.raises(trio.BrokenResourceError), trio.fail_after(120):
            await send_for_ever(stream, b"PING\r\n" * 2000)
        assert not server.machine.clients.sessions


async def test_nobody_gets_in_once_the_end_has_begun(tmp_path: Path) -> None:
    async with running(tmp_path) as server:
        server.request_stop()
        with pytest.raises(OSError, match=r"refused|Failed"):
            await connect(tmp_path)


async def test_the_pure_python_core_logs_a_warning(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("clustrio.node.runtime.server.IS_COMPILED", False)
    async with running(tmp_path), await connect(tmp_path) as stream:
        await ask(stream, b"PING\r\n", 7)
    assert "install a C compiler" in (tmp_path / "log").read_text()


@pytest.mark.skipif(not IS_LINUX, reason="elsewhere, the server has no Unix socket")
async def test_an_orderly_end_removes_the_socket_and_says_goodbye(tmp_path: Path) -> None:
    async with running(tmp_path) as server:
        pass
    assert server.exit_code == 0
    assert not (tmp_path / "s").exists()
    assert "bye bye" in (tmp_path / "log").read_text()
