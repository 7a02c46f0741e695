"""A process that lacks descriptors, threads, its directory or DNS keeps running, and recovers."""

import contextlib
import shutil
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from pathlib import Path
from time import monotonic, sleep

import psutil
import pytest
from attrs import frozen

from clustrio.gossip.protocol.limits import BUS_PORT_OFFSET
from clustrio.tools.dev.server_process import CLUSTRIO_SERVER_COMMAND, ServerProcess
from clustrio.tools.local.ports import reserve_port

from ...support.platforms import IS_LINUX, limit_open_descriptors, limit_resource
from ...support.raw import RawClient, bulk, simple
from ...support.servers import client_of, start_clustrio
from ...support.waiting import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.posix]

OBSERVATION_TIME_S = 2.0
#: RLIMIT_NPROC doesn't apply to root. Instead, threads get stacks that won't fit into RLIMIT_AS.
THREAD_STACK_BYTES = 512 << 20
#: Runs a module. Its lookups hang for as long as the file in the first argument exists.
LAUNCHER = f"""
import os, runpy, socket, sys, threading, time
outage_file, module = sys.argv.pop(1), sys.argv.pop(1)
real_getaddrinfo = socket.getaddrinfo

def getaddrinfo(host, port, family=0, type=0, proto=0, flags=0):
    while not flags & socket.AI_NUMERICHOST and os.path.exists(outage_file):
        time.sleep(0.05)
    return real_getaddrinfo(host, port, family, type, proto, flags)

socket.getaddrinfo = getaddrinfo
threading.stack_size({THREAD_STACK_BYTES})
runpy.run_module(module, run_name="__main__", alter_sys=True)
"""


@frozen
class Subject:
    """The process under test."""

    pid: int
    port: int
    client: RawClient
    directory: Path
    dns_outage_file: Path


Launcher = Callable[..., Subject]
Condition = Callable[[Subject], AbstractContextManager[None]]


@pytest.fixture
def launch(tmp_path: Path) -> Iterator[Launcher]:
    """Return a function that runs a module, and check that the process neither exits nor raises."""
    directory = tmp_path / "data"
    directory.mkdir()
    outage_file = tmp_path / "dns-outage"
    log_path = tmp_path / "log"

    def start(module: str, *args: object) -> Subject:
        reserved = reserve_port()
        stack.callback(reserved.release)
        command = [sys.executable, "-c", LAUNCHER, outage_file, module, *args]
        command += ["--port", reserved.port]
        with log_path.open("wb") as log:
            process = subprocess.Popen([*map(str, command)], cwd=directory, stdout=log, stderr=log)
        stack.enter_context(process)
        stack.callback(process.kill)

        def is_listening() -> bool:
            assert process.poll() is None
            with socket.socket() as probe:
                return probe.connect_ex(("127.0.0.1", reserved.port)) == 0

        wait_for(is_listening)
        client = stack.enter_context(RawClient("127.0.0.1", reserved.port))
        wait_for(lambda: client.call("PING") == simple("PONG"))
        return Subject(process.pid, reserved.port, client, directory, outage_file)

    with contextlib.ExitStack() as stack:
        yield start
    assert "Traceback" not in log_path.read_text("utf-8"), log_path.read_text("utf-8")


def no_descriptors(subject: Subject) -> AbstractContextManager[None]:
    return limit_resource(subject.pid, "RLIMIT_NOFILE", 3)


