"""What an eavesdropper sees of a self-managed cluster, and whether clients can verify its names.

The nodes announce the ports of a recording proxy, so all traffic between nodes, clients and tools
passes through it. The run without TLS shows that the recording would contain a leak.
"""

import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest
import redis
import trustme

from clustrio.node.platforms import children
from clustrio.tools.admin import cli
from clustrio.tools.dev.server_process import CLUSTRIO_SERVER_COMMAND
from clustrio.tools.local.ports import BUS_PORT_OFFSET, reserve_port

from ..support.recording import recording_proxy
from ..support.waiting import GENEROUS_TIMEOUT_S, wait_for

pytestmark = pytest.mark.slow

SECRET = "the-secret-of-today"
PASSWORD = "the-password-of-today"
KEYS = [f"canary-key:{number}" for number in range(40)]
VALUE = b"canary-value" * 100
DOMAIN = ".cache.test"
CONFIG = f"""
bind 127.0.0.1
save ""
rdbcompression no
repl-diskless-sync-delay 0
user default off
user admin on >{PASSWORD} ~* &* +@all
cluster-secret {SECRET}
cluster-shards 1
cluster-replicas 0
cluster-node-timeout 60000
cluster-announce-ip 127.0.0.1
cluster-preferred-endpoint-type hostname
"""


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


class RecordedCluster:
    """Two nodes behind the proxy. Each node's certificate only has its own hostname."""

    def __init__(self, stack: ExitStack, directory: Path, uses_tls: bool) -> None:
        self.ca_file = directory / "ca.crt"
        authority = trustme.CA()
        authority.cert_pem.write_to_path(self.ca_file)
        # With RESP3, redis-py would be notified of a migration instead of being redirected.
        self.options: dict[str, Any] = {"username": "admin", "password": PASSWORD, "protocol": 2}
        self.options |= {
            "socket_timeout": GENEROUS_TIMEOUT_S,
            "socket_connect_timeout": GENEROUS_TIMEOUT_S,
        }
        if uses_tls:
            self.options |= {"ssl": True, "ssl_ca_certs": self.ca_file, "ssl_check_hostname": True}
        reserved = [reserve_port() for _ in range(4)]
        for each in reserved:
            stack.callback(each.release)
        own_ports, self.ports = [[each.port for each in reserved[start::2]] for start in (0, 1)]
        pairs = list(zip(self.ports, own_ports, strict=True))
        targets = {port + more: own + more for port, own in pairs for more in (0, BUS_PORT_OFFSET)}
        self.records = stack.enter_context(recording_proxy(targets))
        self.nodes: list[redis.Redis] = []
        for number, (port, own_port) in enumerate(pairs):
            name = f"node{number}{DOMAIN}"
            lines = [
                CONFIG,
                "cluster-join " + " ".join(f"127.0.0.1:{each}" for each in self.ports),
                f"cluster-announce-hostname {name}",
                f"cluster-announce-bus-port {port + BUS_PORT_OFFSET}",
                f"replica-announce-port {port}",
            ]
            if uses_tls:
                lines += ["port 0", f"tls-port {own_port}", f"cluster-announce-tls-port {port}"]
                lines += ["tls-cluster yes", "tls-replication yes", "tls-auth-clients no"]
                lines += ["tls-cert-file node.pem", "tls-key-file node.pem"]
                lines += [f'tls-ca-cert-file "{self.ca_file}"']
            else:
                lines += [f"port {own_port}", f"cluster-announce-port {port}"]
            home = directory / name
            home.mkdir()
            (home / "node.conf").write_text("\n".join(lines))
            certificate = authority.issue_cert(name).private_key_and_cert_chain_pem
            certificate.write_to_path(home / "node.pem")
            process = children.start([*CLUSTRIO_SERVER_COMMAND, "node.conf"], directory=home)
            stack.callback(process.wait)
            stack.callback(process.kill)
            self.nodes.append(stack.enter_context(redis.Redis(name, port, **self.options)))
        wait_for(lambda: all(map(is_listening, own_ports)))

    def call(self, number: int, *args: object) -> Any:
        return self.nodes[number].execute_command(*args)  # type: ignore[no-untyped-call]

    def wait_for_shape(self, shape: str) -> None:
        def has_shape() -> bool:
            texts = [self.call(number, "CLUSTER", "INFO") for number in range(2)]
            infos: list[Any] = [node.info("cluster") for node in self.nodes]
            plans = {(info["cluster_shape"], info["cluster_plan_state"]) for info in infos}
            return plans == {(shape, "done")} and all(b"state:ok" in text for text in texts)

        wait_for(has_shape, 0.1)

    def reshape(self, shards: int, replicas: int) -> None:
        self.call(0, "CLUSTER", "SHAPE", shards, replicas)
        self.wait_for_shape(f"{shards}x{replicas}")

    @contextmanager
    def checking_traffic(self, check: Callable[[bytes], None]) -> Iterator[None]:
        """Pass the traffic during a block to `check`."""
        before = [len(record) for record in self.records]
        yield
        records = [*self.records]
        before += [0] * (len(records) - len(before))
        check(b"".join(record[start:] for record, start in zip(records, before, strict=True)))


