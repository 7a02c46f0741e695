"""Decide once per test how to restore the shared servers, clusters and sentinels that it uses.

They are reset, unless a fixture with a wider scope has stored something in them. In that case,
their faults are removed and that fixture's keys are restored. That isn't enough if a test has
changed more than keys, or if the next test doesn't use that fixture. The fixture is then torn down
before the reset, and pytest sets it up again for the next test that requests it.

The server of `--clustrio` also serves tests that request no fixture. Those tests never cause a
reset, but they mustn't see the faults or the clock of an earlier test.

These hooks run in every project that has Clustrio installed, so they only use pytest's public API
until one of our servers is running.
"""

from __future__ import annotations

import contextlib
import os
import warnings
from collections.abc import Generator, Iterator
from typing import TYPE_CHECKING, Any, Final, TypeAlias

import pytest

if TYPE_CHECKING:
    from ..local.cluster import LocalCluster
    from ..local.resetting import Changes
    from ..local.reuse import ReusableServers
    from ..local.server import Server
    from .fixture_data import FixtureData

#: pytest 8.0 doesn't export this class.
_Definition: TypeAlias = "pytest.FixtureDef[Any]"

#: These fixtures are also reset if a project overrides them. Factories register their own.
_DEFAULT_FIXTURE_NAMES: Final = ("redis_server_proc", "redis_cluster_proc", "redis_sentinel_proc")


def is_reusable(value: object) -> bool:
    """Return whether a fixture's value is a `Server`, a `LocalCluster` or a `LocalSentinel`."""
    from ..local.reuse import ReusableServers

    return isinstance(value, ReusableServers)


@contextlib.contextmanager
def cleanup_in_this_process() -> Iterator[contextlib.ExitStack]:
    """Yield an exit stack that a forked child doesn't unwind, so the parent keeps its servers."""
    pid = os.getpid()
    with contextlib.ExitStack() as stack:
        try:
            yield stack
        finally:
            if os.getpid() != pid:
                _inherited_stacks.append(stack.pop_all())


#: If these were garbage collected, the `finally` blocks of their context managers would still run.
_inherited_stacks: Final[list[contextlib.ExitStack]] = []


class _SharedServers:
    """The value of a fixture, and the fixtures with a wider scope whose data it holds."""

    def __init__(self, servers: ReusableServers) -> None:
        self.servers = servers
        #: Whether a test has used the servers since their faults were last removed.
        self.may_have_faults = True
        self._data_fixtures: dict[_Definition, Any] = {}
        self._other_changes: object = None
        self._saved: list[FixtureData] = []
        self.connections = contextlib.ExitStack()
        #: Whether the servers may hold more than the fixtures have stored.
        self._has_leftovers = False
        #: The message of the crash that has failed a test since the last reset, if any.
        self._reported_crash = ""

    def report_crash(self) -> None:
        """Fail the current test if a server has crashed, unless that has already been reported."""
        from ..local.reuse import find_crash

        if not self._reported_crash and (crash := find_crash(self.servers)):
            self._reported_crash = str(crash)
            pytest.fail(self._reported_crash, pytrace=False)

    def _reset(self) -> None:
        from ..local.errors import NodeDownError

        reported = self._reported_crash
        self._reported_crash = ""
        try:
            self.servers.reset()
        except NodeDownError as failure:
            if str(failure) != reported:
                raise

    def heal(self) -> None:
        """Remove the faults that a test has left behind."""
        from ..local.errors import LocalServerError
        from ..local.reuse import find_crash

        if self.may_have_faults:
            self.may_have_faults = False
            # Servers that have crashed or don't respond are restarted for the next test.
            try:
                self.servers.heal()
            except LocalServerError as failure:
                # `report_crash` reports a crash.
                if not find_crash(self.servers):
                    warnings.warn(pytest.PytestWarning(str(failure)), stacklevel=1)

    def prepare(self, used: set[_Definition]) -> None:
        """Get the servers ready for a test that uses these fixtures."""
        self._restore(used)

    def tear_down_data_fixtures(self) -> None:
        """Tear down the fixtures that have stored data. pytest sets them up again when needed."""
        data_fixtures = self._data_fixtures
        self._data_fixtures = {}
        self._has_leftovers = False
        with contextlib.ExitStack() as stack:
            for definition, request in data_fixtures.items():
                # pytest has no public way to tear a fixture down early.
                stack.callback(definition.finish, request)

    def _restore(self, used: set[_Definition]) -> None:
        """Remove what earlier tests have left behind, for a test that uses these fixtures."""
        if self._data_fixtures:
            self.heal()
            if not self._has_leftovers and used >= {*self._data_fixtures} and self._restore_keys():
                return
        self.connections.close()
        try:
            self.tear_down_data_fixtures()
        finally:
            self._reset()

    def _restore_keys(self) -> bool:
        """Restore the fixtures' keys. Return False if that fails or isn't sufficient."""
        from ..common.wire import CallError
        from ..local.reuse import changes_of

        changes = changes_of(self.servers)
        if (changes.other, changes.own) != self._other_changes:
            return False
        try:
            for each in self._saved:
                each.restore()
        except OSError, CallError:
            return False
        return True

    def _save_keys(self, changes: Changes) -> None:
        from ..common.wire import CallError
        from .fixture_data import FixtureData

        self._other_changes = changes.other, changes.own
        self.connections.close()
        try:
            self._saved = [
                FixtureData(port, changes.password, self.connections) for port in changes.ports
            ]
        except OSError, CallError:
            self._has_leftovers = True

    def discard_unusable_data(self, active: set[_Definition]) -> None:
        """Tear down the fixtures whose data can't be shared any longer, if there are any."""
        if self._data_fixtures:
            self._restore(active)

    @contextlib.contextmanager
    def watching(
        self, definition: _Definition, request: Any, *, has_test_started: bool
    ) -> Iterator[None]:
        """Remember a fixture if it changes the servers while it is being set up."""
        from ..local.reuse import changes_of

        before = changes_of(self.servers)
        yield
        after = changes_of(self.servers)
        # A fixture that has only deleted something, as with FLUSHDB, isn't affected by a reset.
        if after != before and (
            self._data_fixtures or not after.is_empty or after.own != before.own
        ):
            # Later tests must not see a test's changes, or the fixture's own old data.
            self._has_leftovers |= has_test_started or definition in self._data_fixtures
            self._data_fixtures[definition] = request
            if not self._has_leftovers:
                self._save_keys(after)


