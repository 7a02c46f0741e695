"""The steps with which `Server` sets up the cluster bus, in order.

A step that fails raises CannotListenError, whose message is meant for the log.
"""

from typing import Final

from ....gossip.model.config import TICK_MS
from ....slots.randomness import RandomGenerator
from ...cluster.cluster import Cluster
from ...cluster.options import bus_port
from ...config import Config
from ...config.bus_access import open_bus_error
from ...data.timers import NEVER_MS
from ...durable.ports import ShardRuntime
from ...durable.storage import DurableModeRequiredError
from ...machine import Machine
from ...platforms import sockets
from ..clients.dataplane import DataPlane
from ..clients.listeners import CannotListenError, open_tcp_listeners
from ..persistence.data_loader import has_data_files
from ..persistence.persistence import ServerPersistence
from ..system.clock import update_clock
from ..system.log import RedisLog
from ..system.nodes_file import NodesFile, NodesFileError
from ..system.position_file import AofPositionFile
from .bus import Bus

_PORT_MAX: Final = 65_535


def check_bus_directives(config: Config) -> None:
    """Check that the bus port is valid, and protected if it has to be."""
    port = bus_port(config)
    if port > _PORT_MAX:
        raise CannotListenError(
            f"Redis port number too high for cluster mode: the bus would need port {port}. Use "
            f"a port below {_PORT_MAX - 9_999}, or set cluster-port.",
        )
    _require_closed_bus(config)


def _require_closed_bus(config: Config) -> None:
    """Raise CannotListenError if a directive needs a closed bus, and the bus is open."""

    def bus_port_error() -> str | None:
        error = open_bus_error(config, "cluster-bus-port-protected-mode yes")
        return error if config.cluster_bus_port_protected_mode else None

    join_error = open_bus_error(config, "cluster-join") if config.cluster_join else None
    if error := join_error or bus_port_error():
        raise CannotListenError(error)
    for name in ("cluster-bus-port-protected-mode", "cluster-secret", "tls-cluster", "bind"):
        config.on_change(name, bus_port_error)


def create_nodes_file(config: Config, persistence: ServerPersistence) -> NodesFile:
    """Return this node's nodes.conf, without reading it yet."""
    nodes_file = NodesFile(
        config.cluster_config_file,
        persistence.disk,
        persistence.background_saver.close_file_in_background,
    )
    # A durable member must not leave an outdated copy of its votes behind.
    if not config.cluster_durable:
        config.on_change("dir", nodes_file.follow_working_directory)
    return nodes_file


def load_cluster(
    machine: Machine, bus: Bus, nodes_file: NodesFile, rng: RandomGenerator
) -> Cluster:
    """Read nodes.conf, and start the gossip core and, with `cluster-join`, the planner."""
    config = machine.config
    if config.cluster_join:
        from . import planning  # Imported lazily to keep startup fast for other nodes.

        config.host_name = sockets.host_name()
    try:
        # Some container images create an empty file. Next to data, it has lost its contents.
        stored = nodes_file.load(may_be_empty=not has_data_files(config))
        update_clock(machine.clock)
        if stored is None:
            machine.log.notice("No cluster configuration found, I'm a new node")
        cluster = machine.enable_cluster_mode(bus, stored, rng)
        if config.cluster_join:
            planning.start_planning(machine, bus)
    except (NodesFileError, DurableModeRequiredError) as failure:
        raise CannotListenError(str(failure)) from None
    except OSError as failure:
        raise CannotListenError(
            f"Could not save the cluster config file: {failure.strerror}"
        ) from None
    except ValueError as corruption:
        raise CannotListenError(
            f"Unrecoverable error: corrupted cluster config file {nodes_file.path}: {corruption}"
        ) from None
    return cluster


def attach_durable_shard(
    machine: Machine,
    plane: DataPlane,
    persistence: ServerPersistence,
    nodes_file: NodesFile,
    log: RedisLog,
) -> None:
    """Give the durable shard its access to the clients and the disk."""
    assert machine.cluster is not None
    position_file = AofPositionFile(nodes_file.path, machine.process.boot_id, persistence.disk, log)
    machine.cluster.durable_shard.attach_runtime(
        ShardRuntime(plane, persistence, position_file, plane.scheduler.call_soon)
    )


def open_bus_listeners(config: Config, log: RedisLog) -> list[sockets.Socket]:
    """Bind the bus port."""
    config.bus_bind = tuple(config.bind)
    listeners = open_tcp_listeners(config, bus_port(config), log)
    for listener in listeners:
        listener.settimeout(0)
    return listeners


def start_timers(machine: Machine, cluster: Cluster) -> None:
    """Start the timers of the gossip core and the durable shard."""
    timers = machine.timers
    shard = cluster.durable_shard
    cluster.start_ticking()
    is_tick_requested = False

    def tick_shard() -> None:
        nonlocal is_tick_requested
        is_tick_requested = False
        if shard.is_durable_mode_on:
            shard.tick()
            cluster.shard_members.on_tick()

    def next_shard_tick_ms() -> int:
        if not shard.is_durable_mode_on:
            return NEVER_MS
        interval_ms = min(TICK_MS, max(10, machine.config.cluster_node_timeout // 16))
        return 0 if is_tick_requested else timers.next_tick_ms(interval_ms)

    def request_shard_tick() -> None:
        nonlocal is_tick_requested
        is_tick_requested = True
        shard_timer.update()

    shard_timer = timers.add("shard", tick_shard, next_shard_tick_ms, is_essential=True)
    shard.set_tick_scheduler(request_shard_tick)
    shard_timer.update()
