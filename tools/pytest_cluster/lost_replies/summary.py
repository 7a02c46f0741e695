"""Decide which attempts count, fail the tests that have findings, and print the summary.

Only the first finding of each source line counts, so the result depends on the order of the tests.
A pytest-xdist worker therefore sends its attempts to the controller, and holds back the reports of
tests with findings. The controller adds all attempts in the order of a run without workers.
"""

import os
import sys
import textwrap
from collections import Counter, defaultdict
from collections.abc import Generator, Iterator
from typing import Any, Final, Required, TypedDict

import pytest

from ...local import threads
from ...local.suite_server import RUN_URL_ENV_VAR
from ..session_server import is_requested
from .findings import FINDINGS, Verdict
from .options import ACCEPT_MARKER
from .recording import Recorder

_WORKER_OUTPUT_KEY: Final = "clustrio_lost_replies"
#: Further lost replies with the same cause get one line each, unless pytest is verbose.
_FULL_FINDINGS_PER_CAUSE: Final = 3
#: A line that only raises the connection error this often won't do anything else.
_REPORTED_RERUNS_MAX: Final = 2


class Finding(TypedDict):
    """A failure that a rerun has revealed, or a suspicion."""

    headline: str
    details: list[str]
    #: Groups similar findings. If it is empty, the finding is always shown in full.
    cause: str
    is_accepted: bool


class Audit(TypedDict, total=False):
    """The results of a test's first run."""

    suspicions: list[Finding]
    #: Why each of these source lines wouldn't work on a cluster.
    cluster_lines: dict[str, str]
    request_count: int
    fault_count: int
    test_code_write_count: int
    #: Why the test was left out, followed by its ID.
    untested: str


class Attempt(TypedDict, total=False):
    """What became of one possible fault of a test. Workers can only send built-in types."""

    site: Required[str]
    #: The maximum number of faults for the site.
    limit: Required[int]
    #: The name of the `Verdict`. It is missing if the fault was skipped.
    verdict: str
    #: Why the test's remaining faults were left out, followed by its ID.
    untested: str
    #: The site at which the fault fired in the rerun.
    fired_site: str
    was_resent: bool
    #: Describes the request, if the client should have retried it.
    label: str
    finding: Finding


