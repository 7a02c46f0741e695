"""Rotate each kind of credential under load, following the guide on credentials.

The nodes are plain processes. Their files are replaced as Kubernetes does it, by swapping a link.
"""

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path
from tempfile import mkdtemp

import pytest
import trustme

from clustrio.slots.address import Address
from clustrio.tools.admin.connection import Connection, ConnectionOptions
from clustrio.tools.admin.failures import ReplyError, UnreachableError
from clustrio.tools.common.tls import TlsSettings
from clustrio.tools.common.wire import Reply, RespConnection
from clustrio.tools.local.ports import reserve_port

from ..support.servers import start_clustrio
from ..support.waiting import GENEROUS_TIMEOUT_S, wait_for

pytestmark = pytest.mark.slow

HOST = "127.0.0.1"
OLD = "the-secret-of-yesterday"
NEW = "the-secret-of-today"
#: The default user gets its password from `requirepass-file`.
USERS = "user admin on >admin ~* &* +@all\nuser app on password-file={mount}/app ~* +@all -@admin\n"
#: One key in each shard.
KEYS = ("a", "b")
OPTIONS = """
    --cluster-enabled yes --cluster-node-timeout 120000 --cluster-forward yes
    --repl-diskless-sync-delay 0 --repl-timeout 600
    --aclfile {mount}/users --requirepass-file {mount}/password
    --cluster-secret-file {mount}/secret --cluster-secret-scope test
    --tls-port {port} --tls-cluster yes --tls-replication yes --tls-ca-cert-file {mount}/ca
    --tls-cert-file {mount}/server --tls-key-file {mount}/server
    --tls-client-cert-file {mount}/client --tls-client-key-file {mount}/client
"""


def ca_bundle(*authorities: trustme.CA) -> str:
    return "".join(each.cert_pem.bytes().decode() for each in authorities)


def issue_certificates(authority: trustme.CA) -> dict[str, str]:
    return {
        name: authority.issue_cert(HOST).private_key_and_cert_chain_pem.bytes().decode()
        for name in ("server", "client")
    }


def call(client: RespConnection, *args: str) -> Reply:
    client.send(args)
    reply = client.read()
    assert not isinstance(reply, Exception), reply
    return reply


@contextmanager
def application_client(address: Address, access: ConnectionOptions) -> Iterator[RespConnection]:
    """Connect as a client that neither reconnects nor follows redirects."""
    with closing(RespConnection(access.open_socket(address))) as client:
        call(client, *access.login_commands()[0])
        yield client


class Node:
    """A node with its own volume of credentials, and a connection for the test to inspect it."""

    def __init__(self, stack: ExitStack, directory: Path, files: dict[str, str]) -> None:
        self.mount = Path(mkdtemp(dir=directory)) / "current"
        self.update_credentials(files)
        reserved = reserve_port()
        stack.callback(reserved.release)
        self.address = Address(HOST, reserved.port)
        args = [each.format(mount=self.mount, port=reserved.port) for each in OPTIONS.split()]
        self.process = stack.enter_context(start_clustrio(*args))
        access = ConnectionOptions("admin", "admin", timeout_s=GENEROUS_TIMEOUT_S)
        self.admin = stack.enter_context(Connection(Address(HOST, self.process.port), access))

    def update_credentials(self, files: dict[str, str]) -> None:
        version = Path(mkdtemp(dir=self.mount.parent))
        for name, text in files.items():
            (version / name).write_text(text.format(mount=self.mount))
        link = self.mount.with_name("next")
        link.symlink_to(version)
        link.replace(self.mount)

    def credentials_stat(self, kind: str, name: str) -> int:
        parts = self.admin.info("stats")[f"credentials_{kind}"].split(",")
        return int(dict(part.split("=") for part in parts)[name])

    def wait_for_reload(self, kind: str, count_before: int) -> None:
        wait_for(lambda: self.credentials_stat(kind, "reloads") > count_before)

    def has_caught_up(self, offset: int) -> bool:
        return int(self.admin.info()["master_repl_offset"]) >= offset

    def reconnect_replica(self) -> None:
        before = self.continuity_stats()
        assert self.admin.call("CLIENT", "KILL", "TYPE", "replica") == 1
        wait_for(lambda: self.continuity_stats() != before)

    def peer_count(self) -> int:
        lines = self.admin.call_str("CLUSTER", "NODES").splitlines()
        return sum(" connected" in line and "handshake" not in line for line in lines)

    def continuity_stats(self) -> list[str]:
        """Return the INFO fields that a restart, a failover or a new replication link would
        change.
        """
        info = self.admin.info()
        names = ("run_id", "role", "master_replid", "sync_full", "sync_partial_ok")
        return [info[name] for name in names]


