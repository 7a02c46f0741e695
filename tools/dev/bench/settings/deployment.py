"""A cluster of two processes, and the clients that run a scenario on it."""

import socket
import ssl
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from functools import cache, lru_cache
from pathlib import Path
from random import Random
from typing import Final

from clustrio.node.platforms import children
from clustrio.slots.hashing import SLOT_COUNT
from clustrio.tools.common.wire import LocalConnection, RespConnection
from clustrio.tools.dev.server_process import ServerProcess, StartError
from clustrio.tools.local.ports import reserve_port
from clustrio.tools.local.shape import HOST

from ..features import expect_reply
from ..measure import BenchmarkStats, pin_to_cpu
from .scenarios import (
    AWAY_SLOT,
    CREATE_USER,
    IMPORTING_SLOT,
    KEY_NUMBERS,
    LOAD_FUNCTION,
    LOG_IN,
    MIGRATING_SLOT,
    Peer,
    Scenario,
    encode_requests,
)

_CLIENT_COUNT: Final = 20
#: How many pipelines each client sends in a run, by their depth.
_PIPELINES_BY_DEPTH: Final = {1: 600, 16: 200, 2000: 3}
_TIMEOUT_S: Final = 60.0
#: The only one that Redis accepts. Clustrio would otherwise use the system's preferred group.
KEY_EXCHANGE_GROUP: Final = "prime256v1"
_encode_cached: Final = cache(encode_requests)


def wait_for_info(node: LocalConnection, request: str, *fields: str) -> None:
    """Wait until the reply to a request contains all of these strings."""
    deadline_s = time.monotonic() + _TIMEOUT_S
    while not all(map(str(node.call(*request.split())).__contains__, fields)):
        if time.monotonic() > deadline_s:
            raise StartError(f"{request} never reported {fields}")
        time.sleep(0.02)


def fill(node: LocalConnection, request: str, numbers: Sequence[int]) -> None:
    """Send a request once for each number."""
    for start in range(0, len(numbers), 1000):
        batch = numbers[start : start + 1000]
        node.socket.sendall(b"".join(_encode_cached(request, number) for number in batch))
        for _ in batch:
            node.read()


def flush(node: LocalConnection) -> None:
    """Delete all keys, and wait until their memory has been freed."""
    node.call("FLUSHALL")
    wait_for_info(node, "INFO memory", "lazyfree_pending_objects:0")


def start_node(
    stack: ExitStack, command: Sequence[str], options: list[str], certificates: Path | None
) -> tuple[ServerProcess, int, int]:
    """Start a server, and return it with its TLS port (0 without certificates) and bus port."""
    bus = reserve_port()
    tls = reserve_port()
    stack.callback(bus.release)
    stack.callback(tls.release)
    options = [*options, "--cluster-port", str(bus.port), "--repl-diskless-sync-delay", "0"]
    if certificates is not None:
        options += ["--tls-port", str(tls.port), "--tls-auth-clients", "no"]
        options += ["--tls-cluster", "yes", "--tls-replication", "yes"]
        for name, file in (("cert", "node"), ("key", "node"), ("ca-cert", "ca")):
            options += [f"--tls-{name}-file", str(certificates / f"{file}.pem")]
    server = stack.enter_context(ServerProcess(command, options))
    return server, tls.port if certificates else 0, bus.port


def _greet(client: socket.socket, requests: str) -> None:
    connection = RespConnection(client)
    client.sendall(encode_requests(requests))
    for request in filter(None, requests.split("|")):
        if not request.startswith("BLPOP") and isinstance(reply := connection.read(), Exception):
            raise StartError(f"{request} failed: {reply}")


