"""Plants one bug at a time in a copy of the repository, and looks for a seed or test that fails."""

import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final, NamedTuple

from .catalog import ROOT, SIMULATOR_BUG_SET, BugDetection, PlantedBug

#: How many CPU seconds the random runs get for a bug of the simulator, and for any other bug.
_SIMULATOR_BUG_SEARCH_S: Final = 20
_BUG_SEARCH_S: Final = 60
#: The tests that are tried if the random runs miss a bug, fastest first.
_DEFAULT_TESTS: Final = (
    "tests/gossip", "tests/node/durable", "tests/node/planner", "tests/slots",
    "tests/node/cluster", "tests/node/migration", "tests/node/replication",
    "tests/node/persistence", "tests/sim/cluster", "tests/node/runtime", "tests/server",
    "tests/crash", "tests/cluster",
)  # fmt: skip
_COPY_IGNORE_PATTERNS: Final = shutil.ignore_patterns(
    ".git", ".venv", "build", "dist", ".*_cache", "*.c"
)
_FAILED_TEST_PATTERN: Final = re.compile(r"^(?:FAILED|ERROR) (\S+::.*?)(?: - .*)?$", re.MULTILINE)
#: A missing attribute of a built-in type doesn't count, because a wrong reply can cause that.
_OUTDATED_NAME_PATTERN: Final = re.compile(
    r"(Name|Import|ModuleNotFound)Error.*"
    r"|AttributeError(?!.*'(NoneType|[a-z]+)' object).*|TypeError.* argument.*"
)
_PYTEST_FAILED_EXIT_CODE: Final = 1


class MutantResult(NamedTuple):
    """What caught a bug, if anything did."""

    catch: BugDetection | None
    #: The invariant that a random run violated, and the CPU time that the search took.
    failure: str = ""
    cpu_s: float = 0


class BaselineError(Exception):
    """A seed or a test can't judge a bug, for example because it fails without the bug."""


def reject_outdated_bug(bug: PlantedBug, failure: str) -> None:
    """Raise BaselineError if a bug only failed because its code uses a name that has changed."""
    if error := _OUTDATED_NAME_PATTERN.search(failure):
        raise BaselineError(f"{bug.name} seems to be outdated: {error[0]}\nFix its `new` text.")


