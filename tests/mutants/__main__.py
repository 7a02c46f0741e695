"""Plant bugs one at a time, and report whether the random runs, a test or nothing catches each.

An interrupted run continues where it stopped, unless the code has changed. The exit code is 0 if
every bug was caught, and 1 otherwise.
"""

import hashlib
import json
import os
import sys
from argparse import ArgumentParser, Namespace
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from difflib import get_close_matches
from functools import cache
from itertools import accumulate
from pathlib import Path
from tempfile import TemporaryDirectory
from threading import get_ident
from typing import Final

from .catalog import (
    ROOT,
    BugDetection,
    InvalidBugError,
    PlantedBug,
    read_bug_detections,
    read_bugs,
    write_bug_detections,
)
from .runner import BaselineError, MutantResult, Workspace

_PROGRESS_DIRECTORY: Final = ROOT / "build" / "mutants"
_SOURCE_DIRECTORIES: Final = ("gossip", "node", "slots", "tests", "tools")
#: The number of tests that run without a bug in one process.
_BASELINE_BATCH_SIZE: Final = 25
_RESULT_CATEGORIES: Final = ("random runs", "another test", "nothing")


def _parse_options() -> Namespace:
    parser = ArgumentParser(prog="make mutants", description=__doc__)
    add = parser.add_argument
    add("names", nargs="*", metavar="NAME", help="a bug or a set of bugs (default: all)")
    add("--fresh", action="store_true", help="ignore what caught each bug before, and search again")
    add("--tests", nargs="*", metavar="ID", help="try these tests first, and search no others")
    add("--jobs", type=int, default=os.cpu_count() or 1, metavar="N", help="parallel processes")
    options = parser.parse_args()
    if options.tests and not options.names:
        parser.error("put the name of a bug or set before --tests")
    return options


def _progress_file(options: Namespace) -> Path:
    """Return the file with the results so far. Its name depends on the code and the options."""
    digest = hashlib.sha256(repr((options.fresh, options.tests)).encode())
    for directory in _SOURCE_DIRECTORIES:
        for path in sorted((ROOT / directory).rglob("*.py")):
            digest.update(path.read_bytes())
    digest.update(repr(read_bugs()).encode())
    _PROGRESS_DIRECTORY.mkdir(parents=True, exist_ok=True)
    return _PROGRESS_DIRECTORY / f"{digest.hexdigest()[:16]}.jsonl"


def _read_progress(path: Path) -> dict[str, MutantResult]:
    rows = map(json.loads, path.read_text(encoding="utf-8").splitlines() if path.exists() else ())
    return {
        name: MutantResult(catch and BugDetection(*catch), *rest) for name, catch, *rest in rows
    }


def _test_mutants(
    bugs: Sequence[PlantedBug], options: Namespace
) -> Iterator[tuple[PlantedBug, MutantResult]]:
    previous_catches = {} if options.fresh else read_bug_detections()
    passing: set[object] = set()

    @cache
    def workspace(thread_id: int) -> Workspace:
        return Workspace(Path(directory, str(thread_id)), passing)

    def check(tests: Sequence[str]) -> int:
        workspace(get_ident()).check_baselines(tests)
        return len(tests)

    def hunt(bug: PlantedBug) -> tuple[PlantedBug, MutantResult]:
        known = previous_catches.get(bug.name)
        try:
            return bug, workspace(get_ident()).detect_bug(bug, known, options.tests)
        except BaselineError as failure:
            return bug, MutantResult(None, str(failure))

    with TemporaryDirectory() as directory, ThreadPoolExecutor(options.jobs) as pool:
        catches = [previous_catches.get(bug.name) for bug in bugs if not options.tests]
        tests = sorted({catch.test for catch in catches if catch and catch.test})
        starts = range(0, len(tests), _BASELINE_BATCH_SIZE)
        batches = [tests[start : start + _BASELINE_BATCH_SIZE] for start in starts]
        try:
            for count in accumulate(pool.map(check, batches)):
                print(f"Ran {count} of {len(tests)} tests without any bug", flush=True)
            for future in as_completed([pool.submit(hunt, bug) for bug in bugs]):
                yield future.result()
        finally:
            pool.shutdown(cancel_futures=True)


def _result_category(result: MutantResult) -> str:
    return _RESULT_CATEGORIES[2 if result.catch is None else result.catch.seed is None]


def _format_result(result: MutantResult) -> str:
    if result.catch is None:
        return "NOT CAUGHT"
    seed, test = result.catch
    how = test or f"seed {seed}, after {result.cpu_s:.0f} s: {result.failure[:60]}"
    return f"caught by {how}"


def format_summary_table(bugs: Sequence[PlantedBug], results: Mapping[str, MutantResult]) -> str:
    """Return how many bugs of each set were caught in each way."""
    counts: dict[str, Counter[str]] = {bug.set_name: Counter() for bug in bugs}
    for bug in bugs:
        counts[bug.set_name][_result_category(results[bug.name])] += 1
    counts["total"] = sum(counts.values(), Counter[str]())
    rows = [
        ("set", *_RESULT_CATEGORIES),
        *((name, *(row[c] for c in _RESULT_CATEGORIES)) for name, row in counts.items()),
    ]
    return "\n".join(
        f"{name:18}" + "".join(f"{cell:>14}" for cell in cells) for name, *cells in rows
    )


def main() -> int:
    """Run the command."""
    options = _parse_options()
    bugs = read_bugs()
    names = {name for bug in bugs for name in (bug.name, bug.set_name)}
    for name in sorted(set(options.names) - names):
        (closest,) = get_close_matches(name, names, n=1, cutoff=0)
        sys.exit(f"tests/mutants/bugs has no bug or set named {name}. Did you mean {closest}?")
    bugs = [bug for bug in bugs if not options.names or {bug.name, bug.set_name} & {*options.names}]
    progress = _progress_file(options)
    recorded = read_bug_detections()
    # Retry uncaught bugs unless this is a measurement, and catches that caught.toml has lost.
    results = {
        name: result
        for name, result in _read_progress(progress).items()
        if (result.catch == recorded.get(name) if result.catch else options.fresh)
    }
    pending = [bug for bug in bugs if bug.name not in results]
    for bug in pending:
        bug.mutated_files(ROOT)
    for number, (bug, result) in enumerate(
        _test_mutants(pending, options), len(bugs) - len(pending) + 1
    ):
        print(f"[{number}/{len(bugs)}] {bug.name}: {_format_result(result)}", flush=True)
        results[bug.name] = result
        with progress.open("a", encoding="utf-8") as file:
            print(json.dumps([bug.name, *result]), file=file)
        if result.catch is not None:
            write_bug_detections(read_bug_detections() | {bug.name: result.catch})
    print(f"\n{format_summary_table(bugs, results)}")
    survivors = [bug for bug in bugs if results[bug.name].catch is None]
    for bug in survivors:
        advice = results[bug.name].failure or "Write a test that does, and name it with --tests."
        print(f"\nNothing catches {bug.name}: {bug.description}\n{advice}")
    return int(bool(survivors))


if __name__ == "__main__":
    try:
        sys.exit(main())
    except InvalidBugError as error:
        sys.exit(str(error))
