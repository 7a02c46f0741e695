"""Three instances of `redis-server --sentinel` monitor Clustrio and replace a failed primary."""

import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest
from redis.exceptions import ConnectionError as RedisConnectionError
from redis.exceptions import ReadOnlyError
from redis.exceptions import TimeoutError as RedisTimeoutError
from redis.sentinel import MasterNotFoundError
from redis.sentinel import Sentinel as _Sentinel

from clustrio.tools.dev.server_process import ServerProcess
from clustrio.tools.local.ports import reserve_port
from clustrio.tools.local.views import wait_while_pending

from ..support.servers import start_clustrio

pytestmark = [pytest.mark.slow, pytest.mark.redis_server]

#: redis-py has no type annotations for these methods.
Sentinel: Any = _Sentinel

MASTER_NAME = "shop"
OPTIONS = ("--repl-diskless-sync-delay", "0", "--protected-mode", "no")
TRANSIENT_ERRORS = (RedisConnectionError, RedisTimeoutError, MasterNotFoundError, ReadOnlyError)


def wait_for(description: str, predicate: Callable[[], bool]) -> None:
    def complaint() -> str:
        try:
            return "" if predicate() else "no"
        except TRANSIENT_ERRORS as failure:
            return str(failure) or type(failure).__name__

    wait_while_pending(description, complaint)


@contextmanager
def running_sentinels(primary: ServerProcess, directory: Path) -> Iterator[Any]:
    """Start three sentinels that monitor the primary, and yield a client for them."""
    addresses = []
    with ExitStack() as stack:
        for number in range(3):
            reserved = reserve_port()
            stack.callback(reserved.release)
            sentinel_directory = directory / f"sentinel{number}"
            sentinel_directory.mkdir()
            (sentinel_directory / "sentinel.conf").write_text(
                f"port {reserved.port}\nbind 127.0.0.1\nprotected-mode no\ndir "
                f"{sentinel_directory}\n"
                f"sentinel monitor {MASTER_NAME} 127.0.0.1 {primary.port} 2\n"
                f"sentinel down-after-milliseconds {MASTER_NAME} 1500\n"
                f"sentinel failover-timeout {MASTER_NAME} 10000\n"
            )
            with (sentinel_directory / "log").open("wb") as log:
                process = subprocess.Popen(
                    ["redis-server", str(sentinel_directory / "sentinel.conf"), "--sentinel"],
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                )
            stack.callback(process.wait)
            stack.callback(process.kill)
            addresses.append(("127.0.0.1", reserved.port))
        sentinel = Sentinel(addresses, socket_timeout=2.0)
        yield sentinel
        for each in sentinel.sentinels:
            each.close()


def least_complete_view(sentinel: Any) -> dict[str, object]:
    answers: list[dict[str, object]] = []
    for each in sentinel.sentinels:
        answers.append(each.sentinel_masters()[MASTER_NAME])
    return min(answers, key=lambda answer: (answer["num-slaves"], answer["num-other-sentinels"]))


@pytest.mark.nightly
def test_redis_sentinel_fails_over_clustrio_automatically_and_on_request(tmp_path: Path) -> None:
    with ExitStack() as stack:
        primary, *replicas = (stack.enter_context(start_clustrio(*OPTIONS)) for _ in range(3))
        for replica in replicas:
            with replica.connect() as sock:
                sock.sendall(b"REPLICAOF 127.0.0.1 %d\r\n" % primary.port)
                assert sock.recv(64) == b"+OK\r\n"
        sentinel = stack.enter_context(running_sentinels(primary, tmp_path))
        wait_for(
            "three sentinels that know two replicas",
            lambda: (
                (
                    least_complete_view(sentinel)["num-slaves"],
                    least_complete_view(sentinel)["num-other-sentinels"],
                )
                == (2, 2)
            ),
        )
        assert sentinel.discover_master(MASTER_NAME) == ("127.0.0.1", primary.port)
        client = sentinel.master_for(MASTER_NAME, socket_timeout=2.0)
        reader = sentinel.slave_for(MASTER_NAME, socket_timeout=2.0)
        assert client.set("before", "1")
        assert client.wait(2, 5000) == 2
        assert reader.get("before") == b"1"
        ports = {replica.port for replica in replicas}

        _kill(primary)
        wait_for("the client writes again", lambda: bool(client.set("after", "2")))
        successor = sentinel.discover_master(MASTER_NAME)[1]
        assert successor in ports
        assert client.get("before") == b"1"
        wait_for("the other one follows", lambda: client.wait(1, 1000) == 1)

        # Next, an operator requests a failover to the remaining replica.
        other = (ports - {successor}).pop()
        wait_for("all agree", lambda: _sentinels_agree(sentinel, successor))
        wait_for(
            "the sentinels see a good replica", lambda: bool(sentinel.discover_slaves(MASTER_NAME))
        )
        client.set("last", "3")
        assert client.wait(1, 5000) == 1
        wait_for("an order is taken", lambda: _try_sentinel_failover(sentinel))
        wait_for(
            "the other one is in its place",
            lambda: sentinel.discover_master(MASTER_NAME) == ("127.0.0.1", other),
        )
        wait_for("the client writes again", lambda: bool(client.set("more", "4")))
        assert client.mget("before", "after", "last", "more") == [b"1", b"2", b"3", b"4"]
        client.close()
        reader.close()


def _kill(server: ServerProcess) -> None:
    """Kill the server as in a crash, but keep its port reserved."""
    process = server._process
    assert process is not None
    process.kill()
    process.wait()


def _sentinels_agree(sentinel: Any, port: int) -> bool:
    return all(each.sentinel_masters()[MASTER_NAME]["port"] == port for each in sentinel.sentinels)


def _try_sentinel_failover(sentinel: Any) -> bool:
    try:
        return bool(sentinel.sentinels[0].execute_command("SENTINEL", "FAILOVER", MASTER_NAME))
    except Exception as failure:
        if "INPROG" in str(failure) or "NOGOODSLAVE" in str(failure):
            return False
        raise
