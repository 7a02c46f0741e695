"""Runs redis-benchmark against servers, and samples the servers in turn.

Throughput comes from the load generator, CPU time from the kernel's accounting for the
server. With two processors, the server runs on one and everything else on the other.
"""

import csv
import os
import shutil
import subprocess
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from time import sleep
from typing import Final, Protocol

from clustrio.node.platforms import children
from clustrio.tools.common.wire import LocalConnection
from clustrio.tools.dev.server_process import ServerProcess, StartError

from .results import Sample
from .workloads import KEY_COUNT, Workload

BenchmarkStats = dict[str, float]
_FILL_BATCH_SIZE: Final = 1000
#: Accounting for memory is part of the cost of a write, so the servers have a limit.
CACHE_OPTIONS: Final = ("--maxmemory", "2gb", "--maxmemory-policy", "allkeys-lru")
#: The share of the requests and the data that a quick run uses.
QUICK_SCALE: Final = 0.1


class ServerUnderLoad(Protocol):
    """A server under load."""

    @property
    def name(self) -> str: ...

    @property
    def port(self) -> int: ...

    def cpu_seconds(self) -> float: ...


def reserve_server_cpu() -> int | None:
    """Reserve a CPU for the servers, move this process off it, and return its number."""
    processors = children.pinnable_processors()
    if len(processors) < 2:
        return None
    children.set_cpu_affinity(os.getpid(), processors[1:])
    return processors[0]


def pin_to_cpu(server: ServerProcess, processor: int | None) -> None:
    """Run all threads of a server on its CPU."""
    if processor is not None:
        children.set_cpu_affinity(server.pid, [processor])


@contextmanager
def pinned_servers(
    commands: Mapping[str, Sequence[str]], options: Sequence[str]
) -> Iterator[dict[str, ServerProcess]]:
    """Run servers on one CPU, and keep this process and its other children off that CPU."""
    with ExitStack() as stack:
        processors = children.pinnable_processors()
        if (processor := reserve_server_cpu()) is not None:
            stack.callback(children.set_cpu_affinity, os.getpid(), processors)
        servers = {
            name: stack.enter_context(ServerProcess(command, options))
            for name, command in commands.items()
        }
        for server in servers.values():
            pin_to_cpu(server, processor)
        yield servers


def require_program(name: str, package: str) -> None:
    """Raise a clear error if a program is missing."""
    if shutil.which(name) is None:
        raise StartError(f"no {name} on PATH (Debian: apt-get install {package})")


def cache_directory() -> Path:
    """Return the directory for downloads, which is outside the repository."""
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "clustrio"


def installed_server_commands(package: str = "*") -> list[tuple[str, ...]]:
    """Return the servers installed by `clustrio.tests.support.engines`."""
    return [(str(path),) for path in cache_directory().glob(f"engines/{package}/bin/redis-server")]


def request_count(workload: Workload, scale: float) -> int:
    """Return the number of requests in a run of a workload."""
    return max(min(1000, workload.requests), int(workload.requests * scale))


def _run_redis_benchmark(
    server: ServerUnderLoad, workload: Workload, scale: float
) -> dict[str, str]:
    require_program("redis-benchmark", "redis-tools")
    options = ["-p", str(server.port), "-c", str(workload.clients), "-P", str(workload.pipeline)]
    options += ["-n", str(request_count(workload, scale))]
    options += ["-r", str(int(workload.key_count * scale))]
    options += ["-k", "0" if workload.reconnects else "1", "--csv"]
    output = subprocess.run(
        ["redis-benchmark", *options, *workload.command],
        capture_output=True,
        text=True,
        timeout=300,
        check=False,
    )
    rows = list(csv.reader(output.stdout.splitlines()))
    if output.returncode != 0 or len(rows) < 2:
        raise StartError(f"{server.name}: {workload.name}: {output.stdout}{output.stderr}")
    return dict(zip(rows[0], rows[-1], strict=True))


def create_data(server: ServerProcess, workload: Workload, scale: float) -> None:
    """Replace a server's data with the data that a workload needs."""
    with closing(LocalConnection(server.port, 60.0)) as caller:
        caller.call("FLUSHALL")
        for command in workload.setup_commands:
            _run_redis_benchmark(
                server, Workload(command[0], command, 50, 64, 2 * KEY_COUNT), scale
            )
        for fill in workload.fill_commands:
            numbers = range(max(1, int(fill.element_count * scale)))
            for start in numbers[::_FILL_BATCH_SIZE]:
                batch = numbers[start : start + _FILL_BATCH_SIZE]
                elements = [arg.format(number) for number in batch for arg in fill.element_args]
                caller.call(*fill.command, *elements)
        # Clustrio frees the old data in the background. Wait, so that this isn't measured.
        while "lazyfree_pending_objects:0" not in str(caller.call("INFO", "memory")):
            sleep(0.01)


def run_workload_without_setup(
    server: ServerUnderLoad, workload: Workload, scale: float
) -> BenchmarkStats:
    """Run a workload once, with existing data."""
    requests = request_count(workload, scale)
    before_s = server.cpu_seconds()
    row = _run_redis_benchmark(server, workload, scale)
    return {
        "throughput": float(row["rps"]),
        "cpu_us": (server.cpu_seconds() - before_s) / requests * 1e6,
    }


def sample_workload(
    servers: Mapping[str, ServerProcess], workload: Workload, scale: float, rounds: int
) -> Iterator[Sample]:
    """Run a workload on each server in turn, except those that don't have its command."""
    for number in range(rounds):
        for name, server in servers.items():
            with closing(LocalConnection(server.port)) as caller:
                info = caller.call("COMMAND", "INFO", workload.command[0])
            if info == [None]:
                continue
            # Creating the data takes longer than most runs, so read-only commands reuse it.
            if number == 0 or "readonly" not in str(info):
                create_data(server, workload, scale)
            stats = run_workload_without_setup(server, workload, scale)
            yield Sample(name, {"cpu_us": stats["cpu_us"], "requests_per_s": stats["throughput"]})


def sample_alternately[T](
    subjects: Mapping[str, T], measure: Callable[[T], Mapping[str, float]], rounds: int
) -> list[Sample]:
    """Measure each subject in turn, so that changes in the machine's speed affect all of them."""
    return [Sample(name, measure(each)) for _ in range(rounds) for name, each in subjects.items()]
