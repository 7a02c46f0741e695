"""A server in a control group with little memory, as in a container.

The sizes and types of its values change all the time, while it takes snapshots, rewrites its AOF
and gets new replicas, in turn. The replicas run outside the group.
"""

import os
import time
from collections import Counter
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import closing, contextmanager
from itertools import count, cycle
from pathlib import Path
from statistics import median
from typing import Final

from ....common.wire import CallError
from ....local.server_process import StartError
from ...workloads.memory import loads
from ...workloads.memory.loads import string_load
from ...workloads.memory.trial import MB, BenchmarkScale, TrialServer, sampling_memory, wait_until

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
_CHORES: Final = ("snapshots", "rewrites", "new replicas")
#: A replica that falls behind is dropped and starts again, perhaps forever.
_FULL_SYNC_TIMEOUT_S: Final = 60.0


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
            advice = "this requires root, and a cgroup that delegates the memory controller"
            raise StartError(f"can't create a control group ({failure}): {advice}") from failure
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
        if chore == "new replicas":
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
    deadline_s: float,
    chore_counts: Counter[str],
    dataset_sizes: list[int],
    report: Callable[[str], None],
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
                    if time.monotonic() > deadline_s:
                        return
            dataset_sizes.append(int(trial.info("memory")["used_memory_dataset"]))
            remaining_s = deadline_s - time.monotonic()
            report(
                f"    {dataset_sizes[-1] // MB} MB of data in {trial.key_count()} keys, "
                f"{remaining_s:.0f} s left"
            )


def run_in_cgroup(
    command: Sequence[str],
    group_bytes: int,
    maxmemory: str,
    seconds: float,
    report: Callable[[str], None],
) -> dict[str, float]:
    """Run a server until the time is over, or the kernel kills it or one of its children."""
    chore_counts: Counter[str] = Counter()
    dataset_sizes: list[int] = []
    with _control_group(group_bytes) as group:
        prefix = ("sh", "-c", 'echo $$ > "$0" && exec "$@"', str(group / "cgroup.procs"))
        with TrialServer(command, BenchmarkScale(), prefix) as trial:
            trial.configure("maxmemory", maxmemory)
            trial.scale = BenchmarkScale(int(trial.info("memory")["maxmemory"]))
            started_s = time.monotonic()
            with sampling_memory(lambda: _cgroup_memory_bytes(group)) as samples:
                try:
                    _write_during_chores(
                        trial, started_s + seconds, chore_counts, dataset_sizes, report
                    )
                except (OSError, StartError, CallError):
                    if not _oom_kill_count(group):
                        raise
            survived_s = time.monotonic() - started_s
        kills = _oom_kill_count(group)
    stats = {
        "maxmemory, MB": trial.scale.maxmemory_bytes / MB,
        "processes killed": kills,
        "ran for, s": survived_s,
        "most memory, MB": max(samples) / MB,
    }
    if dataset_sizes:
        stats |= {
            "least data, MB": min(dataset_sizes) / MB,
            "median data, MB": median(dataset_sizes) / MB,
        }
    return stats | {chore: chore_counts[chore] for chore in _CHORES}
