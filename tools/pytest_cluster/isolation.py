"""The hooks that restore shared servers, clusters and sentinels once for each test that uses them.

`shared_servers.py` does the restoring. For each test, the hooks run in this order:

1. `pytest_runtest_setup` restores the servers that the test requests, if they are running.
2. `pytest_fixture_setup` runs for each fixture that isn't running yet. It records the fixtures that
   provide servers, and those with a wider scope that store data in them.
3. `pytest_runtest_teardown` fails the test if a server has crashed.

These hooks run in every project that has Clustrio installed, so they only use pytest's public API,
and don't import `tools/local`, until one of our servers is running.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Generator, Mapping
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import pytest

if TYPE_CHECKING:
    from ..local.cluster import LocalCluster
    from ..local.reuse import ReusableServers
    from ..local.server import Server
    from .shared_servers import ApplicationServers, Definition, SharedServers

#: These fixtures are also reset if a project overrides them. Factories register their own.
_DEFAULT_FIXTURE_NAMES: Final = ("redis_server_proc", "redis_cluster_proc", "redis_sentinel_proc")


def is_reusable(value: object) -> bool:
    """Return whether a fixture's value is a `Server`, a `LocalCluster` or a `LocalSentinel`."""
    from ..local.reuse import ReusableServers

    return isinstance(value, ReusableServers)


class _RunningFixture(NamedTuple):
    """A fixture that has been set up, and not torn down yet."""

    request: Any
    #: The value of `request.param`, or None if the fixture has no parameters.
    param: object


class _CurrentTest:
    """The test that is being set up, run or torn down."""

    def __init__(self, item: pytest.Item | None) -> None:
        self._item = item
        #: The servers that are ready for this test.
        self.prepared: list[ReusableServers] = []
        #: Whether the test or one of its function-scoped fixtures has started to run.
        self.has_started = False

    def fixtures_named(
        self, names: list[str], running: Mapping[Definition, _RunningFixture]
    ) -> set[Definition]:
        """Return the running fixtures that these names refer to in this test."""
        # No public API distinguishes two modules' fixtures that have the same name.
        visible = getattr(getattr(self._item, "_fixtureinfo", None), "name2fixturedefs", {})
        return {
            each
            for each in running
            if each.argname in names and each in visible.get(each.argname, [each])
        }

    def without_outdated(
        self, used: set[Definition], running: Mapping[Definition, _RunningFixture]
    ) -> set[Definition]:
        """Remove the fixtures whose parameter is about to change, and those that depend on them."""
        params = getattr(getattr(self._item, "callspec", None), "params", {})
        outdated = {each for each in used if running[each].param is not params.get(each.argname)}
        while outdated:
            used = used - outdated
            names = {each.argname for each in outdated}
            outdated = {each for each in used if names.intersection(each.argnames)}
        return used


