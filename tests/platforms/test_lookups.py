"""A name that doesn't resolve only delays those who need it."""

import asyncio  # noqa: TID251
import socket
import threading
from collections.abc import Callable, Coroutine, Iterator
from pathlib import Path
from typing import Any

import anyio
import anyio.to_thread
import pytest
import trio

from clustrio.node.platforms import lookups, sockets
from clustrio.tools.cache.connections.transports import connect_tcp

from ..support.threads import refuse_new_threads
from ..support.trio_server import running_server
from ..support.waiting import GENEROUS_TIMEOUT_S, wait_for

#: More than the size of trio's, anyio's and asyncio's thread pools.
CALLER_COUNT = 50


class SilentDns:
    """Resolves names that start with `dead` only after `answer` is set, and then fails."""

    def __init__(self) -> None:
        self.answer = threading.Event()
        self.dead_lookups: list[str] = []
        self._getaddrinfo = socket.getaddrinfo

    def getaddrinfo(
        self, host: Any, port: Any, family: int = 0, type: int = 0, proto: int = 0, flags: int = 0
    ) -> Any:
        name = host.decode() if isinstance(host, bytes) else host
        if name.startswith("dead") and not flags & socket.AI_NUMERICHOST:
            self.dead_lookups.append(name)
            self.answer.wait(GENEROUS_TIMEOUT_S)
            raise socket.gaierror(socket.EAI_AGAIN, "no answer")
        return self._getaddrinfo(host, port, family, type, proto, flags)


@pytest.fixture
def dns(monkeypatch: pytest.MonkeyPatch) -> Iterator[SilentDns]:
    silent = SilentDns()
    monkeypatch.setattr(socket, "getaddrinfo", silent.getaddrinfo)
    yield silent
    silent.answer.set()
    wait_for(lambda: not lookups._pending_lookups)


async def connect_as_node(host: str, port: int) -> None:
    sockets.use_shared_lookups()
    await (await sockets.connect(host, port)).aclose()


async def connect_as_cache(host: str, port: int) -> None:
    (await connect_tcp(host, port, None)).close()


Connect = Callable[[str, int], Coroutine[Any, Any, None]]
every_caller = pytest.mark.parametrize(
    ("connect", "backend"),
    [(connect_as_node, "trio"), (connect_as_cache, "trio"), (connect_as_cache, "asyncio")],
)


@every_caller
def test_hanging_name_has_one_lookup_and_delays_nothing_else(
    dns: SilentDns, connect: Connect, backend: str
) -> None:
    async def connect_to_dead_name() -> None:
        with pytest.raises(socket.gaierror, match="no answer"):
            await connect("dead", 6379)

    async def main(port: int) -> None:
        async with anyio.create_task_group() as abandoned:
            abandoned.start_soon(connect, "dead", 6379)
            await anyio.wait_all_tasks_blocked()
            abandoned.cancel_scope.cancel()
        async with anyio.create_task_group() as tasks:
            for _ in range(CALLER_COUNT):
                tasks.start_soon(connect_to_dead_name)
            await anyio.wait_all_tasks_blocked()
            await connect("localhost", port)
            await (asyncio.to_thread if backend == "asyncio" else anyio.to_thread.run_sync)(int)
            dns.answer.set()
        assert dns.dead_lookups == ["dead"]
        await connect_to_dead_name()
        assert dns.dead_lookups == ["dead", "dead"], "the result must not be cached"

    with socket.create_server(("127.0.0.1", 0)) as listener:
        anyio.run(main, listener.getsockname()[1], backend=backend)


@every_caller
def test_without_threads_names_fail_but_ip_addresses_work(connect: Connect, backend: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        with refuse_new_threads():
            anyio.run(connect, "127.0.0.1", port, backend=backend)
            with pytest.raises(socket.gaierror, match="Can't start a thread"):
                anyio.run(connect, "localhost", port, backend=backend)
        anyio.run(connect, "localhost", port, backend=backend)


@every_caller
def test_malformed_name_is_an_unknown_name(connect: Connect, backend: str) -> None:
    with pytest.raises(socket.gaierror):
        anyio.run(connect, "a..b", 6379, backend=backend)


async def test_node_shares_lookups_in_its_event_loop(tmp_path: Path) -> None:
    async with running_server(tmp_path):
        await anyio.wait_all_tasks_blocked()
        assert isinstance(trio.socket.set_custom_hostname_resolver(None), sockets._SharedResolver)


async def test_number_of_pending_lookups_is_limited(
    dns: SilentDns, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lookups, "_PENDING_LOOKUPS_MAX", 2)
    sockets.use_shared_lookups()
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(sockets.resolve, "dead1")
        tasks.start_soon(sockets.resolve, "dead2")
        await anyio.wait_all_tasks_blocked()
        tasks.cancel_scope.cancel()
    with pytest.raises(socket.gaierror, match="Too many lookups"):
        await sockets.resolve("dead3")
