"""`python -m clustrio.tools.dev.conformance DIRECTORY [UNIT ...]`: runs Redis' own tests on
Clustrio.

DIRECTORY contains the source of Redis 8.8 (a clone or an unpacked archive) and is not modified. Its
license doesn't allow us to include it. The list of skipped tests was made with commit
f9b7fa0a9691fca310075482d5046fbd5f9f0cfb, from the day of the 8.8.0 release. Put redis-cli and the
other tools of that version on PATH; `python -m clustrio.tests.support.engines` installs them in
`~/.cache/clustrio/engines`.

Units named `cluster/...` and `sentinel/...` start up to 20 servers each. The unit
`unit/cluster/cluster-response-tls` requires openssl and the Tcl package `tls` (tcl-tls on Debian).

`left_out.toml` lists the skipped tests, with reasons, and `suite.py` lists the changes to Redis'
test files. Redis' runner also skips the tests that need gigabytes of memory, and without `--slow`
those that it tags as slow. Without `--slow`, four cluster units also use fewer keys or slots. Exit
codes: 0 all other tests passed, 1 some failed, 2 the tests could not be run.
"""

import argparse
import json
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from attrs import asdict

from .exclusions import Exclusions, read_exclusions
from .suite import (
    NO_PROGRESS_TIMEOUT_S,
    REAL_REDIS_PROGRAM_CHOICES,
    RedisTestSuite,
    SuiteError,
    UnitResult,
)

_UNIT_NAME_COLUMN_WIDTH: Final = 40


def _parse_args(args: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m clustrio.tools.dev.conformance",
        description="Run Redis' own tests on Clustrio.",
    )
    parser.add_argument("directory", type=Path, help="path to the Redis 8.8 source")
    parser.add_argument("units", nargs="*", help="units such as unit/type/list (default: all)")
    parser.add_argument("--all", action="store_true", help="also run the excluded tests")
    parser.add_argument("--slow", action="store_true", help="run the tests that Redis calls slow")
    parser.add_argument("--baseport", type=int, default=21111, help="the first of 500 ports")
    parser.add_argument(
        "--real",
        action="append",
        default=[],
        choices=REAL_REDIS_PROGRAM_CHOICES,
        help="run this program instead of ours, in version 8.8; half-the-sentinels "
        "mixes both kinds",
    )
    parser.add_argument(
        "--timeout",
        type=int,
        default=NO_PROGRESS_TIMEOUT_S,
        metavar="SECONDS",
        help="give up on a unit after this long without progress",
    )
    parser.add_argument("--logs", type=Path, help="save the output of each unit in this directory")
    parser.add_argument("--json", action="store_true", help="print the results as JSON")
    return parser.parse_intermixed_args(args)


def _format_result(result: UnitResult) -> str:
    parts = [f"{result.unit:{_UNIT_NAME_COLUMN_WIDTH}} {result.passed:5} passed"]
    if result.left_out:
        parts.append(f"{result.left_out} left out")
    if result.failures:
        parts.append(f"{len(result.failures)} FAILED")
    return ", ".join(parts) + f"  ({result.seconds:.0f} s)"


def _run_units(
    suite: RedisTestSuite, units: Sequence[str], exclusions: Exclusions
) -> list[UnitResult]:
    results = []
    for unit in units:
        reason = exclusions.reason_for_unit(unit)
        if reason is not None:
            print(f"{unit:{_UNIT_NAME_COLUMN_WIDTH}} left out: {reason}", file=sys.stderr)
            continue
        results.append(suite.run(unit, exclusions.skipped_test_names))
        print(_format_result(results[-1]), file=sys.stderr)
        for failure in results[-1].failures:
            print(f"    {failure}", file=sys.stderr)
    return results


def main(args: Sequence[str] | None = None) -> int:
    options = _parse_args(args)
    exclusions = Exclusions() if options.all else read_exclusions()
    with tempfile.TemporaryDirectory(prefix="clustrio-conformance-") as name:
        try:
            suite = RedisTestSuite(
                options.directory,
                Path(name),
                options.baseport,
                with_slow=options.slow,
                real=options.real,
                timeout_s=options.timeout,
                logs=options.logs,
            )
            results = _run_units(suite, options.units or suite.units(), exclusions)
        except SuiteError as problem:
            print(problem, file=sys.stderr)
            return 2
    failed = sum(len(result.failures) for result in results)
    passed = sum(result.passed for result in results)
    if options.json:
        print(json.dumps([asdict(result) for result in results], indent=2))
    print(f"{passed} passed, {failed} failed in {len(results)} units", file=sys.stderr)
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