class Cluster:
    """Two shards with one replica each, and the credentials that new clients use."""

    def __init__(self, stack: ExitStack, directory: Path) -> None:
        self._stack = stack
        self._directory = directory
        self.authority = trustme.CA()
        self.files = {"users": USERS, "password": OLD, "app": OLD, "secret": OLD}
        self.files |= {"ca": ca_bundle(self.authority), **issue_certificates(self.authority)}
        self.nodes = [Node(stack, directory, self.files) for _ in range(4)]
        self.access = ConnectionOptions(
            "app", OLD, self.tls(self.authority, self.authority), GENEROUS_TIMEOUT_S
        )
        #: Held while a short-lived client uses `access`.
        self._access_lock = threading.Lock()
        self._rounds = [0, 0]
        self._check_load: Callable[[], object] = lambda: None
        self._form()

    def _form(self) -> None:
        first, second, *replicas = self.nodes
        for epoch, node in enumerate(self.nodes, start=1):
            node.admin.call("CLUSTER", "SET-CONFIG-EPOCH", epoch)
        first.admin.call("CLUSTER", "ADDSLOTSRANGE", 0, 8191)
        second.admin.call("CLUSTER", "ADDSLOTSRANGE", 8192, 16383)
        for number, node in enumerate(self.nodes):
            for other in self.nodes[:number]:
                node.admin.call("CLUSTER", "MEET", *other.address)
        wait_for(lambda: all(node.peer_count() == 4 for node in self.nodes))
        for primary, replica in zip((first, second), replicas, strict=True):
            replica.admin.call("CLUSTER", "REPLICATE", primary.admin.call_str("CLUSTER", "MYID"))
        wait_for(self._is_in_sync)
        wait_for(
            lambda: all("state:ok" in node.admin.call_str("CLUSTER", "INFO") for node in self.nodes)
        )

    def _is_in_sync(self) -> bool:
        return all(node.admin.info().get("master_link_status") == "up" for node in self.nodes[2:])

    def tls(self, issuer: trustme.CA, *trusted: trustme.CA) -> TlsSettings:
        directory = Path(mkdtemp(dir=self._directory))
        (directory / "ca").write_text(ca_bundle(*trusted))
        (directory / "client").write_text(issue_certificates(issuer)["client"])
        return TlsSettings(str(directory / "ca"), None, str(directory / "client"))

    def roll_out(self, kind: str, **files: str) -> None:
        """Update one node and then the others, so that the load also meets a mixed cluster."""
        self.files |= files
        for group in (self.nodes[:1], self.nodes[1:]):
            before = {node: node.credentials_stat(kind, "reloads") for node in group}
            for node in group:
                node.update_credentials(self.files)
            for node in group:
                node.wait_for_reload(kind, before[node])
            self._wait_for_load()

    def assert_invalid_files_are_ignored(self, kind: str, **files: str) -> None:
        for node in self.nodes:
            node.update_credentials(self.files | files)
        wait_for(lambda: all(node.credentials_stat(kind, "failing") for node in self.nodes))
        assert all("the previous ones stay in effect" in node.process.log() for node in self.nodes)
        self._wait_for_load()

    def switch_client_credentials(
        self, user: str, password: str, tls: TlsSettings | None = None
    ) -> None:
        with self._access_lock:
            self.access = ConnectionOptions(
                user, password, tls or self.access.tls, GENEROUS_TIMEOUT_S
            )
        self._wait_for_load()

    def assert_rejected(self, access: ConnectionOptions) -> None:
        for node in self.nodes:
            with (
                pytest.raises((ReplyError, UnreachableError)),
                Connection(node.address, access) as client,
            ):
                client.call("PING")

    def assert_new_links_work(self) -> None:
        """Reconnect the replicas, and add a node that has only ever seen the current files."""
        for primary in self.nodes[:2]:
            primary.reconnect_replica()
        wait_for(self._is_in_sync)
        new = Node(self._stack, self._directory, self.files)
        for node in self.nodes:
            node.admin.call("CLUSTER", "MEET", *new.address)
        wait_for(lambda: all(node.peer_count() == 5 for node in (new, *self.nodes)))

    # --- the load ---------------------------------------------------------------------------------

    @contextmanager
    def under_load(self) -> Iterator[None]:
        """Fail on any error reply, lost connection or write, failover or restart."""
        before = [node.continuity_stats() for node in self.nodes]
        is_over = threading.Event()
        with (
            application_client(self.nodes[0].address, self.access) as persistent_client,
            ThreadPoolExecutor() as pool,
        ):

            def repeat(number: int, write: Callable[[], None], pause_s: float) -> None:
                while not is_over.wait(pause_s):
                    write()
                    self._rounds[number] += 1

            tasks = [
                pool.submit(repeat, 0, lambda: self._write(persistent_client), 0.005),
                pool.submit(repeat, 1, self._connect_and_write, 0.05),
            ]
            self._check_load = lambda: [task.result() for task in tasks if task.done()]
            try:
                self._wait_for_load()
                yield
            finally:
                is_over.set()
            for task in tasks:
                task.result()
            assert [call(persistent_client, "GET", key) for key in KEYS] == [
                b"%d" % sum(self._rounds)
            ] * 2
        for primary, replica in zip(self.nodes[:2], self.nodes[2:], strict=True):
            offset = int(primary.admin.info()["master_repl_offset"])
            wait_for(partial(replica.has_caught_up, offset))
        assert [node.continuity_stats() for node in self.nodes] == before
        for node in self.nodes:
            assert "Closing the cluster bus link" not in node.process.log()
            assert OLD not in node.process.log()
            assert NEW not in node.process.log()

    def _write(self, client: RespConnection) -> None:
        for key in KEYS:
            call(client, "INCR", key)

    def _connect_and_write(self) -> None:
        """Write as a new client, for which the node opens new links to the primaries."""
        address = self.nodes[self._rounds[1] % len(self.nodes)].address
        with self._access_lock, application_client(address, self.access) as client:
            self._write(client)

    def _wait_for_load(self) -> None:
        """Wait until a new client has written through every node."""
        targets = [count + len(self.nodes) + 1 for count in self._rounds]

        def has_written() -> bool:
            self._check_load()
            return all(count >= least for count, least in zip(self._rounds, targets, strict=True))

        wait_for(has_written)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with ExitStack() as stack:
        yield Cluster(stack, tmp_path)


