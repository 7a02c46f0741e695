"""Fault injection on a `clustrio.Server`."""

import select
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final

import pytest
import redis
import trustme

from clustrio import (
    LocalCluster,
    LocalSentinel,
    LocalServerError,
    NodeDownError,
    NodeStartError,
    Server,
)
from clustrio.tests.support.waiting import wait_for
from clustrio.tools.common.wire import CallError, LocalConnection
from clustrio.tools.local.ports import reserve_port
from clustrio.tools.local.threads import NodeThread

#: A latency that no test waits for.
HOUR_MS: Final = 3_600_000
FAULTS: Final[dict[str, Callable[[Server], Any]]] = {
    "disconnect": Server.disconnect,
    "isolate": Server.isolate,
    "pause": Server.pause,
    "kill": Server.kill,
    "slow": lambda server: server.slow(HOUR_MS),
    "inject_error": lambda server: server.inject_error("LOADING", times=99),
}


@pytest.fixture(scope="module")
def shared() -> Iterator[Server]:
    with Server() as server:
        yield server


@pytest.fixture
def server(shared: Server) -> Server:
    shared.reset()
    return shared


def long_timeout_client(server: Server) -> redis.Redis:
    return server.client(retry=None, socket_timeout=60, socket_connect_timeout=60)


def assert_request_fails(server: Server) -> None:
    with pytest.raises(redis.RedisError):
        server.client(retry=None, socket_timeout=0.05, socket_connect_timeout=0.05).get("key")


def test_server_down_fault_drops_and_refuses_clients_but_keeps_data(server: Server) -> None:
    client = long_timeout_client(server)
    client.set("key", "value")
    with closing(LocalConnection(server.port)) as connected:
        connected.call("PING")
        with server.disconnect():
            with pytest.raises(ConnectionError):
                connected.call("PING")
            with pytest.raises(redis.ConnectionError, match="refused"):
                client.get("key")
    assert client.get("key") == b"value"


@pytest.mark.parametrize("fault", FAULTS)
def test_server_fault_is_undone_when_with_block_raises(server: Server, fault: str) -> None:
    def fail() -> None:
        with FAULTS[fault](server):
            assert_request_fails(server)
            raise KeyError

    port = server.port
    with pytest.raises(KeyError):
        fail()
    assert (long_timeout_client(server).get("key"), server.port) == (None, port)


@pytest.mark.parametrize("inner", FAULTS)
@pytest.mark.parametrize("outer", ["disconnect", "isolate", "slow"])
def test_network_fault_stays_active_after_nested_fault_is_undone(
    server: Server, outer: str, inner: str
) -> None:
    with FAULTS[outer](server):
        fault = FAULTS[inner](server)
        assert_request_fails(server)
        fault.undo()
        assert_request_fails(server)
    assert long_timeout_client(server).get("key") is None


@pytest.mark.parametrize("stopped", ["pause", "kill"])
def test_network_faults_can_change_while_the_server_is_stopped(
    server: Server, stopped: str
) -> None:
    with FAULTS[stopped](server):
        outage = server.disconnect()
        with pytest.raises(NodeDownError, match=r"call (resume|restart)\(\) first"):
            server.inject_error("LOADING")
    assert_request_fails(server)
    with FAULTS[stopped](server):
        outage.undo()
    assert long_timeout_client(server).ping()


@pytest.mark.parametrize("fault", FAULTS)
def test_server_heal_removes_every_fault(server: Server, fault: str) -> None:
    FAULTS[fault](server)
    server.heal()
    server.advance_clock(0)  # Raises an error unless the server is running.
    assert long_timeout_client(server).get("key") is None


@pytest.mark.parametrize("fault", FAULTS)
def test_server_reset_and_close_remove_injected_fault(fault: str) -> None:
    before = {*threading.enumerate()}
    with Server() as server:
        FAULTS[fault](server)
        server.reset()
        assert long_timeout_client(server).get("key") is None
        with FAULTS[fault](server):
            server.close()
        assert not server.is_running
    with server:
        assert long_timeout_client(server).get("key") is None
    names = [each.name for each in {*threading.enumerate()} - before]
    assert not [name for name in names if name.startswith("clustrio")]


