"""The `job-queues` section: the server's CPU time per task of Celery, RQ and channels_redis."""

import os
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from hashlib import sha256
from pathlib import Path
from typing import Final

from clustrio.tools.local.server_process import ServerProcess, StartError

from .. import REPOSITORY_ROOT
from .comparison import comparison_rows, ratio_to_best
from .measure import (
    QUICK_SCALE,
    BenchmarkStats,
    cache_directory,
    pinned_servers,
    sample_alternately,
)
from .results import Sample, SectionResults
from .scenarios import AOF_AND_REPLICA_OPTIONS, start_replica
from .section import LIMITATIONS_PAGE, Case, Publication, Section, Sentence, Setup, Table

#: For each workload, its function in `job_clients.py` and the number of tasks per round.
_WORKLOADS: Final = {
    "Celery with results": ("celery_with_results", 300),
    "Celery with a backlog": ("celery_with_backlog", 600),
    "RQ": ("rq", 60),
    "channels_redis": ("channels_redis", 300),
}
_REPLICATED_SUFFIX: Final = ", with a replica and an AOF"
_CASE_NAMES: Final = tuple(
    name + suffix for suffix in ("", _REPLICATED_SUFFIX) for name in _WORKLOADS
)
_WARM_UP_TASKS: Final = 5
_LOCK_PATH: Final = REPOSITORY_ROOT / "tools/dev/locks/queues.txt"


def _cases(setup: Setup) -> Iterator[Case]:
    scale, rounds = (QUICK_SCALE, 1) if setup.is_quick else (1.0, 3)
    for name in _CASE_NAMES:
        yield Case(name, partial(_sample_case, name, setup.servers, scale, rounds))


def _sample_case(
    name: str, commands: Mapping[str, Sequence[str]], scale: float, rounds: int
) -> list[Sample]:
    workload, task_count = _WORKLOADS[name.removesuffix(_REPLICATED_SUFFIX)]
    is_replicated = name.endswith(_REPLICATED_SUFFIX)
    environment = {**os.environ, "PYTHONPATH": str(_install_libraries())}
    options = AOF_AND_REPLICA_OPTIONS if is_replicated else ()
    with ExitStack() as stack:
        subjects = {}
        for label, server in stack.enter_context(pinned_servers(commands, options)).items():
            if is_replicated:
                start_replica(server, stack)
            client = stack.enter_context(
                subprocess.Popen(
                    [
                        sys.executable,
                        "-m",
                        f"{__package__}.job_clients",
                        workload,
                        str(server.port),
                    ],
                    env=environment,
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                    text=True,
                )
            )
            _run_tasks(server, client, _WARM_UP_TASKS)
            subjects[label] = server, client
        count = max(_WARM_UP_TASKS, int(task_count * scale))
        return sample_alternately(subjects, lambda each: _run_tasks(*each, count), rounds)


def _run_tasks(server: ServerProcess, client: subprocess.Popen[str], count: int) -> BenchmarkStats:
    assert client.stdout is not None
    before_s = server.cpu_seconds()
    print(count, file=client.stdin, flush=True)
    if (line := client.stdout.readline()) != "done\n":
        raise StartError(f"{server.name}: the job queue's client failed: {line!r}")
    return {"cpu_us": (server.cpu_seconds() - before_s) / count * 1e6}


def _install_libraries() -> Path:
    """Install the libraries that the tests don't need, unless they are cached. Return the path."""
    directory = cache_directory() / f"queues-{sha256(_LOCK_PATH.read_bytes()).hexdigest()[:8]}"
    if not directory.exists():
        # Rename it afterward, so that an interruption doesn't leave an incomplete installation.
        staging = directory.with_suffix(".tmp")
        pip = (sys.executable, "-m", "pip", "install", "--quiet", "--disable-pip-version-check")
        locked = ("--upgrade", "--require-hashes", "--no-deps", "--requirement", _LOCK_PATH)
        subprocess.run([*pip, "--target", staging, *locked], stdout=sys.stderr, check=True)
        staging.rename(directory)
    return directory


def _publish(results: SectionResults) -> Iterator[Publication]:
    cases = {name: name for name in _CASE_NAMES}
    yield Table("job-queues", comparison_rows(results, "CPU time in µs", cases, "cpu_us"))
    celery, rq = (
        [ratio_to_best(results, name, "cpu_us") for name in _CASE_NAMES if name.startswith(library)]
        for library in ("Celery", "RQ")
    )
    yield Sentence(
        LIMITATIONS_PAGE,
        "{low} to {high} times as much for Celery, and up to {rq} times for RQ",
        {"low": f"{min(celery):.1f}", "high": f"{max(celery):.1f}", "rq": f"{max(rq):.1f}"},
    )


JOB_QUEUES: Final = Section(
    "job-queues", "CPU time per task of Celery, RQ and channels_redis", 4, _cases, _publish
)
