"""Timers, and the deadlines that the parts of a node set."""

import pytest

from clustrio.node.data.clock import Clock
from clustrio.node.data.timers import NEVER_MS, Timers
from clustrio.tools.dev.sim.cluster.checks.timers import check_timers

from ...support.memory_node import MemoryNode, is_blocked


def run_for(node: MemoryNode, duration_ms: int) -> list[int]:
    """Sleep from deadline to deadline like a server, and return the time of each wakeup."""
    machine = node.machine
    clock = node.clock
    start_ms = clock.monotonic_ms
    wakeups: list[int] = []
    while True:
        check_timers(machine)
        sleep_ms = min(machine.timers.next_due_ms, start_ms + duration_ms) - clock.monotonic_ms
        clock.now_ms += sleep_ms
        clock.monotonic_ms += sleep_ms
        if machine.timers.next_due_ms > clock.monotonic_ms:
            return wakeups
        wakeups.append(clock.monotonic_ms - start_ms)
        machine.timers.run_due()
        machine.chores.run_until(lambda: False)


@pytest.fixture
def idle_node() -> MemoryNode:
    node = MemoryNode()
    run_for(node, 1000)
    return node


def test_tickers_started_at_different_times_fire_together() -> None:
    clock = Clock(0, 7)
    timers = Timers(clock)
    tickers = [timers.add_ticker("test", bool, lambda: True) for _ in range(3)]
    for ticker, start_ms in zip(tickers, (7, 30, 106), strict=True):
        clock.monotonic_ms = start_ms
        ticker.update()
    assert {each.due_ms for each in tickers} == {107}


def test_idle_node_wakes_once_per_second(idle_node: MemoryNode) -> None:
    assert run_for(idle_node, 3000) == [1000, 2000, 3000]


def test_blocked_client_costs_one_wakeup_at_its_timeout(idle_node: MemoryNode) -> None:
    client = idle_node.connect()
    client.send(("BLPOP", "jobs", "1.234"))
    assert run_for(idle_node, 1233) == [1000]
    assert is_blocked(client)
    assert run_for(idle_node, 700) == [1]
    assert not is_blocked(client)


@pytest.mark.parametrize("key_count", [1, 2000])
def test_keys_are_not_sampled_before_the_earliest_ttl(
    idle_node: MemoryNode, key_count: int
) -> None:
    idle_node.send(*[("SET", f"key:{number}", "v", "EX", 100) for number in range(key_count)])
    run_for(idle_node, 5000)
    assert run_for(idle_node, 2000) == [1000, 2000]
    idle_node.call("SET", "brief", "v", "PX", 250)
    assert run_for(idle_node, 300) == [300]
    run_for(idle_node, 0 if key_count == 1 else 2700)
    assert idle_node.call("DBSIZE") == key_count


@pytest.mark.parametrize(
    "requests",
    [
        [("PEXPIRE", "key", 150)],
        [("SELECT", 1), ("SET", "key", "v", "PX", 150), ("SELECT", 0), ("SWAPDB", 0, 1)],
        [("DEL", "key"), ("HSETEX", "key", "PX", 150, "FIELDS", 1, "field", "v")],
    ],
    ids=["shortened", "swapped", "field"],
)
def test_new_ttl_is_enforced_on_the_next_tick_after_it(
    idle_node: MemoryNode, requests: list[tuple[str | int, ...]]
) -> None:
    idle_node.call("SET", "key", "v", "EX", 100)
    run_for(idle_node, 1000)
    idle_node.send(*requests)
    run_for(idle_node, 200)
    assert idle_node.call("DBSIZE") == 0


def test_deadlines_follow_a_jump_of_the_system_clock(idle_node: MemoryNode) -> None:
    idle_node.call("SET", "key", "v", "EX", 3600)
    run_for(idle_node, 1000)
    idle_node.clock.now_ms += 3_600_000
    run_for(idle_node, 100)
    assert idle_node.call("DBSIZE") == 0


def test_deadline_is_kept_if_the_clock_jumps_back_and_forth(idle_node: MemoryNode) -> None:
    idle_node.clock.now_ms -= 60_000
    idle_node.call("SET", "key", "v", "EX", 30)
    idle_node.machine.update_expiry_timers()
    idle_node.clock.now_ms += 60_000
    run_for(idle_node, 100)
    assert idle_node.call("DBSIZE") == 0


def test_check_detects_a_missing_update(idle_node: MemoryNode) -> None:
    timer = idle_node.machine.timers.add_ticker("forgotten", bool, lambda: True)
    assert timer.due_ms == NEVER_MS
    with pytest.raises(AssertionError, match="'forgotten'"):
        check_timers(idle_node.machine)
