"""The pytest hooks that rerun tests with lost replies, and report the findings."""

import contextlib
import math
import os
import re
import shlex
import textwrap
import threading
import warnings
from collections import Counter, defaultdict
from collections.abc import Generator, Iterator
from typing import Any, Final

import pytest
from _pytest.runner import runtestprotocol
from _pytest.terminal import TerminalReporter

from ...local import threads
from ...local.node_server import EmbeddableServer
from ...local.system_load import timeout_scale_factor
from .data import SavedData
from .findings import FINDINGS, Cause, Verdict, cause_of, explain, headline, judge
from .hangs import stopping_workers_on_failure, time_limit
from .options import ACCEPT_MARKER
from .origins import Line, Origins
from .recording import Recorder, Run, Site, Write

#: Among hundreds of reruns, a flaky test easily passes a single confirmation by chance.
_CONFIRMATION_COUNT: Final = 2
#: Interrupting a fixture can break later tests, so it is only the last resort.
_FIXTURE_EXTRA_TIME_S: Final = 30
#: A fault's ID, followed by the time limit if the finding is a hang.
_REPLAY_PATTERN: Final = re.compile(r"([^:]+:\d+)(?::(\d+)s)?")


class FaultRunner:
    """The plugin behind `--redis-faults` and `--redis-faults-replay`."""

    def __init__(self, config: pytest.Config) -> None:
        if config.getoption("dist", "no") != "no" and config.getoption("tx", None):
            raise pytest.UsageError("--redis-faults doesn't support pytest-xdist: add '-n 0'")
        replay = config.option.redis_faults_replay
        self._replay = _REPLAY_PATTERN.fullmatch(replay or "")
        if replay and self._replay is None:
            raise pytest.UsageError(
                f"--redis-faults-replay expects a fault such as EXEC:1, not {replay!r}"
            )
        self._config, self._pid = config, os.getpid()
        self._origins = Origins(config.rootpath)
        self._recorder = Recorder(self._origins)
        #: The run that pytest reports, and the current run, which differs during a rerun.
        self._reported_run = self._run = Run()
        self._initial_data = SavedData()
        self._verdicts, self._rerun_counts = Counter[Verdict](), Counter[Site]()
        self._findings: dict[Site, str] = {}
        self._accepted: set[Site] = set()
        self._first_test_by_library_bug: dict[tuple[Line | None, Cause], str] = {}
        self._unrepeatable_tests: list[str] = []
        self._retried_sites: set[Site] = set()
        self._unretried_writes: dict[Site, Write] = {}
        self._over_limit_count = self._test_code_write_count = 0
        threads.startup_callbacks.append(self._observe)
        config.add_cleanup(lambda: threads.startup_callbacks.remove(self._observe))
        for node in list(threads.running_nodes):
            node.run_in_thread(self._observe)

    def _observe(self, server: EmbeddableServer) -> None:
        server.script.set_observer(self._recorder)

    @property
    def _is_rerun(self) -> bool:
        return self._run is not self._reported_run

    # --- one run ----------------------------------------------------------------------------------

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(self, request: pytest.FixtureRequest) -> Generator[None, Any, Any]:
        """Include the data of fixtures that won't run again in the initial data of the reruns."""
        value = yield
        if request.scope != "function" and not self._is_rerun:
            self._initial_data = SavedData()
        return value

    def _time_limit(self, extra_s: float = 0) -> contextlib.AbstractContextManager[None]:
        if self._run.time_limit_s is None:
            return contextlib.nullcontext()
        return time_limit(self._run.time_limit_s + extra_s, self._run, self._origins)

    @pytest.hookimpl(wrapper=True, trylast=True)
    def pytest_runtest_setup(self) -> Generator[None, None, None]:
        with self._time_limit(_FIXTURE_EXTRA_TIME_S):
            return (yield)

    pytest_runtest_teardown = pytest_runtest_setup

    @pytest.hookimpl(wrapper=True, trylast=True)
    def pytest_runtest_call(self) -> Generator[None, None, None]:
        with pytest.MonkeyPatch.context() as patch:
            self._origins.watch(patch, identifies_calls=self._is_rerun)
            self._recorder.set_run(self._run)
            try:
                with self._time_limit():
                    yield
            finally:
                if os.getpid() != self._pid:
                    # A forked worker didn't catch the error, and would run the remaining tests.
                    os._exit(1)
                self._recorder.set_run(None)
        if self._replay and self._run.lost is None:
            writes = ", ".join(write.fault_id for write in self._run.writes) or "none"
            pytest.fail(f"{self._run.fault_id} never fired. The test's writes: {writes}", False)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(
        self, item: pytest.Item, call: pytest.CallInfo[None]
    ) -> Generator[None, Any, Any]:
        """Take over a rerun's exceptions, so that pytest neither formats nor debugs them."""
        if self._is_rerun:
            # unittest stores its failures on the item.
            failures = [*(vars(item).pop("_excinfo", None) or ()), call.excinfo]
            self._run.errors += [each.value for each in failures if each is not None]
            call.excinfo = None
        return (yield)

    def _rerun(self, item: pytest.Function, limit_s: int, fault_id: str | None = None) -> Run:
        if self._config.pluginmanager.has_plugin("terminalreporter"):
            self._config.get_terminal_writer().write("~", flush=True, light=True)
        self._initial_data.restore()
        run = self._run = Run(fault_id, limit_s)
        if item.cls is not None:
            # Like the first run, use a new instance of the test's class.
            vars(item).pop("_instance", None)
            item.obj = None
        with pytest.MonkeyPatch.context() as patch, warnings.catch_warnings(record=True):
            patch.setattr(threading, "excepthook", lambda e: run.thread_errors.append(e.exc_value))
            patch.setattr(item, "_report_sections", [])
            with stopping_workers_on_failure(run, self._origins):
                _run_keeping_shared_fixtures(item)
        self._run = self._reported_run
        return run

    # --- all runs of a test -----------------------------------------------------------------------

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_protocol(
        self, item: pytest.Item, nextitem: pytest.Item | None
    ) -> bool | None:
        run = self._reported_run = self._run = Run()
        if self._replay:
            run.fault_id = self._replay[1].upper()
            run.time_limit_s = int(self._replay[2] or 0) or None
        if self._replay or not isinstance(item, pytest.Function):
            return None
        item.ihook.pytest_runtest_logstart(nodeid=item.nodeid, location=item.location)
        self._initial_data = SavedData()
        reports = _run_keeping_shared_fixtures(item)
        self._test_code_write_count += run.test_code_write_count
        if run.writes and all(each.passed and not hasattr(each, "wasxfail") for each in reports):
            if hasattr(item.ihook, "pytest_timeout_cancel_timer"):
                # The limit of pytest-timeout is meant for a single run.
                item.ihook.pytest_timeout_cancel_timer(item=item)
            call, final_data = reports[1], SavedData()
            limit_s = math.ceil(3 * call.duration + 3 * timeout_scale_factor())
            if findings := list(self._explore(item, limit_s)):
                call.outcome, call.longrepr, call.sections = "failed", "\n\n".join(findings), []
            final_data.restore()
        teardown = pytest.CallInfo.from_call(
            lambda: item.session._setupstate.teardown_exact(nextitem),
            "teardown",
            reraise=(pytest.exit.Exception, KeyboardInterrupt),
        )
        if teardown.excinfo is not None:
            reports.append(pytest.TestReport.from_item_and_call(item, teardown))
        for report in reports:
            item.ihook.pytest_runtest_logreport(report=report)
        item.ihook.pytest_runtest_logfinish(nodeid=item.nodeid, location=item.location)
        return True

    def _explore(self, item: pytest.Function, limit_s: int) -> Iterator[str]:
        """Lose the reply to each of a test's writes in turn, and yield the new findings."""
        limit, writes = self._config.option.redis_faults_limit, self._reported_run.writes
        # A loop in one test must not use up all reruns of a source line.
        chosen = _first_and_last_of_each_site(writes, max(2, limit // 3))
        for write in writes:
            site = write.site
            if site in self._findings or site in self._accepted:
                continue
            if write.fault_id not in chosen or self._rerun_counts[site] >= limit:
                self._over_limit_count += 1
                continue
            run = self._rerun(item, limit_s, write.fault_id)
            verdict = self._confirm(item, run, limit_s)
            if verdict is None:
                self._unrepeatable_tests.append(item.nodeid)
                return
            self._rerun_counts[site] += 1
            self._verdicts[verdict] += 1
            if run.lost is not None and run.was_resent:
                self._retried_sites.add(run.lost.site)
            elif run.lost is not None and not run.lost.is_watched_exec:
                self._unretried_writes[run.lost.site] = run.lost
            if run.lost is not None and verdict in FINDINGS:
                if _is_accepted(item, run.lost):
                    self._accepted.add(run.lost.site)
                else:
                    self._findings[run.lost.site] = headline(run, run.lost)
                    yield self._describe(item, run, run.lost)

    def _confirm(self, item: pytest.Function, run: Run, limit_s: int) -> Verdict | None:
        """Return a rerun's verdict, or None if the test also fails without the fault."""
        verdict = judge(run)
        if verdict is Verdict.NOT_REACHED and not run.has_passed:
            return None
        for _ in range(_CONFIRMATION_COUNT if verdict in FINDINGS else 0):
            if not self._rerun(item, limit_s).has_passed:
                return None
            if judge(self._rerun(item, limit_s, run.fault_id)) is not verdict:
                return Verdict.UNCONFIRMED
        return verdict

    # --- reporting --------------------------------------------------------------------------------

    def _describe(self, item: pytest.Item, run: Run, lost: Write) -> str:
        path = os.path.relpath(item.path, self._config.invocation_params.dir).replace(os.sep, "/")
        test = f"{path}::{item.nodeid.partition('::')[2]}"
        library, cause = bug = lost.origin.library, cause_of(run, lost)
        if library is not None and bug in self._first_test_by_library_bug:
            first_test = self._first_test_by_library_bug[bug]
            details = [f"  library  {library}", f"  cause    The same as in {first_test}"]
        else:
            self._first_test_by_library_bug[library, cause] = test
            details = explain(run, lost, self._origins)
        fault = lost.fault_id + ("" if run.hung_at is None else f":{run.time_limit_s}s")
        server_options = [
            f"--{name.replace('_', '-')}{'' if value is True else f'={value}'}"
            for name, value in vars(self._config.option).items()
            if name.startswith(("clustrio", "redis_cluster_"))
            and value is not None
            and value is not False
        ]
        command = shlex.join(["pytest", test, *server_options, f"--redis-faults-replay={fault}"])
        return "\n".join([headline(run, lost), *details, f"  replay   {command}"])

    def pytest_report_header(self) -> list[str]:
        return [] if self._replay else ["redis-faults (experimental): each ~ is a rerun"]

    def pytest_terminal_summary(self, terminalreporter: TerminalReporter) -> None:
        if self._replay or self._config.option.collectonly:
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
            f"Not retried: {write.command} at {write.origin.line or 'another process'}"
            for site, write in self._unretried_writes.items()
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


def _run_keeping_shared_fixtures(item: pytest.Item) -> list[pytest.TestReport]:
    """Run a test without reporting it, and only tear down its function-scoped fixtures."""
    parent: Any = item.parent
    return runtestprotocol(item, log=False, nextitem=parent)


def _first_and_last_of_each_site(writes: list[Write], count: int) -> set[str]:
    """Return up to `count` fault IDs per site. Tests tend to check their last writes."""
    ids_by_site = defaultdict[Site, list[str]](list)
    for write in writes:
        ids_by_site[write.site].append(write.fault_id)
    return {each for ids in ids_by_site.values() for each in (ids[0], *ids[1 - count :])}


def _is_accepted(item: pytest.Item, write: Write) -> bool:
    return any(
        not marker.args or write.command in map(str.upper, marker.args)
        for marker in item.iter_markers(ACCEPT_MARKER)
    )
