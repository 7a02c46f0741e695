"""Measures a node's resource usage: `python -m clustrio.tools.dev.capacity_costs`.

It updates `measured.toml`. Run it on an idle machine after changing the data structures or the
request path, and after the `production` benchmark, whose results it uses.
"""

import platform
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from statistics import linear_regression, median
from tempfile import TemporaryDirectory
from typing import Final

import attrs

from clustrio import __version__
from clustrio.tools.capacity.model import Costs
from clustrio.tools.dev.server_process import CLUSTRIO_SERVER_COMMAND, ServerProcess

from . import REPOSITORY_ROOT
from .bench.measure import reserve_server_cpu
from .bench.production.dataset import VALUE_BYTES, key_of
from .bench.production.operations import REPLICA_COUNT, SHARD_COUNT
from .bench.production.section import FULL_SCALE
from .bench.results import RESULTS_PATH, Conditions, SectionResults, format_provenance, read_results
from .bench.runner import current_conditions
from .bench.section import Setup
from .bench.servers import CLUSTRIO
from .bench.settings.deployment import Deployment
from .bench.settings.scenarios import PRODUCTION_WORKLOAD, Scenario
from .workloads.light_load import write_certificates

MEASURED_COSTS_PATH: Final = REPOSITORY_ROOT / "tools" / "capacity" / "measured.toml"
_KEY_BYTES: Final = 16
_VALUE_BYTES: Final = 64
_BATCH_SIZE: Final = 1000
_KEY_COUNT: Final = 500_000


def _set_request(index: int, *, expires: bool) -> bytes:
    """Return a SET of a 16-byte key, with a value of 64 bytes on average.

    The sizes vary because allocations are rounded up, which can hide the cost of a TTL at one size.
    """
    size = _VALUE_BYTES // 2 + index % (_VALUE_BYTES + 1)
    ttl = b" EX 100000" if expires else b""
    return b"SET key:%012d %0*d%b\r\n" % (index, size, index, ttl)


def _fill_with_keys(server: ServerProcess, count: int, *, expires: bool) -> None:
    with server.connect(timeout_s=60.0) as connection:
        for start in range(0, count, _BATCH_SIZE):
            batch = range(start, start + _BATCH_SIZE)
            connection.sendall(b"".join(_set_request(index, expires=expires) for index in batch))
            missing = _BATCH_SIZE * len(b"+OK\r\n")
            while missing > 0:
                missing -= len(connection.recv(65536))


def _measure_memory(*, expires: bool) -> tuple[float, float]:
    """Return the memory usage of an empty node, and the usage per key."""
    with ServerProcess(CLUSTRIO_SERVER_COMMAND) as server:
        empty = server.rss_bytes()
        _fill_with_keys(server, _KEY_COUNT, expires=expires)
        return empty, (server.rss_bytes() - empty) / _KEY_COUNT


def _measure_read_and_write_us() -> tuple[float, float]:
    """Return the CPU time of a busy primary per read and per write, with production settings."""
    assert PRODUCTION_WORKLOAD.occasionally is not None
    request, reply = PRODUCTION_WORKLOAD.occasionally
    reads = attrs.evolve(PRODUCTION_WORKLOAD, occasionally=None)
    writes = attrs.evolve(reads, requests=request, replies=reply)
    with TemporaryDirectory() as directory, ExitStack() as stack:
        write_certificates(Path(directory))
        deployment = Deployment(
            stack, CLUSTRIO_SERVER_COMMAND, reads.peer, Path(directory), reserve_server_cpu()
        )

        def cpu_us(scenario: Scenario) -> float:
            return median(deployment.run(scenario, depth=1, scale=3)["cpu_us"] for _ in range(3))

        return cpu_us(reads), cpu_us(writes)


def _describe_measurement(production: Conditions) -> str:
    """Return the machine, the commits and the Python versions, which `clustrio capacity` prints."""
    own = format_provenance(current_conditions(Setup(servers={}, is_quick=False)))
    large = format_provenance(production)
    exception = "" if large == own else f" (large values, syncs and migrations: {large})"
    return f"{platform.machine()}, {own}{exception}"


def measure_costs(production_results: SectionResults) -> Costs:
    """Take the measurements, and combine them with the totals of the production run."""
    production = production_results.cases[CLUSTRIO][0].metrics
    empty, small_key_bytes = _measure_memory(expires=False)
    _, expiring_key_bytes = _measure_memory(expires=True)
    read_us, write_us = _measure_read_and_write_us()
    node_count = SHARD_COUNT * (1 + REPLICA_COUNT)
    shard_bytes = production["initial_memory_mb"] * 2**20 / node_count - empty
    large_key_bytes = shard_bytes * SHARD_COUNT / FULL_SCALE.traffic.key_count
    payload_factor, key_bytes = linear_regression(
        (_KEY_BYTES + _VALUE_BYTES, len(key_of(FULL_SCALE.traffic.key_count)) + VALUE_BYTES),
        (small_key_bytes, large_key_bytes),
    )
    migrated_bytes = shard_bytes * SHARD_COUNT / (SHARD_COUNT + 1)
    return Costs(
        version=__version__,
        machine=_describe_measurement(production_results.conditions),
        key_bytes=round(key_bytes),
        expiry_bytes=round(expiring_key_bytes - small_key_bytes),
        empty_node_bytes=round(empty),
        read_us=round(read_us, 1),
        write_us=round(write_us, 1),
        full_sync_bytes_per_s=round(shard_bytes / production["replace_duration_s"], -6),
        migration_bytes_per_s=round(migrated_bytes / production["add_duration_s"], -6),
        payload_factor=round(payload_factor, 2),
    )


def main(arguments: Sequence[str]) -> int:
    if arguments:
        print("usage: python -m clustrio.tools.dev.capacity_costs", file=sys.stderr)
        return 2
    production = read_results(RESULTS_PATH)["production"]
    lines = [
        f"{name} = {value!r}".replace("'", '"')
        for name, value in attrs.asdict(measure_costs(production)).items()
    ]
    MEASURED_COSTS_PATH.write_text("\n".join(lines) + "\n", encoding="utf-8")
    print(MEASURED_COSTS_PATH.read_text(encoding="utf-8"), end="")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
