"""Fixtures for attack tests. The tests of a module share one server, whose health is checked after
each test.
"""

import os
from collections.abc import Iterator

import pytest

from ..support.raw import RawClient, simple
from ..support.servers import client_of, start_clustrio

#: The maximum growth of a server's resident memory during one test.
_GROWTH_BYTES_MAX = 64 * 1024 * 1024
_PASSWORD = "secret"


class ServerUnderAttack:
    """A server under attack, with its PID and memory usage from before the test."""

    def __init__(self) -> None:
        self.server = start_clustrio()
        self.client = client_of(self.server)
        self.baseline = (self.server.pid, self.server.rss_bytes())

    def begin(self) -> None:
        """Flush the server and record the baseline for the next test."""
        self._log_in(self.client)
        self.client.call("FLUSHALL")
        self.baseline = (self.server.pid, self.server.rss_bytes())

    def reset_memory_baseline(self) -> None:
        """Accept the current memory usage as the new baseline."""
        self.baseline = (self.baseline[0], self.server.rss_bytes())

    def check(self) -> None:
        """Assert that the server still serves old and new clients, hasn't grown too much, and
        logged no traceback.
        """
        assert self.server.is_running(), self.server.log()[-3000:]
        with client_of(self.server) as newcomer:
            for client in (self.client, newcomer):
                self._log_in(client)
                assert client.call("PING") == simple("PONG")
        pid, rss_bytes = self.baseline
        assert self.server.pid == pid
        if os.environ.get("PYTHONMALLOC") != "malloc":
            # Sanitizers keep memory that was freed.
            assert self.server.rss_bytes() - rss_bytes < _GROWTH_BYTES_MAX
        assert "Traceback" not in self.server.log(), self.server.log()[-3000:]

    @staticmethod
    def _log_in(client: RawClient) -> None:
        client.call("AUTH", _PASSWORD)

    def stop(self) -> None:
        """Close the client and stop the server."""
        self.client.close()
        self.server.stop()


@pytest.fixture(scope="module")
def shared() -> Iterator[ServerUnderAttack]:
    node = ServerUnderAttack()
    yield node
    node.stop()


@pytest.fixture
def node(shared: ServerUnderAttack) -> Iterator[ServerUnderAttack]:
    shared.begin()
    yield shared
    shared.check()


@pytest.fixture
def client(node: ServerUnderAttack) -> RawClient:
    return node.client


@pytest.fixture(scope="module")
def shared_guarded() -> Iterator[ServerUnderAttack]:
    node = ServerUnderAttack()
    node.client.call("CONFIG", "SET", "requirepass", _PASSWORD)
    yield node
    node.stop()


@pytest.fixture
def guarded(shared_guarded: ServerUnderAttack) -> Iterator[ServerUnderAttack]:
    shared_guarded.begin()
    yield shared_guarded
    shared_guarded.check()
