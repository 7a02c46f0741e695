"""Runs a test several times, which pytest's public API doesn't support.

All of the runner's uses of pytest's private parts are here. Check this module first if a new
version of pytest breaks `--redis-faults`.
"""

import contextlib
from collections.abc import Iterator
from typing import Any

import pytest
from _pytest.runner import runtestprotocol


def run_keeping_shared_fixtures(item: pytest.Item) -> list[pytest.TestReport]:
    """Run a test without reporting it, and only tear down its function-scoped fixtures."""
    # pytest keeps the fixtures of `nextitem` and its ancestors. That should be a test, but the
    # parent also works, and leaves out only the test itself.
    parent: Any = item.parent
    return runtestprotocol(item, log=False, nextitem=parent)


def tear_down_shared_fixtures(
    item: pytest.Item, nextitem: pytest.Item | None
) -> list[pytest.TestReport]:
    """Tear down the fixtures that the next test doesn't share. Return a report if that fails."""
    teardown = pytest.CallInfo.from_call(
        lambda: item.session._setupstate.teardown_exact(nextitem),
        "teardown",
        reraise=(pytest.exit.Exception, KeyboardInterrupt),
    )
    if teardown.excinfo is None:
        return []
    return [pytest.TestReport.from_item_and_call(item, teardown)]


def renew_instance(item: pytest.Function) -> None:
    """Make a test's next run use a new instance of its class, like the first run."""
    if item.cls is not None:
        vars(item).pop("_instance", None)
        item.obj = None


def take_errors(item: pytest.Item, call: pytest.CallInfo[None]) -> list[BaseException]:
    """Return the exceptions of a test's setup, call or teardown, and hide them from pytest."""
    # unittest stores its failures on the item.
    failures = [*(vars(item).pop("_excinfo", None) or ()), call.excinfo]
    call.excinfo = None
    return [each.value for each in failures if each is not None]


@contextlib.contextmanager
def discarding_captured_output(item: pytest.Item) -> Iterator[None]:
    """Keep the output that pytest captures within this block out of the test's later reports."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(item, "_report_sections", [])
        yield
