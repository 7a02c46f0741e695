"""With default settings, no primary is replaced because it is busy or its network is lossy.

Each case has real processes in its own network namespace, so the cases can run concurrently.
"""

import os
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from functools import partial

import pytest

from clustrio.node.platforms import sockets
from clustrio.tools.common.wire import Argument
from clustrio.tools.dev.workloads.network_namespace import (
    dropping_packets,
    packets_of,
    run_in_namespace,
)
from clustrio.tools.dev.workloads.outages import (
    DURABLE_OPTIONS,
    SETTLE_S,
    fixed_node_timeout,
    key_served_by,
    wait_for_write,
)
from clustrio.tools.dev.workloads.production import production_cluster
from clustrio.tools.local.cluster import LocalCluster, supervisor_of
from clustrio.tools.local.node import Node, internals_of

pytestmark = [pytest.mark.slow, pytest.mark.nightly, pytest.mark.posix, pytest.mark.nftables]

Stress = Callable[[LocalCluster, Node], None]

LOAD_S = float(os.environ.get("CLUSTRIO_LOAD_SECONDS", "600"))
#: A failover that a stress has started is over after this time.
AFTERMATH_S = 3
SLOW_SCRIPT = """
local function now() local t = redis.call('TIME') return t[1] + t[2] / 1e6 end
local ends = now() + 4
while now() < ends do end
"""


def call(node: Node, *args: Argument) -> None:
    with closing(internals_of(node).connect(timeout_s=120)) as connection:
        connection.call(*args)


@contextmanager
def stopped(cluster: LocalCluster, nodes: Sequence[Node]) -> Iterator[None]:
    with ExitStack() as stack:
        for node in nodes:
            supervisor_of(cluster).engine.pause(node.index)
            stack.callback(supervisor_of(cluster).engine.resume, node.index)
        yield


def stall_repeatedly(cluster: LocalCluster, nodes: Sequence[Node]) -> None:
    for seconds in (0.9, 2.5, 1.4, 2, 2):
        with stopped(cluster, nodes):
            time.sleep(seconds)
        time.sleep(0.05)


def slow_command(cluster: LocalCluster, primary: Node) -> None:
    call(primary, "DEBUG", "SLEEP", 5)


def slow_script(cluster: LocalCluster, primary: Node) -> None:
    call(primary, "EVAL", SLOW_SCRIPT, 0)


def slow_reload(cluster: LocalCluster, primary: Node) -> None:
    tag = key_served_by(primary)
    for number in range(40):
        primary.call("SET", f"{{{tag}}}{number}", "value")
    primary.call("CONFIG", "SET", "rdb-key-save-delay", 50_000, "key-load-delay", 50_000)
    call(primary, "DEBUG", "RELOAD")


def large_value(cluster: LocalCluster, primary: Node) -> None:
    call(primary, "SET", key_served_by(primary), bytes(128 << 20))


def stalled_primary(cluster: LocalCluster, primary: Node) -> None:
    stall_repeatedly(cluster, [primary])


def stalled_observers(cluster: LocalCluster, primary: Node) -> None:
    stall_repeatedly(cluster, [node for node in cluster.nodes if node is not primary])


def full_socket_buffers(cluster: LocalCluster, primary: Node) -> None:
    with stopped(cluster, [primary]):
        ends_s = time.monotonic() + 5
        for node in cluster.nodes:
            if node is not primary:
                node.call("PUBLISH", "channel", bytes(4 << 20))
        time.sleep(max(0, ends_s - time.monotonic()))


def connection_storm(cluster: LocalCluster, primary: Node) -> None:
    """Overflow the backlogs and the limit on unidentified links, also during a long stall."""
    sockets.raise_descriptor_limit(4096)
    # After half the node timeout, the other nodes replace their links to the primary.
    for stall_s in (0, 0, 0, 10):
        with stopped(cluster, [primary] if stall_s else []), ExitStack() as stack:
            for port in [primary.port, internals_of(primary).plan.ports.bus_port] * 1000:
                stack.enter_context(sockets.start_attempt(primary.host, port, None))
            time.sleep(stall_s or 1)


def busy_behind_firewall(cluster: LocalCluster, primary: Node) -> None:
    with dropping_packets(f"tcp dport {internals_of(primary).plan.ports.bus_port} tcp flags syn"):
        slow_command(cluster, primary)


def lose_packets(primary: Node, percent: int) -> None:
    listeners, replies, connections = packets_of([primary.pid])
    # Each packet must match only one rule.
    matches = f"{listeners} tcp flags syn", f"{replies} tcp flags syn", connections
    with dropping_packets(*(f"{each} numgen random mod 100 < {percent}" for each in matches)):
        time.sleep(15)


def light_packet_loss(cluster: LocalCluster, primary: Node) -> None:
    lose_packets(primary, 10)


def heavy_packet_loss(cluster: LocalCluster, primary: Node) -> None:
    lose_packets(primary, 30)


def short_outages(cluster: LocalCluster, primary: Node) -> None:
    for _ in range(4):
        with dropping_packets(*packets_of([primary.pid])):
            time.sleep(0.7)
        time.sleep(2)


def saturating_load(cluster: LocalCluster, primary: Node) -> None:
    commands = [
        f"redis-benchmark -p {node.port} -c 50 -P 16 -r 10000 -n 2000000000 "
        f"SET {{{key_served_by(node)}}}:__rand_int__ value"
        for node in cluster.current_primaries()
    ]
    with ExitStack() as stack:
        loads = []
        for command in commands + ["yes"] * (os.cpu_count() or 1):
            loads.append(
                stack.enter_context(subprocess.Popen(command.split(), stdout=subprocess.DEVNULL))
            )
            stack.callback(loads[-1].kill)
        time.sleep(LOAD_S)
        assert all(load.poll() is None for load in loads), "the load has ended with an error"


def check_primaries_survive(kind: str, stresses: Sequence[Stress]) -> None:
    options = fixed_node_timeout() | {"enable-debug-command": "yes"}
    with production_cluster(
        {**options, **(DURABLE_OPTIONS if kind == "durable" else {})}
    ) as cluster:
        time.sleep(SETTLE_S)
        primaries = cluster.current_primaries()
        for stress in stresses:
            wait_for_write(primaries[0], key_served_by(primaries[0]), time.monotonic())
            stress(cluster, primaries[0])
            time.sleep(AFTERMATH_S)
            cluster.wait_for_ok(120)
            logs = "\n".join(f"{node}:\n{node.log()[-2000:]}" for node in cluster.nodes)
            assert cluster.current_primaries() == primaries, f"{logs}\nafter {stress.__name__}"


STRESSES: dict[str, list[Stress]] = {
    "commands": [slow_command, slow_script, slow_reload, busy_behind_firewall, large_value],
    "stalls": [stalled_primary, stalled_observers, full_socket_buffers, connection_storm],
    "network": [short_outages, light_packet_loss, heavy_packet_loss],
}


@pytest.mark.parametrize("kind", ["ordinary", "durable"])
@pytest.mark.parametrize("group", STRESSES)
def test_stress_does_not_replace_live_primary(group: str, kind: str) -> None:
    run_in_namespace(partial(check_primaries_survive, kind, STRESSES[group]))


@pytest.mark.redis_server
@pytest.mark.timeout(LOAD_S + 300)
@pytest.mark.parametrize("kind", ["ordinary", "durable"])
def test_saturating_load_does_not_replace_live_primary(kind: str) -> None:
    run_in_namespace(partial(check_primaries_survive, kind, [saturating_load]))
