"""A cluster with production settings, in which each node has its own network namespace.

It must run inside `run_in_namespace`, whose namespace contains the clients and routes the packets.
"""

import shutil
import ssl
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack
from functools import cache
from pathlib import Path
from typing import Final

from clustrio.node.platforms import children
from clustrio.tools.common.wire import LocalConnection, RespConnection, connect
from clustrio.tools.discovery.directories import LOG_FILE
from clustrio.tools.local.engine import LaunchSpec
from clustrio.tools.local.errors import NodeStartError, NotSupportedError
from clustrio.tools.local.faults import Fault
from clustrio.tools.local.node import Node, NodeInternals, cluster_nodes_of, internals_of, myself_of
from clustrio.tools.local.ports import Ports
from clustrio.tools.local.processes import ProcessEngine
from clustrio.tools.local.shape import plan_added_node, slot_ranges
from clustrio.tools.local.views import wait_while_pending

from ...workloads.light_load import write_certificates
from ...workloads.network_namespace import (
    drop_packets,
    dropping_packets,
    machine_host,
    routed_machine,
)
from ..servers import CLUSTRIO

PORT: Final = 6379
PASSWORD: Final = "secret"
APP_LOGIN: Final = ("AUTH", "app", PASSWORD)
ADMIN_LOGIN: Final = ("AUTH", "admin", PASSWORD)
#: The application's user only has access to the keys that start with one of these words.
_KEY_PREFIXES: Final = ("key", "string", "hash", "list", "set", "zset")
_USERS: Final = f"""user default off
user admin on >{PASSWORD} ~* &* +@all
user app on >{PASSWORD} {" ".join(f"~{each}:*" for each in _KEY_PREFIXES)} +@all -@admin
"""
_BUS_PORT: Final = PORT + 10_000
_MEET_INTERVAL_S: Final = 5.0
_MACHINES_MAX: Final = 16
_TIMEOUT_S: Final = 240.0
_OPTIONS: Final = {
    "port": "0",
    "tls-port": str(PORT),
    "tls-cluster": "yes",
    "tls-replication": "yes",
    "tls-auth-clients": "no",
    "masteruser": "admin",
    "masterauth": PASSWORD,
    "cluster-enabled": "yes",
    "cluster-allow-replica-migration": "no",
    "appendonly": "yes",
    "save": '""',
    "maxmemory-policy": "noeviction",
    "repl-diskless-sync-delay": "0",
}
_CLUSTRIO_OPTIONS: Final = {
    "cluster-secret": "the-secret-of-the-benchmark-cluster",
    "shutdown-on-sigterm": "failover",
}


@cache
def client_tls_context(directory: Path) -> ssl.SSLContext:
    """Return a context that trusts the nodes of the cluster in this directory."""
    return ssl.create_default_context(cafile=directory / "ca.pem")


class _AdminConnection(LocalConnection):
    def __init__(self, host: str, context: ssl.SSLContext, timeout_s: float) -> None:
        plain = connect(host, PORT, timeout_s)
        RespConnection.__init__(self, context.wrap_socket(plain, server_hostname=host))
        self.call(*ADMIN_LOGIN)


class _RoutedNode(Node):
    @property
    def host(self) -> str:
        return machine_host(self.number)

    @property
    def node_id(self) -> str:
        return myself_of(self).node_id


class _RoutedNodeInternals(NodeInternals):
    def connect(self, database: int = 0, timeout_s: float = 60.0) -> LocalConnection:
        assert database == 0
        context = client_tls_context(self.plan.directory.parent)
        return _AdminConnection(machine_host(self.plan.number), context, timeout_s)


def replication_offset(node: Node) -> int:
    """Return the node's position in its shard's replication stream."""
    return int(node.info("replication")["master_repl_offset"])


def delete_data(directory: Path) -> None:
    """Delete the AOFs and snapshots of a stopped cluster, but keep its logs and configuration."""
    for path in list(directory.glob("*/**/*")):
        if path.is_file() and path.name != LOG_FILE and path.suffix != ".conf":
            path.unlink(missing_ok=True)