def test_clock_that_is_advanced_during_a_pause_moves_on_resume(server: Server) -> None:
    client = long_timeout_client(server)
    client.set("code", 1, ex=3600)
    with server.pause():
        server.advance_clock(3601)
    assert client.dbsize() == 0


def test_a_paused_server_replies_after_it_resumes(server: Server) -> None:
    server.pause()
    with socket.create_connection((server.host, server.port), 60) as connection:
        connection.sendall(b"INCR n\r\n")
        connection.settimeout(0.05)
        with pytest.raises(TimeoutError):
            connection.recv(99)
        server.resume()
        connection.settimeout(60)
        assert connection.recv(99) == b":1\r\n"


def test_server_that_is_killed_while_paused_executes_nothing(tmp_path: Path) -> None:
    def keep_busy(connection: LocalConnection) -> None:
        """Make the task that serves clients runnable at some of the pauses."""
        with closing(connection), suppress(ConnectionError):
            while True:
                connection.call("INCR", "requests")

    with Server(tmp_path, options={"appendonly": "yes"}) as server:
        for _ in range(15):
            with closing(LocalConnection(server.port)) as writer:
                writer.call("DEL", "requests")
                traffic = threading.Thread(target=keep_busy, args=[LocalConnection(server.port)])
                traffic.start()
                wait_for(lambda: writer.call("EXISTS", "requests"))
                server.pause()
                writer.send(["SET", "key", "value"])
                server.restart()
                traffic.join()
            assert not long_timeout_client(server).exists("key")


