"""Connect the clients of fakeredis to real servers, one for each `FakeServer`.

fakeredis subclasses the connections of redis-py and valkey-py. Restoring the inherited methods
covers every way to create a client, and leaves it to fakeredis which clients share their data.
"""

import asyncio
import contextlib
import gc
import inspect
import sys
import threading
from collections.abc import Callable, Iterator
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType
from typing import Any, Final
from weakref import WeakKeyDictionary, WeakSet

import pytest

from ...local.server import Server
from .data import Keys, SavedData

#: Most suites create a `FakeServer` for each test, and fakeredis never releases them.
_RUNNING_SERVERS_MAX: Final = 12
_KEY: Final = pytest.StashKey["FakeServers"]()


class FakeServers:
    """The real servers, and the import hook that patches fakeredis."""

    def __init__(self, config: pytest.Config) -> None:
        self._config = config
        #: Called with the port and the initial keys of each new server.
        self.on_start: Callable[[int, Keys], None] = lambda port, keys: None
        #: The `FakeServer`s that the current run of a test has used.
        self.used: set[Any] = set()
        self._running: dict[Any, Server] = {}
        self._stopped = WeakKeyDictionary[Any, Keys]()
        self._connections = WeakSet[Any]()
        self._patch = pytest.MonkeyPatch()
        self._lock = threading.RLock()

    @classmethod
    def of(cls, config: pytest.Config) -> FakeServers:
        """Return the instance of a session, and install it on the first call."""
        if _KEY not in config.stash:
            self = cls(config)
            config.stash[_KEY] = self
            sys.meta_path.insert(0, self)
            config.add_cleanup(self._close)
            if "fakeredis" in sys.modules:
                self._redirect()
        return config.stash[_KEY]

    def _close(self) -> None:
        sys.meta_path.remove(self)
        self._disconnect_and_unpatch()
        for server in self._running.values():
            server.close()

    def find_spec(self, name: str, path: Any, target: object = None) -> ModuleSpec | None:
        """Patch fakeredis as soon as it has been imported."""
        spec = PathFinder.find_spec(name, path) if name == "fakeredis" else None
        if spec is not None and spec.loader is not None:
            load = spec.loader.exec_module

            def load_and_redirect(module: ModuleType) -> None:
                load(module)
                self._redirect()

            vars(spec.loader)["exec_module"] = load_and_redirect
        return spec

    def _redirect(self) -> None:
        # Tests have no reason to close a fake client.
        self._config.addinivalue_line("filterwarnings", "ignore::ResourceWarning")
        modules = [each for name, each in list(sys.modules.items()) if name.startswith("fakeredis")]
        for fake in {
            each for module in modules for each in vars(module).values() if _is_fake(each)
        }:
            real = next(each for each in fake.__mro__ if not _is_fake(each))
            if hasattr(real, "send_packed_command"):
                self._redirect_connections(fake, real)
            elif hasattr(real, "set_retry"):
                self._restore_retries(fake, real)

        def set_attribute(fake: Any, name: str, value: object) -> None:
            if name == "connected" and fake in self._running and value != fake.connected:
                if value:
                    Server.heal(self._running[fake])
                else:
                    Server.disconnect(self._running[fake])
            object.__setattr__(fake, name, value)

        self._patch.setattr(sys.modules["fakeredis"].FakeServer, "__setattr__", set_attribute)

    def _redirect_connections(self, fake: Any, real: Any) -> None:
        def connect(connection: Any) -> Any:
            server = self._server_for(connection._server)
            connection.host = Server.host
            connection.port = server.port
            return real._connect(connection)

        def send(connection: Any, *args: Any, **options: Any) -> Any:
            self.used.add(connection._server)
            self._connections.add(connection)
            return real.send_packed_command(connection, *args, **options)

        for name in {name for each in filter(_is_fake, fake.__mro__) for name in vars(each)}:
            if not name.startswith("__") and inspect.isfunction(getattr(real, name, None)):
                self._patch.setattr(fake, name, getattr(real, name))
        self._patch.setattr(fake, "_connect", connect)
        for name in ("connect", "disconnect") if inspect.iscoroutinefunction(real._connect) else ():
            self._patch.setattr(fake, name, _in_any_event_loop(getattr(real, name)))
        # This also follows the connections while the other patches are suspended.
        fake.send_packed_command = send

    def _restore_retries(self, fake: Any, real: Any) -> None:
        """Make `FakeRedis(...)` retry like `Redis(...)`. fakeredis ignores that setting."""
        initialize = fake.__init__
        default = inspect.signature(real.__init__).parameters["retry"].default

        def initialize_with_retries(client: Any, *args: Any, **options: Any) -> None:
            initialize(client, *args, **options)
            if (retry := options.get("retry", default)) and not options.get("connection_pool"):
                client.set_retry(retry)

        self._patch.setattr(fake, "__init__", initialize_with_retries)

    def _server_for(self, fake: Any) -> Server:
        with self._lock:
            self.used.add(fake)
            if fake not in self._running:
                server = Server().start()
                self._running[fake] = server
                keys = self._stopped.pop(fake, {})
                SavedData({server.port: keys}).restore()
                self.on_start(server.port, keys)
                if not fake.connected:
                    server.disconnect()
            return self._running[fake]

    def begin_run(self) -> None:
        """Stop unused servers if there are too many. Their keys are kept for a later client."""
        with self._lock:
            used = self.used
            self.used = set()
            for fake in used.intersection(self._running):
                self._running[fake] = self._running.pop(fake)
            if len(self._running) <= _RUNNING_SERVERS_MAX:
                return
            gc.collect()
            connected = {each._server for each in self._connections}
            data = SavedData()
            # Stop the servers without clients first, and then the least recently used.
            unused = sorted(
                (each for each in self._running if each not in used), key=connected.__contains__
            )
            for fake in unused[: -_RUNNING_SERVERS_MAX // 4]:
                with contextlib.closing(self._running.pop(fake)) as server:
                    self._stopped[fake] = data.keys_by_port.get(server.port, {})

    @contextlib.contextmanager
    def suspended(self) -> Iterator[None]:
        """Let all clients use fakeredis itself."""
        self._disconnect_and_unpatch()
        try:
            yield
        finally:
            self._disconnect_and_unpatch()
            self._redirect()

    def _disconnect_and_unpatch(self) -> None:
        for each in list(self._connections):
            if inspect.iscoroutinefunction(each.disconnect):
                # The connection's event loop isn't running, and may be closed.
                each._reader = None
                each._writer = None
            else:
                each.disconnect()
        self._patch.undo()


def _in_any_event_loop(method: Callable[..., Any]) -> Callable[..., Any]:
    """Drop the stream of another event loop first, because fake clients aren't tied to one."""

    async def call(connection: Any, *args: Any, **options: Any) -> Any:
        if getattr(connection._reader, "_loop", None) is not asyncio.get_running_loop():
            connection._reader = None
            connection._writer = None
        return await method(connection, *args, **options)

    return call


def _is_fake(value: object) -> bool:
    return isinstance(value, type) and value.__module__.startswith("fakeredis")
