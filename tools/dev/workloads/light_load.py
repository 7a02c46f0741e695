"""Clusters on the loopback interface, and a client that sends them few requests per second."""

import ssl
import time
from collections.abc import Sequence
from contextlib import ExitStack, closing
from math import ceil
from pathlib import Path
from random import Random
from typing import Final

import trustme
from attrs import frozen

from clustrio.slots.hashing import SLOT_COUNT, key_slot
from clustrio.tools.common.wire import LocalConnection, RespConnection, connect
from clustrio.tools.dev.server_process import ServerProcess, StartError
from clustrio.tools.local.ports import reserve_port
from clustrio.tools.local.shape import HOST

_TIMEOUT_S: Final = 120.0
_KEY_COUNT: Final = 6000
_VALUE: Final = "v" * 1024
_READS_PER_WRITE: Final = 10
#: One in this many reads goes to a replica.
_READS_PER_REPLICA_READ: Final = 5
_SCRAPE_INTERVAL_S: Final = 5
#: Less than each shard's keys need, once their number is multiplied by `_FULL_CACHE_KEY_FACTOR`.
_FULL_CACHE_MAXMEMORY: Final = "16mb"
_FULL_CACHE_KEY_FACTOR: Final = 10
_USERS: Final = (
    "user default on nopass ~* &* +@all\nuser app on >secret ~key:* +@all -@admin +info\n"
)


def write_certificates(directory: Path, hosts: Sequence[str] = (HOST,)) -> None:
    """Write a new CA to `ca.pem`, and a key and certificate for the hosts to `node.pem`."""
    authority = trustme.CA()
    authority.cert_pem.write_to_path(directory / "ca.pem")
    certificate = authority.issue_cert(*hosts)
    certificate.private_key_and_cert_chain_pem.write_to_path(directory / "node.pem")


@frozen
class Layout:
    """The nodes of a deployment. Without shards, it is a standalone server."""

    shards: int
    replicas: int
    #: Whether it uses TLS, ACLs, an AOF and `maxmemory`.
    has_production_settings: bool = False


STANDALONE: Final = Layout(0, 0)
DEFAULT_CLUSTER: Final = Layout(3, 1)
PRODUCTION_CLUSTER: Final = Layout(3, 2, has_production_settings=True)


def _wait_for(node: LocalConnection, request: str, text: str) -> None:
    deadline_s = time.monotonic() + _TIMEOUT_S
    while text not in str(node.call(*request.split())):
        if time.monotonic() > deadline_s:
            raise StartError(f"{request} never reported {text}")
        time.sleep(0.05)


