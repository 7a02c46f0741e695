"""All nodes get SIGTERM in turn, under load: no write is lost, and no client gets an error."""

from collections.abc import Mapping

import pytest

from clustrio.tools.dev.bench.restarts import DURABLE, PLAIN, restart_all

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("options", [PLAIN, DURABLE], ids=["plain", "durable"])
def test_clients_only_see_redirects(options: Mapping[str, str]) -> None:
    quick = {**options, "repl-diskless-sync-delay": "0"}
    result = restart_all(quick, timeout_ms=6_000, down_s=0.2, pause_s=0.01)
    assert (result.lost, result.errors) == (0, {})
    assert result.writes > 100
