"""Counts the results of a test run, and separates Wine's faults from ours."""

import tomllib
from collections import Counter
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final, Self
from xml.etree import ElementTree

from attrs import frozen

_WINE_FAILURES_PATH: Final = Path(__file__).with_name("wine_faults.toml")


def known_wine_failures() -> dict[str, str]:
    """Return the reason for each test that is known to fail because of Wine."""
    faults = tomllib.loads(_WINE_FAILURES_PATH.read_text(encoding="utf-8")).get("fault", ())
    return {test: fault["reason"] for fault in faults for test in fault["tests"]}


@frozen
class Results:
    """The outcomes of the tests that ran."""

    passed: int
    skipped: int
    #: The failed tests that Wine doesn't explain.
    failures_not_due_to_wine: list[str]
    #: The number of failed tests for each of Wine's faults.
    wine_failures: Counter[str]

    @classmethod
    def from_junit_report(cls, report: str, faults: Mapping[str, str]) -> Self:
        """Parse a report in pytest's `xunit1` format."""
        seen = set()
        skipped = set()
        failed = set()
        for case in ElementTree.fromstring(report).iter("testcase"):
            path = case.get("file", "").replace("\\", "/")
            test = f"{path}::{case.get('name')}"
            seen.add(test)
            if case.find("failure") is not None or case.find("error") is not None:
                failed.add(test)
            elif case.find("skipped") is not None:
                skipped.add(test)
        reasons = {test: faults.get(test) or faults.get(test.partition("[")[0]) for test in failed}
        return cls(
            passed=len(seen - skipped - failed),
            skipped=len(skipped - failed),
            failures_not_due_to_wine=sorted(test for test in failed if not reasons[test]),
            wine_failures=Counter(filter(None, reasons.values())),
        )

    def summary_lines(self) -> Iterator[str]:
        """Yield a summary."""
        yield f"{self.passed:6} passed"
        yield f"{self.skipped:6} skipped"
        yield f"{len(self.failures_not_due_to_wine):6} failed"
        yield from (f"{'':9}{test}" for test in self.failures_not_due_to_wine)
        yield f"{self.wine_failures.total():6} failed because of Wine"
        yield from (
            f"{'':9}{count}: {reason}" for reason, count in self.wine_failures.most_common()
        )
