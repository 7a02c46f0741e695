"""Combinations of settings that cover all pairs of values, and nodes that run with them."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack
from itertools import combinations, product
from pathlib import Path
from random import Random
from typing import Any, Final

import hiredis

from clustrio.node.cluster_client.nodes import (
    ClusterNodesLine,
    myself_line,
    parse_info_fields,
    parse_nodes,
)
from clustrio.node.platforms import children
from clustrio.tools.common.wire import Argument, CallError, RespConnection, connect
from clustrio.tools.dev.server_process import CLUSTRIO_SERVER_COMMAND, fast_launchers
from clustrio.tools.local.ports import BUS_PORT_OFFSET, reserve_port

from ..support.slow_link import slow_link
from ..support.tls import Certificates
from ..support.waiting import GENEROUS_TIMEOUT_S

#: The name of a value for each of the `FACTORS`.
Settings = Mapping[str, str]

_PASSWORD: Final = "the-password"
#: The values of each factor, and their directives. `MatrixNode` adds those that differ by node.
FACTORS: Final[Mapping[str, Mapping[str, str]]] = {
    # With both ports, clients and the admin CLI may use either one.
    "ports": {"tcp": "", "both_via_tcp": "", "both_via_tls": "", "tls": "port 0"},
    "bus": {"tcp_bus": "", "tls_bus": "tls-cluster yes"},
    "replication": {"tcp_repl": "", "tls_repl": "tls-replication yes"},
    "login": {
        "open": "",
        "password": f"requirepass {_PASSWORD}",
        "acl": f"user default off\nuser admin on >{_PASSWORD} ~* &* +@all",
    },
    "secret": {"no_secret": "", "secret": "cluster-secret a-secret-for-all-the-nodes"},
    "announce": {
        "direct": "",
        # The proxy accepts connections to a crashed node, so a failover takes the node timeout.
        "nat": "cluster-announce-ip 127.0.0.1\ncluster-node-timeout 5000",
        "hostname": "cluster-announce-hostname localhost\ncluster-preferred-endpoint-type hostname",
    },
    "persistence": {"volatile": "", "rdb": "save 3600 1", "aof": "appendonly yes"},
    "sync": {"diskless": "", "disk": "repl-diskless-sync no", "swap": "repl-diskless-load swapdb"},
    "threads": {"one_thread": "", "io_threads": "io-threads 3"},
    "kind": {
        "manual": "",
        "join": "cluster-shards 3\ncluster-replicas 1",
        "durable": "cluster-durable yes\ncluster-node-timeout 5000",
    },
}
#: The pairs of values with which a node refuses to start, and a part of its error message.
REJECTED_PAIRS: Final = {
    ("tcp", "tls_bus"): "tls-cluster requires tls-port",
    ("tcp", "tls_repl"): "tls-replication requires tls-port",
    ("tls", "tcp_bus"): "requires tls-cluster yes",
    ("volatile", "durable"): "appendonly",
    ("rdb", "durable"): "appendonly",
}


def settings_with(*values: str) -> Settings:
    """Return the settings with these values, and with the first value of all other factors."""
    return {
        factor: next((each for each in choices if each in values), next(iter(choices)))
        for factor, choices in FACTORS.items()
    }


def _interactions(row: Sequence[str]) -> set[tuple[str, ...]]:
    """Return all pairs, and the three TLS settings, which only select a port together."""
    return {*combinations(row, 2), tuple(row[:3])}


def covering_settings() -> Iterator[Settings]:
    """Yield valid settings that together contain every valid interaction, chosen greedily."""
    rows = Random(1).sample([*product(*FACTORS.values())], 1000)
    valid = {row: found for row in rows if (found := _interactions(row)).isdisjoint(REJECTED_PAIRS)}
    missing = set().union(*valid.values())
    while missing:
        best = max(valid, key=lambda row: len(valid[row] & missing))
        missing -= valid[best]
        yield settings_with(*best)


class MatrixNode:
    """A server process that keeps its ports and its directory across restarts."""

    def __init__(
        self, settings: Settings, directory: Path, certificates: Certificates, stack: ExitStack
    ) -> None:
        self.directory = directory
        self._settings = settings
        self._certificates = certificates
        self._stack = stack
        self._link: RespConnection | None = None
        directory.mkdir()
        tcp = reserve_port()
        tls = reserve_port()
        stack.callback(tcp.release)
        stack.callback(tls.release)
        self._lines = [f"port {tcp.port}", "bind 127.0.0.1", "save ''", "cluster-enabled yes"]
        self._lines += ["repl-diskless-sync-delay 0", *certificates.lines()]
        #: The port from which the bus port is derived.
        self.seed_port = tls.port if settings["bus"] == "tls_bus" else tcp.port
        ports = {"bus-port": self.seed_port + BUS_PORT_OFFSET}
        if settings["ports"] != "tls":
            ports["port"] = tcp.port
        if settings["ports"] != "tcp":
            ports["tls-port"] = tls.port
            self._lines.append(f"tls-port {tls.port}")
        if settings["announce"] == "nat":
            ports = {name: stack.enter_context(slow_link(port)) for name, port in ports.items()}
            self._lines += [f"cluster-announce-{name} {port}" for name, port in ports.items()]
        if settings["login"] != "open" and settings["secret"] == "no_secret":
            self._lines += [f"masterauth {_PASSWORD}", f"masteruser {self._user}"]
        self._lines += [FACTORS[factor][value] for factor, value in settings.items()]
        uses_tls = settings["ports"].endswith("tls")
        self._tls = certificates.client_context(certificates.client) if uses_tls else None
        #: The port that clients use.
        self.port = ports["tls-port" if uses_tls else "port"]
        self.address = f"127.0.0.1:{self.port}"

    @property
    def _user(self) -> str:
        return "admin" if self._settings["login"] == "acl" else "default"

    def configure(self, nodes: Sequence[MatrixNode]) -> None:
        """Write the configuration file for a cluster of these nodes."""
        seeds = " ".join(f"127.0.0.1:{node.seed_port}" for node in nodes)
        join = f"cluster-join {seeds}" if self._settings["kind"] == "join" else ""
        (self.directory / "node.conf").write_text("\n".join([*self._lines, join]))

    def start(self) -> None:
        """Start the process, without waiting for it."""
        with (self.directory / "log").open("ab") as log:
            if launch := fast_launchers.get(CLUSTRIO_SERVER_COMMAND):
                self.process = launch(["node.conf"], self.directory, log)
            else:
                command = [*CLUSTRIO_SERVER_COMMAND, "node.conf"]
                self.process = children.start(
                    command, directory=self.directory, stdout=log, stderr=log
                )
        self._stack.callback(self.kill)

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def admin_options(self) -> list[object]:
        """Return the options with which `clustrio cluster` connects."""
        files = self._certificates
        tls = ["--tls", "--cacert", files.ca, "--cert", files.client, "--key", files.client]
        login = ["--user", self._user, "--pass", _PASSWORD]
        return [*(tls if self._tls else ()), *(login if self._settings["login"] != "open" else ())]

    def call(self, *args: Argument) -> Any:
        """Run a command. Raise CallError or OSError if it fails."""
        link = self._link or self._connect()
        self._link = None
        link.send(args)
        reply = link.read()
        self._link = link
        if isinstance(reply, hiredis.ReplyError):
            raise CallError(str(reply))
        return reply

    def _connect(self) -> RespConnection:
        sock = connect("127.0.0.1", self.port, GENEROUS_TIMEOUT_S)
        link = RespConnection(self._tls.wrap_socket(sock) if self._tls else sock)
        self._stack.callback(link.close)
        if self._settings["login"] != "open":
            link.send(("AUTH", self._user, _PASSWORD))
            assert link.read() == b"OK"
        return link

    def info(self, section: str) -> Mapping[str, str]:
        return parse_info_fields(self.call("INFO", section).decode())

    def myself(self) -> ClusterNodesLine:
        return myself_line(parse_nodes(self.call("CLUSTER", "NODES").decode()))

    def healthy_members(self) -> list[ClusterNodesLine]:
        lines = parse_nodes(self.call("CLUSTER", "NODES").decode()).values()
        return [line for line in lines if not line.failure_flag]
