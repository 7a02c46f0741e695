"""`LocalCluster`: a complete local cluster with fault injection.

    with LocalCluster() as cluster:
        client = cluster.client()
        client.set("key", "value")
        lost = cluster.kill(cluster.primary_of("key"))
        cluster.wait_for_failover(lost)

All methods are blocking. `async with` starts and stops the cluster without blocking the caller's
asyncio or trio event loop. A fault is in effect by the time the method that injects it returns.
Nodes that are on neither side of a partition can still reach both sides.
"""

import atexit
import contextlib
import os
import random
import shutil
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final, Self, TypeVar

from attrs import evolve

from ...node.client.nodes import myself_line
from ...node.platforms import sockets
from ...node.platforms.clocks import monotonic
from ...slots.hashing import key_slot
from ...slots.slotset import SlotSet
from ..common.wire import CallError
from ..observe.reports import ReportSocket
from .directories import ClusterDirectory, delete_data
from .engine import (
    CommandLine,
    LaunchSpec,
    NodeEngine,
    parse_server_command,
    server_commands_per_node,
)
from .errors import LocalServerError, NodeStartError, PortInUseError
from .faults import Fault
from .internal_options import DEFAULT_INTERNAL_OPTIONS, InternalOptions
from .links import CLIENTS_ENDPOINT_INDEX, EndpointPair, LinkDelay, LinkFaults
from .migration import count_keys, current_node_id, migrate_slots_atomically, move_keys
from .node import Node
from .off_loop import run_in_worker_thread
from .ports import ReservedClusterPorts
from .redis_py import import_redis_class
from .relay import Relay
from .saved_cluster import (
    check_not_running,
    load_saved_shape,
    requested_shape,
    restore_node_plans,
    save_shape,
)
from .scripted import RuleFactory, ScriptedReply, scripted_error_message
from .shape import (
    HOST,
    NodePlan,
    Ports,
    cluster_join_directives,
    node_directives,
    plan_added_node,
    plan_nodes,
    with_absolute_extension_paths,
    write_nodes_conf,
)
from .system_load import busy_machine_hint, timeout_scale_factor
from .views import (
    NodeViewsSnapshot,
    failover_pending_reason,
    fetch_node_view,
    is_in_initial_state,
    owned_slots,
    planner_pending_reason,
    startup_pending_reason,
    summarize_nodes,
    take_snapshot,
    unhealthy_reason,
    wait_until,
)

if TYPE_CHECKING:
    from redis.asyncio.cluster import RedisCluster as AsyncioRedisCluster
    from redis.cluster import RedisCluster

    from .clients import TrioClient
    from .remote import RemoteCluster

THREADS_MODE: Final = "threads"
PROCESSES_MODE: Final = "processes"
#: Represents all clients as one side of a network fault.
CLIENTS_PARTITION_SIDE: Final = "clients"
#: The node timeout is increased if startup makes no progress for this long.
_STARTUP_STALL_TIMEOUT_S: Final = 5.0
#: How many times `reset` restarts the nodes to restore their original roles before giving up.
_MAX_RESET_ATTEMPTS: Final = 3
#: macOS allows only 256 open files by default, which the links between six nodes would use up.
_MIN_FILE_DESCRIPTORS: Final = 4096
_NOT_RUNNING_MESSAGE: Final = "the cluster is not running: use `with`, or call start()"

T = TypeVar("T")
NodeLike = Node | int | Fault[Node]
PartitionSide = NodeLike | str | Iterable[NodeLike | str]


