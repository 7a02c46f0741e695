"""All nodes get SIGTERM in turn, under load: no write is lost, and no client gets an error."""

from collections.abc import Mapping

import pytest

from clustrio.tools.dev.workloads.rolling_restart import (
    DURABLE_OPTIONS,
    NON_DURABLE_OPTIONS,
    rolling_restart,
)

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    "options", [NON_DURABLE_OPTIONS, DURABLE_OPTIONS], ids=["plain", "durable"]
)
def test_rolling_restart_under_load_causes_no_errors_or_lost_writes(
    options: Mapping[str, str],
) -> None:
    quick = {**options, "repl-diskless-sync-delay": "0"}
    result = rolling_restart(quick, timeout_ms=6_000, downtime_s=0.2, pause_s=0.01)
    assert (result.lost, result.errors) == (0, {})
    assert result.writes > 100