class Workspace:
    """A copy of the repository, in which one bug is planted at a time."""

    def __init__(self, directory: Path, passing: set[object]) -> None:
        self._root = directory / "clustrio"
        shutil.copytree(ROOT, self._root, ignore=_COPY_IGNORE_PATTERNS, symlinks=True)
        self._environment = {**os.environ, "PYTHONPATH": str(directory), "PYTHONHASHSEED": "0"}
        # Without cached bytecode, starting pytest takes longer than most tests.
        self._environment |= {"PYTHONDONTWRITEBYTECODE": "", "PYTHONPYCACHEPREFIX": ""}
        #: The seeds and tests that are known to pass without a bug, shared by all workspaces.
        self._known_passing = passing

    def detect_bug(
        self, bug: PlantedBug, known: BugDetection | None, tests: Sequence[str] | None
    ) -> MutantResult:
        """Plant a bug, and return the first seed or test that only fails with it."""
        with self._apply_bug(bug):
            for result in self._attempts(bug, known, tests):
                if result.catch is not None:
                    break
        if result.catch is not None:
            self._check_baseline(bug, result.catch)
        return result

    def check_baselines(self, tests: Sequence[str]) -> None:
        """Run tests without a bug in one process. If any fails, each is later checked alone."""
        if tests and not self._run_python_module("pytest", "-x", *tests).returncode:
            self._known_passing.update((BugDetection(test=test), None) for test in tests)

    def _attempts(
        self, bug: PlantedBug, known: BugDetection | None, tests: Sequence[str] | None
    ) -> Iterator[MutantResult]:
        """Try the named tests, the last catch and random runs; if `tests` is None, other tests."""
        if tests:
            print(f"{bug.name}: running {' '.join(tests)}", flush=True)
            yield MutantResult(self._run_tests(bug, tests))
            print(f"{bug.name}: THE NAMED TESTS PASS. Make them assert what the bug breaks.")
        if known is not None:
            yield self._rerun_detection(bug, known)
        seconds = _SIMULATOR_BUG_SEARCH_S if bug.set_name == SIMULATOR_BUG_SET else _BUG_SEARCH_S
        print(f"{bug.name}: trying random runs for {seconds} s of CPU time", flush=True)
        yield (result := self._search_seeds(bug, 0, seconds))
        for directory in _DEFAULT_TESTS if tests is None else ():
            print(f"{bug.name}: running {directory}; to save time, pass --tests", flush=True)
            yield result._replace(catch=self._run_tests(bug, [directory]))

    @contextmanager
    def _apply_bug(self, bug: PlantedBug) -> Iterator[None]:
        mutated = bug.mutated_files(self._root)
        originals = {name: (self._root / name).read_text(encoding="utf-8") for name in mutated}
        try:
            self._write_files(mutated)
            yield
        finally:
            self._write_files(originals)

    def _write_files(self, texts: Mapping[str, str]) -> None:
        for name, text in texts.items():
            (path := self._root / name).write_text(text, encoding="utf-8")
            # Python would reuse the bytecode of a text with the same size from the same second.
            for bytecode in path.parent.glob(f"__pycache__/{path.stem}.*"):
                bytecode.unlink()

    def _rerun_detection(self, bug: PlantedBug, catch: BugDetection) -> MutantResult:
        if catch.test is not None:
            return MutantResult(self._run_tests(bug, [catch.test]))
        return self._search_seeds(bug, catch.seed or 0, 0)

    def _check_baseline(self, bug: PlantedBug, catch: BugDetection) -> None:
        key = catch, bug.needs if catch.test is None else None
        harmless = PlantedBug(bug.name, "", "", needs=bug.needs)
        if (
            key not in self._known_passing
            and self._rerun_detection(harmless, catch).catch is not None
        ):
            name = catch.test or f"Seed {catch.seed}"
            raise BaselineError(f"{name} also fails without the bug. Make it pass first.")
        self._known_passing.add(key)

    def _run_python_module(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [sys.executable, "-P", "-m", *arguments],
            cwd=self._root,
            env=self._environment,
            capture_output=True,
            encoding="utf-8",
            check=False,
        )

    def _search_seeds(self, bug: PlantedBug, first_seed: int, seconds: float) -> MutantResult:
        options = ["--seed", str(first_seed), "--seconds", str(seconds)]
        options += ["--kind", bug.needs] if bug.needs else []
        options += ["--bug", bug.name] if bug.set_name == SIMULATOR_BUG_SET else []
        search = self._run_python_module("clustrio.tests.mutants.search", *options)
        if search.returncode:
            raise BaselineError(
                f"{search.stderr}The simulator didn't run. Check `new` and `needs`."
            )
        seed, failure, cpu_s = json.loads(search.stdout)
        reject_outdated_bug(bug, failure)
        if failure and seconds and cpu_s > seconds:
            return MutantResult(None, f"Seed {seed} took {cpu_s:.0f} s. Write a scenario.", cpu_s)
        return MutantResult(BugDetection(seed=seed) if failure else None, failure, cpu_s)

    def _run_tests(self, bug: PlantedBug, tests: Sequence[str]) -> BugDetection | None:
        # The check that all bugs still apply would fail with any of them.
        options = ["-x", "-q", "-rfE", "--tb=short", "--ignore=tests/mutants"]
        options += ["--plant", bug.name] if bug.set_name == SIMULATOR_BUG_SET else []
        run = self._run_python_module("pytest", *options, *tests)
        if not run.returncode:
            return None
        failed = _FAILED_TEST_PATTERN.search(run.stdout)
        if run.returncode != _PYTEST_FAILED_EXIT_CODE or failed is None:
            raise BaselineError(
                f"{run.stdout}{run.stderr}pytest didn't run. Check the bug's `new` text, and pass "
                "--tests with an ID that `pytest --collect-only` lists."
            )
        reject_outdated_bug(bug, run.stdout)
        return BugDetection(test=failed[1])
