"""Decide which attempts count, fail the tests that have findings, and print the summary.

Only the first finding of each source line counts, so the result depends on the order of the tests.
A pytest-xdist worker therefore sends its attempts to the controller, and holds back the reports of
tests with findings. The controller adds all attempts in the order of a run without workers.
"""

import textwrap
from collections import Counter
from collections.abc import Generator, Iterator
from typing import Any, Final, Required, TypedDict

import pytest

from .findings import Verdict
from .options import ACCEPT_MARKER

_WORKER_OUTPUT_KEY: Final = "clustrio_lost_replies"


class Finding(TypedDict):
    """A bug that a rerun has revealed."""

    test: str
    headline: str
    details: list[str]
    #: The line of a library that sent the request, or an empty string.
    library: str
    cause: str
    replay: str
    is_accepted: bool


class Attempt(TypedDict, total=False):
    """What became of one write of a test. Workers can only send built-in types."""

    site: Required[str]
    #: The name of the `Verdict`. It is missing if the write was skipped.
    verdict: str
    #: The test's ID, if it also fails when it is rerun without a fault.
    unrepeatable_test: str
    #: The site of the write whose reply was lost in the rerun.
    lost_site: str
    was_resent: bool
    #: Describes that write, if the client should have retried it.
    label: str
    finding: Finding