class Isolation:
    """The hooks that keep one test from affecting the next."""

    def __init__(self) -> None:
        self._test = _CurrentTest(None)
        #: The running fixtures that provide servers or have a wider scope than a test.
        self._running: dict[Definition, _RunningFixture] = {}
        #: The running fixtures that provide servers. A fixture that overrides another may provide
        #: the same servers, and has the same name.
        self._shared: dict[Definition, SharedServers] = {}
        #: The servers at REDIS_URL, if `--clustrio` has started any.
        self._application: ApplicationServers | None = None
        #: Passes a factory's servers from `manage()` to the end of its `pytest_fixture_setup`.
        self._servers_from_factory: ReusableServers | None = None
        #: The process that has started the servers.
        self._pid = os.getpid()

    # --- for our fixtures -------------------------------------------------------------------------

    @staticmethod
    def of(request: pytest.FixtureRequest) -> Isolation:
        """Return the instance of a request's session."""
        return request.config.stash[ISOLATION_KEY]

    def manage(self, servers: ReusableServers) -> None:
        """Restore the value of the fixture that is being set up, before each test that uses it."""
        self._servers_from_factory = servers

    def manage_application_servers(self, servers: Server | LocalCluster, fixture_name: str) -> None:
        """Keep the servers at REDIS_URL usable for the tests that don't request their fixture."""
        from .shared_servers import ApplicationServers

        self._application = ApplicationServers(servers, fixture_name)

    def prepare(self, request: pytest.FixtureRequest, name: str) -> Any:
        """Return the value of a fixture, after restoring it unless that was done for this test."""
        servers = request.getfixturevalue(name)
        self._restore_requested_servers(request)
        if servers not in self._test.prepared:
            # This is an external cluster, or comes from a project's own fixture.
            self._test.prepared.append(servers)
            servers.reset()
        return servers

    # --- the setup of a test ----------------------------------------------------------------------

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_setup(self, item: pytest.Item) -> Generator[None]:
        """Restore the servers before any of the test's fixtures can use them."""
        __tracebackhide__ = True
        if self._pid != os.getpid():
            self._forget_inherited_servers()
        previous_test = self._test
        self._test = _CurrentTest(item)
        self._restore_requested_servers(item)
        # The test may still request other servers. No hook runs when `getfixturevalue()` returns a
        # cached fixture, so a later reset would delete data that the test has already requested.
        for shared in self._servers_prepared_for(previous_test):
            if shared.servers not in self._test.prepared:
                shared.discard_unusable_data({*self._running})
        yield
        self._test.has_started = True

    def _forget_inherited_servers(self) -> None:
        """Make pytest set the servers up again in a forked child, which lacks their threads."""
        inherited = self._shared
        self._shared = {}
        self._application = None
        self._pid = os.getpid()
        for definition, shared in reversed(inherited.items()):
            shared.tear_down_data_fixtures()
            # It may have been torn down along with another fixture.
            if definition in self._running:
                definition.finish(self._running[definition].request)

    def _restore_requested_servers(self, user: pytest.Item | pytest.FixtureRequest) -> None:
        """Restore the running servers that the current test has requested, once for each test."""
        test = self._test
        for definition, shared in list(self._shared.items()):
            if shared.servers not in test.prepared:
                used = test.fixtures_named(getattr(user, "fixturenames", []), self._running)
                if definition in used:
                    test.prepared.append(shared.servers)
                    shared.prepare(test.without_outdated(used, self._running))

    def _servers_prepared_for(self, test: _CurrentTest) -> set[SharedServers]:
        return {shared for shared in self._shared.values() if shared.servers in test.prepared}

    # --- the setup and teardown of a fixture ------------------------------------------------------

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(
        self, fixturedef: Definition, request: pytest.FixtureRequest
    ) -> Generator[None, Any, Any]:
        __tracebackhide__ = True
        # The test may have requested more servers with `getfixturevalue()`.
        self._restore_requested_servers(request)
        has_wider_scope = request.scope != "function"
        with contextlib.ExitStack() as stack:
            if has_wider_scope:
                has_started = self._test.has_started
                for shared in self._servers_prepared_for(self._test):
                    watch = shared.watching(fixturedef, request, has_test_started=has_started)
                    stack.enter_context(watch)
            else:
                self._test.has_started = True
            value = yield
        self._record_servers(fixturedef, request.fixturename, value)
        if has_wider_scope or fixturedef in self._shared:
            self._running[fixturedef] = _RunningFixture(request, getattr(request, "param", None))
            request.addfinalizer(lambda: self._before_teardown(fixturedef))
        return value

    def _record_servers(self, definition: Definition, name: str | None, value: Any) -> None:
        """Record a fixture that has just been set up, if its value is servers to restore."""
        __tracebackhide__ = True
        is_from_factory = value is not None and value is self._servers_from_factory
        self._servers_from_factory = None
        if not (is_from_factory or (name in _DEFAULT_FIXTURE_NAMES and is_reusable(value))):
            return
        is_provided_twice = any(each.servers is value for each in self._shared.values())
        self._shared[definition] = self._find_or_create_shared(value)
        self._test.prepared.append(value)
        if not (is_from_factory or is_provided_twice):
            # Otherwise, only the first test would see what an overriding fixture has stored.
            self._shared[definition].prepare(used=set())

    def _find_or_create_shared(self, servers: ReusableServers) -> SharedServers:
        from .shared_servers import SharedServers

        for shared in (*self._shared.values(), self._application):
            if shared is not None and shared.servers is servers:
                return shared
        return SharedServers(servers)

    def _before_teardown(self, definition: Definition) -> None:
        """Forget a running fixture. Unless it provides servers, heal them for its teardown.

        Healing after every test would restart killed nodes twice, because the reset does so too.
        """
        self._running.pop(definition, None)
        provided = self._shared.pop(definition, None)
        if provided is None:
            for shared in self._shared.values():
                shared.heal()
        elif provided not in self._shared.values():
            provided.close_connections()
            provided.report_crash()

    # --- the teardown of a test -------------------------------------------------------------------

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_teardown(self, nextitem: pytest.Item | None) -> Generator[None]:
        __tracebackhide__ = True
        for shared in self._servers_prepared_for(self._test):
            shared.may_have_faults = True
        try:
            yield
            for shared in self._shared.values():
                shared.report_crash()
        finally:
            # The next test's setup would be too late, because it may run in a forked child.
            next_names = getattr(nextitem, "fixturenames", [])
            if self._application is not None and self._application.fixture_name not in next_names:
                self._application.release({*self._running})


ISOLATION_KEY: Final = pytest.StashKey[Isolation]()
