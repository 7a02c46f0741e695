"""Run many seeds in parallel."""

import hashlib
import os
import sys
import time
from argparse import ArgumentParser, ArgumentTypeError
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from multiprocessing import Pool
from typing import Final

from attrs import frozen

from .verdict import SimulationOutcome, Verdict

#: Seeds that are longer than this or contain letters, such as commit hashes, are hashed.
#: A hash has up to ten digits, and must stay the same when it's passed back for a replay.
MAX_SEED_DIGITS: Final = 18
PROGRESS_INTERVAL_SECONDS: Final = 2.0


@frozen
class SimulationJob:
    """The description of a run that is sent to a worker process."""

    seed: int
    node_count: int | None
    option_overrides: tuple[tuple[str, object], ...]


def add_shared_options(
    parser: ArgumentParser, faults: Mapping[str, str], bugs: Iterable[str]
) -> None:
    """Add the options that all simulators share."""
    add = parser.add_argument
    add("--seed", default="0", help="the first seed: a number, or any string such as a commit hash")
    add("--runs", type=int, default=1, metavar="N", help="how many consecutive seeds to run")
    add("--jobs", type=int, default=os.cpu_count() or 1, metavar="N", help="parallel processes")
    add("--trace", action="store_true", help="print the log of the run")
    add("--bug", choices=bugs, metavar="NAME", help="plant a known bug, to test the simulator")
    add("--bugs", action="store_true", help="list the bugs that can be planted")
    if faults:
        add(
            "--faults",
            type=_fault_list_parser(faults),
            metavar="A,B",
            help="faults to inject, or none",
        )
        width = max(map(len, faults))
        lines = "\n".join(f"  {name:<{width}}  {text}" for name, text in faults.items())
        parser.epilog = f"faults:\n{lines}"


def _fault_list_parser(known: Mapping[str, str]) -> Callable[[str], tuple[str, ...]]:
    """Return an argparse type that parses a comma-separated list of known faults."""

    def read(text: str) -> tuple[str, ...]:
        names = tuple(name for name in text.split(",") if name not in ("", "none"))
        unknown = [name for name in names if name not in known]
        if unknown:
            choices = ", ".join(known)
            raise ArgumentTypeError(f"unknown fault {unknown[0]!r}; choose from: {choices}")
        return tuple(kind for kind in known if kind in names)

    return read


def parse_seed(text: str) -> int:
    """Convert a string to a seed, hashing it unless it's a short number."""
    if text.isdigit() and len(text) <= MAX_SEED_DIGITS:
        return int(text)
    return int.from_bytes(hashlib.blake2b(text.encode(), digest_size=4).digest(), "big")


def _iter_outcomes[T: SimulationOutcome](
    run_job: Callable[[SimulationJob], T], jobs: list[SimulationJob], process_count: int
) -> Iterator[T]:
    if process_count == 1:
        yield from map(run_job, jobs)
        return
    with Pool(process_count) as pool:
        yield from pool.imap(run_job, jobs, chunksize=1)


def run_jobs[T: SimulationOutcome](
    run_job: Callable[[SimulationJob], T],
    jobs: list[SimulationJob],
    process_count: int,
    on_outcome: Callable[[T], object] = lambda outcome: None,
) -> int:
    """Run all jobs, print the failures, and return the exit code."""
    started_at = time.monotonic()
    reported_at = started_at
    verdicts: Counter[Verdict] = Counter()
    failures: Counter[str] = Counter()
    simulated_ms = 0
    done = 0
    for result in _iter_outcomes(run_job, jobs, process_count):
        done += 1
        on_outcome(result)
        verdicts[result.verdict] += 1
        simulated_ms += result.simulated_ms
        if result.verdict is not Verdict.OK:
            failures[f"{result.verdict.name}, {result.failed_checker}"] += 1
            print(result.summary_line, flush=True)
            if result.details:
                print(result.details, flush=True)
        if time.monotonic() - reported_at > PROGRESS_INTERVAL_SECONDS:
            reported_at = time.monotonic()
            rate = 60 * done / (reported_at - started_at)
            print(
                f"{done} of {len(jobs)} runs, {rate:.0f} per minute",
                file=sys.stderr,
                flush=True,
            )
    counts = ", ".join(f"{verdicts[verdict]} {verdict.name}" for verdict in Verdict)
    hours = simulated_ms / 3_600_000
    print(f"{done} runs, {hours:.1f} simulated hours: {counts}")
    for checker, count in failures.most_common():
        print(f"  {checker}: {count}")
    took_s = time.monotonic() - started_at
    print(f"took {took_s:.1f} s, {done / took_s * 60:.0f} runs per minute", file=sys.stderr)
    worst = [verdict for verdict in Verdict if verdict.is_failure and verdicts[verdict]]
    return int(worst[0]) if worst else 0
