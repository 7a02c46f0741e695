"""Decide once per test how to restore the shared servers, clusters and sentinels that it uses.

They are reset, unless a fixture with a wider scope has stored data in them. In that case, only
their faults are removed. That isn't enough if a test has changed more than keys, or if the next
test doesn't use that fixture. The fixture is then torn down before the reset, and pytest sets it up
again for the next test that requests it.
"""

import contextlib
from collections.abc import Generator, Iterator
from typing import TYPE_CHECKING, Any, Final, Protocol

import pytest

if TYPE_CHECKING:
    from ..local.resetting import Changes

#: These fixtures are also reset if a project overrides them. Factories register their own.
_DEFAULT_FIXTURE_NAMES: Final = ("redis_server_proc", "redis_cluster_proc", "redis_sentinel_proc")


class Servers(Protocol):
    """A `Server`, a `LocalCluster` or a `LocalSentinel`."""

    def reset(self) -> None: ...

    def heal(self) -> None: ...

    def count_changes(self) -> "Changes": ...


class _SharedServers:
    """The value of a fixture, and the fixtures with a wider scope whose data it holds."""

    def __init__(self, servers: Servers) -> None:
        self.servers = servers
        self._data_fixtures: dict[pytest.FixtureDef[Any], Any] = {}
        self._other_changes: object = None
        #: Whether the servers may hold more than the fixtures have stored.
        self._has_leftovers = False

    def restore(self, used: set[pytest.FixtureDef[Any]]) -> None:
        """Remove what earlier tests have left behind, for a test that uses these fixtures."""
        if self._data_fixtures:
            from ..local.errors import LocalServerError

            # The teardown of a fixture needs working servers too. If they don't respond, they count
            # as changed below.
            with contextlib.suppress(LocalServerError):
                self.servers.heal()
            if (
                not self._has_leftovers
                and all(each.cached_result and each in used for each in self._data_fixtures)
                and self.servers.count_changes().other == self._other_changes
            ):
                return
        with contextlib.ExitStack() as stack:
            stack.callback(self.servers.reset)
            for definition, request in self._data_fixtures.items():
                stack.callback(definition.finish, request)
            self._data_fixtures, self._has_leftovers = {}, False

    def discard_unusable_data(self) -> None:
        """Tear down the fixtures whose data can't be shared any longer, if there are any."""
        if self._data_fixtures:
            self.restore(set(self._data_fixtures))

    @contextlib.contextmanager
    def watching(
        self, definition: pytest.FixtureDef[Any], request: Any, *, has_test_started: bool
    ) -> Iterator[None]:
        """Remember a fixture if it changes the servers while it is being set up."""
        before = self.servers.count_changes()
        yield
        after = self.servers.count_changes()
        if after != before:
            # Later tests must not see a test's changes, or the fixture's own old data.
            self._has_leftovers |= has_test_started or definition in self._data_fixtures
            self._other_changes = after.other
            self._data_fixtures[definition] = request


def _fixtures_of(request: Any) -> set[pytest.FixtureDef[Any]]:
    """Return the fixtures that a test declares, and those that it has requested dynamically."""
    declared = request._arg2fixturedefs.values()
    return {*request._fixture_defs.values(), *(each for chain in declared for each in chain)}


def _without_outdated(
    used: set[pytest.FixtureDef[Any]], request: Any
) -> set[pytest.FixtureDef[Any]]:
    """Remove the fixtures that pytest is about to set up again because a parameter has changed."""
    callspec = getattr(request._pyfuncitem, "callspec", None)
    params = callspec.params if callspec else {}
    outdated = {
        each
        for each in used
        if each.cached_result and each.cached_result[1] is not params.get(each.argname)
    }
    while outdated:
        used = used - outdated
        names = {each.argname for each in outdated}
        outdated = {each for each in used if names.intersection(each.argnames)}
    return used


class Isolation:
    """The hooks that keep one test from affecting the next."""

    def __init__(self) -> None:
        self._factory_fixtures: set[pytest.FixtureDef[Any]] = set()
        #: Names aren't unique, because a module can override a fixture that is still running.
        self._shared: dict[pytest.FixtureDef[Any], _SharedServers] = {}
        #: The servers that are ready for the current test.
        self._prepared: list[Servers] = []
        #: Whether the current test or one of its function-scoped fixtures has started to run.
        self._has_test_started = False

    @staticmethod
    def of(request: pytest.FixtureRequest) -> "Isolation":
        """Return the instance of a request's session."""
        return request.config.stash[ISOLATION_KEY]

    def manage(self, request: Any) -> None:
        """Restore the value of the fixture that is being set up, before each test that uses it."""
        self._factory_fixtures.add(request._fixturedef)

    def prepare(self, request: pytest.FixtureRequest, name: str) -> Any:
        """Return the value of a fixture, after restoring it unless that was done for this test."""
        servers = request.getfixturevalue(name)
        self._restore_used_servers(request)
        if servers not in self._prepared:
            # This is an external cluster, or comes from a project's own fixture.
            self._prepared.append(servers)
            servers.reset()
        return servers

    def _restore_used_servers(self, request: Any) -> None:
        used = _fixtures_of(request) if self._shared else set()
        for definition, shared in list(self._shared.items()):
            if definition in used and shared.servers not in self._prepared:
                self._prepared.append(shared.servers)
                shared.restore(_without_outdated(used, request))

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_setup(self, item: pytest.Item) -> Generator[None, None, None]:
        """Restore the servers before any of the test's fixtures can use them."""
        previous, self._prepared, self._has_test_started = self._prepared, [], False
        if request := getattr(item, "_request", None):
            self._restore_used_servers(request)
        # No hook runs when `getfixturevalue()` returns a cached fixture, so a later reset would
        # delete data that the test has already requested.
        for shared in {*self._shared.values()}:
            if shared.servers in previous and shared.servers not in self._prepared:
                shared.discard_unusable_data()
        yield
        self._has_test_started = True

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(
        self, fixturedef: pytest.FixtureDef[Any], request: pytest.FixtureRequest
    ) -> Generator[None, Any, Any]:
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
        is_from_factory = fixturedef in self._factory_fixtures
        if is_from_factory or (
            fixturedef.argname in _DEFAULT_FIXTURE_NAMES and hasattr(value, "count_changes")
        ):
            known = [each for each in self._shared.values() if each.servers is value]
            self._shared[fixturedef] = known[0] if known else _SharedServers(value)
            self._prepared.append(value)
            request.addfinalizer(lambda: self._shared.pop(fixturedef))
            if not (is_from_factory or known):
                # Otherwise, only the first test would see what an overriding fixture has stored.
                value.reset()
        return value


ISOLATION_KEY: Final = pytest.StashKey[Isolation]()
