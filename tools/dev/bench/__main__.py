"""Run the benchmarks, and save the samples in tools/dev/bench/results.json.

After an interruption, run the same command again to continue. A run with --quick, --only or
--server just prints its results. The exit code is 1 if a guarantee was violated, for example by a
lost write, or if a measurement failed. Slow results don't affect it.
"""

import argparse
import os
import sys
import traceback
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from clustrio.tools.common.wire import CallError
from clustrio.tools.dev.server_process import StartError
from clustrio.tools.local.errors import LocalServerError

from .. import REPOSITORY_ROOT
from .catalog import SECTIONS
from .report import print_progress, render_table
from .results import RESULTS_PATH, Conditions, SectionResults, read_results, write_results
from .runner import current_conditions, git_output, measure_section
from .section import Section, Setup, Table
from .servers import ALL_SERVERS, find_server

_PROGRESS_PATH: Final = REPOSITORY_ROOT / "build" / "bench" / "progress.json"
#: Changes to these files don't affect a measurement.
_OUTPUT_PATTERNS: Final = (":!*.md", ":!*.svg", ":!*/results.json")


def _parser() -> argparse.ArgumentParser:
    rows = [(f"  {each.name}", f"{each.minutes} min", each.summary) for each in SECTIONS]
    parser = argparse.ArgumentParser(
        prog="python -m clustrio.tools.dev.bench",
        description=__doc__,
        epilog=render_table([("sections:", "", ""), *rows], is_markdown=False),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("sections", nargs="*", metavar="SECTION", help="the sections to measure (default: all)")
    add("--quick", action="store_true", help="use short runs for rough results")
    add("--only", default="", metavar="PATTERN", help="only measure cases such as 'zadd|geo'")
    add("--server", action="append", choices=ALL_SERVERS, help="only measure this server")
    return parser


def record_sections(
    sections: Sequence[Section],
    setup: Setup,
    conditions: Conditions,
    results_path: Path,
    progress_path: Path,
) -> int:
    """Measure the sections and save them. Return the number of failures and violations.

    This continues an interrupted or failed run of the same commit.
    """
    progress = {
        name: results
        for name, results in read_results(progress_path).items()
        if results.conditions.commit == conditions.commit
    }
    failure_count = 0
    violation_count = 0
    for section in sections:

        def save(results: SectionResults, name: str = section.name) -> None:
            progress[name] = results
            write_results(progress_path, progress)

        earlier = progress.get(section.name, SectionResults(conditions, {}))
        try:
            measured = measure_section(section, setup, earlier, save)
            write_results(results_path, {**read_results(results_path), section.name: measured})
            violation_count += _report(section, measured)
        except Exception:
            # A run takes hours, so don't let one section prevent the others.
            print_progress(f"{traceback.format_exc()}{section.name} failed")
            failure_count += 1
    if not failure_count:
        for section in sections:
            progress.pop(section.name, None)
        write_results(progress_path, progress)
    return failure_count + violation_count


def _report(section: Section, results: SectionResults) -> int:
    """Print a section's tables, and return the number of violated guarantees."""
    for table in section.publish(results):
        if isinstance(table, Table):
            print(f"\n{render_table(table.rows, is_markdown=False)}")
    violations = list(section.violations(results))
    for violation in violations:
        print_progress(f"{section.name}: {violation}")
    return len(violations)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the benchmarks, and return the exit code."""
    parser = _parser()
    options = parser.parse_args(arguments)
    if unknown := set(options.sections) - {each.name for each in SECTIONS}:
        parser.error(f"unknown section {min(unknown)!r}; --help lists the sections")
    sections = [each for each in SECTIONS if each.name in options.sections or not options.sections]
    servers = {}
    for name in options.server or ALL_SERVERS:
        if (command := find_server(name)) is None:
            parser.error(f"{name} isn't installed; run 'make test-servers', or use --server")
        servers[name] = command
    setup = Setup(servers, options.quick)
    is_complete = not (options.only or options.server)
    # Allow bytecode caching, so that servers start as they would for a user.
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    is_recorded = is_complete and not options.quick
    if is_recorded and git_output("status", "--porcelain", "-uno", *_OUTPUT_PATTERNS):
        parser.error("the results name a commit, so commit your changes or use --quick")
    conditions = current_conditions(setup)
    problem_count = 0
    try:
        if is_recorded:
            problem_count = record_sections(
                sections, setup, conditions, RESULTS_PATH, _PROGRESS_PATH
            )
        else:
            for section in sections:
                empty = SectionResults(conditions, {})
                results = measure_section(section, setup, empty, lambda _: None, options.only)
                problem_count += _report(section, results) if is_complete else 0
    except (StartError, CallError, LocalServerError, KeyboardInterrupt) as failure:
        print_progress(str(failure) or "interrupted")
        return 1
    return int(problem_count > 0)


if __name__ == "__main__":
    sys.exit(main())
