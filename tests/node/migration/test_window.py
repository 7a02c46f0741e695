"""The migration send window must grow on high-latency links, and stay small when the target is the
bottleneck.
"""

from collections import deque

import pytest

from clustrio.node.migration.window import MAX_WINDOW_BYTES, SendWindow

CHUNK_BYTES = MAX_WINDOW_BYTES // 16


def simulate_in_flight_counts(
    round_trip_s: float, work_s: float, chunk_count: int, window: SendWindow
) -> list[int]:
    """Simulate sending chunks to a target that needs `work_s` for each, and return the number in
    flight after each send.
    """
    now_s = target_free_s = 0.0
    in_flight: deque[tuple[float, float]] = deque()
    seen: list[int] = []
    for _ in range(chunk_count):
        while len(in_flight) * CHUNK_BYTES > window.limit_bytes:
            sent_s, answered_s = in_flight.popleft()
            now_s = max(now_s, answered_s)
            window.on_chunk_acked(CHUNK_BYTES, now_s - sent_s)
        target_free_s = max(target_free_s, now_s + round_trip_s / 2) + work_s
        in_flight.append((now_s, target_free_s + round_trip_s / 2))
        seen.append(len(in_flight))
    return seen


def test_send_window_keeps_one_chunk_in_flight_at_low_latency() -> None:
    assert set(simulate_in_flight_counts(0.0001, 0.0005, 500, SendWindow())) == {1}


def test_send_window_stays_small_for_slow_target() -> None:
    seen = simulate_in_flight_counts(0.0001, 0.005, 500, SendWindow())
    assert max(seen) <= 3
    assert sum(seen) / len(seen) < 2


def test_send_window_grows_to_maximum_at_high_latency() -> None:
    seen = simulate_in_flight_counts(0.05, 0.0005, 2000, SendWindow())
    assert min(seen[200:]) >= 16


def test_send_window_does_not_mistake_lasting_latency_rise_for_queuing() -> None:
    window = SendWindow()
    simulate_in_flight_counts(0.01, 0.0002, 500, window)
    seen = simulate_in_flight_counts(0.03, 0.0002, 3000, window)
    assert min(seen[1000:]) >= 16


@pytest.mark.parametrize("took_s", [0.0, 1.0])
def test_send_window_stays_between_zero_and_maximum(took_s: float) -> None:
    window = SendWindow()
    window.on_chunk_acked(CHUNK_BYTES, 0.001)
    for _ in range(100):
        window.on_chunk_acked(CHUNK_BYTES, took_s)
        assert 0 <= window.limit_bytes <= MAX_WINDOW_BYTES
