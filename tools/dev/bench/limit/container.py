"""The `container` section: a server in a control group with little memory. Requires root.

The sizes and types of its values change all the time, while it takes snapshots, rewrites its AOF
and gets new replicas, in turn. The replicas run outside the group.
"""

import os
import time
from collections import Counter
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import closing, contextmanager
from functools import partial
from itertools import count, cycle
from pathlib import Path
from typing import Final

from .....node.features.resident_memory import auto_maxmemory_bytes
from ....common.wire import CallError
from ....local.server_process import CLUSTRIO_SERVER_COMMAND, StartError
from ...workloads.memory import loads
from ...workloads.memory.loads import string_load
from ...workloads.memory.trial import MB, BenchmarkScale, TrialServer, sampling_memory, wait_until
from ..results import Sample, SectionResults
from ..section import Case, Publication, Section, Setup, Table
from ..servers import CLUSTRIO
from .cases import COMPARED_SERVERS

_GROUP_BYTES: Final = 512 * MB
_DURATION_S: Final = 90.0
_QUICK_DURATION_S: Final = 5.0
_CASE_NAME: Final = "512 MB"
_WRITE_LOADS: Final = (
    *(
        string_load(200),
        string_load(9000),
        loads.HASH_LOAD,
        string_load(40_000),
        loads.LIST_LOAD,
        string_load(300),
    ),
    *(
        loads.LARGE_COLLECTION_LOADS[0],
        string_load(1500),
        loads.SORTED_SET_LOAD,
        loads.STREAM_LOAD,
        string_load(300_000),
    ),
    *(loads.SET_LOAD, *loads.LARGE_COLLECTION_LOADS[1:], *loads.GROWING_VALUE_LOADS),
)
_CHORES: Final = ("snapshots", "rewrites", "full_syncs")
#: A replica that falls behind is dropped and starts again, perhaps forever.
_FULL_SYNC_TIMEOUT_S: Final = 30.0
_METRIC_LABELS: Final = {
    "killed_processes": "Processes killed by the kernel",
    "duration_s": "Seconds until the first kill, or the end of the run",
    "maxmemory_mb": "`maxmemory` in MB",
    "peak_mb": "Peak memory usage in MB",
    "least_data_mb": "Least data stored after any load, in MB",
    "snapshots": "Completed snapshots",
    "rewrites": "Completed AOF rewrites",
    "full_syncs": "Completed full syncs",
}


@contextmanager
def _control_group(limit_bytes: int) -> Iterator[Path]:
    """Create a control group without swap, as a child of this process's group."""
    lines = [line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines()]
    paths = {controllers: path for _, controllers, path in lines}
    if "memory" in paths:
        parent = f"/sys/fs/cgroup/memory{paths['memory']}"
        settings = {"memory.limit_in_bytes": limit_bytes, "memory.swappiness": 0}
    else:
        parent = f"/sys/fs/cgroup{paths['']}"
        settings = {"memory.max": limit_bytes, "memory.swap.max": 0}
    group = Path(parent, f"clustrio-bench-{os.getpid()}")
    try:
        try:
            group.mkdir()
            for name, value in settings.items():
                (group / name).write_text(str(value))
        except OSError as failure:
            raise StartError(
                f"can't create a control group ({failure}): the container section requires root, "
                "and a cgroup that delegates the memory controller. To skip it, name the other "
                "sections."
            ) from failure
        yield group
    finally:
        if group.exists():
            wait_until(lambda: not (group / "cgroup.procs").read_text())
            group.rmdir()


def _read_counters(path: Path) -> dict[str, int]:
    return {name: int(count) for name, count in map(str.split, path.read_text().splitlines())}


def _oom_kill_count(group: Path) -> int:
    (path,) = [*group.glob("memory.oom_control"), *group.glob("memory.events")]
    return _read_counters(path)["oom_kill"]


def _cgroup_memory_bytes(group: Path) -> int:
    """Return the group's memory usage, excluding the page cache."""
    counters = _read_counters(group / "memory.stat")
    return counters["anon" if "anon" in counters else "rss"] + counters["shmem"]


