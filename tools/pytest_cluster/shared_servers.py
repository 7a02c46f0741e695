"""Restore the servers that several tests share. `isolation.py` decides when.

The servers are reset, unless they hold the data of *data fixtures*: fixtures with a wider scope
than a test that have stored something. In that case, their faults are removed, and the keys are
restored from a checkpoint. That isn't enough if a test has changed more than keys, or if the next
test doesn't use all data fixtures. Those are then torn down before the reset, and pytest sets them
up again for the next test that requests them.
"""

from __future__ import annotations

import contextlib
import warnings
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, TypeAlias

import pytest

from ..common.wire import CallError
from ..local.errors import LocalServerError, NodeDownError
from ..local.resetting import Changes
from ..local.reuse import ReusableServers, changes_of, find_crash, has_lasting_faults
from ..local.suite_server import set_following_frozen_time
from .fixture_data import FixtureData

if TYPE_CHECKING:
    from ..local.cluster import LocalCluster
    from ..local.server import Server

#: pytest 8.0 doesn't export this class.
Definition: TypeAlias = "pytest.FixtureDef[Any]"


class _Checkpoint:
    """The state of the servers when they held the data of the data fixtures, and nothing else."""

    def __init__(self, changes: Changes) -> None:
        """Save the keys of all nodes. Raise OSError or CallError if a node doesn't work."""
        self._changes = changes
        self._connections = contextlib.ExitStack()
        try:
            self._nodes = [
                FixtureData(port, changes.password, self._connections) for port in changes.ports
            ]
        except BaseException:
            self.close_connections()
            raise

    def restore(self, changes: Changes) -> bool:
        """Restore the keys. Return False if that fails, or if more than keys have changed."""
        if (changes.other, changes.own) != (self._changes.other, self._changes.own):
            return False
        try:
            for node in self._nodes:
                node.restore()
        except OSError, CallError:
            return False
        return True

    def close_connections(self) -> None:
        self._connections.close()


class SharedServers:
    """The value of a fixture, and the data fixtures whose data it holds."""

    def __init__(self, servers: ReusableServers) -> None:
        self.servers = servers
        #: Whether a test has used the servers since their faults were last removed.
        self.may_have_faults = True
        #: The request that each data fixture has received, which its teardown requires.
        self._data_fixtures: dict[Definition, Any] = {}
        #: None without data fixtures, and if their data is mixed with changes that must not last.
        self._checkpoint: _Checkpoint | None = None
        #: The message of the crash that has failed a test since the last reset, if any.
        self._reported_crash = ""

    # --- before a test ----------------------------------------------------------------------------

    def prepare(self, used: set[Definition]) -> None:
        """Get the servers ready for a test that uses these fixtures."""
        self._restore(used)

    def discard_unusable_data(self, running: set[Definition]) -> None:
        """Tear down the data fixtures if their data can't be shared any longer."""
        if self._data_fixtures:
            self._restore(running)

    def _restore(self, used: set[Definition]) -> None:
        """Remove what earlier tests have left behind, for a test that uses these fixtures."""
        if self._data_fixtures:
            self.heal()
            checkpoint = self._checkpoint if used >= self._data_fixtures.keys() else None
            if checkpoint is not None and checkpoint.restore(changes_of(self.servers)):
                return
        try:
            self.tear_down_data_fixtures()
        finally:
            self._reset()

    def _reset(self) -> None:
        """Reset the servers. A crash only raises an error if it hasn't failed a test yet."""
        reported = self._reported_crash
        self._reported_crash = ""
        try:
            self.servers.reset()
        except NodeDownError as failure:
            if str(failure) != reported:
                raise

    # --- data fixtures ----------------------------------------------------------------------------

    @contextlib.contextmanager
    def watching(
        self, definition: Definition, request: Any, *, has_test_started: bool
    ) -> Iterator[None]:
        """Make a fixture a data fixture if it changes the servers while it is being set up."""
        before = changes_of(self.servers)
        yield
        after = changes_of(self.servers)
        # A fixture that has only deleted something, as with FLUSHDB, isn't affected by a reset.
        survives_reset = not self._data_fixtures and after.is_empty and after.own == before.own
        if after == before or survives_reset:
            return
        # Later tests must not see a test's changes, or the fixture's own old data.
        was_mixed = bool(self._data_fixtures) and self._checkpoint is None
        is_mixed = was_mixed or has_test_started or definition in self._data_fixtures
        self._data_fixtures[definition] = request
        self._discard_checkpoint()
        if not is_mixed:
            # Without a checkpoint, the next test sets the fixtures up again.
            with contextlib.suppress(OSError, CallError):
                self._checkpoint = _Checkpoint(after)

    def tear_down_data_fixtures(self) -> None:
        """Tear down the data fixtures. pytest sets them up again when they are needed."""
        self._discard_checkpoint()
        data_fixtures = self._data_fixtures
        self._data_fixtures = {}
        with contextlib.ExitStack() as stack:
            for definition, request in data_fixtures.items():
                # pytest has no public way to tear a fixture down early.
                stack.callback(definition.finish, request)

    def _discard_checkpoint(self) -> None:
        self.close_connections()
        self._checkpoint = None

    def close_connections(self) -> None:
        """Close the connections that track the changes to the data fixtures' keys."""
        if self._checkpoint is not None:
            self._checkpoint.close_connections()

    # --- after a test -----------------------------------------------------------------------------

    def report_crash(self) -> None:
        """Fail the current test if a server has crashed, unless that has already been reported."""
        if not self._reported_crash and (crash := find_crash(self.servers)):
            self._reported_crash = str(crash)
            pytest.fail(self._reported_crash, pytrace=False)

    def heal(self) -> None:
        """Remove the faults that a test has left behind."""
        if not self.may_have_faults:
            return
        self.may_have_faults = False
        # Servers that have crashed or don't respond are restarted for the next test.
        try:
            self.servers.heal()
        except LocalServerError as failure:
            # `report_crash` reports a crash.
            if not find_crash(self.servers):
                warnings.warn(pytest.PytestWarning(str(failure)), stacklevel=1)


class ApplicationServers(SharedServers):
    """The server or cluster at REDIS_URL, which tests can also use without its fixture.

    Those tests never cause a reset, but they must not see the faults or the clock of an earlier
    test. So `prepare()` lends the servers to the fixture, and `release()` takes them back.
    """

    servers: Server | LocalCluster

    def __init__(self, servers: Server | LocalCluster, fixture_name: str) -> None:
        super().__init__(servers)
        self.fixture_name = fixture_name
        self._is_lent_to_fixture = False

    def prepare(self, used: set[Definition]) -> None:
        self._is_lent_to_fixture = True
        super().prepare(used)
        set_following_frozen_time(self.servers, is_on=True)

    def release(self, running: set[Definition]) -> None:
        """Get the servers ready for code that doesn't use the fixture, keeping data if possible."""
        if not self._is_lent_to_fixture:
            return
        self._is_lent_to_fixture = False
        if has_lasting_faults(self.servers) or find_crash(self.servers):
            self._restore(used=set())
        else:
            self.heal()
            self.discard_unusable_data(running)
        set_following_frozen_time(self.servers, is_on=False)
