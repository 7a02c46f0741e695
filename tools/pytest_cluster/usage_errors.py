"""End the session with one usage error, if a fixture can't be provided.

pytest would otherwise repeat the error for each test that requests the fixture. The message travels
with the test's report, because the test may run in a pytest-xdist worker or a forked process.
"""

from collections.abc import Generator
from typing import Final

import pytest

_REPORT_ATTRIBUTE: Final = "clustrio_usage_error"


class UnusableFixtureError(Exception):
    """A fixture's faults and resets wouldn't reach the server that the application uses."""


class UsageErrors:
    """The hooks that turn an `UnusableFixtureError` into a usage error."""

    def __init__(self, config: pytest.Config) -> None:
        self._is_worker = hasattr(config, "workerinput")

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(
        self, call: pytest.CallInfo[None]
    ) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        if call.excinfo is not None and call.excinfo.errisinstance(UnusableFixtureError):
            setattr(report, _REPORT_ATTRIBUTE, f"{report.nodeid}: {call.excinfo.value}")
        return report

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if (message := getattr(report, _REPORT_ATTRIBUTE, "")) and not self._is_worker:
            raise pytest.UsageError(message)
