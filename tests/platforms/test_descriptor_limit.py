"""The limit of open files determines how many clients a server accepts."""

import resource
from pathlib import Path

import pytest

from clustrio.node.runtime.live_settings import possible_clients

from ..node.runtime.test_live_settings import config_set
from ..node.runtime.test_server import connect, running

pytestmark = pytest.mark.posix


async def test_more_clients_than_descriptors_are_refused(tmp_path: Path) -> None:
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    async with running(tmp_path) as server, await connect(tmp_path) as stream:
        try:
            refusal = await config_set(stream, "maxclients", str(2**31))
            assert b"not able to handle the specified number of clients, try with " in refusal
            assert server.config.maxclients == 10_000
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, limits)


def test_as_many_clients_as_the_system_allows(monkeypatch: pytest.MonkeyPatch) -> None:
    asked: list[tuple[int, int]] = []
    monkeypatch.setattr(resource, "getrlimit", lambda which: (100, 1000))
    monkeypatch.setattr(resource, "setrlimit", lambda which, limits: asked.append(limits))
    assert possible_clients(70, 30) == 70
    assert asked == []
    assert possible_clients(500, 30) == 500
    assert possible_clients(5000, 30) == 970
    assert possible_clients(5000, 900) == 250
    assert asked == [(530, 1000), (1000, 1000), (1000, 1000)]


def test_a_hidden_hard_limit_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    """macOS starts with 256 descriptors, and rejects high values although it reports no limit."""
    limits = [(256, resource.RLIM_INFINITY)]

    def set_limits(which: int, wanted: tuple[int, int]) -> None:
        if wanted[0] > 4000:
            raise ValueError("current limit exceeds maximum limit")
        limits.append(wanted)

    monkeypatch.setattr(resource, "getrlimit", lambda which: limits[-1])
    monkeypatch.setattr(resource, "setrlimit", set_limits)
    assert possible_clients(10_000, 32) == 3968
    assert limits[-1][0] == 4000
