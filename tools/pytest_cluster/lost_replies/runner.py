"""The pytest hooks that rerun tests with lost replies, and report the findings."""

import contextlib
import math
import os
import re
import shlex
import threading
import warnings
from collections import defaultdict
from collections.abc import Generator, Iterator
from typing import Any, Final

import pytest
from _pytest.runner import runtestprotocol

from ...local import threads
from ...local.node_server import EmbeddableServer
from ...local.system_load import timeout_scale_factor
from .data import SavedData
from .findings import FINDINGS, Verdict, cause_of, explain, headline, judge
from .hangs import stopping_workers_on_failure, time_limit
from .options import ACCEPT_MARKER
from .origins import Origins
from .recording import Recorder, Run, Site, Write
from .summary import Attempt, Finding, Summary

#: Among hundreds of reruns, a flaky test easily passes a single confirmation by chance.
_CONFIRMATION_COUNT: Final = 2
#: Interrupting a fixture can break later tests, so it is only the last resort.
_FIXTURE_EXTRA_TIME_S: Final = 30
#: A fault's ID, followed by the time limit if the finding is a hang.
_REPLAY_PATTERN: Final = re.compile(r"([^:]+:\d+)(?::(\d+)s)?")


class FaultRunner:
    """The plugin behind `--redis-faults` and `--redis-faults-replay`."""

    def __init__(self, config: pytest.Config) -> None:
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
        self._summary = Summary(config)
        config.pluginmanager.register(self._summary)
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
        self._summary.begin_test(item)
        self._initial_data = SavedData()
        reports = _run_keeping_shared_fixtures(item)
        if run.writes and all(each.passed and not hasattr(each, "wasxfail") for each in reports):
            if hasattr(item.ihook, "pytest_timeout_cancel_timer"):
                # The limit of pytest-timeout is meant for a single run.
                item.ihook.pytest_timeout_cancel_timer(item=item)
            call, final_data = reports[1], SavedData()
            limit_s = math.ceil(3 * call.duration + 3 * timeout_scale_factor())
            for attempt in self._explore(item, limit_s):
                self._summary.add(attempt)
            final_data.restore()
        teardown = pytest.CallInfo.from_call(
            lambda: item.session._setupstate.teardown_exact(nextitem),
            "teardown",
            reraise=(pytest.exit.Exception, KeyboardInterrupt),
        )
        if teardown.excinfo is not None:
            reports.append(pytest.TestReport.from_item_and_call(item, teardown))
        self._summary.end_test(item, reports, run.test_code_write_count)
        return True

    def _explore(self, item: pytest.Function, limit_s: int) -> Iterator[Attempt]:
        """Lose the reply to each of a test's writes in turn, if the summary still wants that."""
        limit, writes = self._config.option.redis_faults_limit, self._reported_run.writes
        # A loop in one test must not use up all reruns of a source line.
        chosen = _first_and_last_of_each_site(writes, max(2, limit // 3))
        for write in writes:
            attempt = Attempt(site=str(write.site))
            if write.fault_id in chosen and self._summary.wants_rerun(attempt["site"]):
                run = self._rerun(item, limit_s, write.fault_id)
                verdict = self._confirm(item, run, limit_s)
                if verdict is None:
                    yield Attempt(site=attempt["site"], unrepeatable_test=item.nodeid)
                    return
                attempt["verdict"] = verdict.name
                if (lost := run.lost) is not None:
                    attempt["lost_site"], attempt["was_resent"] = str(lost.site), run.was_resent
                    if not lost.is_watched_exec:
                        attempt["label"] = (
                            f"{lost.command} at {lost.origin.line or 'another process'}"
                        )
                    if verdict in FINDINGS:
                        attempt["finding"] = self._describe(item, run, lost)
            yield attempt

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

    def _describe(self, item: pytest.Item, run: Run, lost: Write) -> Finding:
        path = os.path.relpath(item.path, self._config.invocation_params.dir).replace(os.sep, "/")
        test = f"{path}::{item.nodeid.partition('::')[2]}"
        fault = lost.fault_id + ("" if run.hung_at is None else f":{run.time_limit_s}s")
        server_options = [
            f"--{name.replace('_', '-')}{'' if value is True else f'={value}'}"
            for name, value in vars(self._config.option).items()
            if name.startswith(("clustrio", "redis_cluster_"))
            and value is not None
            and value is not False
        ]
        command = shlex.join(["pytest", test, *server_options, f"--redis-faults-replay={fault}"])
        return Finding(
            test=test,
            headline=headline(run, lost),
            details=list(explain(run, lost, self._origins)),
            library=str(lost.origin.library or ""),
            cause=cause_of(run, lost).name,
            replay=command,
            is_accepted=_is_accepted(item, lost),
        )

    def pytest_report_header(self) -> list[str]:
        return [] if self._replay else ["redis-faults (experimental): each ~ is a rerun"]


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