class Deployment:
    """A primary and its peer. `directory` contains `ca.pem` and `node.pem`."""

    def __init__(
        self, stack: ExitStack, command: Sequence[str], peer: Peer, directory: Path, cpu: int | None
    ) -> None:
        self._peer = peer
        self._cpu = cpu
        self._tls_context = ssl.create_default_context(cafile=directory / "ca.pem")
        self._tls_context.set_ecdh_curve(KEY_EXCHANGE_GROUP)
        options = ["--cluster-enabled", "yes", "--auto-aof-rewrite-percentage", "0"]
        certificates = directory if peer is Peer.TLS_REPLICA else None
        started = [start_node(stack, command, options, certificates) for _ in range(2)]
        self._servers, self._tls_ports, bus_ports = zip(*started, strict=True)
        self._nodes = [
            stack.enter_context(closing(LocalConnection(each.port, _TIMEOUT_S)))
            for each in self._servers
        ]
        self._form_cluster(self._tls_ports[1] or self._servers[1].port, bus_ports[1])

    def _form_cluster(self, peer_port: int, peer_bus_port: int) -> None:
        first, second = self._nodes
        away = (AWAY_SLOT, IMPORTING_SLOT) if self._peer is Peer.PRIMARY else ()
        first.call("CLUSTER", "ADDSLOTS", *(slot for slot in range(SLOT_COUNT) if slot not in away))
        if away:
            second.call("CLUSTER", "ADDSLOTS", *away)
        first.call("CLUSTER", "MEET", HOST, peer_port, peer_bus_port)
        for node in self._nodes:
            node.call(*CREATE_USER)
            wait_for_info(node, "CLUSTER INFO", "cluster_state:ok")
        first.call(*LOAD_FUNCTION)
        if not away:
            second.call("CLUSTER", "REPLICATE", self._node_id(0))
            wait_for_info(second, "INFO replication", "master_link_status:up")

    def _node_id(self, index: int) -> bytes:
        node_id = self._nodes[index].call("CLUSTER", "MYID")
        assert isinstance(node_id, bytes)
        return node_id

    def _connect(self, index: int, *, uses_tls: bool) -> socket.socket:
        if not uses_tls:
            server: ServerProcess = self._servers[index]
            return server.connect(_TIMEOUT_S)
        client = socket.create_connection((HOST, self._tls_ports[index]), _TIMEOUT_S)
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return self._tls_context.wrap_socket(client, server_hostname=HOST)

    def _wait_for_replica(self) -> None:
        if self._peer is not Peer.PRIMARY:
            self._nodes[0].call("SET", "marker", 1)
            if self._nodes[0].call("WAIT", 1, 30_000) != 1:
                raise StartError("the replica didn't catch up")

    @contextmanager
    def _prepared(self, scenario: Scenario) -> Iterator[None]:
        primary = self._nodes[0]
        with ExitStack() as stack:
            flush(primary)
            self._wait_for_replica()
            for name, value in scenario.config.items():
                original = primary.call("CONFIG", "GET", name)
                assert isinstance(original, list)
                assert isinstance(original[1], bytes)
                stack.callback(primary.call, "CONFIG", "SET", name, original[1])
                primary.call("CONFIG", "SET", name, value)
            wait_for_info(
                primary, "INFO persistence", "aof_rewrite_in_progress:0", "aof_rewrite_scheduled:0"
            )
            fill(primary, scenario.fill, KEY_NUMBERS)
            if self._peer is Peer.PRIMARY:
                for slot, state in ((MIGRATING_SLOT, "MIGRATING"), (IMPORTING_SLOT, "IMPORTING")):
                    primary.call("CLUSTER", "SETSLOT", slot, state, self._node_id(1))
                    stack.callback(primary.call, "CLUSTER", "SETSLOT", slot, "STABLE")
            _greet(stack.enter_context(self._connect(0, uses_tls=False)), scenario.other_client)
            self._wait_for_replica()
            yield

    def _cpu_us(self, index: int, action: Callable[[], None], count: int) -> BenchmarkStats:
        """Return a node's CPU time per item. Only that node runs on the reserved CPU."""
        server = self._servers[index]
        pin_to_cpu(server, self._cpu)
        pin_to_cpu(
            self._servers[1 - index],
            None if self._cpu is None else children.pinnable_processors()[0],
        )
        before_s = server.cpu_seconds()
        action()
        self._wait_for_replica()
        return {"cpu_us": (server.cpu_seconds() - before_s) / count * 1e6}

    def run(self, scenario: Scenario, depth: int, scale: float) -> BenchmarkStats:
        """Run a scenario once, and check all replies."""
        turns = _turns(scenario, depth, max(1, int(_PIPELINES_BY_DEPTH[depth] * scale)))
        port = b":%d\r" % self._servers[1].port
        with self._prepared(scenario), ExitStack() as stack:
            clients = [
                stack.enter_context(
                    self._connect(scenario.is_sent_to_peer, uses_tls=scenario.uses_tls)
                )
                for _ in turns[0]
            ]
            for client in clients:
                _greet(client, scenario.greeting)

            def exchange() -> None:
                for turn in turns:
                    for client, (requests, _) in zip(clients, turn, strict=True):
                        client.sendall(requests)
                    for client, (_, replies) in zip(clients, turn, strict=True):
                        expect_reply(
                            client,
                            replies.replace(b":PEER\r", port) if replies[:1] == b"-" else replies,
                        )

            return self._cpu_us(
                scenario.is_measured_on_peer, exchange, len(turns) * _CLIENT_COUNT * depth
            )

    def log_in(self, count: int, *, uses_tls: bool) -> BenchmarkStats:
        """Connect, log in and disconnect `count` times."""

        def connect() -> None:
            for _ in range(count):
                with self._connect(0, uses_tls=uses_tls) as client:
                    _greet(client, LOG_IN)

        return self._cpu_us(0, connect, count)


@lru_cache(maxsize=1)
def _turns(scenario: Scenario, depth: int, count: int) -> list[list[tuple[bytes, bytes]]]:
    """Return the requests and the expected replies of each client, in each of `count` turns."""
    rng = Random(0)
    turns = []
    for turn in range(count):
        pipelines = []
        wakers = []
        for client in range(_CLIENT_COUNT):
            # Clients use different keys in a turn, so that their order doesn't affect the replies.
            numbers = rng.choices(
                KEY_NUMBERS[(client + turn) % _CLIENT_COUNT :: _CLIENT_COUNT], k=depth
            )
            items = [
                (*scenario.exchange(index), number)
                for index, number in enumerate(numbers, turn * depth + client)
            ]
            requests = b"".join(_encode_cached(text, number) for text, _, number in items)
            replies = "".join(text.replace("#", str(number)) for _, text, number in items)
            pipelines.append((requests, replies.encode()))
            if scenario.waker:
                wakers.append((encode_requests(scenario.waker, numbers[0]), b":1\r\n"))
        turns.append(pipelines + wakers)
    return turns