class LightLoad:
    """A running deployment. `directory` contains the files of `write_certificates`."""

    def __init__(
        self,
        stack: ExitStack,
        command: Sequence[str],
        layout: Layout,
        directory: Path,
        extra_options: Sequence[str] = (),
    ) -> None:
        self._stack = stack
        self._layout = layout
        self._directory = directory
        #: The primaries come first. Node `i` belongs to shard `i % layout.shards`.
        self.servers: list[ServerProcess] = []
        self._client_and_bus_ports: list[tuple[int, int]] = []
        node_count = layout.shards * (1 + layout.replicas) if layout.shards else 1
        for _ in range(node_count):
            self._start_server(command, list(extra_options))
        self.admins = [
            stack.enter_context(closing(LocalConnection(each.port, _TIMEOUT_S)))
            for each in self.servers
        ]
        if layout.shards:
            self._form_cluster()
        self._clients: list[RespConnection] = []
        self._key_count = _KEY_COUNT
        self._has_short_ttls = False

    def _start_server(self, command: Sequence[str], options: list[str]) -> None:
        bus = reserve_port()
        tls = reserve_port()
        self._stack.callback(bus.release)
        self._stack.callback(tls.release)
        if self._layout.shards:
            options += f"--cluster-enabled yes --cluster-port {bus.port}".split()
            options += ["--repl-diskless-sync-delay", "0"]
        if self._layout.has_production_settings:
            (self._directory / "users.acl").write_text(_USERS, encoding="utf-8")
            options += ["--aclfile", str(self._directory / "users.acl"), "--appendonly", "yes"]
            options += ["--maxmemory", "1gb", "--maxmemory-policy", "allkeys-lru"]
            options += ["--tls-port", str(tls.port), "--tls-auth-clients", "no"]
            options += ["--tls-cluster", "yes", "--tls-replication", "yes"]
            for name, file in (("cert", "node"), ("key", "node"), ("ca-cert", "ca")):
                options += [f"--tls-{name}-file", str(self._directory / f"{file}.pem")]
        server = self._stack.enter_context(
            ServerProcess(command, options, uses_fast_launchers=False)
        )
        self.servers.append(server)
        port = tls.port if self._layout.has_production_settings else server.port
        self._client_and_bus_ports.append((port, bus.port))

    def _form_cluster(self) -> None:
        shards = self._layout.shards
        nodes = self.admins
        for shard in range(shards):
            first = ceil(SLOT_COUNT * shard / shards)
            end = ceil(SLOT_COUNT * (shard + 1) / shards)
            nodes[shard].call("CLUSTER", "ADDSLOTSRANGE", first, end - 1)
            nodes[shard].call("CLUSTER", "SET-CONFIG-EPOCH", shard + 1)
        for ports in self._client_and_bus_ports[1:]:
            nodes[0].call("CLUSTER", "MEET", HOST, *ports)
        for index, node in enumerate(nodes):
            _wait_for(node, "CLUSTER INFO", "cluster_state:ok")
            if index >= shards:
                primary_id = nodes[index % shards].call("CLUSTER", "MYID")
                assert isinstance(primary_id, bytes)
                node.call("CLUSTER", "REPLICATE", primary_id)
        for node in nodes[shards:]:
            _wait_for(node, "INFO replication", "master_link_status:up")
        for node in nodes:
            _wait_for(node, "INFO persistence", "aof_rewrite_in_progress:0")

    def _connect(self, index: int) -> RespConnection:
        client = connect(HOST, self._client_and_bus_ports[index][0], _TIMEOUT_S)
        if self._layout.has_production_settings:
            context = ssl.create_default_context(cafile=self._directory / "ca.pem")
            client = context.wrap_socket(client, server_hostname=HOST)
        connection = self._stack.enter_context(closing(RespConnection(client)))
        if self._layout.has_production_settings:
            _call(connection, "AUTH", "app", "secret")
        is_replica = self._layout.shards > 0 and index >= self._layout.shards
        if is_replica:
            _call(connection, "READONLY")
        return connection

    def _shard_of(self, key: str) -> int:
        return key_slot(key.encode()) * self._layout.shards // SLOT_COUNT

    def fill(self) -> None:
        """Connect a client to each node, and write all keys."""
        if not self._clients:
            self._clients = [self._connect(index) for index in range(len(self.servers))]
        for start in range(0, self._key_count, 500):
            keys = [f"key:{number}" for number in range(start, start + 500)]
            for key in keys:
                self._clients[self._shard_of(key)].send(("SET", key, _VALUE, "EX", 3600))
            for key in keys:
                self._clients[self._shard_of(key)].read()

    def add_background_work(self) -> None:
        """From now on, have a blocked client, expiring keys, a full cache and regular scrapes."""
        for node in self.admins:
            node.call("CONFIG", "SET", "maxmemory", _FULL_CACHE_MAXMEMORY)
        for shard in range(self._layout.shards):
            keys = (f"key:jobs:{number}" for number in range(100))
            key = next(each for each in keys if self._shard_of(each) == shard)
            self._connect(shard).send(("BLPOP", key, 3600))
        self._key_count = _KEY_COUNT * _FULL_CACHE_KEY_FACTOR
        self._has_short_ttls = True
        self.fill()

    def run(self, requests_per_s: int, seconds: float) -> list[float]:
        """Send evenly spaced requests, one at a time, and return their latencies in seconds."""
        rng = Random(0)
        shards = self._layout.shards
        latencies = []
        keys = [f"key:{number}" for number in range(self._key_count)]
        started_s = time.monotonic()
        for number in range(int(requests_per_s * seconds)):
            due_s = started_s + number / requests_per_s
            early_s = due_s - time.monotonic()
            if early_s > 0:
                time.sleep(early_s)
            key = rng.choice(keys)
            index = self._shard_of(key)
            request: tuple[str | int, ...] = ("GET", key)
            if number % (_READS_PER_WRITE + 1) == 0:
                is_brief = self._has_short_ttls and rng.random() < 0.5
                request = ("SET", key, _VALUE, "EX", 1 if is_brief else 3600)
            elif number % _READS_PER_REPLICA_READ == 0 and self._layout.replicas:
                index += shards * rng.randint(1, self._layout.replicas)
            sent_s = time.perf_counter()
            _call(self._clients[index], *request)
            latencies.append(time.perf_counter() - sent_s)
            if self._has_short_ttls and number % (requests_per_s * _SCRAPE_INTERVAL_S) == 0:
                for client in self._clients:
                    _call(client, "INFO", "everything")
        time.sleep(max(0.0, started_s + seconds - time.monotonic()))
        return latencies


def _call(connection: RespConnection, *request: str | int) -> None:
    connection.send(request)
    if isinstance(reply := connection.read(), Exception):
        raise StartError(f"{request[0]} failed: {reply}")
