"""LATENCY: the latest spikes above `latency-monitor-threshold`, by event."""

from collections import deque
from collections.abc import Callable, Sequence
from typing import Final

from attrs import frozen

HISTORY_LENGTH: Final = 160


@frozen
class SpikeStats:
    """Statistics on the spikes of one event."""

    event: str
    count: int
    mean_ms: int
    #: The mean absolute deviation.
    deviation_ms: int
    lowest_ms: int
    highest_ms: int
    #: The longest spike ever, even if it's no longer in the history.
    highest_ever_ms: int
    #: The mean number of seconds between two spikes; 0 if there was only one.
    mean_interval_s: float


class LatencyMonitor:
    """Stores spikes as (Unix second, milliseconds), at most one per second and event."""

    def __init__(self, now_s: Callable[[], int]) -> None:
        #: In milliseconds; 0 disables the monitor.
        self.threshold_ms = 0
        self._now_s = now_s
        self._spikes_by_event: dict[str, deque[tuple[int, int]]] = {}
        self._highest_ms_by_event: dict[str, int] = {}

    def set_threshold(self, threshold_ms: int) -> None:
        """Set the threshold; 0 disables the monitor."""
        self.threshold_ms = threshold_ms

    def record_duration(self, event: str, milliseconds: int) -> None:
        """Record the duration of an event."""
        if not self.threshold_ms or milliseconds < self.threshold_ms:
            return
        series = self._spikes_by_event.setdefault(event, deque(maxlen=HISTORY_LENGTH))
        now_s = self._now_s()
        if series and series[-1][0] == now_s:
            series[-1] = (now_s, max(series[-1][1], milliseconds))
        else:
            series.append((now_s, milliseconds))
        self._highest_ms_by_event[event] = max(
            self._highest_ms_by_event.get(event, 0), milliseconds
        )

    def latest(self) -> list[tuple[str, int, int, int]]:
        """Return (name, time of latest spike, its duration, all-time maximum) for each event."""
        return [
            (event, *series[-1], self._highest_ms_by_event[event])
            for event, series in self._spikes_by_event.items()
        ]

    def history(self, event: str) -> list[tuple[int, int]]:
        """Return all stored spikes of an event."""
        return list(self._spikes_by_event.get(event, ()))

    def maybe_spike_stats(self, event: str) -> SpikeStats | None:
        """Return the statistics for an event, or None if it had no spikes."""
        series = self._spikes_by_event.get(event)
        if not series:
            return None
        durations = [duration_ms for _, duration_ms in series]
        mean = sum(durations) // len(durations)
        elapsed_s = self._now_s() - series[0][0]
        return SpikeStats(
            event,
            len(durations),
            mean,
            sum(abs(duration_ms - mean) for duration_ms in durations) // len(durations),
            min(durations),
            max(durations),
            self._highest_ms_by_event[event],
            elapsed_s / len(durations) if len(durations) > 1 else 0.0,
        )

    def all_spike_stats(self) -> list[SpikeStats]:
        """Return the statistics for all events that had spikes."""
        found = (self.maybe_spike_stats(event) for event in self._spikes_by_event)
        return [spikes for spikes in found if spikes is not None]

    def reset(self, events: list[str] | None = None) -> int:
        """Delete the spikes of some or all events, and return the number of events reset."""
        # An event that is named twice counts once.
        named = self._spikes_by_event if events is None else dict.fromkeys(events)
        chosen = [event for event in named if event in self._spikes_by_event]
        for event in chosen:
            del self._spikes_by_event[event]
            del self._highest_ms_by_event[event]
        return len(chosen)


_BAR_WIDTH: Final = 48
_GRAPH_ROWS_MAX: Final = 80


def draw_spikes(spikes: SpikeStats, series: Sequence[tuple[int, int]], now_s: int) -> str:
    """Draw the spikes of an event as a bar chart, oldest first."""
    head = (
        f"{spikes.event} - high {spikes.highest_ms} ms, low {spikes.lowest_ms} ms "
        f"(all time high {spikes.highest_ever_ms} ms)\n"
    )
    rows = [head, "-" * (_BAR_WIDTH + 32), "\n"]
    for second, duration_ms in series[-_GRAPH_ROWS_MAX:]:
        bar = "#" * max(1, duration_ms * _BAR_WIDTH // max(1, spikes.highest_ms))
        rows.append(f"{_format_age(now_s - second):>4} ago |{bar} {duration_ms} ms\n")
    return "".join(rows)


def _format_age(seconds: int) -> str:
    """Format an age in the largest suitable unit."""
    for size, unit in ((86_400, "d"), (3_600, "h"), (60, "m")):
        if seconds >= size:
            return f"{seconds // size}{unit}"
    return f"{max(0, seconds)}s"