class Summary:
    """The results of all tests so far."""

    def __init__(self, config: pytest.Config, recorder: Recorder) -> None:
        self._config = config
        self._recorder = recorder
        self._verdicts = Counter[Verdict]()
        self._causes = Counter[str]()
        self._verdicts_by_site = defaultdict[str, list[Verdict]](list)
        self._findings: dict[str, str] = {}
        self._suspicions: dict[str, Finding] = {}
        self._accepted: set[str] = set()
        self._cluster_lines: dict[str, str] = {}
        self._untested: list[str] = []
        self._retried_sites: set[str] = set()
        self._unretried_writes: dict[str, str] = {}
        self._over_limit_count = 0
        self._test_code_write_count = 0
        self._request_count = 0
        self._fault_count = 0
        self._missed_write_count = 0
        self._test_count = 0
        self._redis_test_count = 0
        self._has_run_tests = False
        #: The results of the current test, and the descriptions of its new findings.
        self._audit = Audit()
        self._attempts: list[Attempt] = []
        self._messages: list[str] = []
        #: In a worker, the results to send. In the controller, the results that have arrived.
        self._worker_results: list[Any] = []
        self._is_worker = hasattr(config, "workerinput")
        if self._is_worker:
            vars(config)["workeroutput"][_WORKER_OUTPUT_KEY] = self._worker_results

    def _is_settled(self, site: str) -> bool:
        only_reports = self._verdicts_by_site[site] == [Verdict.REPORTED] * _REPORTED_RERUNS_MAX
        return only_reports or site in self._findings or site in self._accepted

    def wants_rerun(self, attempt: Attempt) -> bool:
        """Return whether to inject another fault at a source line."""
        site = attempt["site"]
        return len(self._verdicts_by_site[site]) < attempt["limit"] and not self._is_settled(site)

    def skip_test(self, item: pytest.Item, reason: str) -> None:
        """Record a test that another plugin runs and reports."""
        self.add_audit(Audit(untested=f"{reason}: {item.nodeid}"))
        if self._is_worker:
            self._worker_results.append((item.session.items.index(item), self._audit, [], []))

    def begin_test(self, item: pytest.Item) -> None:
        self._attempts = []
        self._messages = []
        item.ihook.pytest_runtest_logstart(nodeid=item.nodeid, location=item.location)

    def add_audit(self, audit: Audit) -> None:
        """Record the first run of the current test."""
        self._audit = audit
        self._cluster_lines = audit.get("cluster_lines", {}) | self._cluster_lines
        self._request_count += audit.get("request_count", 0)
        self._test_count += 1
        if audit.get("request_count"):
            self._redis_test_count += 1
        self._fault_count += audit.get("fault_count", 0)
        self._test_code_write_count += audit.get("test_code_write_count", 0)
        if "untested" in audit:
            self._untested.append(f"Not tested, because {audit['untested']}")
        for suspicion in audit.get("suspicions", ()):
            self._add_finding(suspicion["headline"], suspicion, is_observed=False)

    def add(self, attempt: Attempt) -> None:
        """Record an attempt of the current test."""
        self._attempts.append(attempt)
        site = attempt["site"]
        fired_site = attempt.get("fired_site", "")
        if self._is_settled(site):
            return
        if "untested" in attempt and self.wants_rerun(attempt):
            self._untested.append(f"Only partly tested, because {attempt['untested']}")
            return
        if "verdict" not in attempt or not self.wants_rerun(attempt):
            self._over_limit_count += 1
            return
        verdict = Verdict[attempt["verdict"]]
        self._verdicts_by_site[site].append(verdict)
        self._verdicts[verdict] += 1
        if attempt.get("was_resent"):
            self._retried_sites.add(fired_site)
        elif "label" in attempt:
            self._unretried_writes[fired_site] = attempt["label"]
        if "finding" in attempt:
            self._add_finding(fired_site, attempt["finding"], is_observed=verdict in FINDINGS)

    def _add_finding(self, site: str, finding: Finding, *, is_observed: bool) -> None:
        if finding["is_accepted"]:
            self._accepted.add(site)
            self._suspicions.pop(site, None)
        elif is_observed:
            self._findings[site] = finding["headline"]
            self._suspicions.pop(site, None)
            self._causes[finding["cause"]] += 1
            is_repeat = self._causes[finding["cause"]] > _FULL_FINDINGS_PER_CAUSE
            self._messages.append(self._describe(finding, may_shorten=is_repeat))
            self._announce(f"Observed: {finding['headline']}")
        elif site not in self._accepted and site not in self._suspicions:
            self._suspicions[site] = finding
            self._announce(f"Suspected: {finding['headline']}")

    def _announce(self, text: str) -> None:
        """Print a headline immediately, because a run that is killed prints no summary."""
        if self._is_worker:
            sys.stderr.write(f"\n{text}\n")
        elif not self._worker_results and self._config.pluginmanager.has_plugin("terminalreporter"):
            writer = self._config.get_terminal_writer()
            writer.write(f"\n{text}\n" if writer.width_of_current_line else f"{text}\n", flush=True)

    def _describe(self, finding: Finding, *, may_shorten: bool) -> str:
        if may_shorten and finding["cause"] and self._config.getoption("verbose", 0) <= 0:
            return f"{finding['headline']} (-v explains it)"
        return "\n".join([finding["headline"], *finding["details"]])

    def end_test(self, item: pytest.Item, reports: list[pytest.TestReport]) -> None:
        """Report the current test."""
        if self._is_worker:
            serialize = self._config.hook.pytest_report_to_serializable
            held = [
                serialize(config=self._config, report=each) for each in reports if self._messages
            ]
            position = item.session.items.index(item)
            self._worker_results.append((position, self._audit, self._attempts, held))
            if held:
                return
        self._log_reports(item.ihook, reports)

    def _log_reports(self, hook: Any, reports: list[pytest.TestReport]) -> None:
        for report in reports:
            if self._messages and report.when == "call":
                report.outcome = "failed"
                report.sections = []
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
        options = self._config.option
        self._has_run_tests = not (
            self._is_worker
            or options.redis_faults_replay
            or options.collectonly
            or options.setuponly
        )
        earlier_count = self._recorder.unrecorded_write_count
        try:
            return (yield)
        finally:
            if self._worker_results and not self._is_worker:
                self._missed_write_count = self._recorder.unrecorded_write_count - earlier_count
                self._merge_worker_results()

    def _merge_worker_results(self) -> None:
        hook = self._config.hook
        for _, audit, attempts, held in sorted(self._worker_results, key=lambda each: each[0]):
            self._attempts = []
            self._messages = []
            self.add_audit(audit)
            for attempt in attempts:
                self.add(attempt)
            if held:
                parse = hook.pytest_report_from_serializable
                self._log_reports(hook, [parse(config=self._config, data=each) for each in held])

    # --- the summary ------------------------------------------------------------------------------

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        is_untested = self._has_run_tests and (self._missed_write_count or not self._fault_count)
        if is_untested and session.exitstatus == pytest.ExitCode.OK:
            session.exitstatus = pytest.ExitCode.NO_TESTS_COLLECTED

    def pytest_terminal_summary(self, terminalreporter: Any) -> None:
        if not self._has_run_tests:
            return
        write = terminalreporter.write_line
        if self._suspicions:
            terminalreporter.section("suspected Redis problems (these don't fail the run)")
        last_cause = None
        for each in sorted(self._suspicions.values(), key=lambda each: each["cause"]):
            text = self._describe(each, may_shorten=each["cause"] == last_cause)
            write(f"{text}\n" if "\n" in text else text)
            last_cause = each["cause"]
        terminalreporter.section("Redis faults")
        for finding in self._findings.values():
            write(finding, red=True)
        accepted = f" Accepted: {len(self._accepted)}." if self._accepted else ""
        write(
            f"Observed: {len(self._findings)}. Suspected: {len(self._suspicions)}.{accepted} "
            f"Faults tried: {self._verdicts.total()}."
        )
        for verdict in Verdict:
            if self._verdicts[verdict]:
                write(f"{self._verdicts[verdict]:5} {verdict.value}")
        usage = f"{self._redis_test_count} of {self._test_count} tests passed and used Redis."
        if 2 * self._redis_test_count < self._test_count:
            write(f"{usage} The others weren't checked.", yellow=True)
            write("If they use an in-memory cache or a mock, point their settings at Redis.")
        elif self._test_count:
            write(usage)
        if self._findings or self._suspicions:
            write(f"To accept a finding, mark its test with @pytest.mark.{ACCEPT_MARKER}.")
        for gap in self._coverage_gaps():
            write(
                textwrap.fill(gap, 79, break_on_hyphens=False, break_long_words=False), yellow=True
            )
        if count := len(self._cluster_lines):
            total = f"{count} {'line' if count == 1 else 'lines'} wouldn't work on a cluster."
            if self._config.option.verbose <= 0:
                write(f"{total} Add -v for the list.")
                return
            write(total)
            for line, problem in sorted(self._cluster_lines.items()):
                write(f"  {line}\n    {problem}")
            write("Give related keys the same {hash tag}, or use `clustrio proxy --one-slot`.")

    def _reason_for_testing_nothing(self) -> str:
        if self._test_code_write_count:
            return "all writes came from test code. Tests must call code outside the test files."
        if self._request_count:
            return "the passing tests never wrote to Redis. Select tests that do."
        if self._untested:
            return "the tests below were left out, and no other passing test used Redis."
        if not (RUN_URL_ENV_VAR in os.environ or is_requested(self._config.option)):
            return "no passing test used a server in pytest's own process. Add --clustrio."
        if not threads.running_nodes:
            return (
                "the server runs in another process. Use --clustrio instead of `clustrio run`, and "
                "don't set the mode or the executable of a cluster."
            )
        return (
            f"no passing test connected to {os.environ.get('REDIS_URL')}. If your tests mock Redis "
            "or start their own server, make them read REDIS_URL. For another port, use "
            "--clustrio-port."
        )

    def _coverage_gaps(self) -> Iterator[str]:
        if self._missed_write_count:
            yield (
                "Tests that connect to a fixed port weren't tested, because each worker of "
                "pytest-xdist has its own server. Pass -n 0, or make the tests read REDIS_URL."
            )
        elif not self._fault_count:
            yield f"Nothing was tested, because {self._reason_for_testing_nothing()}"
        elif self._unretried_writes and not self._retried_sites:
            yield (
                "The client never retried a command, so lost replies revealed little. Use the same "
                "retry settings as in production: Redis(host) and RedisCluster retry by default, "
                "but Redis.from_url() doesn't."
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
            yield f"Faults skipped because of --redis-faults-limit: {self._over_limit_count}"
        yield from self._untested