@pytest.mark.ci_cases("app-app")
@pytest.mark.parametrize(("user", "file"), [("default", "password"), ("app", "app")])
def test_password_rotation_under_load_causes_no_errors(
    cluster: Cluster, user: str, file: str
) -> None:
    old = ConnectionOptions(user, OLD, cluster.access.tls, GENEROUS_TIMEOUT_S)
    cluster.access = old
    with cluster.under_load():
        cluster.assert_invalid_files_are_ignored("passwords", **{file: ""})
        cluster.roll_out("passwords", **{file: f"{OLD}\n{NEW}\n"})
        cluster.switch_client_credentials(user, NEW)
        cluster.roll_out("passwords", **{file: f"{NEW}\n"})
    cluster.assert_rejected(old)


@pytest.mark.nightly
def test_acl_file_reload_under_load_causes_no_errors(cluster: Cluster) -> None:
    tls = cluster.access.tls
    first, second = (f"user {name} on >{name} ~* +@all -@admin\n" for name in ("first", "second"))
    with cluster.under_load():
        cluster.assert_invalid_files_are_ignored(
            "aclfile", users=USERS + "user first +nosuchcommand\n"
        )
        cluster.roll_out("aclfile", users=USERS + first + second)
        cluster.switch_client_credentials("second", "second")
        cluster.roll_out("aclfile", users=USERS + second)
    cluster.assert_rejected(ConnectionOptions("first", "first", tls, GENEROUS_TIMEOUT_S))


def test_cluster_secret_rotation_under_load_causes_no_errors(cluster: Cluster) -> None:
    with cluster.under_load():
        cluster.assert_invalid_files_are_ignored("cluster_secret", secret="short")
        for secrets in (f"{OLD} {NEW}", f"{NEW} {OLD}", NEW):
            cluster.roll_out("cluster_secret", secret=secrets)
    cluster.assert_new_links_work()


def test_tls_certificate_and_ca_rotation_under_load_causes_no_errors(cluster: Cluster) -> None:
    old, new = cluster.authority, trustme.CA()
    with cluster.under_load():
        cluster.assert_invalid_files_are_ignored("tls", server=cluster.files["server"][:-200])
        cluster.roll_out("tls", ca=ca_bundle(old, new))
        cluster.switch_client_credentials("app", OLD, cluster.tls(new, old, new))
        cluster.roll_out("tls", **issue_certificates(new))
        cluster.switch_client_credentials("app", OLD, cluster.tls(new, new))
        cluster.roll_out("tls", ca=ca_bundle(new))
    cluster.assert_rejected(
        ConnectionOptions("app", OLD, cluster.tls(old, new), GENEROUS_TIMEOUT_S)
    )
    cluster.assert_new_links_work()
