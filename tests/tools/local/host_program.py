"""An application that embeds Clustrio, and changes its own process. `test_hosts.py` runs it.

    host_program GUEST HABIT...

A guest is something that Clustrio runs in this process, and a habit is something that an
application may do. The guest must keep working, and the application must not notice it. Clustrio is
only imported once the habits are in effect.
"""

import gc
import locale
import os
import signal
import socket
import sys
import tempfile
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager
from typing import Any, Final
from unittest import mock  # noqa: TID251

import redis

import clustrio

TIMEOUT_S: Final = 120
CLIENT_OPTIONS: Final[dict[str, Any]] = {
    "socket_timeout": TIMEOUT_S,
    "socket_connect_timeout": TIMEOUT_S,
}
#: Long enough for the periodic tasks of a node, the slowest of which run once a second.
BLOCKING_S: Final = 1.2
#: More objects than the garbage collector's threshold.
MANY_OBJECTS: Final = 5000

#: Checks a guest. After the first call, it needs no new connections.
Check = Callable[[], None]


# --- guests ---------------------------------------------------------------------------------------


def check_commands(client: Any) -> None:
    client.delete("{a}number", "{a}scores")
    assert client.incrbyfloat("{a}number", 1.5) == 1.5
    script = "return cjson.encode({tonumber(ARGV[1]) * 2, 'a' < 'B'})"
    assert client.eval(script, 1, "{a}", "0.25") == b"[0.5,false]"
    client.zadd("{a}scores", {"member": 1.1})
    client.restore("{a}scores", 0, client.dump("{a}scores"), replace=True)
    assert client.zscore("{a}scores", "member") == 1.1
    # JSON commands start a thread that enforces the time limit of extensions.
    client.execute_command("JSON.SET", "{a}document", "$", "1")
    client.set("{a}expiring", 1, px=1)
    assert client.blpop(["{a}empty"], BLOCKING_S) is None
    assert client.get("{a}expiring") is None


def hang_up_before_replies(client: Any, port: int) -> None:
    """Make the server write to closed connections."""
    client.set("{a}large", bytes(5_000_000))
    for _ in range(5):
        with socket.create_connection(("127.0.0.1", port), TIMEOUT_S) as connection:
            connection.sendall(b"PING\r\n")
            connection.recv(100)
            connection.sendall(b"GET {a}large\r\n" * 3)


@contextmanager
def server() -> Iterator[Check]:
    with tempfile.TemporaryDirectory() as directory:
        with clustrio.Server(directory) as first:
            client = first.client(**CLIENT_OPTIONS)
            hang_up_before_replies(client, first.port)
            yield lambda: check_commands(client)
            client.bgrewriteaof()
            while client.info("persistence")["aof_rewrite_in_progress"]:
                client.blpop(["{a}empty"], 0.01)
        with clustrio.Server(directory) as second:
            assert second.client(**CLIENT_OPTIONS).zscore("{a}scores", "member") == 1.1


@contextmanager
def cluster(mode: str) -> Iterator[Check]:
    with clustrio.LocalCluster(1, 2, mode=mode, node_timeout_ms=1000 * TIMEOUT_S) as nodes:
        primary, _, dead = nodes.nodes
        nodes.kill(dead)
        with closing(redis.Redis(primary.host, primary.port, **CLIENT_OPTIONS)) as client:
            hang_up_before_replies(client, primary.port)

            def check() -> None:
                # The replica opens a new connection, whatever the application is doing.
                client.client_kill_filter(_type="replica")
                check_commands(client)

            yield check
        # The full sync runs in several threads.
        nodes.restart(dead)
        while dead.call("DBSIZE") != primary.call("DBSIZE"):
            primary.call("BLPOP", "{a}empty", 0.01)


@contextmanager
def sentinel() -> Iterator[Check]:
    with (
        clustrio.LocalSentinel(1, 1, down_after_ms=1000 * TIMEOUT_S) as nodes,
        closing(nodes.client(**CLIENT_OPTIONS)) as client,
    ):
        yield lambda: check_commands(client)


@contextmanager
def cache(url: str) -> Iterator[Check]:
    with clustrio.Cache(url, timeout=TIMEOUT_S) as opened:

        @opened.of(ttl=60, compress_min_bytes=1)
        def rows(id: int) -> list[list[str]]:
            return [[locale.localeconv()["decimal_point"]] for _ in range(MANY_OBJECTS)]

        board = opened.blocking.leaderboard("board")

        def check() -> None:
            rows.invalidate(1)
            assert rows(1) == rows(1) == [[locale.localeconv()["decimal_point"]]] * MANY_OBJECTS
            board.set("player", 1.25)
            board.add("player", 0.25)
            assert board.top(1)[0].score == 1.5

        yield check


