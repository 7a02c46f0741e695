"""Fail the tests that have findings, and collect the results of all workers for the summary.

The `Results` depend on the order of the tests. A pytest-xdist worker therefore sends its attempts
to the controller, and holds back the reports of tests with findings. The controller adds all
attempts in the order of a run without workers.
"""

import sys
from collections.abc import Generator
from typing import Any, Final

import pytest
from attrs import Factory, define

from .recording import Recorder
from .results import Attempt, Audit, NewFinding, Results
from .summary_text import describe_finding, write_summary

_WORKER_OUTPUT_KEY: Final = "clustrio_lost_replies"
#: Further lost replies with the same cause get one line each, unless pytest is verbose.
_FULL_FINDINGS_PER_CAUSE: Final = 3


@define
class _CurrentTest:
    """The results of the test that is running, or that the controller is merging."""

    audit: Audit = Factory(Audit)
    attempts: list[Attempt] = Factory(list)
    #: The descriptions of its new observed findings, which make it fail.
    failures: list[str] = Factory(list)


class Summary:
    """The hooks that report the results."""

    def __init__(self, config: pytest.Config, recorder: Recorder) -> None:
        self._config = config
        self._recorder = recorder
        self._results = Results()
        self._test = _CurrentTest()
        self._has_run_tests = False
        #: In a worker, the results to send. In the controller, the results that have arrived.
        self._worker_results: list[Any] = []
        self._is_worker = hasattr(config, "workerinput")
        if self._is_worker:
            vars(config)["workeroutput"][_WORKER_OUTPUT_KEY] = self._worker_results

    def wants_rerun(self, attempt: Attempt) -> bool:
        """Return whether to inject another fault at a source line."""
        return self._results.wants_rerun(attempt)

    def skip_test(self, item: pytest.Item, reason: str) -> None:
        """Record a test that another plugin runs and reports."""
        self._test = _CurrentTest()
        self.add_audit(Audit(untested=f"{reason}: {item.nodeid}"))
        if self._is_worker:
            self._send_to_controller(item, held_reports=[])

    def _send_to_controller(self, item: pytest.Item, held_reports: list[Any]) -> None:
        # Workers can only send built-in types.
        position = item.session.items.index(item)
        self._worker_results.append((position, self._test.audit, self._test.attempts, held_reports))

    def begin_test(self, item: pytest.Item) -> None:
        self._test = _CurrentTest()
        item.ihook.pytest_runtest_logstart(nodeid=item.nodeid, location=item.location)

    def add_audit(self, audit: Audit) -> None:
        """Record the first run of the current test."""
        self._test.audit = audit
        for new in self._results.add_audit(audit):
            self._report_finding(new)

    def add(self, attempt: Attempt) -> None:
        """Record an attempt of the current test."""
        self._test.attempts.append(attempt)
        if (new := self._results.add_attempt(attempt)) is not None:
            self._report_finding(new)

    def _report_finding(self, new: NewFinding) -> None:
        finding = new.finding
        if new.is_observed:
            is_repeat = self._results.causes[finding["cause"]] > _FULL_FINDINGS_PER_CAUSE
            text = describe_finding(finding, self._config, may_shorten=is_repeat)
            self._test.failures.append(text)
            self._announce(f"Observed: {finding['headline']}")
        else:
            self._announce(f"Suspected: {finding['headline']}")

    def _announce(self, text: str) -> None:
        """Print a headline immediately, because a run that is killed prints no summary."""
        if self._is_worker:
            sys.stderr.write(f"\n{text}\n")
        elif not self._worker_results and self._config.pluginmanager.has_plugin("terminalreporter"):
            writer = self._config.get_terminal_writer()
            writer.write(f"\n{text}\n" if writer.width_of_current_line else f"{text}\n", flush=True)

    def end_test(self, item: pytest.Item, reports: list[pytest.TestReport]) -> None:
        """Report the current test."""
        if self._is_worker:
            serialize = self._config.hook.pytest_report_to_serializable
            failed = reports if self._test.failures else []
            held = [serialize(config=self._config, report=each) for each in failed]
            self._send_to_controller(item, held)
            if held:
                return
        self._log_reports(item.ihook, reports)

    def _log_reports(self, hook: Any, reports: list[pytest.TestReport]) -> None:
        for report in reports:
            if self._test.failures and report.when == "call":
                report.outcome = "failed"
                report.sections = []
                report.longrepr = "\n\n".join(self._test.failures)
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
                count = self._recorder.unrecorded_write_count - earlier_count
                self._results.missed_write_count = count
                self._merge_worker_results()

    def _merge_worker_results(self) -> None:
        hook = self._config.hook
        for _, audit, attempts, held in sorted(self._worker_results, key=lambda each: each[0]):
            self._test = _CurrentTest()
            self.add_audit(audit)
            for attempt in attempts:
                self.add(attempt)
            if held:
                parse = hook.pytest_report_from_serializable
                self._log_reports(hook, [parse(config=self._config, data=each) for each in held])

    # --- the summary ------------------------------------------------------------------------------

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        results = self._results
        is_untested = self._has_run_tests and (
            results.missed_write_count or not results.fault_count
        )
        if is_untested and session.exitstatus == pytest.ExitCode.OK:
            session.exitstatus = pytest.ExitCode.NO_TESTS_COLLECTED

    def pytest_terminal_summary(self, terminalreporter: Any) -> None:
        if self._has_run_tests:
            write_summary(terminalreporter, self._config, self._results)
