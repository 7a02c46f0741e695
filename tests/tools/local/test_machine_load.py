"""Tests for the adjustment of timeouts on a busy machine."""

from itertools import count

import pytest

from clustrio.tools.local import system_load
from clustrio.tools.local.cluster import LocalCluster
from clustrio.tools.local.errors import WaitTimeoutError
from clustrio.tools.local.views import wait_while_pending


@pytest.fixture
def load(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """Fake the load average of a machine with two cores. Tests set the list's only item."""
    current_load = [0.0]
    monkeypatch.setattr(system_load, "core_count", lambda: 2)
    monkeypatch.setattr(system_load, "load_average", lambda: current_load[0])
    return current_load


@pytest.mark.parametrize(("processes", "slowness"), [(1, 1), (10, 1), (40, 4), (1000, 10)])
def test_timeout_multiplier_grows_with_system_load(
    load: list[float], processes: int, slowness: int
) -> None:
    load[0] = processes
    assert system_load.timeout_scale_factor() == slowness


def test_local_cluster_defaults_to_processes_on_busy_machine(
    load: list[float],
) -> None:
    assert LocalCluster().mode == "threads"
    load[0] = 40
    assert LocalCluster().mode == "processes"
    assert LocalCluster(mode="threads").mode == "threads"


def test_wait_timeout_error_mentions_high_system_load(load: list[float]) -> None:
    with pytest.raises(WaitTimeoutError, match="not yet") as calm:
        wait_while_pending("the impossible", lambda: "not yet", timeout_s=0.0)
    assert "busy" not in str(calm.value)
    load[0] = 40
    with pytest.raises(WaitTimeoutError, match=r"too busy \(load 40 on 2 processors\)"):
        wait_while_pending("the impossible", lambda: "not yet", timeout_s=0.01)


def test_wait_until_extends_timeout_on_busy_machine(
    load: list[float], monkeypatch: pytest.MonkeyPatch
) -> None:
    load[0] = 40
    clock = count()
    monkeypatch.setattr("clustrio.tools.common.polling.sleep", lambda seconds: None)
    monkeypatch.setattr("clustrio.tools.common.polling.monotonic", lambda: next(clock))
    answers = iter(["not yet"] * 10)
    assert wait_while_pending("the late", lambda: next(answers, ""), timeout_s=10) > 10


@pytest.mark.parametrize(("requested_ms", "expected_ms"), [(None, 4000), (1000, 1000)])
def test_only_default_node_timeout_is_scaled(
    load: list[float], requested_ms: int | None, expected_ms: int
) -> None:
    load[0] = 40
    with LocalCluster(1, 0, mode="threads", node_timeout_ms=requested_ms) as cluster:
        reply = cluster.node(1).call_list("CONFIG", "GET", "cluster-node-timeout")
        assert (cluster.node_timeout_ms, reply[1]) == (expected_ms, b"%d" % expected_ms)