@pytest.fixture(autouse=True)
def _resolve_test_names(monkeypatch: pytest.MonkeyPatch) -> None:
    resolve = socket.getaddrinfo

    def resolve_locally(host: Any, *rest: Any, **options: Any) -> Any:
        return resolve("127.0.0.1" if str(host).endswith(DOMAIN) else host, *rest, **options)

    monkeypatch.setattr(socket, "getaddrinfo", resolve_locally)


@pytest.mark.parametrize("uses_tls", [True, False], ids=["tls", "plain"])
def test_tls_hides_writes_syncs_migrations_and_backups_from_eavesdropper(
    tmp_path: Path, uses_tls: bool
) -> None:
    def check(traffic: bytes) -> None:
        assert len(traffic) > len(KEYS) // 4 * len(VALUE), "the data has bypassed the proxy"
        assert (b"canary-key" in traffic) == (b"canary-value" in traffic) == (not uses_tls)

    with ExitStack() as stack:
        cluster = RecordedCluster(stack, tmp_path, uses_tls)
        cluster.wait_for_shape("1x0")
        client = redis.RedisCluster(f"node0{DOMAIN}", cluster.ports[0], **cluster.options)
        stack.callback(client.close)
        with cluster.checking_traffic(check):
            for key in KEYS:
                client.set(key, VALUE)
        with cluster.checking_traffic(check):
            cluster.reshape(1, 1)
        assert [node.dbsize() for node in cluster.nodes] == [len(KEYS)] * 2
        with cluster.checking_traffic(check):
            cluster.reshape(2, 0)

        # The client's slot map is outdated, so it follows redirects, and verifies their hostnames.
        assert [client.get(key) for key in KEYS] == [VALUE] * len(KEYS)
        assert any("errorstat_MOVED" in node.info("errorstats") for node in cluster.nodes)
        hosts = {node.host for node in client.nodes_manager.nodes_cache.values()}
        assert hosts == {f"node0{DOMAIN}", f"node1{DOMAIN}"}

        with cluster.checking_traffic(check):
            args = ["backup", f"127.0.0.1:{cluster.ports[0]}", str(tmp_path / "backup")]
            args += ["--user", "admin", "--pass", PASSWORD, "--max-pause", "60"]
            args += ["--connect-timeout", "60"]
            args += ["--tls", "--cacert", str(cluster.ca_file)] if uses_tls else []
            assert cli.main(args) == 0

        if uses_tls:
            with (
                redis.Redis(
                    f"node1{DOMAIN}", cluster.ports[0], **cluster.options
                ) as wrong_hostname_client,
                pytest.raises(redis.ConnectionError, match="Hostname mismatch"),
            ):
                wrong_hostname_client.connection_pool.get_connection()
    assert not any(SECRET.encode() in record for record in cluster.records)
    # Without TLS, clients and backups reveal their passwords, but the nodes' own links still don't.
    leaks = [record for record in cluster.records if PASSWORD.encode() in record]
    assert bool(leaks) == (not uses_tls)
    assert not any(b"CLUSTER-NODE" in record for record in leaks)
