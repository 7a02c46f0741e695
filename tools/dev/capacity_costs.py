"""Measures a node's resource usage: `python -m clustrio.tools.dev.capacity_costs`.

It updates `measured.toml`. Run it on an idle machine after changing the data structures or the
request path.
"""

import platform
import sys
import time
from collections.abc import Sequence
from statistics import median
from typing import Final

import attrs

from ... import __version__
from ..capacity.model import Costs
from ..local.server_process import CLUSTRIO_SERVER_COMMAND, ServerProcess
from . import REPOSITORY_ROOT
from .bench.measure import pin_to_cpu, reserve_server_cpu, run_workload_without_setup
from .bench.migration import MigrationSize, measure_moves, move_atomically
from .bench.servers import CLUSTRIO
from .bench.workloads import Workload

MEASURED_COSTS_PATH: Final = REPOSITORY_ROOT / "tools" / "capacity" / "measured.toml"
_KEY_BYTES: Final = 16
_VALUE_BYTES: Final = 64
_BATCH_SIZE: Final = 1000
_KEY_COUNT: Final = 500_000
_READY_TIMEOUT_S: Final = 120.0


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


def _cpu_us_per_request(server: ServerProcess, command: tuple[str, ...]) -> float:
    workload = Workload(command[0], command, 50, 1, 100_000, ())
    return run_workload_without_setup(server, workload, scale=1.0)["cpu_us"]


def _send_inline_command(server: ServerProcess, *args: str) -> bytes:
    with server.connect() as connection:
        connection.sendall(" ".join(args).encode() + b"\r\n")
        return connection.recv(65536)


def measure_costs() -> Costs:
    """Take all measurements, which takes about a minute."""
    processor = reserve_server_cpu()
    empty, plain = _measure_memory(expires=False)
    _, expiring = _measure_memory(expires=True)
    # Otherwise the primary waits five seconds for more replicas.
    no_sync_delay = ("--repl-diskless-sync-delay", "0")
    with (
        ServerProcess(CLUSTRIO_SERVER_COMMAND, no_sync_delay) as primary,
        ServerProcess(CLUSTRIO_SERVER_COMMAND) as replica,
    ):
        pin_to_cpu(primary, processor)
        _fill_with_keys(primary, _KEY_COUNT, expires=False)
        started_s = time.monotonic()
        _send_inline_command(replica, "REPLICAOF", "127.0.0.1", str(primary.port))
        while b"master_link_status:up" not in _send_inline_command(replica, "INFO", "replication"):
            if time.monotonic() - started_s > _READY_TIMEOUT_S:
                raise TimeoutError("the replica didn't finish its full sync")
            time.sleep(0.02)
        full_sync_s = time.monotonic() - started_s
        read_us = _cpu_us_per_request(primary, ("GET", "key:__rand_int__"))
        write_us = _cpu_us_per_request(primary, ("SET", "key:__rand_int__", "x" * _VALUE_BYTES))
    return Costs(
        version=__version__,
        machine=f"{platform.machine()}, Python {platform.python_version()}",
        key_bytes=round(plain - _KEY_BYTES - _VALUE_BYTES),
        expiry_bytes=round(expiring - plain),
        empty_node_bytes=round(empty),
        read_us=round(read_us, 1),
        write_us=round(write_us, 1),
        full_sync_bytes_per_s=round(_KEY_COUNT * plain / full_sync_s, -6),
        migration_bytes_per_s=round(_migration_bytes_per_s(plain), -6),
    )


def _migration_bytes_per_s(bytes_per_key: float) -> float:
    """Return the migration speed in bytes of memory per second, with an active client."""
    size = MigrationSize(keys_per_slot=50, value_bytes=_VALUE_BYTES, move_count=2)
    moves = measure_moves({CLUSTRIO: None}, move_atomically, size)
    seconds = median(move.metrics["move_s"] for move in moves)
    return size.slot_count * size.keys_per_slot * bytes_per_key / seconds


def main(arguments: Sequence[str]) -> int:
    if arguments:
        print("usage: python -m clustrio.tools.dev.capacity_costs", file=sys.stderr)
        return 2
    lines = [
        f"{name} = {value!r}".replace("'", '"')
        for name, value in attrs.asdict(measure_costs()).items()
    ]
    MEASURED_COSTS_PATH.write_text("\n".join(lines) + "\n", encoding="utf-8")
    print(MEASURED_COSTS_PATH.read_text(encoding="utf-8"), end="")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