class LocalCluster:
    """A complete cluster on this machine, with methods for injecting faults.

    Use it as a context manager, with either `with` or `async with`. Methods that take a node accept
    a `Node`, a node number, starting at 1, or a node's `Fault`. The `wait_for...` methods return
    the elapsed time in seconds, and raise WaitTimeoutError if they time out.

    The methods that inject faults take effect immediately. To undo a fault automatically, use it in
    a `with` statement, as in `with cluster.pause(1):` or `with cluster.isolate(1):`.
    """

    #: The `time.monotonic()` value at which the cluster was last started or reset.
    #: Internal to this package.
    reset_at_s = 0.0
    #: The changes made to the cluster, as (`time.monotonic()` value, description) pairs.
    #: Internal to this package.
    history: list[tuple[float, str]]
    _has_scripted_replies = _has_shrunk = False

    def __init__(
        self,
        primaries: int | None = None,
        replicas: int | None = None,
        *,
        mode: str | None = None,
        server: CommandLine | Mapping[int, CommandLine] | None = None,
        mix: bool = False,
        formed: bool = True,
        join: bool = False,
        port: int | None = None,
        directory: str | os.PathLike[str] | None = None,
        fresh: bool = False,
        node_timeout_ms: int | None = None,
        seed: int | None = None,
        options: Mapping[str, str] | None = None,
        extra_options: Callable[[Node], Mapping[str, str]] = lambda node: {},
        start_timeout_s: float = 60.0,
        _internal: InternalOptions = DEFAULT_INTERNAL_OPTIONS,
    ) -> None:
        """Configure a cluster. Use `with` or call `start()` to start it.

        primaries: the number of primaries, 3 by default.
        replicas: the number of replicas per primary, 1 by default.
        mode: "threads" runs the nodes in this process, and "processes" runs each in its own. The
            default is "threads", unless the machine is heavily loaded or `server` is given.
        server: a command to run instead of Clustrio, such as "redis-server", or a mapping of node
            numbers to commands.
        mix: run `server` on every other node only, and Clustrio on the rest.
        formed: if false, the nodes start unconfigured, without peers or slots. With `join`, they
            then form the cluster automatically.
        join: let the nodes manage the cluster themselves (`cluster-join`), spread across three
            zones. (Experimental.)
        port: the port of the first node. By default, free ports are chosen.
        directory: where to keep the nodes' data. If it already contains a cluster, that cluster is
            resumed. By default, a temporary directory is used.
        fresh: delete any existing cluster in `directory` instead of resuming it.
        node_timeout_ms: the `cluster-node-timeout`. The default is 1000, and is increased on a
            heavily loaded machine. An explicit value is never changed.
        seed: the random seed for node IDs, gossip and simulated network delays.
        options: redis.conf directives for all nodes, such as `requirepass` for a password.
        extra_options: a callable that returns additional directives for a node, such as its
            `http-port`. It is called each time the node starts.
        start_timeout_s: how long to wait for the nodes to start.
        """
        self._requested_shape = primaries, replicas
        self._shape = requested_shape(primaries, replicas)
        self._server_commands, self._mixes_servers = server, mix
        server_commands_per_node(server, self._shape.node_count, self.primaries, mix=mix)
        #: "threads" or "processes".
        self.mode = _resolve_mode(mode, server)
        if join and server is not None:
            raise LocalServerError(
                "join cannot be combined with server: only Clustrio supports cluster-join"
            )
        #: The seed that reproduces this cluster's random choices.
        self.seed = random.SystemRandom().getrandbits(32) if seed is None else seed
        self._requested_node_timeout_ms = node_timeout_ms
        #: The `cluster-node-timeout` in effect.
        self.node_timeout_ms = (
            _internal.default_node_timeout_ms if node_timeout_ms is None else node_timeout_ms
        )
        #: All nodes, in the order of their numbers.
        self.nodes: list[Node] = []
        self._starts_formed, self._first_port = formed, port
        self.is_self_managed = join
        self._requested_directory = None if directory is None else Path(directory)
        self._discards_saved_data = fresh
        self._internal_options = _internal
        #: Receives the events that the nodes report, or None if reporting is disabled.
        #: Internal to this package.
        self.reports: ReportSocket | None = None
        self._options = _validate_options(options or {})
        #: The value of the `requirepass` option, or None. `url` and the clients include it.
        self.password = dict(self._options).get("requirepass") or None
        self._extra_options_for_node = extra_options
        self._start_timeout_s = start_timeout_s
        self._exit_stack = contextlib.ExitStack()
        self._rules = RuleFactory(self._exit_stack, self._command_names)
        self._node_plans: list[NodePlan] = []
        self._engine: NodeEngine | None = None
        self._relay: Relay | None = None
        self._is_altered, self.history = False, []
        self._full_disk_node_indexes: set[int] = set()
        #: The slots that nodes owned when their latest fault began, until they have failed over.
        self._slots_awaiting_failover: dict[Node, SlotSet] = {}
        self._launch_count = 0
        self._lock = threading.RLock()

    def __repr__(self) -> str:
        return f"<{type(self).__name__}: {summarize_nodes(self.nodes) or 'not running'}>"

    def __iter__(self) -> Iterator[Node]:
        return iter(self.nodes)

    # --- starting and stopping --------------------------------------------------------------------

    def start(self) -> Self:
        """Start all nodes, and wait until they serve requests and agree on the topology."""
        if self._engine is not None:
            raise LocalServerError("the cluster is already running")
        atexit.register(self.close)
        sockets.raise_descriptor_limit(_MIN_FILE_DESCRIPTORS)
        try:
            self._cluster_directory = ClusterDirectory(self._requested_directory)
            self._exit_stack.callback(self._cluster_directory.close)
            if self._internal_options.reports_gossip_events:
                self.reports = self._exit_stack.enter_context(ReportSocket())
            path = self._cluster_directory.path
            is_resumed = self._detect_saved_cluster(path)
            count = self._shape.node_count
            ports = self._ports = ReservedClusterPorts(
                count,
                self._first_port,
                relayed=self._internal_options.uses_relay,
                direct_clients=not self._internal_options.relays_clients,
            )
            self._exit_stack.callback(ports.close)
            commands = server_commands_per_node(
                self._server_commands, count, self.primaries, mix=self._mixes_servers
            )
            self._has_shrunk = self._shape.added < 0
            primaries = self.primaries if self._starts_formed and not self._has_shrunk else 0
            self._node_plans = plan_nodes(
                primaries, self.replicas, ports.node_ports, path, commands, self.seed
            )
            if is_resumed:
                self._node_plans = restore_node_plans(self._node_plans)
            self._engine = self._new_engine()
            self._exit_stack.callback(self._engine.close)
            if self._internal_options.uses_relay:
                self._relay = Relay(self._node_plans, self.seed)
                self._exit_stack.callback(self._relay.close)
            self.nodes = [Node(plan, self._engine, self) for plan in self._node_plans]
            self._start_all(is_fresh=not is_resumed)
        except BaseException:
            self.close()
            raise
        return self

    def _detect_saved_cluster(self, path: Path) -> bool:
        """Return whether the directory contains a cluster to resume; if so, adopt its shape."""
        check_not_running(path)
        if self._discards_saved_data:
            self._cluster_directory.delete_node_files()
        found = load_saved_shape(path, *self._requested_shape)
        self._shape = found or self._shape
        return found is not None

    @property
    def directory(self) -> Path:
        """The directory that contains the nodes' files. It is temporary by default."""
        if not self.nodes:
            raise LocalServerError(_NOT_RUNNING_MESSAGE)
        return self._cluster_directory.path

    @property
    def primaries(self) -> int:
        """The number of primaries that the cluster started with; see `current_primaries()`."""
        return self._shape.primaries

    @property
    def replicas(self) -> int:
        """The number of replicas per primary that the cluster started with."""
        return self._shape.replicas

    def _new_engine(self) -> NodeEngine:
        # Import only the engine that is used, to speed up startup.
        if self.mode == THREADS_MODE:
            from .threads import ThreadEngine

            return ThreadEngine()
        from .processes import ProcessEngine

        return ProcessEngine(keeps_data=not self._cluster_directory.is_temporary)

    def _start_all(self, *, is_fresh: bool) -> None:
        if is_fresh:
            write_nodes_conf(self._node_plans, is_formed=self._starts_formed)
        save_shape(self._cluster_directory.path, self._shape)
        if self._requested_node_timeout_ms is None:
            scaled_ms = self._internal_options.default_node_timeout_ms * timeout_scale_factor()
            self.node_timeout_ms = max(self.node_timeout_ms, round(scaled_ms))
        self._launch_nodes(self.nodes, is_fresh=is_fresh)
        self._wait_for_start(is_fresh=is_fresh)
        if self.is_self_managed and is_fresh:
            if self._starts_formed:
                # A node rejects this command until its planner has run once.
                shape = "CLUSTER", "SHAPE", self.primaries, self.replicas
                self.wait_for(lambda: self.nodes[0].call(*shape), "CLUSTER SHAPE is accepted")
            self.wait_for_shape(self._start_timeout_s)
        self.reset_at_s = monotonic()

    def _directives_for_node(self, node: Node) -> list[tuple[str, str]]:
        own = [*self._options, *with_absolute_extension_paths(self._extra_options_for_node(node))]
        if not self.is_self_managed:
            return own
        return (
            cluster_join_directives(
                node.launch_plan, self._node_plans, self.primaries, self.replicas
            )
            + own
        )

    def _launch_nodes(self, nodes: Sequence[Node], *, is_fresh: bool) -> None:
        self._launch_count += 1
        launches = [
            LaunchSpec(
                plan,
                node_directives(
                    plan,
                    self.node_timeout_ms,
                    self._directives_for_node(node),
                    keeps_data=not self._cluster_directory.is_temporary,
                    presets=self._internal_options.uses_test_presets,
                ),
                f"{self.seed} {self._launch_count} {plan.index}",
                is_fresh,
                plan.index in self._full_disk_node_indexes,
                "" if self.reports is None else self.reports.port_and_secret,
            )
            for node, plan in ((node, self._node_plans[node.index]) for node in nodes)
        ]
        self.engine.start(launches)
        for node in nodes:
            node.is_started, node.is_paused = True, False
            if self._relay is not None:
                self._relay.open_listeners(node.index)

    def _wait_for_start(self, *, is_fresh: bool = True) -> float:
        """Wait until all nodes serve requests and have discovered each other."""
        ends_at_s = monotonic() + self._startup_stall_timeout_s()

        def missing() -> str:
            nonlocal ends_at_s
            for node in self.nodes:
                if not node.is_running:
                    raise NodeStartError(f"{node} exited:\n{node.log()[-3000:]}")
            # A resumed cluster may include nodes that were added after it was created.
            check = startup_pending_reason if is_fresh else unhealthy_reason
            views = []
            for node in self.nodes:
                views.append(fetch_node_view(node))
                if self._internal_options.on_startup_poll is not None:
                    self._internal_options.on_startup_poll(views[-1], len(self.nodes))
            if self._requested_node_timeout_ms is None and monotonic() > ends_at_s:
                if any(line.failure_flag for view in views for line in view.cluster_nodes.values()):
                    self._double_node_timeout()
                # With a higher timeout, nodes take longer to clear a failure flag.
                ends_at_s = monotonic() + self._startup_stall_timeout_s()
            snapshot = NodeViewsSnapshot(tuple(views))
            return (
                check(self.nodes, snapshot)
                if self._starts_formed
                else snapshot.unresponsive_summary
            )

        return wait_until("the cluster is ready", missing, self.nodes, self._start_timeout_s)

    def _startup_stall_timeout_s(self) -> float:
        """Return how long to wait for agreement before increasing the node timeout."""
        return max(_STARTUP_STALL_TIMEOUT_S, 5 * self.node_timeout_ms / 1000)

    def _double_node_timeout(self) -> None:
        """Double the node timeout, since late heartbeats under load cause false failures."""
        self.node_timeout_ms *= 2
        for node in self.nodes:
            node.call("CONFIG", "SET", "cluster-node-timeout", self.node_timeout_ms)

    def close(self) -> None:
        """Stop all nodes and remove their temporary files. This method is idempotent."""
        with self._lock:
            atexit.unregister(self.close)
            for node in self.nodes:
                node.close_connection()
                node.is_started = False
            self._engine = None
            self._relay = None
            self._exit_stack.close()

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(self, *exc_info: object) -> None:
        self.close()

    async def __aenter__(self) -> Self:
        await run_in_worker_thread(self.start)
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        await run_in_worker_thread(self.close)

    @property
    def engine(self) -> NodeEngine:
        """The engine that runs the nodes. Raises LocalServerError if the cluster is stopped.

        Internal to this package.
        """
        if self._engine is None:
            raise LocalServerError(_NOT_RUNNING_MESSAGE)
        return self._engine

    # --- nodes, addresses and clients ---------------------------------------------------------

    def node(self, node: NodeLike) -> Node:
        """Return the node with the given number, starting at 1. A `Node` is returned as is."""
        if isinstance(node, Fault):
            node = node.node
        if node is None:
            raise LocalServerError(
                "expected a node, not None or a partition, which has no single node: to wait for "
                "a failover, pass the primary that was cut off"
            )
        if isinstance(node, Node):
            return node
        if not self.nodes:
            raise LocalServerError(_NOT_RUNNING_MESSAGE)
        if not isinstance(node, int) or not 1 <= node <= len(self.nodes):
            raise LocalServerError(
                f"there is no node {node!r}: the nodes are 1 to {len(self.nodes)}"
            )
        return self.nodes[node - 1]

    def zone_of(self, node: NodeLike) -> str:
        """Return the `availability-zone` that a node is started with, or an empty string.

        Internal to this package.
        """
        return dict(self._directives_for_node(self.node(node))).get("availability-zone", "")

    @property
    def url(self) -> str:
        """The URL of a running node, from which cluster clients can discover the others."""
        return self._first_running_node().url

    @property
    def addresses(self) -> list[str]:
        """The `host:port` addresses of all nodes."""
        return [node.address for node in self.nodes]

    def _first_running_node(self) -> Node:
        """Return a running node that clients can use as their startup node."""
        if self._engine is None:
            raise LocalServerError(_NOT_RUNNING_MESSAGE)
        for node in self.nodes:
            if node.is_up:
                return node
        raise LocalServerError("no node is running")

    def _client_options(self) -> dict[str, object]:
        return {"host": HOST, "port": self._first_running_node().port, "password": self.password}

    def client(self, **options: object) -> "RedisCluster":
        """Return a redis-py cluster client, which is closed together with the cluster.

        Keyword arguments are passed to `redis.cluster.RedisCluster`.
        """
        make: Callable[..., RedisCluster] = import_redis_class("redis.cluster", "RedisCluster")
        client = make(**self._client_options() | options)
        self._exit_stack.callback(client.close)
        return client

    def async_client(self, **options: object) -> "AsyncioRedisCluster":
        """Return a redis-py cluster client for asyncio.

        Use it with `async with`, or await its `aclose()` method when you are done. Keyword
        arguments are passed to `redis.asyncio.cluster.RedisCluster`.
        """
        make: Callable[..., AsyncioRedisCluster] = import_redis_class(
            "redis.asyncio.cluster", "RedisCluster"
        )
        return make(**self._client_options() | options)

    def trio_client(self, timeout_s: float = 30.0) -> "TrioClient":
        """Return a minimal cluster client for trio. Use it with `async with`."""
        from .clients import TrioClient

        return TrioClient([node.port for node in self.nodes], timeout_s, password=self.password)

    @staticmethod
    def attach(name: str | None = None) -> "RemoteCluster":
        """Connect to a cluster started by `clustrio up`, to observe it and inject faults.

        (Experimental.)
        """
        # Imported lazily, because `http.client` is slow to load.
        from .remote import RemoteCluster

        return RemoteCluster.find(name)

    # --- inspecting the cluster -------------------------------------------------------------------

    def topology_snapshot(self) -> NodeViewsSnapshot:
        """Return every node's current view of the cluster."""
        return take_snapshot(self.nodes)

    def primary_of(self, key: str | bytes) -> Node:
        """Return the primary that serves a key.

        If several nodes claim the key's slot, the highest config epoch wins.
        """
        if not isinstance(key, str | bytes):
            raise LocalServerError(
                f"key must be str or bytes, not {key!r}; for a slot, use primary_of_slot()"
            )
        return self.primary_of_slot(_slot_of(key))

    def primary_of_slot(self, slot: int) -> Node:
        """Return the primary that serves a slot."""
        claims = []
        for node in self.nodes:
            if not node.is_up:
                continue
            own = node.myself()
            if slot in own.slots:
                claims.append((own.config_epoch, node))
        if not claims:
            raise LocalServerError(f"no node serves slot {slot}:\n{self.topology_snapshot()}")
        return max(claims, key=lambda claim: claim[0])[1]

    def current_primaries(self) -> list[Node]:
        """Return the primaries that own slots and are not killed, stopped or paused."""
        slots = owned_slots([node for node in self.nodes if node.is_up], self.nodes)
        return [node for node in slots if slots[node]]

    def replicas_of(self, primary: NodeLike) -> list[Node]:
        """Return the healthy replicas of a primary, according to that primary."""
        primary = self.node(primary)
        known = primary.cluster_nodes()
        own_id = myself_line(known).node_id
        addresses = {
            str(line.address)
            for line in known.values()
            if line.primary_id == own_id and not line.failure_flag
        }
        return [node for node in self.nodes if node.address in addresses]

    # --- waiting ----------------------------------------------------------------------------

    def wait_for(
        self, condition: Callable[[], object], description: str = "", timeout_s: float = 30.0
    ) -> float:
        """Wait until `condition()` returns a true value, and return the elapsed seconds.

        On timeout, raise a WaitTimeoutError that includes each node's view of the cluster.
        """
        name = description or getattr(condition, "__name__", "a condition")
        return wait_until(name, lambda: "" if condition() else "not yet", self.nodes, timeout_s)

    def wait_for_ok(self, timeout_s: float = 30.0) -> float:
        """Wait until all running nodes serve requests, are in sync, and agree on the topology."""
        return wait_until(
            "the cluster is ready", lambda: unhealthy_reason(self.nodes), self.nodes, timeout_s
        )

    def wait_for_shape(self, timeout_s: float = 30.0) -> float:
        """Wait until all nodes have joined and no repairs are pending. Requires `join=True`.

        (Experimental.)
        """
        return wait_until(
            "the planner has finished",
            lambda: planner_pending_reason(self.nodes),
            self.nodes,
            timeout_s,
        )

    def wait_for_failover(self, lost: NodeLike, timeout_s: float = 30.0) -> float:
        """Wait until the slots of a killed, paused or isolated node have failed over.

        Raises LocalServerError if there is no failover to wait for: the node owned no slots when
        its latest fault began, or an earlier call has already waited for that failover.
        """
        node = self.node(lost)
        slots = self._slots_awaiting_failover.get(node) or owned_slots([node], self.nodes)[node]
        if not slots:
            raise LocalServerError(
                f"there is no failover to wait for: {node} owned no slots when the fault began, or "
                "its failover is already over. Roles change with each failover, so choose the node "
                "with primary_of() or current_primaries()"
            )
        missing = partial(failover_pending_reason, node, slots, self.nodes)
        seconds = wait_until(f"failover of {node}", missing, self.nodes, timeout_s)
        self._slots_awaiting_failover.pop(node, None)
        return seconds

    def add_node(self) -> Node:
        """Start an empty node without slots, add it to the cluster, and return it.

        With `join=True`, this returns immediately, and the node joins the cluster by itself.
        """
        self._is_altered = True
        plan = self._plan_unconfigured_node(
            len(self._node_plans), self._next_ports(), self._node_plans[0].server_command
        )
        self._node_plans.append(plan)
        node = Node(plan, self.engine, self)
        self.nodes.append(node)
        self._launch_nodes([node], is_fresh=False)
        if not self.is_self_managed:
            self.wait_for(lambda: self._meet_new_node(node), f"all nodes know {node}")
        self._record_added_nodes(1)
        return node

    def remove_node(self) -> None:
        """Stop the last node and delete its files. Requires `join=True`. (Experimental.)

        The remaining nodes remove it from the cluster automatically.
        """
        if not self.is_self_managed:
            raise LocalServerError("remove_node() requires a cluster with join=True")
        node = self._stop_node(self.nodes[-1], graceful=True)
        del self.nodes[-1], self._node_plans[-1]
        shutil.rmtree(node.directory)
        self._record_added_nodes(-1)

    def _record_added_nodes(self, count: int) -> None:
        self._shape = evolve(self._shape, added=self._shape.added + count)
        self._has_shrunk |= self._shape.added < 0
        save_shape(self._cluster_directory.path, self._shape)

    def _plan_unconfigured_node(
        self, index: int, ports: Ports, command: tuple[str, ...] | None
    ) -> NodePlan:
        """Plan an unconfigured node with a previously unused ID."""
        seed = f"{self.seed} {self._launch_count} {[plan.node_id for plan in self._node_plans]}"
        plan = plan_added_node(index, ports, self._cluster_directory.path, command, seed)
        if self._relay is not None:
            self._relay.add_node(plan)
        write_nodes_conf([plan], is_formed=False)
        return plan

    def _next_ports(self) -> Ports:
        if len(self._node_plans) < len(self._ports.node_ports):
            return self._ports.node_ports[len(self._node_plans)]
        if self._first_port is not None:
            with contextlib.suppress(PortInUseError):
                return self._ports.add(self._first_port + len(self._node_plans))
        return self._ports.add()

    def _meet_new_node(self, node: Node) -> bool:
        """Introduce a new node, and return whether it and all running nodes list each other."""
        running = [each for each in self.nodes if each.is_up and each is not node]
        # A node that was removed from the cluster keeps running, but lists no slots.
        others = [
            each for each in running if any(line.slots for line in each.cluster_nodes().values())
        ] or running
        first = others[0] if others else node
        # Repeat MEET if needed: a handshake expires after the node timeout, and the node may take
        # longer than that to start.
        if all(str(line.address) != node.address for line in first.cluster_nodes().values()):
            first.call(
                "CLUSTER", "MEET", HOST, node.port, node.launch_plan.ports.announced_bus_port
            )
        ids = set(map(current_node_id, others))
        return ids <= node.cluster_nodes().keys() and all(
            node.node_id in o.cluster_nodes() for o in others
        )

    # --- node lifecycle ---------------------------------------------------------------------------

    def _prepare_fault_target(self, node: NodeLike) -> Node:
        """Return the node for a new fault, and record its slots for `wait_for_failover()`."""
        node = self.node(node)
        self._slots_awaiting_failover |= owned_slots([node], self.nodes)
        return node

    def _make_undoable_fault(self, node: T, undo: Callable[[], object]) -> Fault[T]:
        """Return a fault that is only undone if the cluster hasn't been closed in the meantime."""
        engine = self._engine
        return Fault(node, lambda: self._engine is engine and undo())

    def kill(self, node: NodeLike) -> Fault[Node]:
        """Simulate a crash (SIGKILL), until the end of the `with` block or `restart()`."""
        node = self._stop_node(self._prepare_fault_target(node), graceful=False)
        return self._make_undoable_fault(node, partial(self._restart_if_down, node))

    def stop(self, node: NodeLike) -> Fault[Node]:
        """Shut a node down (SIGTERM), until the end of the `with` block or `restart()`."""
        node = self._stop_node(self._prepare_fault_target(node), graceful=True)
        return self._make_undoable_fault(node, partial(self._restart_if_down, node))

    def _restart_if_down(self, node: Node) -> None:
        """Restart a node, unless it has been restarted or removed in the meantime."""
        if node in self.nodes and not node.is_running:
            self.restart(node)

    def _stop_node(self, node: Node, *, graceful: bool) -> Node:
        self._record_change(f"node {node.number} was {'stopped' if graceful else 'killed'}")
        node.close_connection()
        if node.is_running:
            if node.is_paused and graceful:
                self.resume(node)
            (self.engine.stop if graceful else self.engine.kill)(node.index)
        node.is_started = node.is_paused = False
        if self._relay is not None:
            self._relay.close_listeners(node.index)
        return node

    def restart(
        self, node: NodeLike, *, wait: bool = True, server: CommandLine | None = None
    ) -> Node:
        """Restart a node with its existing files, killing it first if it is running.

        wait: whether to wait until the node responds to PING.
        server: a different server command to run from now on.
        """
        node = self.node(node)
        if server is not None:
            node.launch_plan = evolve(node.launch_plan, server_command=parse_server_command(server))
            self._node_plans[node.index] = node.launch_plan
        if node.is_running:
            self.kill(node)
        self._record_change(f"node {node.number} was restarted")
        self._launch_nodes([node], is_fresh=False)
        if wait:

            def missing() -> str:
                if not node.is_running:
                    raise NodeStartError(f"{node} exited:\n{node.log()[-3000:]}")
                return "" if node.call("PING") else "no reply"

            wait_until(f"{node} responds to PING", missing, [node], self._start_timeout_s)
        return node

    def wipe(self, node: NodeLike, *, wait: bool = True) -> Node:
        """Kill a node, delete its data, and restart it with a new ID at the same address.

        With `join=True`, the node keeps its name and rejoins automatically. Otherwise, it stays
        outside the cluster.
        """
        node = self.kill(node).node
        self._record_change(f"node {node.number} lost its disk")
        delete_data(node.directory)
        unconfigured = self._plan_unconfigured_node(
            node.index, node.launch_plan.ports, node.launch_plan.server_command
        )
        # Keep the rest of the plan, which `reset` uses to restore the initial state.
        node.launch_plan = self._node_plans[node.index] = evolve(
            node.launch_plan, node_id=unconfigured.node_id
        )
        return self.restart(node, wait=wait)

    def pause(self, node: NodeLike) -> Fault[Node]:
        """Freeze a node (SIGSTOP), until the end of the `with` block or `resume()`.

        The node neither replies nor runs its timers.
        """
        node = self._prepare_fault_target(node)
        if not node.is_up:
            return Fault(node, lambda: None)
        self._record_change(f"node {node.number} was paused")
        node.close_connection()
        self.engine.pause(node.index)
        node.is_paused = True
        return self._make_undoable_fault(node, partial(self.resume, node))

    def resume(self, node: NodeLike) -> Node:
        """Resume a paused node (SIGCONT)."""
        node = self.node(node)
        if node.is_paused:
            self._record_change(f"node {node.number} was resumed")
            self.engine.resume(node.index)
            node.is_paused = False
        return node

    # --- network faults ---------------------------------------------------------------------------

    @property
    def relay(self) -> Relay:
        """The proxy between the nodes, which injects partitions and latency.

        Internal to this package.
        """
        if self._relay is None:
            raise LocalServerError(
                "network faults require a running cluster with its relay enabled"
            )
        return self._relay

    def _indexes_on_partition_side(self, side: PartitionSide) -> set[int]:
        if isinstance(side, str):
            if side != CLIENTS_PARTITION_SIDE:
                raise LocalServerError(
                    f"a side must be a node or {CLIENTS_PARTITION_SIDE!r}, not {side!r}"
                )
            if not self._internal_options.relays_clients:
                raise LocalServerError(
                    "cannot inject faults into client connections: they bypass the relay"
                )
            return {CLIENTS_ENDPOINT_INDEX}
        if isinstance(side, Node | int | Fault):
            return {self.node(side).index}
        return {index for each in side for index in self._indexes_on_partition_side(each)}

    def links_between(
        self, a: PartitionSide, b: PartitionSide, *, one_way: bool = False
    ) -> set[EndpointPair]:
        """Return the links between two sides, as (sender, receiver) pairs of node indexes.

        Internal to this package.

        With `one_way`, only include the links from `a` to `b`.
        """
        pairs = {
            (x, y)
            for x in self._indexes_on_partition_side(a)
            for y in self._indexes_on_partition_side(b)
            if x != y
        }
        return pairs if one_way else pairs | {(y, x) for x, y in pairs}

    def partition(
        self, a: PartitionSide, b: PartitionSide, *, one_way: bool = False
    ) -> Fault[None]:
        """Partition two sides from each other, until the end of the `with` block or `heal()`.

        Each side is a node, an iterable of nodes, or "clients". With `one_way`, only traffic from
        `a` to `b` is blocked.
        """
        # Each side is read several times, which would exhaust a generator.
        a, b = (list(side) if isinstance(side, Iterator) else side for side in (a, b))
        affected = sorted(
            (self._indexes_on_partition_side(a) | self._indexes_on_partition_side(b))
            - {CLIENTS_ENDPOINT_INDEX}
        )
        self._slots_awaiting_failover |= owned_slots(
            [self.nodes[index] for index in affected], self.nodes
        )
        return self._make_undoable_fault(None, self._cut_links(a, b, one_way=one_way))

    def _cut_links(
        self, a: PartitionSide, b: PartitionSide, *, one_way: bool = False
    ) -> Callable[[], None]:
        pairs = self.links_between(a, b, one_way=one_way)
        sides = [
            ", ".join(map(_node_or_clients_label, sorted(self._indexes_on_partition_side(side))))
            for side in (a, b)
        ]
        self._record_change(f"{sides[0]} was cut off from {sides[1]}")
        return self._add_link_fault(pairs, None)

    def _add_link_fault(
        self, pairs: set[EndpointPair], slowness: LinkDelay | None
    ) -> Callable[[], None]:
        undo = self.relay.update_link_faults(lambda rules: rules.add(pairs, slowness))
        return lambda: self.relay.update_link_faults(lambda rules: undo())

    def isolate(
        self, node: NodeLike, *, clients: bool = False, rejects: bool = False, one_way: bool = False
    ) -> Fault[Node]:
        """Partition a node from all other nodes, until the end of the `with` block or `heal()`.

        clients: also cut the node off from clients, which can otherwise still reach it.
        rejects: refuse and reset the other nodes' connections like a firewall, instead of silently
            dropping their packets.
        one_way: with `rejects`, only reject incoming packets. The other nodes get connection
            errors, while the node itself just stops receiving data.
        """
        if one_way and not rejects:
            raise LocalServerError(
                "one_way needs rejects=True; to drop packets in one direction, use partition()"
            )
        node = self._prepare_fault_target(node)
        silenced: list[Node | str] = [CLIENTS_PARTITION_SIDE] if clients else []
        if not rejects:
            silenced += [other for other in self.nodes if other is not node]
        undo = contextlib.ExitStack()
        if silenced:
            undo.callback(self._cut_links(node, silenced))
        if rejects:
            self._record_change(f"node {node.number} was cut off by a rejecting firewall")
            set_firewall = partial(self.relay.set_rejecting_firewall, node.index)
            if not set_firewall(is_on=True, one_way=one_way):
                undo.callback(set_firewall, is_on=False)
        return self._make_undoable_fault(node, undo.close)

    def disconnect(self, node: NodeLike) -> Fault[Node]:
        """Disconnect a node from clients and other nodes, and refuse new connections.

        The node keeps running, and keeps its data. The outage lasts until the end of the `with`
        block, or until `heal()` is called.
        """
        self._indexes_on_partition_side(
            CLIENTS_PARTITION_SIDE
        )  # Raises an error if clients bypass the relay.
        node = self._prepare_fault_target(node)
        self._record_change(f"node {node.number} was disconnected")
        was_on = self.relay.set_node_down(node.index, is_on=True)
        return self._make_undoable_fault(
            node, lambda: was_on or self.relay.set_node_down(node.index, is_on=False)
        )

    def heal(self, a: PartitionSide | None = None, b: PartitionSide | None = None) -> None:
        """Remove all injected faults from the nodes in `a` or, by default, from all nodes.

        This restores their links, frees their disks, discards injected errors, resumes paused nodes
        and restarts killed or stopped ones. It doesn't wait for the cluster to recover. With `b`,
        it only removes the network faults between `a` and `b`.
        """
        a = list(a) if isinstance(a, Iterator) else a
        self.restore_links(a, b)
        if b is not None:
            return
        indexes = self._indexes_on_partition_side(self.nodes if a is None else a)
        for node in (each for each in self.nodes if each.index in indexes):
            self.resume(node)
            if has_full_disk := node.index in self._full_disk_node_indexes:
                self.free_disk(node)
            if node.is_running and self._has_scripted_replies:
                self.engine.set_scripted_reply(node.index, None)
            # A full disk can make a node exit. Don't hide any other unexpected exit.
            if has_full_disk or not node.is_started:
                self._restart_if_down(node)

    def restore_links(self, a: PartitionSide | None = None, b: PartitionSide | None = None) -> None:
        """Remove the network faults between `a` and `b`. Internal to this package.

        If `b` is omitted, restore all links of `a`. If both are omitted, restore all links.
        """
        if self._relay is None:
            return
        if b is None:
            for index in self._indexes_on_partition_side(self.nodes if a is None else a) - {
                CLIENTS_ENDPOINT_INDEX
            }:
                self.relay.set_rejecting_firewall(index, is_on=False)
                self.relay.set_node_down(index, is_on=False)
        if a is None:
            self.relay.update_link_faults(LinkFaults.heal_all)
            return
        pairs = self.links_between(a, self._all_nodes_and_clients if b is None else b)
        self.relay.update_link_faults(lambda rules: rules.heal(cuts=pairs, slow=pairs))

    @property
    def _all_nodes_and_clients(self) -> PartitionSide:
        """All endpoints whose links support fault injection."""
        return (
            [*self.nodes, CLIENTS_PARTITION_SIDE]
            if self._internal_options.relays_clients
            else self.nodes
        )

    def slow(
        self,
        node: NodeLike,
        latency_ms: float = 0.0,
        jitter_ms: float = 0.0,
        loss: float = 0.0,
        *,
        peers: PartitionSide | None = None,
    ) -> Fault[Node]:
        """Add latency in both directions, until the end of the `with` block or `heal()`.

        latency_ms: the fixed delay.
        jitter_ms: the upper bound of an additional random delay.
        loss: the probability of packet loss, from 0 to 1, simulated as a retransmission delay.
        peers: only affect the links between the node and these nodes, or "clients".
        """
        slowness = LinkDelay(latency_ms, jitter_ms, loss)
        pairs = self.links_between(node, self._all_nodes_and_clients if peers is None else peers)
        return self._make_undoable_fault(
            self._prepare_fault_target(node), self._add_link_fault(pairs, slowness)
        )

    # --- disks ------------------------------------------------------------------------------

    def fill_disk(self, node: NodeLike) -> Fault[Node]:
        """Simulate a full disk on a node, until the end of the `with` block or `free_disk()`.

        Only disk writes fail, even after a restart. Once an AOF write or BGSAVE has failed, the
        node rejects write commands with MISCONF. It exits if it cannot write its nodes.conf.
        """
        node = self._prepare_fault_target(node)
        undo = partial(
            self._set_disk_full, node, is_full=node.index in self._full_disk_node_indexes
        )
        self._set_disk_full(node, is_full=True)
        return self._make_undoable_fault(node, undo)

    def free_disk(self, node: NodeLike | None = None) -> None:
        """Undo `fill_disk()` for one node or, by default, for all nodes."""
        for index in (
            list(self._full_disk_node_indexes) if node is None else [self.node(node).index]
        ):
            self._set_disk_full(self.nodes[index], is_full=False)

    def _set_disk_full(self, node: Node, *, is_full: bool) -> None:
        self._record_change(
            f"the disk of node {node.number} {'is full' if is_full else 'has free space again'}"
        )
        if node.is_running:
            self.engine.set_disk_full(node.index, is_full=is_full)
        (self._full_disk_node_indexes.add if is_full else self._full_disk_node_indexes.discard)(
            node.index
        )

    # --- roles and slots --------------------------------------------------------------------

    def failover(self, replica: NodeLike, option: str = "", timeout_s: float = 30.0) -> float:
        """Promote a replica with CLUSTER FAILOVER, and return the elapsed seconds.

        `option` can be "FORCE" or "TAKEOVER".
        """
        replica = self.node(replica)
        self._record_change(f"node {replica.number} was asked to take over")
        replica.call("CLUSTER", "FAILOVER", *([option] if option else []))

        def missing() -> str:
            return "" if replica.myself().slots else f"{replica} is a {replica.role}"

        return wait_until(f"{replica} is promoted", missing, self.nodes, timeout_s)

    def open_slot(self, slot: int, to: NodeLike) -> Node:
        """Mark a slot as MIGRATING on its owner and IMPORTING on `to`, and return the owner."""
        target, source = self.node(to), self.primary_of_slot(slot)
        self._record_change(
            f"slot {slot} started migrating from node {source.number} to node {target.number}"
        )
        if source is not target:
            target.call("CLUSTER", "SETSLOT", slot, "IMPORTING", current_node_id(source))
            try:
                source.call("CLUSTER", "SETSLOT", slot, "MIGRATING", current_node_id(target))
            except CallError:
                # If the slot was already open, the target must keep serving the moved keys.
                is_open = slot in source.myself().migrating
                if not (is_open or target.call("CLUSTER", "COUNTKEYSINSLOT", slot)):
                    target.call("CLUSTER", "SETSLOT", slot, "STABLE")
                raise
        return source

    def migrate(self, slots: int | Iterable[int], to: NodeLike) -> int:
        """Move slots and their keys to a node, and return the number of keys moved."""
        if isinstance(slots, str | bytes):
            slot = _slot_of(slots)
            raise LocalServerError(
                f"migrate() takes slot numbers, not {slots!r}: the slot of that key is {slot}"
            )
        target = self.node(to)
        slots = [slots] if isinstance(slots, int) else [*slots]
        if "durable" in target.info("replication"):
            return self._migrate_atomically(SlotSet.of(slots), target)
        moved = 0
        for slot in slots:
            source = self.open_slot(slot, target)
            if source is target:
                continue
            moved += move_keys(source, target, slot, self.password)
            owner = current_node_id(target)
            # Update the target first, because the other nodes redirect clients to it as soon as
            # they are updated.
            others = [node for node in self.nodes if node not in (source, target) and node.is_up]
            for node in (target, source, *others):
                if node in (target, source) or node.role == "primary":
                    node.call("CLUSTER", "SETSLOT", slot, "NODE", owner)
        return moved

    def _migrate_atomically(self, slots: SlotSet, target: Node) -> int:
        """Move slots atomically, which is the only method that durable shards support."""
        moved = 0
        while slots:
            source = self.primary_of_slot(slots.minimum())
            own = slots & source.myself().slots
            slots -= own
            if own and source is not target:
                self._record_change(f"slots {own.text()} started migrating to node {target.number}")
                moved += count_keys(source, own)
                migrate_slots_atomically(source, target, own)
        return moved

    # --- scripted replies -------------------------------------------------------------------------

    def inject_error(
        self,
        reply: str,
        *,
        command: str | None = None,
        key: str | bytes | None = None,
        slot: int | None = None,
        node: NodeLike | None = None,
        target: NodeLike | None = None,
        times: int = 1,
    ) -> Fault[Node]:
        """Make a node answer the next requests for a key or slot with a redirect or an error.

        reply: ASK, MOVED, TRYAGAIN, CLUSTERDOWN, LOADING, MASTERDOWN, READONLY, or a complete error
            message.
        command: only match requests for this command.
        key: match requests for this key.
        slot: match requests for keys in this slot.
        node: the node that sends the reply. Defaults to the owner of the slot.
        target: the node that ASK or MOVED redirects to.
        times: the number of requests to answer this way. Unused replies are discarded at the end of
            the `with` block, or by `clear_injected_errors()`.

        The `with` block raises LocalServerError at its end if no request matched.
        """
        if key is not None:
            slot = _slot_of(key)
        if node is None and slot is None:
            raise LocalServerError("inject_error() needs a key, a slot or a node")
        responder = self.primary_of_slot(slot or 0) if node is None else self.node(node)
        address = (responder if target is None else self.node(target)).address
        text = scripted_error_message(reply, slot, address)
        rule = self._rules.create(text, command, key, times, slot)
        change = f"node {responder.number} was scripted to reply with {reply}"
        return Fault(responder, self._add_rule(rule, [responder], change), rule.check_fired)

    def lose_reply(
        self, *, command: str | None = None, key: str | bytes | None = None, times: int = 1
    ) -> Fault[None]:
        """Execute the next matching request, but close its connection instead of replying.

        command: only match requests for this command. By default, all commands with keys match. A
            command in a transaction loses the reply to EXEC. Error replies are never lost.
        key: only match requests for this key.
        times: the number of replies to lose, on all running Clustrio nodes together.

        The `with` block raises LocalServerError at its end if no request matched.
        """
        nodes = [n for n in self.nodes if n.is_running and n.launch_plan.server_command is None]
        # Without a Clustrio node, this leads to the appropriate error.
        nodes = nodes or [self._first_running_node()]
        rule = self._rules.create(None, command, key, times)
        change = "the nodes were scripted to lose a reply"
        return Fault(None, self._add_rule(rule, nodes, change), rule.check_fired)

    def _command_names(self) -> list[str]:
        names = self._first_running_node().call_list("COMMAND", "LIST")
        return [name.decode().lower() for name in names if isinstance(name, bytes)]

    def _add_rule(self, rule: ScriptedReply, nodes: list[Node], change: str) -> Callable[[], None]:
        """Add a rule to nodes, and return the function that discards it."""
        self._has_scripted_replies = True
        for node in nodes:
            self.engine.set_scripted_reply(node.index, rule)
        self.history.append((monotonic(), change))

        def discard() -> None:
            for node in nodes:
                if node.is_running:
                    self.engine.discard_scripted_reply(node.index, rule)

        return discard

    def clear_injected_errors(self) -> None:
        """Discard the faults of `inject_error()` and `lose_reply()` that haven't fired yet."""
        if not self._has_scripted_replies:
            return
        for node in self.nodes:
            if node.is_running:
                self.engine.set_scripted_reply(node.index, None)
        self._has_scripted_replies = False

    # --- resetting --------------------------------------------------------------------------------

    def _record_change(self, description: str) -> None:
        """Record that the cluster is no longer in its initial state."""
        self._is_altered = True
        self.history.append((monotonic(), description))

    def reset(self) -> None:
        """Restore the initial state: no data, all nodes running, original roles and slots.

        If only data has changed, this runs FLUSHALL on each primary. Otherwise, the nodes are
        restarted on the same ports with empty directories.
        """
        if self._has_shrunk:
            raise LocalServerError(
                "cannot reset after removing one of the original nodes: start a new cluster"
            )
        self.restore_links()
        self.free_disk()
        self.clear_injected_errors()
        self._slots_awaiting_failover.clear()
        if not self._is_altered and is_in_initial_state(self.nodes, self._node_plans):
            for node in self.nodes[: self.primaries]:
                node.call("FLUSHALL")
            self.reset_at_s = monotonic()
            return
        for _ in range(_MAX_RESET_ATTEMPTS):
            self._restart_empty()
            # Under heavy load, a primary may stall long enough to fail over immediately.
            if self.is_self_managed or all(
                n.role == "primary" for n in self.nodes[: self.primaries]
            ):
                return
        raise LocalServerError(
            "cannot restore the original roles: a primary failed over after every restart:\n"
            f"{self.topology_snapshot()}{busy_machine_hint()}"
        )

    def _restart_empty(self) -> None:
        for node in self.nodes:
            if node.is_running:
                self._stop_node(node, graceful=False)
        self._shape = evolve(self._shape, added=0)
        del self.nodes[self._shape.node_count :], self._node_plans[self._shape.node_count :]
        self._cluster_directory.delete_node_files()
        self._is_altered = False
        self.history.clear()
        self._start_all(is_fresh=True)