def test_server_that_is_disconnected_while_paused_does_not_reply(
    server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    resume = NodeThread.resume

    def resume_and_let_node_run_first(node: NodeThread) -> None:
        resume(node)
        select.select([connection.socket], [], [], 60)

    with closing(LocalConnection(server.port)) as connection:
        connection.call("PING")
        server.pause()
        with server.disconnect(), monkeypatch.context() as patch:
            patch.setattr(NodeThread, "resume", resume_and_let_node_run_first)
            connection.send(["PING"])
            server.resume()
            with pytest.raises(ConnectionError):
                connection.read()


def test_server_without_directory_loses_data_on_restart(server: Server) -> None:
    client = long_timeout_client(server)
    port = server.port
    client.set("key", "value")
    server.kill()
    assert not server.is_running
    assert (server.start().port, client.get("key")) == (port, None)


def test_server_restart_keeps_persisted_data_and_advanced_clock(tmp_path: Path) -> None:
    with Server(tmp_path) as server:
        client = long_timeout_client(server)
        server.advance_clock("1d")
        client.set("key", "value", ex=3600)
        server.restart()
        assert 0 < client.ttl("key") <= 3600


@pytest.mark.slow
def test_injected_latency_applies_to_open_connections_without_breaking_them(server: Server) -> None:
    client = long_timeout_client(server)
    large = b"x" * 5_000_000
    before = client.client_info()
    client.set("large", large)
    with socket.create_connection((server.host, server.port), 60) as reader:
        # Most of these replies are still queued in the server when the connection is diverted.
        reader.sendall(b"GET large\r\n" * 3)
        reader.recv(1, socket.MSG_PEEK)
        with server.slow(20), reader.makefile("rb") as replies:
            started_s = time.monotonic()
            after = client.client_info()
            assert time.monotonic() - started_s >= 0.04
            expected = b"$5000000\r\n%b\r\n" % large * 3
            is_complete = replies.read(len(expected)) == expected
            assert is_complete
    assert (after["id"], after["addr"]) == (before["id"], before["addr"])
    wait_for(lambda: len(client.client_list()) == 1)
    with pytest.raises(LocalServerError, match=r"must be numbers .* got '1s'"):
        server.slow("1s")  # type: ignore[arg-type]
    for latency_ms in (float("inf"), 10**400):
        with pytest.raises(LocalServerError, match="latency_ms"):
            server.slow(latency_ms)


@pytest.mark.posix
def test_network_faults_also_affect_a_unix_socket(tmp_path_factory: pytest.TempPathFactory) -> None:
    path = str(tmp_path_factory.mktemp("s") / "s")
    with (
        Server(options={"unixsocket": path}) as server,
        redis.Redis.from_url(f"unix://{path}", socket_timeout=60) as client,
    ):
        with server.slow(20):
            started_s = time.monotonic()
            assert client.ping()
            assert time.monotonic() - started_s >= 0.04
        with server.disconnect():
            for _ in range(2):
                with pytest.raises(redis.ConnectionError):
                    client.ping()
        assert client.ping()


@pytest.mark.slow
def test_server_restart_keeps_tls_port(tmp_path: Path) -> None:
    identity = str(tmp_path / "identity.pem")
    reserved = reserve_port()
    trustme.CA().issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(identity)
    options = {"tls-cert-file": identity, "tls-key-file": identity, "tls-auth-clients": "no"}
    url = f"rediss://127.0.0.1:{reserved.port}?ssl_cert_reqs=none&ssl_check_hostname=false"
    try:
        with (
            Server(options={**options, "tls-port": reserved.port}) as server,
            redis.Redis.from_url(url, socket_timeout=60, socket_connect_timeout=60) as client,
        ):
            server.restart()
            with server.slow(1):
                assert client.ping()
    finally:
        reserved.release()


def test_scripted_replies_match_by_key_and_by_command(server: Server) -> None:
    client = long_timeout_client(server)
    server.inject_error("READONLY", key="{a}1", times=2)
    server.inject_error("ERR no", command="PING")
    assert client.set("{a}2", 1)
    for _ in range(2):
        with pytest.raises(redis.ReadOnlyError):
            client.set("{a}1", 1)
    assert client.set("{a}1", 1, nx=True)
    with (
        pytest.raises(LocalServerError, match="never fired"),
        server.inject_error("LOADING", command="get"),
        server.pause(),
    ):
        pass
    with pytest.raises(redis.ResponseError, match=r"^no$"):
        client.ping()
    assert client.get("{a}1") == b"1"
    server.inject_error("LOADING")
    with server.pause():
        server.clear_injected_errors()
    assert client.get("{a}1") == b"1"
    with pytest.raises(LocalServerError, match="Did you mean 'READONLY'"):
        server.inject_error("READONY")
    with pytest.raises(LocalServerError, match="Did you mean 'hgetall'"):
        server.inject_error("LOADING", command="hgetal")


@pytest.mark.parametrize(
    ("command", "request_text"),
    [("CONFIG GET", "CONFIG GET port"), ("config", "CONFIG GET port"), ("JSON.GET", "JSON.GET a")],
)
def test_scripted_replies_match_subcommands_and_module_commands(
    server: Server, command: str, request_text: str
) -> None:
    server.inject_error("LOADING", command=command)
    with closing(LocalConnection(server.port)) as caller, pytest.raises(CallError, match="LOADING"):
        caller.call(*request_text.split())


def test_setting_unknown_server_attribute_raises_error_with_hint(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    server: Any = Server()
    with pytest.raises(AttributeError, match=r"use `with server\.disconnect\(\):`"):
        server.connected = False
    with pytest.raises(AttributeError, match=r"no attribute 'maxmemory'.*options="):
        server.maxmemory = "1gb"
    monkeypatch.setattr(server, "client", lambda: "patched")
    assert server.client() == "patched"


def test_server_rejects_writes_while_its_disk_is_full(tmp_path: Path) -> None:
    with Server(tmp_path) as server:
        client = server.client(retry=None)

        def is_writable() -> bool:
            try:
                return bool(client.set("key", "value"))
            except redis.ResponseError as failure:
                assert "MISCONF" in str(failure)  # noqa: PT017
                return False

        with server.fill_disk():
            wait_for(lambda: not is_writable())
        wait_for(is_writable)
        with server.stop():
            assert "bye bye" in server.log()
        assert server.client().get("key") == b"value"


@pytest.mark.parametrize("kind", [Server, LocalCluster, LocalSentinel])
@pytest.mark.parametrize("module", ["gevent.monkey", "eventlet.patcher"])
def test_start_fails_with_advice_after_green_threads_have_patched_the_process(
    monkeypatch: pytest.MonkeyPatch, kind: type[Server | LocalCluster | LocalSentinel], module: str
) -> None:
    patcher = SimpleNamespace(is_anything_patched=lambda: True, already_patched={"thread": True})
    monkeypatch.setitem(sys.modules, module, patcher)
    library = module.partition(".")[0]
    with pytest.raises(NodeStartError, match=rf"{library}.*clustrio run -- pytest"):
        kind().start()
