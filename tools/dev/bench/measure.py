"""Takes one measurement: a run of redis-benchmark, or the start of a server.

Throughput and latency come from the load generator, CPU time from the kernel's accounting for the
server. With two processors, the server runs on one and everything else on the other.
"""

import csv
import os
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Callable, Sequence
from contextlib import closing
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from time import sleep
from typing import Final, Protocol

from ....node.platforms import children
from ...common.wire import LocalConnection
from ...local.server_process import CLUSTRIO_SERVER_COMMAND, ServerProcess, StartError
from .workloads import KEY_COUNT, Metric, Workload

BenchmarkStats = dict[Metric, float]
_FILL_BATCH_SIZE: Final = 1000
_REPOSITORY: Final = Path(__file__).parents[3]
_BUILD_ARTIFACT_PATTERNS: Final = (".*", "build", "*.egg-info", "__pycache__", "*.so", "compiled.c")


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


def _run_redis_benchmark(
    server: ServerUnderLoad, command: Sequence[str], clients: int, pipeline: int, requests: int
) -> dict[str, str]:
    options = ["-p", str(server.port), "-c", str(clients), "-P", str(pipeline)]
    options += ["-n", str(requests), "-r", str(KEY_COUNT), "--csv"]
    output = subprocess.run(
        ["redis-benchmark", *options, *command],
        capture_output=True,
        text=True,
        timeout=300,
        check=False,
    )
    rows = list(csv.reader(output.stdout.splitlines()))
    if output.returncode != 0 or len(rows) < 2:
        raise StartError(f"{server.name}: {command[0]}: {output.stdout}{output.stderr}")
    return dict(zip(rows[0], rows[-1], strict=True))


def run_workload(server: ServerProcess, workload: Workload, scale: float) -> BenchmarkStats:
    """Create the data for a workload, and run it once."""
    with closing(LocalConnection(server.port, 60.0)) as caller:
        caller.call("FLUSHALL")
        for command in workload.setup_commands:
            _run_redis_benchmark(server, command, clients=50, pipeline=64, requests=2 * KEY_COUNT)
        for fill in workload.fill_commands:
            for start in range(0, fill.element_count, _FILL_BATCH_SIZE):
                numbers = range(start, min(start + _FILL_BATCH_SIZE, fill.element_count))
                elements = [arg.format(n) for n in numbers for arg in fill.element_args]
                caller.call(*fill.command, *elements)
        # Clustrio frees the old data in the background. Wait, so that this isn't measured.
        while "lazyfree_pending_objects:0" not in str(caller.call("INFO", "memory")):
            sleep(0.01)
    return run_workload_without_setup(server, workload, scale)


def run_workload_without_setup(
    server: ServerUnderLoad, workload: Workload, scale: float
) -> BenchmarkStats:
    """Run a workload once, with existing data."""
    requests = max(min(1000, workload.requests), int(workload.requests * scale))
    before_s = server.cpu_seconds()
    row = _run_redis_benchmark(
        server, workload.command, workload.clients, workload.pipeline, requests
    )
    return {
        "throughput": float(row["rps"]),
        "cpu_us": (server.cpu_seconds() - before_s) / requests * 1e6,
        "p50_ms": float(row["p50_latency_ms"]),
        "p99_ms": float(row["p99_latency_ms"]),
    }


def measure_startup(command: Sequence[str]) -> BenchmarkStats:
    """Measure the time from process start to the first reply to PING."""
    with ServerProcess(command, uses_shortcuts=False) as server:
        return {"start_ms": server.measured_startup_s * 1000}


def measure_build() -> BenchmarkStats:
    """Measure the CPU time to build a wheel, including the compiler, and the wheel's size."""
    before = os.times()
    with TemporaryDirectory() as directory:
        # Build in a copy, to avoid reusing the results of earlier builds.
        source = Path(directory, "source")
        shutil.copytree(
            _REPOSITORY,
            source,
            symlinks=True,
            ignore=shutil.ignore_patterns(*_BUILD_ARTIFACT_PATTERNS),
        )
        command = (sys.executable, "-m", "pip", "wheel", "--quiet", "--no-deps")
        subprocess.run(
            [*command, "--no-build-isolation", "--wheel-dir", directory, str(source)],
            env={**os.environ, "CLUSTRIO_PURE": "0"},
            check=True,
        )
        (wheel,) = Path(directory).glob("*.whl")
        size = wheel.stat().st_size
    after = os.times()
    used_s = (
        after.children_user - before.children_user + after.children_system - before.children_system
    )
    return {"build_s": used_s, "wheel_mb": size / 1e6}


def measure_alternately(
    runs: Sequence[Callable[[], BenchmarkStats]], rounds: int
) -> list[BenchmarkStats]:
    """Return the medians of alternating measurements, so that noise affects all servers."""
    samples: list[list[BenchmarkStats]] = [[] for _ in runs]
    for _ in range(rounds):
        for measure, kept in zip(runs, samples, strict=True):
            kept.append(measure())
    return [{name: median(each[name] for each in kept) for name in kept[0]} for kept in samples]


def resolve_server_commands(names: Sequence[str]) -> dict[str, Sequence[str]]:
    """Map server names to commands. "redis" and "valkey" select the newest installed version."""
    servers: dict[str, Sequence[str]] = {}
    for name in names:
        if name == "clustrio":
            servers[name] = CLUSTRIO_SERVER_COMMAND
        elif name not in ("redis", "valkey"):
            servers[name] = shlex.split(name)
        elif installed := installed_server_commands(f"{name}-server=*"):
            servers[name] = max(
                installed, key=lambda command: _version_from_install_path(Path(command[0]))
            )
        else:
            advice = "install it with python -m clustrio.tests.support.engines"
            print(f"skipping {name}: {advice}", file=sys.stderr)
    return servers


def _version_from_install_path(program: Path) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", program.parents[1].name)]