def no_threads(subject: Subject) -> AbstractContextManager[None]:
    used_bytes = psutil.Process(subject.pid).memory_info().vms
    return limit_resource(subject.pid, "RLIMIT_AS", used_bytes + THREAD_STACK_BYTES // 2)


@contextlib.contextmanager
def no_directory(subject: Subject) -> Iterator[None]:
    directory = Path(psutil.Process(subject.pid).cwd())
    shutil.rmtree(directory)
    yield
    directory.mkdir()


@contextlib.contextmanager
def no_dns(subject: Subject) -> Iterator[None]:
    subject.dns_outage_file.touch()
    yield
    subject.dns_outage_file.unlink()


def assert_keeps_answering(client: RawClient) -> None:
    started = monotonic()
    while monotonic() - started < OBSERVATION_TIME_S:
        # As in Redis, a node that can't save rejects PING along with writes.
        assert client.call("PING").text.startswith((b"PONG", b"MISCONF"))
        sleep(0.05)


def run_background_save(client: RawClient, command: str) -> bytes:
    """Request a save or a rewrite, wait until none is running, and return INFO persistence."""
    assert b"internal error" not in client.call(command).text
    wait_for(lambda: b"in_progress:1" not in client.call("INFO", "persistence").text)
    return client.call("INFO", "persistence").text


def check_node(launch: Launcher, condition: Condition) -> None:
    """Make a node save, rewrite its AOF, and get a full sync from a primary's hostname."""
    options = ("--appendonly", "yes", "--save", "1 1", "--enable-protected-configs", "yes")
    node = launch("clustrio.node", *options)
    client = node.client
    with start_clustrio("--repl-diskless-sync-delay", "0") as primary, client_of(primary) as writer:
        writer.call("SET", "key", "replicated")
        with condition(node):
            assert client.call("SET", "key", "own") == simple("OK")
            run_background_save(client, "BGSAVE")
            run_background_save(client, "BGREWRITEAOF")
            client.call("REPLICAOF", "localhost", primary.port)
            assert_keeps_answering(client)
        wait_for(lambda: client.call("CONFIG", "SET", "dir", str(node.directory)) == simple("OK"))
        wait_for(lambda: client.call("GET", "key") == bulk("replicated"))
        wait_for(lambda: b"bgsave_status:ok" in run_background_save(client, "BGSAVE"))
        wait_for(lambda: b"bgrewrite_status:ok" in run_background_save(client, "BGREWRITEAOF"))
        assert (node.directory / "dump.rdb").exists()


def check_sentinel(launch: Launcher, condition: Condition) -> None:
    """Make a sentinel connect to a primary by name, save its configuration, and run a script."""
    with start_clustrio() as primary:
        config = primary.directory / "sentinel.conf"
        config.write_text("sentinel resolve-hostnames yes\nsentinel deny-scripts-reconfig no\n")
        sentinel = launch("clustrio.tools", "sentinel", config)
        client = sentinel.client
        with condition(sentinel):
            client.call("SENTINEL", "MONITOR", "shop", "localhost", primary.port, 1)
            client.call("SENTINEL", "SET", "shop", "notification-script", "/bin/true")
            client.call("SENTINEL", "SET", "shop", "down-after-milliseconds", 1000)
            assert_keeps_answering(client)
        with client_of(primary) as observer:
            wait_for(lambda: b"name=sentinel-" in observer.call("CLIENT", "LIST").text)
        wait_for(lambda: b"status=ok" in client.call("INFO", "sentinel").text)
        assert client.call("SENTINEL", "FLUSHCONFIG") == simple("OK")


def check_proxy(launch: Launcher, condition: Condition) -> None:
    """Make the proxy connect to a node that announces a name."""
    options = ("--cluster-enabled", "yes", "--cluster-announce-ip", "localhost")
    with start_clustrio(*options) as node, client_of(node) as writer:
        writer.call("CLUSTER", "ADDSLOTSRANGE", 0, 16383)
        wait_for(lambda: writer.call("SET", "key", "value") == simple("OK"))
        proxy = launch("clustrio.tools", "proxy", f"127.0.0.1:{node.port}")
        with RawClient("127.0.0.1", proxy.port) as reader:
            assert reader.call("PING") == simple("PONG")
            with condition(proxy):
                reader.send("GET", "key")
                assert_keeps_answering(proxy.client)
            reply = reader.read()
            assert reply == bulk("value") or reply.type_byte == b"-"
            wait_for(lambda: reader.call("GET", "key") == bulk("value"))


@pytest.mark.skipif(not IS_LINUX, reason="changes the limits of another process")
@pytest.mark.ci_cases("check_node-no_threads", "check_node-no_directory", "*sentinel-no_threads")
@pytest.mark.parametrize("condition", [no_descriptors, no_threads, no_directory, no_dns])
@pytest.mark.parametrize("check", [check_node, check_sentinel, check_proxy])
def test_process_survives_and_recovers(
    launch: Launcher, check: Callable[[Launcher, Condition], None], condition: Condition
) -> None:
    check(launch, condition)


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
            assert_keeps_answering(client)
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