class _ApplicationServers(_SharedServers):
    """The server or cluster at REDIS_URL, which tests can also use without a fixture."""

    servers: Server | LocalCluster

    def __init__(self, servers: Server | LocalCluster, fixture_name: str) -> None:
        super().__init__(servers)
        self.fixture_name = fixture_name
        #: Whether the latest tests have used the fixture.
        self._is_prepared = False

    def prepare(self, used: set[_Definition]) -> None:
        from ..local.suite_server import set_following_frozen_time

        self._is_prepared = True
        super().prepare(used)
        set_following_frozen_time(self.servers, is_on=True)

    def release(self, active: set[_Definition]) -> None:
        """Get the servers ready for code that doesn't use the fixture, keeping data if possible."""
        from ..local.reuse import find_crash, has_lasting_faults
        from ..local.suite_server import set_following_frozen_time

        if not self._is_prepared:
            return
        self._is_prepared = False
        if has_lasting_faults(self.servers) or find_crash(self.servers):
            self._restore(used=set())
        else:
            self.heal()
            self.discard_unusable_data(active)
        set_following_frozen_time(self.servers, is_on=False)


class Isolation:
    """The hooks that keep one test from affecting the next."""

    def __init__(self) -> None:
        self._item: pytest.Item | None = None
        #: The running fixtures that provide servers or have a wider scope, and their parameters.
        self._active: dict[_Definition, object] = {}
        #: The servers of a factory's fixture that is being set up.
        self._new_servers: ReusableServers | None = None
        #: Names aren't unique, because a module can override a fixture that is still running.
        self._shared: dict[_Definition, _SharedServers] = {}
        #: The servers that are ready for the current test.
        self._prepared: list[ReusableServers] = []
        #: Whether the current test or one of its function-scoped fixtures has started to run.
        self._has_test_started = False
        self._application: _ApplicationServers | None = None
        #: The process that has started the servers, and the requests that their fixtures received.
        self._pid = os.getpid()
        self._requests: dict[_Definition, Any] = {}

    @staticmethod
    def of(request: pytest.FixtureRequest) -> Isolation:
        """Return the instance of a request's session."""
        return request.config.stash[ISOLATION_KEY]

    def manage(self, servers: ReusableServers) -> None:
        """Restore the value of the fixture that is being set up, before each test that uses it."""
        self._new_servers = servers

    def manage_application_servers(self, servers: Server | LocalCluster, fixture_name: str) -> None:
        """Keep the servers at REDIS_URL usable for the tests that don't request their fixture."""
        self._application = _ApplicationServers(servers, fixture_name)

    def prepare(self, request: pytest.FixtureRequest, name: str) -> Any:
        """Return the value of a fixture, after restoring it unless that was done for this test."""
        servers = request.getfixturevalue(name)
        self._restore_used_servers(request)
        if servers not in self._prepared:
            # This is an external cluster, or comes from a project's own fixture.
            self._prepared.append(servers)
            servers.reset()
        return servers

    def _state_of(self, servers: ReusableServers) -> _SharedServers:
        """Return the state of some servers, which is new unless they are already being managed."""
        for shared in (*self._shared.values(), self._application):
            if shared is not None and shared.servers is servers:
                return shared
        return _SharedServers(servers)

    def _fixtures_named(self, names: list[str]) -> set[_Definition]:
        """Return the running fixtures that these names refer to in the current test."""
        # No public API distinguishes two modules' fixtures that have the same name.
        visible = getattr(getattr(self._item, "_fixtureinfo", None), "name2fixturedefs", {})
        return {
            each
            for each in self._active
            if each.argname in names and each in visible.get(each.argname, [each])
        }

    def _without_outdated(self, used: set[_Definition]) -> set[_Definition]:
        """Remove the fixtures that pytest is about to set up again with another parameter."""
        params = getattr(getattr(self._item, "callspec", None), "params", {})
        outdated = {each for each in used if self._active[each] is not params.get(each.argname)}
        while outdated:
            used = used - outdated
            names = {each.argname for each in outdated}
            outdated = {each for each in used if names.intersection(each.argnames)}
        return used

    def _restore_used_servers(self, user: pytest.Item | pytest.FixtureRequest) -> None:
        for definition, shared in list(self._shared.items()):
            if shared.servers not in self._prepared:
                used = self._fixtures_named(getattr(user, "fixturenames", []))
                if definition in used:
                    self._prepared.append(shared.servers)
                    shared.prepare(self._without_outdated(used))

    def _before_teardown(self, definition: _Definition) -> None:
        """Give a fixture with a wider scope working servers for its teardown.

        Healing after every test would restart killed nodes twice, because the reset does so too.
        """
        self._active.pop(definition, None)
        self._requests.pop(definition, None)
        if (own := self._shared.pop(definition, None)) is None:
            for shared in self._shared.values():
                shared.heal()
        elif own not in self._shared.values():
            own.connections.close()
            own.report_crash()

    def _forget_inherited_servers(self) -> None:
        """Make pytest set the servers up again in a forked child, which lacks their threads."""
        inherited = self._shared
        self._shared = {}
        self._application = None
        self._pid = os.getpid()
        for definition, shared in reversed(inherited.items()):
            shared.tear_down_data_fixtures()
            if definition in self._requests:
                definition.finish(self._requests[definition])

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_teardown(self, nextitem: pytest.Item | None) -> Generator[None]:
        __tracebackhide__ = True
        for shared in self._shared.values():
            shared.may_have_faults |= shared.servers in self._prepared
        try:
            yield
            for shared in self._shared.values():
                shared.report_crash()
        finally:
            # The next test's setup would be too late, because it may run in a forked child.
            next_names = getattr(nextitem, "fixturenames", [])
            if self._application is not None and self._application.fixture_name not in next_names:
                self._application.release({*self._active})

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_setup(self, item: pytest.Item) -> Generator[None]:
        """Restore the servers before any of the test's fixtures can use them."""
        __tracebackhide__ = True
        if self._pid != os.getpid():
            self._forget_inherited_servers()
        previous = self._prepared
        self._prepared = []
        self._has_test_started = False
        self._item = item
        self._restore_used_servers(item)
        # No hook runs when `getfixturevalue()` returns a cached fixture, so a later reset would
        # delete data that the test has already requested.
        for shared in {*self._shared.values()}:
            if shared.servers in previous and shared.servers not in self._prepared:
                shared.discard_unusable_data({*self._active})
        yield
        self._has_test_started = True

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(
        self, fixturedef: _Definition, request: pytest.FixtureRequest
    ) -> Generator[None, Any, Any]:
        __tracebackhide__ = True
        # The test may have requested more servers with `getfixturevalue()`.
        self._restore_used_servers(request)
        self._has_test_started |= request.scope == "function"
        with contextlib.ExitStack() as stack:
            for shared in {*self._shared.values()} if request.scope != "function" else ():
                if shared.servers in self._prepared:
                    started = self._has_test_started
                    watch = shared.watching(fixturedef, request, has_test_started=started)
                    stack.enter_context(watch)
            value = yield
        is_from_factory = value is not None and value is self._new_servers
        self._new_servers = None
        if is_from_factory or (
            request.fixturename in _DEFAULT_FIXTURE_NAMES and is_reusable(value)
        ):
            is_known = any(each.servers is value for each in self._shared.values())
            self._shared[fixturedef] = self._state_of(value)
            self._requests[fixturedef] = request
            self._prepared.append(value)
            if not (is_from_factory or is_known):
                # Otherwise, only the first test would see what an overriding fixture has stored.
                self._shared[fixturedef].prepare(used=set())
        if request.scope != "function" or fixturedef in self._shared:
            self._active[fixturedef] = getattr(request, "param", None)
            request.addfinalizer(lambda: self._before_teardown(fixturedef))
        return value


ISOLATION_KEY: Final = pytest.StashKey[Isolation]()