def _resolve_mode(requested: str | None, server: object) -> str:
    # Threads share the GIL, which is too slow when each of them also has to wait for a CPU.
    mode = requested or (
        PROCESSES_MODE if server is not None or timeout_scale_factor() > 1 else THREADS_MODE
    )
    if mode not in (THREADS_MODE, PROCESSES_MODE):
        raise LocalServerError(
            f"mode must be {THREADS_MODE!r} or {PROCESSES_MODE!r}, not {requested!r}"
        )
    if mode == THREADS_MODE and server is not None:
        raise LocalServerError("an external server cannot run in a thread: use mode='processes'")
    return mode


def _validate_options(options: Mapping[str, str]) -> tuple[tuple[str, str], ...]:
    options = {name.lower(): value for name, value in options.items()}
    if options.get("cluster-enabled", "yes").lower() == "no":
        raise LocalServerError(
            "for a standalone server, use clustrio.Server() or clustrio up --single"
        )
    if options.get("requirepass-file"):
        raise LocalServerError("a local cluster doesn't support requirepass-file: use requirepass")
    if password := options.get("requirepass"):
        options = {"masterauth": password, **options}
    return tuple(with_absolute_extension_paths(options))


def _slot_of(key: str | bytes) -> int:
    return key_slot(key if isinstance(key, bytes) else key.encode())


def _node_or_clients_label(index: int) -> str:
    return "clients" if index == CLIENTS_ENDPOINT_INDEX else f"node {index + 1}"
