"""Tests that the cache benchmarks produce plausible measurements."""

import anyio
import pytest

from clustrio.tools.dev.bench.cache import measure_loader_crash_recovery, measure_stampede
from clustrio.tools.dev.bench.cache_faults import measure_fencing, measure_lost_writes
from clustrio.tools.dev.bench.cache_locks import measure_lock_handover
from clustrio.tools.dev.workloads.cache_libraries import LIBRARIES

pytestmark = [pytest.mark.slow, pytest.mark.nightly]


def test_stampede_benchmark_counts_one_load_for_all_clients() -> None:
    assert measure_stampede(LIBRARIES[0], 200, 2)["loads"] == 1


def test_cache_benchmark_measures_takeover_time_after_loader_process_dies() -> None:
    assert measure_loader_crash_recovery(LIBRARIES[0], 60)["takeover_ms"] > 0


def test_cache_benchmark_reports_timeout_if_no_client_takes_over_in_time() -> None:
    # Loading alone takes longer than this.
    assert measure_loader_crash_recovery(LIBRARIES[0], 0.01) == {"timeout_s": 0.01}


def test_cache_benchmark_loses_no_confirmed_writes_when_primary_is_killed() -> None:
    metrics = anyio.run(measure_lost_writes, 1_000)
    assert metrics["confirmed_after_kill"] > metrics["lost_writes"] == 0


def test_lock_benchmark_shows_fencing_tokens_distinguish_two_holders() -> None:
    assert list(anyio.run(measure_fencing, 3).values()) == [3, 0]


def test_lock_benchmark_measures_handover_between_two_processes() -> None:
    stats = measure_lock_handover(LIBRARIES[0], 2)
    assert stats["handover_ms"] > 0
    assert stats["requests_per_handover"] > 2