class RoutedCluster:
    """Starts nodes, and injects their faults. The nodes are killed when `stack` is closed."""

    password: str | None = None

    def __init__(
        self,
        stack: ExitStack,
        server: str,
        command: Sequence[str],
        directory: Path,
        options: Mapping[str, str],
    ) -> None:
        self._stack = stack
        self._command = command
        self.directory = directory
        self._engine = ProcessEngine(keeps_data=False)
        stack.callback(self._engine.close)
        #: The current members, and all nodes that were ever started.
        self.nodes: list[Node] = []
        self.all_nodes: list[Node] = []
        shutil.rmtree(directory, ignore_errors=True)
        directory.mkdir(parents=True)
        write_certificates(directory, [machine_host(n + 1) for n in range(_MACHINES_MAX)])
        (directory / "users.acl").write_text(_USERS, encoding="utf-8")
        directives = {
            **_OPTIONS,
            **(_CLUSTRIO_OPTIONS if server == CLUSTRIO else {}),
            "aclfile": f'"{directory}/users.acl"',
            "tls-cert-file": f'"{directory}/node.pem"',
            "tls-key-file": f'"{directory}/node.pem"',
            "tls-ca-cert-file": f'"{directory}/ca.pem"',
            **options,
        }
        text = "".join(f"{name} {value}\n" for name, value in directives.items())
        (directory / "server.conf").write_text(text, encoding="utf-8")

    def wait(self, description: str, pending_reason: Callable[[], object]) -> None:
        """Wait until `pending_reason` returns a false value. Fail early if a node exits."""

        def check() -> object:
            for node in self.nodes:
                if internals_of(node).is_started and not node.is_running:
                    raise NodeStartError(f"{node} has exited:\n{node.log()[-3000:]}")
            return pending_reason()

        wait_while_pending(description, check, self.nodes, _TIMEOUT_S)

    # --- membership -------------------------------------------------------------------------------

    def create(self, shard_count: int, replica_count: int) -> None:
        """Form the cluster. A node's index modulo `shard_count` is the number of its shard."""
        nodes = self.start_nodes(shard_count * (1 + replica_count))
        for node, slots in zip(nodes, slot_ranges(shard_count), strict=False):
            node.call("CLUSTER", "ADDSLOTSRANGE", slots[0], slots[-1])
        self.assign_epochs(nodes)
        self.join()
        for node in nodes[shard_count:]:
            node.call("CLUSTER", "REPLICATE", nodes[node.index % shard_count].node_id)

    def start_nodes(self, count: int) -> list[Node]:
        """Start unconfigured nodes on new machines."""
        ports = Ports(PORT, _BUS_PORT, PORT, _BUS_PORT)
        config = self.directory / "server.conf"
        for index in range(len(self.all_nodes), len(self.all_nodes) + count):
            prefix = self._stack.enter_context(routed_machine(index + 1))
            command = (*prefix, *self._command, str(config), "--bind", machine_host(index + 1))
            plan = plan_added_node(index, ports, self.directory, command, seed=0)
            node = _RoutedNode(_RoutedNodeInternals(plan, self._engine, self))
            self.all_nodes.append(self.restart(node))
        added = self.all_nodes[-count:]
        self.nodes += added
        self.wait("the new nodes reply", lambda: not all(node.call("PING") for node in added))
        return added

    def assign_epochs(self, added: Sequence[Node]) -> None:
        """Give new nodes descending config epochs. The future primaries must come first.

        If a replica had a higher epoch than its primary, Valkey could mistake a late packet from
        before its CLUSTER REPLICATE for a failover.
        """
        current = int(self.nodes[0].cluster_info()["cluster_current_epoch"])
        for epoch, node in enumerate(reversed(added), current + 1):
            node.call("CLUSTER", "SET-CONFIG-EPOCH", epoch)

    def join(self) -> None:
        """Introduce all members to each other, which is faster than waiting for gossip."""
        ids = {node: node.node_id for node in self.nodes}
        meet_at_s = 0.0

        def unmet_pairs() -> list[tuple[Node, Node]]:
            nonlocal meet_at_s
            known = {node: cluster_nodes_of(node) for node in ids}
            pairs = [(node, peer) for node in ids for peer in ids if ids[peer] not in known[node]]
            # A handshake may time out on a busy machine.
            if time.monotonic() > meet_at_s:
                for node, peer in pairs:
                    if node.index < peer.index or (peer, node) not in pairs:
                        node.call("CLUSTER", "MEET", peer.host, PORT)
                meet_at_s = time.monotonic() + _MEET_INTERVAL_S
            return pairs

        self.wait("all nodes have met", unmet_pairs)

    def forget_former_members(self) -> None:
        """Make all members forget the nodes that have been removed from `nodes`."""
        ids = {node.node_id for node in self.nodes}

        def forget() -> None:
            for node in self.nodes:
                for node_id in cluster_nodes_of(node).keys() - ids:
                    node.call("CLUSTER", "FORGET", node_id)

        # A FORGET fails if gossip has just removed the node, in which case this tries again.
        self.wait("the former members are forgotten", forget)

    # --- faults -----------------------------------------------------------------------------------

    def restart(self, node: Node) -> Node:
        """Start a node with its existing files, without waiting for it."""
        internals_of(node).close_connection()
        launch = LaunchSpec(
            internals_of(node).plan, (), "", is_first_start=False, has_full_disk=False
        )
        self._engine.start([launch])
        internals_of(node).is_started = True
        return node

    def kill(self, node: Node) -> Fault[Node]:
        """Send SIGKILL."""
        internals_of(node).is_started = False
        self._engine.kill(node.index)
        return Fault(node, node.restart)

    def stop(self, node: Node) -> Fault[Node]:
        """Send SIGTERM, and wait for the node to exit."""
        internals_of(node).is_started = False
        internals_of(node).close_connection()
        children.stop(node.pid)
        self.wait(f"{node} exits", lambda: node.is_running)
        return Fault(node, node.restart)

    def pause(self, node: Node) -> Fault[Node]:
        """Send SIGSTOP."""
        self._engine.pause(node.index)
        return Fault(node, node.resume)

    def resume(self, node: Node) -> Node:
        """Send SIGCONT."""
        self._engine.resume(node.index)
        return node

    def wipe(self, node: Node) -> Node:
        """Reject the request. `Node` requires this method."""
        raise NotSupportedError(f"{node} can't be wiped; start a new machine instead")

    def lose_machine(self, node: Node) -> None:
        """Stop a node permanently. Its peers and clients only notice the silence."""
        drop_packets(f"ip saddr {node.host}", hook="prerouting")
        self.kill(node)
        self.nodes.remove(node)

    def isolate(self, node: Node) -> AbstractContextManager[None]:
        """Partition a node from the other nodes during a block. Clients can still reach it."""
        return dropping_packets(f"ip saddr {node.host}", f"ip daddr {node.host}", hook="forward")