def _run_chores(trial: TrialServer, chore_counts: Counter[str]) -> Generator[None, None, None]:
    """Run background operations in turn. Each iteration polls the current operation."""
    for chore in cycle(_CHORES):
        while not trial.has_finished_saving():
            yield
        if chore == "full_syncs":
            with TrialServer(trial.command, trial.scale) as replica:
                replica.replicate_from(trial)
                deadline_s = time.monotonic() + _FULL_SYNC_TIMEOUT_S
                while (
                    not (is_in_sync := replica.has_finished_full_sync())
                    and time.monotonic() < deadline_s
                ):
                    yield
            chore_counts[chore] += is_in_sync
        else:
            trial.call("BGSAVE" if chore == "snapshots" else "BGREWRITEAOF")
            while not trial.has_finished_saving():
                yield
            chore_counts[chore] += 1


def _write_during_chores(
    trial: TrialServer,
    should_stop: Callable[[], bool],
    chore_counts: Counter[str],
    dataset_sizes: list[int],
) -> None:
    trial.configure("auto-aof-rewrite-percentage", 0)
    trial.configure("appendonly", "yes")
    with closing(_run_chores(trial, chore_counts)) as chores:
        for turn, load in zip(count(), cycle(_WRITE_LOADS)):
            # Each turn has new keys.
            with closing(trial.open_load_writer(load, turn % 90 * 1_000_000)) as writer:
                for _ in range(100):
                    writer.send_bytes(trial.scale.maxmemory_bytes / 80)
                    next(chores)
                    if should_stop():
                        return
            dataset_sizes.append(int(trial.info("memory")["used_memory_dataset"]))


def _run_in_cgroup(command: Sequence[str], seconds: float) -> dict[str, float]:
    """Run a server until the time is over, or the kernel kills it or one of its children."""
    chore_counts: Counter[str] = Counter()
    dataset_sizes: list[int] = []

    def should_stop() -> bool:
        return time.monotonic() > started_s + seconds or _oom_kill_count(group) > 0

    with _control_group(_GROUP_BYTES) as group:
        prefix = ("sh", "-c", 'echo $$ > "$0" && exec "$@"', str(group / "cgroup.procs"))
        with TrialServer(command, BenchmarkScale(), prefix) as trial:
            # The other servers get the limit that `auto` should choose.
            auto_bytes = auto_maxmemory_bytes(_GROUP_BYTES, machine_bytes=2 * _GROUP_BYTES)
            trial.configure(
                "maxmemory", "auto" if command == CLUSTRIO_SERVER_COMMAND else auto_bytes
            )
            trial.scale = BenchmarkScale(int(trial.info("memory")["maxmemory"]))
            started_s = time.monotonic()
            with sampling_memory(lambda: _cgroup_memory_bytes(group)) as samples:
                try:
                    _write_during_chores(trial, should_stop, chore_counts, dataset_sizes)
                except (OSError, StartError, CallError):
                    if not _oom_kill_count(group):
                        raise
            survived_s = time.monotonic() - started_s
        kills = _oom_kill_count(group)
    return {
        "killed_processes": kills,
        "duration_s": survived_s,
        "maxmemory_mb": trial.scale.maxmemory_bytes / MB,
        "peak_mb": max(samples) / MB,
        **({"least_data_mb": min(dataset_sizes) / MB} if dataset_sizes else {}),
        **{chore: chore_counts[chore] for chore in _CHORES},
    }


def _measure(setup: Setup) -> Iterator[Sample]:
    seconds = _QUICK_DURATION_S if setup.is_quick else _DURATION_S
    for server in COMPARED_SERVERS:
        if server in setup.servers:
            yield Sample(server, _run_in_cgroup(setup.servers[server], seconds))


def _cases(setup: Setup) -> Iterator[Case]:
    yield Case(_CASE_NAME, partial(_measure, setup))


def _publish(results: SectionResults) -> Iterator[Publication]:
    rows = [["Measurement", *map(results.label, COMPARED_SERVERS)]]
    for metric, label in _METRIC_LABELS.items():
        found = (results.values(_CASE_NAME, server, metric) for server in COMPARED_SERVERS)
        rows.append([label, *(f"{values[0]:.0f}" if values else "-" for values in found)])
    yield Table("container", rows)


def _violations(results: SectionResults) -> Iterator[str]:
    if any(results.values(_CASE_NAME, CLUSTRIO, "killed_processes")):
        yield "the kernel killed a node with maxmemory auto because it ran out of memory"


SECTION: Final = Section(
    "container", "survival in a 512 MB cgroup (requires root)", 5, _cases, _publish, _violations
)