class Summary:
    """The results of all tests so far."""

    def __init__(self, config: pytest.Config) -> None:
        self._config = config
        self._verdicts, self._rerun_counts = Counter[Verdict](), Counter[str]()
        self._findings: dict[str, str] = {}
        self._accepted: set[str] = set()
        self._first_test_by_library_bug: dict[tuple[str, str], str] = {}
        self._unrepeatable_tests: list[str] = []
        self._retried_sites: set[str] = set()
        self._unretried_writes: dict[str, str] = {}
        self._over_limit_count = self._test_code_write_count = 0
        #: The attempts of the current test, and the descriptions of its new findings.
        self._attempts: list[Attempt] = []
        self._messages: list[str] = []
        #: In a worker, the results to send. In the controller, the results that have arrived.
        self._worker_results: list[Any] = []
        self._is_worker = hasattr(config, "workerinput")
        if self._is_worker:
            vars(config)["workeroutput"][_WORKER_OUTPUT_KEY] = self._worker_results

    def _is_settled(self, site: str) -> bool:
        return site in self._findings or site in self._accepted

    def wants_rerun(self, site: str) -> bool:
        """Return whether to lose another reply to a source line's requests."""
        is_exhausted = self._rerun_counts[site] >= self._config.option.redis_faults_limit
        return not (is_exhausted or self._is_settled(site))

    def begin_test(self, item: pytest.Item) -> None:
        self._attempts, self._messages = [], []
        item.ihook.pytest_runtest_logstart(nodeid=item.nodeid, location=item.location)

    def add(self, attempt: Attempt) -> None:
        """Record an attempt of the current test."""
        self._attempts.append(attempt)
        site, lost_site = attempt["site"], attempt.get("lost_site", "")
        if self._is_settled(site):
            return
        if "unrepeatable_test" in attempt and self.wants_rerun(site):
            self._unrepeatable_tests.append(attempt["unrepeatable_test"])
            return
        if "verdict" not in attempt or not self.wants_rerun(site):
            self._over_limit_count += 1
            return
        self._rerun_counts[site] += 1
        self._verdicts[Verdict[attempt["verdict"]]] += 1
        if attempt.get("was_resent"):
            self._retried_sites.add(lost_site)
        elif "label" in attempt:
            self._unretried_writes[lost_site] = attempt["label"]
        finding = attempt.get("finding")
        if finding is not None and finding["is_accepted"]:
            self._accepted.add(lost_site)
        elif finding is not None:
            self._findings[lost_site] = finding["headline"]
            self._messages.append(self._describe(finding))

    def _describe(self, finding: Finding) -> str:
        details, bug = finding["details"], (finding["library"], finding["cause"])
        if finding["library"] and bug in self._first_test_by_library_bug:
            first_test = self._first_test_by_library_bug[bug]
            details = [
                f"  library  {finding['library']}",
                f"  cause    The same as in {first_test}",
            ]
        self._first_test_by_library_bug.setdefault(bug, finding["test"])
        return "\n".join([finding["headline"], *details, f"  replay   {finding['replay']}"])

    def end_test(
        self, item: pytest.Item, reports: list[pytest.TestReport], own_writes: int
    ) -> None:
        """Report the current test. `own_writes` is the number of writes that test code has sent."""
        self._test_code_write_count += own_writes
        if self._is_worker:
            serialize = self._config.hook.pytest_report_to_serializable
            held = [
                serialize(config=self._config, report=each) for each in reports if self._messages
            ]
            position = item.session.items.index(item)
            self._worker_results.append((position, self._attempts, own_writes, held))
            if held:
                return
        self._log_reports(item.ihook, reports)

    def _log_reports(self, hook: Any, reports: list[pytest.TestReport]) -> None:
        for report in reports:
            if self._messages and report.when == "call":
                report.outcome, report.sections = "failed", []
                report.longrepr = "\n\n".join(self._messages)
            hook.pytest_runtest_logreport(report=report)
        hook.pytest_runtest_logfinish(nodeid=reports[0].nodeid, location=reports[0].location)

    # --- in the controller of pytest-xdist --------------------------------------------------------

    @pytest.hookimpl(optionalhook=True)
    def pytest_testnodedown(self, node: Any) -> None:
        # A worker that has crashed has no output.
        self._worker_results += getattr(node, "workeroutput", {}).pop(_WORKER_OUTPUT_KEY, [])

    @pytest.hookimpl(wrapper=True)
    def pytest_runtestloop(self) -> Generator[None, object, object]:
        try:
            return (yield)
        finally:
            if not self._is_worker:
                self._merge_worker_results()

    def _merge_worker_results(self) -> None:
        hook = self._config.hook
        for _, attempts, own_writes, held in sorted(self._worker_results, key=lambda each: each[0]):
            self._attempts, self._messages = [], []
            self._test_code_write_count += own_writes
            for attempt in attempts:
                self.add(attempt)
            if held:
                parse = hook.pytest_report_from_serializable
                self._log_reports(hook, [parse(config=self._config, data=each) for each in held])

    # --- the summary ------------------------------------------------------------------------------

    def pytest_terminal_summary(self, terminalreporter: Any) -> None:
        if self._config.option.redis_faults_replay or self._config.option.collectonly:
            return
        write = terminalreporter.write_line
        terminalreporter.section("lost replies")
        for finding in self._findings.values():
            write(finding, red=True)
        accepted = f" (and {len(self._accepted)} accepted)" if self._accepted else ""
        write(f"Findings: {len(self._findings)}{accepted}. Faults tried: {self._verdicts.total()}.")
        for verdict in Verdict:
            if self._verdicts[verdict]:
                write(f"{self._verdicts[verdict]:5} {verdict.value}")
        if self._findings:
            write(f'To accept a finding, mark its test: @pytest.mark.{ACCEPT_MARKER}("COMMAND")')
        for gap in self._coverage_gaps():
            write(
                textwrap.fill(gap, 79, break_on_hyphens=False, break_long_words=False), yellow=True
            )

    def _coverage_gaps(self) -> Iterator[str]:
        if self._verdicts.total() == self._verdicts[Verdict.NOT_REACHED]:
            yield (
                "No fault was injected, so nothing was tested. A passing test must call code that "
                "writes to a server in pytest's own process: use Clustrio's fixtures, or add "
                "--clustrio."
            )
        elif not self._retried_sites:
            yield (
                "The client never retried a command, so little was tested. Use the same retry "
                "settings as in production: Redis(host) and RedisCluster retry by default, but "
                "Redis.from_url() doesn't."
            )
        elif unretried := [
            f"Not retried: {label}"
            for site, label in self._unretried_writes.items()
            if site not in self._retried_sites
        ]:
            yield "Some writes were never retried. Check that production doesn't retry them either."
            yield from unretried
        if self._test_code_write_count:
            yield f"Writes skipped because test code sent them: {self._test_code_write_count}"
        if self._over_limit_count:
            yield f"Writes skipped because of --redis-faults-limit: {self._over_limit_count}"
        for test in self._unrepeatable_tests:
            yield f"Skipped because it also fails when rerun without a fault: {test}"
