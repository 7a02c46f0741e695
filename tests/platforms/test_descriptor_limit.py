"""The limit of open files determines how many clients a server accepts."""

import resource
from pathlib import Path

import pytest

from clustrio.node.runtime.live_settings import fit_clients_to_descriptor_limit

from ..support.trio_server import config_set, connect, running_server

pytestmark = pytest.mark.posix


async def test_config_set_maxclients_above_descriptor_limit_is_rejected(tmp_path: Path) -> None:
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    async with running_server(tmp_path) as server, await connect(tmp_path) as stream:
        try:
            refusal = await config_set(stream, "maxclients", str(2**31))
            assert b"not able to handle the specified number of clients, try with " in refusal
            assert server.config.maxclients == 10_000
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, limits)


def test_client_limit_raises_soft_descriptor_limit_up_to_hard_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    requested_limits: list[tuple[int, int]] = []
    monkeypatch.setattr(resource, "getrlimit", lambda which: (100, 1000))
    monkeypatch.setattr(
        resource, "setrlimit", lambda which, limits: requested_limits.append(limits)
    )
    assert fit_clients_to_descriptor_limit(70, 30) == 70
    assert requested_limits == []
    assert fit_clients_to_descriptor_limit(500, 30) == 500
    assert fit_clients_to_descriptor_limit(5000, 30) == 970
    assert fit_clients_to_descriptor_limit(5000, 900) == 250
    assert requested_limits == [(530, 1000), (1000, 1000), (1000, 1000)]


def test_unreported_hard_descriptor_limit_is_found_by_probing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """macOS starts with 256 descriptors, and rejects high values although it reports no limit."""
    limits = [(256, resource.RLIM_INFINITY)]

    def set_limits(which: int, requested: tuple[int, int]) -> None:
        if requested[0] > 4000:
            raise ValueError("current limit exceeds maximum limit")
        limits.append(requested)

    monkeypatch.setattr(resource, "getrlimit", lambda which: limits[-1])
    monkeypatch.setattr(resource, "setrlimit", set_limits)
    assert fit_clients_to_descriptor_limit(10_000, 32) == 3968
    assert limits[-1][0] == 4000
