"""Measure the cost of SET in realistic caches: with eviction, TTLs, a replica and an AOF.

Each measurement starts a new server, to avoid inheriting data and memory fragmentation from the
previous one.
"""

from collections.abc import Sequence
from contextlib import ExitStack, closing
from time import monotonic, sleep
from typing import Final

from attrs import evolve, frozen

from clustrio.tools.common.wire import LocalConnection
from clustrio.tools.dev.server_process import ServerProcess, StartError
from clustrio.tools.local.shape import HOST

from .measure import CACHE_OPTIONS, BenchmarkStats, pinned_servers, run_workload_without_setup
from .workloads import KEY_COUNT, VALUE_BYTES, Workload

_VALUE: Final = "v" * VALUE_BYTES
_SET_COMMAND: Final = ("SET", "key:__rand_int__", _VALUE)
#: These keys rarely repeat, so every write evicts a key, regardless of the server's capacity.
_SET_NEW_KEY_COMMAND: Final = ("SET", "__rand_int__:__rand_int__", _VALUE)
_FULL_SYNC_TIMEOUT_S: Final = 30.0
AOF_AND_REPLICA_OPTIONS: Final = ("--appendonly", "yes", "--repl-diskless-sync-delay", "0")


@frozen
class Scenario:
    """A configuration of the server, and the requests to send."""

    workload: Workload
    server_options: tuple[str, ...] = CACHE_OPTIONS
    has_replica: bool = False


def _eviction_scenario(policy: str, *set_options: str) -> Scenario:
    command = (*_SET_NEW_KEY_COMMAND, *set_options)
    workload = Workload(f"SET that evicts, {policy} -P 16", command, 50, 16, 150_000)
    return Scenario(workload, ("--maxmemory", "10mb", "--maxmemory-policy", policy))


SCENARIOS: Final = (
    _eviction_scenario("allkeys-lru"),
    _eviction_scenario("allkeys-lfu"),
    _eviction_scenario("allkeys-random"),
    _eviction_scenario("volatile-lru", "EX", "1000"),
    _eviction_scenario("volatile-ttl", "EX", "1000"),
    Scenario(
        Workload("SET with a replica and an AOF -P 16", _SET_COMMAND, 50, 16, 200_000),
        (*CACHE_OPTIONS, *AOF_AND_REPLICA_OPTIONS),
        has_replica=True,
    ),
)


def measure_scenario(scenario: Scenario, scale: float, command: Sequence[str]) -> BenchmarkStats:
    """Start a server, and return the CPU time per request."""
    workload = scenario.workload
    with ExitStack() as stack:
        (server,) = stack.enter_context(
            pinned_servers({"primary": command}, scenario.server_options)
        ).values()
        if scenario.has_replica:
            start_replica(server, stack)
        # Fill the cache. In a quick run too, or nothing would be evicted.
        run_workload_without_setup(server, evolve(workload, pipeline=16, requests=KEY_COUNT), 1.0)
        return {"cpu_us": run_workload_without_setup(server, workload, scale)["cpu_us"]}


def start_replica(primary: ServerProcess, stack: ExitStack) -> None:
    """Start a replica that runs until `stack` is closed, and wait for its full sync."""
    replicaof = ("--replicaof", HOST, str(primary.port))
    replica = stack.enter_context(ServerProcess(primary.command, replicaof))
    deadline_s = monotonic() + _FULL_SYNC_TIMEOUT_S
    with closing(LocalConnection(replica.port)) as caller:
        while "master_link_status:up" not in str(caller.call("INFO", "replication")):
            if monotonic() > deadline_s:
                raise StartError(f"{replica.name}: the replica didn't finish its full sync")
            sleep(0.05)
