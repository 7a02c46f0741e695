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

    def restore(self, item: pytest.Item) -> None:
        """Remove what earlier tests have left behind."""
        if self._data_fixtures:
            from ..local.errors import LocalServerError

            # The teardown of a fixture needs working servers too. If they don't respond, they count
            # as changed below.
            with contextlib.suppress(LocalServerError):
                self.servers.heal()
            names = getattr(item, "fixturenames", ())
            if (
                all(each.cached_result and each.argname in names for each in self._data_fixtures)
                and self.servers.count_changes().other == self._other_changes
            ):
                return
        with contextlib.ExitStack() as stack:
            stack.callback(self.servers.reset)
            for definition, request in self._data_fixtures.items():
                stack.callback(definition.finish, request)
            self._data_fixtures = {}

    @contextlib.contextmanager
    def watching(self, definition: pytest.FixtureDef[Any], request: Any) -> Iterator[None]:
        """Remember a fixture if it changes the servers while it is being set up."""
        before = self.servers.count_changes()
        yield
        after = self.servers.count_changes()
        # A fixture that is set up again, as for another parameter, has left its old data behind.
        if after != before:
            is_repeated = definition in self._data_fixtures
            self._other_changes = object() if is_repeated else after.other
            self._data_fixtures[definition] = request


class Isolation:
    """The hooks that keep one test from affecting the next."""

    def __init__(self) -> None:
        self._managed_names = set[str]()
        self._shared: dict[str, _SharedServers] = {}
        #: The names of the fixtures that are ready for the current test.
        self._prepared_names: set[str] = set()

    @staticmethod
    def of(request: pytest.FixtureRequest) -> "Isolation":
        """Return the instance of a request's session."""
        return request.config.stash[ISOLATION_KEY]

    def manage(self, request: pytest.FixtureRequest) -> None:
        """Restore the value of the fixture that is being set up, before each test that uses it."""
        self._managed_names.add(str(request.fixturename))

    def prepare(self, request: pytest.FixtureRequest, name: str) -> Any:
        """Return the value of a fixture, after restoring it unless that was done for this test."""
        servers = request.getfixturevalue(name)
        if name not in self._prepared_names:
            self._prepared_names.add(name)
            (self._shared.get(name) or _SharedServers(servers)).restore(request.node)
        return servers

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_setup(self, item: pytest.Item) -> Generator[None, None, None]:
        """Restore the servers before any of the test's fixtures can use them."""
        self._prepared_names = self._shared.keys() & getattr(item, "fixturenames", ())
        for name in self._prepared_names:
            self._shared[name].restore(item)
        return (yield)

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(
        self, fixturedef: pytest.FixtureDef[Any], request: pytest.FixtureRequest
    ) -> Generator[None, Any, Any]:
        name = fixturedef.argname
        with contextlib.ExitStack() as stack:
            if request.scope != "function":
                for each in self._prepared_names & self._shared.keys():
                    stack.enter_context(self._shared[each].watching(fixturedef, request))
            value = yield
        is_override = name in _DEFAULT_FIXTURE_NAMES and name not in self._managed_names
        if (is_override or name in self._managed_names) and hasattr(value, "count_changes"):
            if is_override:
                # Otherwise, only the first test would see what the fixture has stored.
                value.reset()
            self._shared[name] = _SharedServers(value)
            self._prepared_names.add(name)
            request.addfinalizer(lambda: self._shared.pop(name, None))
        return value


ISOLATION_KEY: Final = pytest.StashKey[Isolation]()