@contextmanager
def cache_of_server_process() -> Iterator[Check]:
    from clustrio.tools.dev.server_process import CLUSTRIO_SERVER_COMMAND, ServerProcess

    with (
        ServerProcess(CLUSTRIO_SERVER_COMMAND) as process,
        cache(f"redis://127.0.0.1:{process.port}") as check,
    ):
        yield check


GUESTS: Final[dict[str, Callable[[], AbstractContextManager[Check]]]] = {
    "server": server,
    "threads": lambda: cluster("threads"),
    "processes": lambda: cluster("processes"),
    "sentinel": sentinel,
    "cache": cache_of_server_process,
    "memory_cache": lambda: cache("memory:"),
}


# --- habits ---------------------------------------------------------------------------------------


@contextmanager
def decimal_comma() -> Iterator[None]:
    locale.setlocale(locale.LC_ALL, os.environ["COMMA_LOCALE"])
    yield
    assert locale.localeconv()["decimal_point"] == ","


@contextmanager
def mocking(results: dict[str, object]) -> Iterator[None]:
    """Mock functions by name, and check that neither Clustrio nor its threads call them."""
    unexpected_calls = set[str]()

    def patch(name: str) -> AbstractContextManager[object]:
        def record(*arguments: object, **options: object) -> object:
            caller = sys._getframe(1)
            while caller.f_back is not None and caller.f_globals["__name__"] == "unittest.mock":
                caller = caller.f_back
            module = caller.f_globals["__name__"]
            is_main_thread = threading.current_thread() is threading.main_thread()
            if module.startswith(("clustrio.node", "clustrio.tools")) or not is_main_thread:
                unexpected_calls.add(f"{name} in {module}")
            return results[name]

        return mock.patch(name, side_effect=record)

    with ExitStack() as stack:
        for name in results:
            stack.enter_context(patch(name))
        yield
    assert not unexpected_calls


@contextmanager
def default_signal_handlers() -> Iterator[None]:
    for number in (signal.SIGINT, signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(number, signal.SIG_DFL)
    yield


@contextmanager
def default_socket_timeout() -> Iterator[None]:
    socket.setdefaulttimeout(1e-6)
    yield


@contextmanager
def thread_bound_finalizers() -> Iterator[None]:
    threads = set[str]()

    class Cycle:
        """Garbage that replaces itself, so that every collection runs a finalizer."""

        def __init__(self) -> None:
            self.cycle = self

        def __del__(self) -> None:
            threads.add(threading.current_thread().name)
            if not sys.is_finalizing():
                Cycle()

    Cycle()
    yield
    assert threads == {threading.main_thread().name}, threads


@contextmanager
def module_named_like_standard_one() -> Iterator[None]:
    before = os.getcwd()
    with tempfile.TemporaryDirectory() as directory:
        os.close(os.open(os.path.join(directory, "types.py"), os.O_CREAT))
        os.chdir(directory)
        yield
        os.chdir(before)


HABITS: Final[dict[str, Callable[[], AbstractContextManager[None]]]] = {
    "decimal_comma": decimal_comma,
    "mock_open": lambda: mocking({"builtins.open": mock.mock_open(read_data="{}")()}),
    "mock_time": lambda: mocking({"time.time": 1e3, "time.time_ns": 10**12, "time.sleep": None}),
    "mock_socket": lambda: mocking(
        dict.fromkeys(["socket.socket", "socket.create_connection", "socket.getaddrinfo"])
    ),
    "default_signals": default_signal_handlers,
    "socket_timeout": default_socket_timeout,
    "finalizers": thread_bound_finalizers,
    "types_module": module_named_like_standard_one,
}
#: Nothing can start or connect during these habits, so they only apply while the guest runs.
BRIEF_HABITS: Final = {"mock_socket"}


def process_settings() -> dict[str, object]:
    return {
        "gc": (gc.isenabled(), gc.get_threshold(), gc.get_freeze_count()),
        "handlers": [signal.getsignal(number) for number in signal.valid_signals()],
        "blocked signals": signal.pthread_sigmask(signal.SIG_BLOCK, []),
        "locale": (locale.setlocale(locale.LC_ALL), locale.localeconv()),
        "socket timeout": socket.getdefaulttimeout(),
        "environment": dict(os.environ),
        "paths": (os.getcwd(), [*sys.path]),
    }


@contextmanager
def practicing(habits: set[str]) -> Iterator[None]:
    with ExitStack() as stack:
        for name in sorted(habits):
            stack.enter_context(HABITS[name]())
        yield


def main(guest: str, *habits: str) -> None:
    with practicing({*habits} - BRIEF_HABITS):
        before = process_settings()
        with GUESTS[guest]() as check:
            check()
            # A collection is due while the next check blocks the main thread.
            kept = [[number] for number in range(MANY_OBJECTS)]
            with practicing({*habits} & BRIEF_HABITS):
                check()
            del kept
        assert process_settings() == before


if __name__ == "__main__":
    main(*sys.argv[1:])
