"""`make soak`: seeds, fuzzing, chaos and crash tests, for as long as you like.

    python -m clustrio.tests.soak --minutes 60
    python -m clustrio.tests.soak --seed 7 --minutes 5

Each round has a seed of its own and runs every job of `JOBS` with it. Whatever fails is shown with
the command that repeats it, and the next job begins. The exit code is 1 if a job failed or none
finished, and 0 otherwise.
"""

import argparse
import contextlib
import os
import random
import shlex
import signal
import subprocess
import sys
import time
from collections import deque
from collections.abc import Mapping, Sequence
from pathlib import Path
from tempfile import TemporaryFile
from typing import Final

from clustrio.tools.chaos.verdict import EXIT_INCONCLUSIVE

ROOT: Final = Path(__file__).parents[1]
_PYTHON: Final = (Path(sys.executable).relative_to(ROOT).as_posix()
                  if Path(sys.executable).is_relative_to(ROOT) else sys.executable)  # fmt: skip
#: Stops at the first failure, which wouldn't be reported if the job later ran out of time.
_PYTEST: Final = "-m pytest -x -n 4 --seed {seed} --hypothesis-seed {seed}"
#: The jobs that start every round, so that even a short run gives each simulator new seeds.
_FIRST_JOBS: Final = {
    f"sim {name}": f"-m clustrio.tools sim {name} --runs {runs} --seed {{seed}}00000"
    for name, runs in (("cluster", 30), ("gossip", 300), ("durable", 100), ("sentinel", 100))
}
#: The jobs of one round. `{seed}` is replaced with the round's seed.
JOBS: Final[Mapping[str, str]] = {
    **_FIRST_JOBS,
    # With this many runs, the simulator also fails if a kind of protocol event never happens.
    "real nodes in the simulator": "-m clustrio.tools sim cluster --runs 300 --seed {seed}000",
    "test clusters": "-m clustrio.tools sim cluster --like-redis --runs 30 --seed {seed}000",
    "forks at rare events": "-m clustrio.tools sim cluster --runs 40 --forks 4 --seed {seed}0000",
    "the model of data histories": f"{_PYTEST} -n 0 --full-model --timeout 3600 "
    "tests/slots/history_model",
    "chaos on a real cluster": "-m clustrio.tools chaos run --no-like-redis --seed {seed}",
    "crashes": f"{_PYTEST} --crash-rounds 20 tests/crash",
    "broken input": f"{_PYTEST} --fuzz-inputs 20000 --snapshots 1000 tests/fuzz",
    "comparison with redis-server": f"{_PYTEST} --differential-steps 40000 tests/differential",
    "memory safety of the core": "-m clustrio.tests.sanitized --seed {seed} --fuzz-inputs 20000",
    "the compiled wheel": f"{_PYTEST} -n 0 tests/test_wheel.py",
    "generated values": f"{_PYTEST} --key-requests 150 tests/slots tests/gossip tests/node",
}
_FAILURE_OUTPUT_LINES: Final = 40


def arguments_of(job: str, seed: int) -> list[str]:
    """Return the job's command-line arguments, without the interpreter."""
    return shlex.split(job.format(seed=seed))


def run_job(args: Sequence[str], deadline_s: float) -> tuple[int | None, str]:
    """Run a job until it exits, the deadline passes or the user presses Ctrl-C. Return its exit
    code (None if it didn't finish) and its output.
    """
    with TemporaryFile("w+") as output:
        process = subprocess.Popen(
            [sys.executable, *args],
            cwd=ROOT,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
        code: int | None = None
        try:
            code = process.wait(max(0.0, deadline_s - time.monotonic()))
        except subprocess.TimeoutExpired, KeyboardInterrupt:
            pass
        finally:
            # The job's subprocesses are in its process group, so this stops them too.
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGTERM)
            process.wait()
        output.seek(0)
        return code, output.read()


def soak(minutes: float, first_seed: int, jobs: Mapping[str, str] = JOBS) -> int:
    """Run rounds of jobs for `minutes`, and return the number of failed jobs."""
    started_s = time.monotonic()
    deadline_s = started_s + minutes * 60
    done = 0
    failed = 0
    seed = first_seed
    # A short run doesn't finish a round, so the seed also selects the order of the other jobs.
    names = deque(name for name in jobs if name not in _FIRST_JOBS)
    names.rotate(-first_seed)
    ordered_jobs = [(name, jobs[name]) for name in (*_FIRST_JOBS, *names) if name in jobs]
    print(f"{minutes:g} minutes, from seed {first_seed} on; Ctrl-C ends it earlier", flush=True)
    with contextlib.suppress(KeyboardInterrupt):
        while time.monotonic() < deadline_s:
            for name, job in ordered_jobs:
                print(f"{_format_elapsed(started_s)}  seed {seed}: {name} ... ", end="", flush=True)
                args = arguments_of(job, seed)
                job_started_s = time.monotonic()
                code, output = run_job(args, deadline_s)
                if code is None:
                    deadline_s = 0
                    if not _failed_seeds(output.splitlines()):
                        print("time is up")
                        break
                done += 1
                result = "ok" if code == 0 else "FAILED"
                # A random plan may migrate slots from a node that it has just killed.
                if code == EXIT_INCONCLUSIVE and "chaos" in args:
                    result = "inconclusive"
                print(f"{result} ({time.monotonic() - job_started_s:.0f} s)")
                if result == "FAILED":
                    failed += 1
                    print(*_failure_summary(output), sep="\n")
                    print(f"repeat it with: {_PYTHON} {shlex.join(args)}", flush=True)
                if code is None:
                    break
            seed += 1
    print(f"\n{_format_elapsed(started_s)}  {done} jobs ran, {failed} failed")
    if not done:
        sys.exit("No job finished, so nothing was tested. Increase SOAK_MINUTES.")
    return failed


def _failed_seeds(lines: Sequence[str]) -> list[str]:
    """Return a simulator's reports of failed seeds, which count even if it didn't finish."""
    return [line for line in lines if line.startswith("seed ")]


def _failure_summary(output: str) -> list[str]:
    """Return the end of a job's output, after the failed seeds that a simulator printed earlier."""
    lines = output.splitlines()
    return [*_failed_seeds(lines[:-_FAILURE_OUTPUT_LINES]), *lines[-_FAILURE_OUTPUT_LINES:]]


def _format_elapsed(started_s: float) -> str:
    minutes, seconds = divmod(int(time.monotonic() - started_s), 60)
    return f"{minutes:3}:{seconds:02}"


def main() -> int:
    """Run the soak test, and return the exit code."""
    parser = argparse.ArgumentParser(prog="make soak", description=__doc__)
    parser.add_argument("--minutes", type=float, default=30)
    parser.add_argument("--seed", type=int, default=random.SystemRandom().randrange(10**6))
    options = parser.parse_args()
    return int(soak(options.minutes, options.seed) > 0)


if __name__ == "__main__":
    sys.exit(main())
