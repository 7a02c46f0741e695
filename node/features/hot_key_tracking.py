"""HOTKEYS: measure the time and network traffic of the requests for each key.

During a measurement, all clients go through the gate, as with MONITOR. In contrast,
`dispatch/hot_keys.py` has no overhead and is always on, but only samples requests.
"""

from collections import Counter
from typing import Final

from attrs import define, field, frozen

from ...slots.hashing import key_slot
from ...slots.slotset import SlotSet
from ..data.timers import NEVER_MS
from ..dispatch.context import NodeContext
from ..dispatch.gate import Gate
from ..dispatch.process import CpuTimes, Process
from ..dispatch.registry import Command
from ..dispatch.request_stats import encoded_request_size

#: When a ranking reaches this many keys, the cheaper half is discarded.
_RANKING_MAX_KEYS: Final = 2000
#: Longer keys are truncated to keep rankings small.
_KEY_MAX_BYTES: Final = 1024


@frozen
class HotKeysOptions:
    """The arguments of HOTKEYS START."""

    metrics: frozenset[bytes]
    top_key_count: int
    duration_s: int | None
    sample_ratio: int
    #: None means all slots.
    slots: SlotSet | None


@define
class RequestCost:
    """The total cost of a set of requests."""

    nanoseconds: int = 0
    net_bytes: int = 0

    def add(self, nanoseconds: int, net_bytes: int) -> None:
        self.nanoseconds += nanoseconds
        self.net_bytes += net_bytes


@define
class HotKeysMeasurement:
    """The statistics collected since HOTKEYS START. Only requests with keys are counted."""

    options: HotKeysOptions
    started_ms: int
    cpu_at_start: CpuTimes
    #: The wall-clock and CPU times when the measurement stopped, or None while it is active.
    wall_and_cpu_times_at_end: tuple[int, CpuTimes] | None = None
    #: Totals for all requests, for requests to the selected slots, and for the sampled ones.
    total_cost: RequestCost = field(factory=RequestCost)
    selected_slots_cost: RequestCost = field(factory=RequestCost)
    sampled_cost: RequestCost = field(factory=RequestCost)
    nanoseconds_by_key: Counter[bytes] = field(factory=Counter)
    bytes_by_key: Counter[bytes] = field(factory=Counter)


class HotKeyTracking:
    """The active or latest measurement of one node."""

    def __init__(self, context: NodeContext, gate: Gate, process: Process) -> None:
        self._context = context
        self._gate = gate
        self._process = process
        self.measurement: HotKeysMeasurement | None = None
        self._timer = context.timers.add("hot_keys", self._stop_if_due, self._end_ms)

    @property
    def is_active(self) -> bool:
        return self.measurement is not None and self.measurement.wall_and_cpu_times_at_end is None

    def wall_and_cpu_times(self) -> tuple[int, CpuTimes]:
        """Return the Unix time in milliseconds, and the CPU times."""
        return self._context.clock.now_ms, self._process.cpu_times()

    def start(self, options: HotKeysOptions) -> None:
        """Start a new measurement."""
        self.measurement = HotKeysMeasurement(options, *self.wall_and_cpu_times())
        self._gate.set_hotkeys_cost_callback(self._record_request)
        self._timer.update()

    def stop(self) -> None:
        """Stop the active measurement."""
        assert self.measurement is not None
        self.measurement.wall_and_cpu_times_at_end = self.wall_and_cpu_times()
        self._gate.set_hotkeys_cost_callback(None)

    def _end_ms(self) -> int:
        """Return the monotonic time at which the DURATION of the measurement has elapsed."""
        active = self.measurement
        if (
            active is None
            or active.wall_and_cpu_times_at_end is not None
            or active.options.duration_s is None
        ):
            return NEVER_MS
        duration_ms = active.options.duration_s * 1000
        return self._context.timers.from_unix_ms(active.started_ms + duration_ms)

    def _stop_if_due(self) -> None:
        if self._context.clock.monotonic_ms >= self._end_ms():
            self.stop()

    def _record_request(
        self, command: Command, args: list[bytes], nanoseconds: int, reply: bytes
    ) -> None:
        keys = () if command.key_finder is None else command.key_finder(args)
        active = self.measurement
        if not keys or active is None:
            return
        options = active.options
        net_bytes = encoded_request_size(args) + len(reply)
        active.total_cost.add(nanoseconds, net_bytes)
        if options.slots is not None and key_slot(keys[0]) not in options.slots:
            return
        active.selected_slots_cost.add(nanoseconds, net_bytes)
        if self._context.rng.randrange(options.sample_ratio):
            return
        active.sampled_cost.add(nanoseconds, net_bytes)
        for key in keys:
            _add_to_ranking(
                active.nanoseconds_by_key, key[:_KEY_MAX_BYTES], nanoseconds // len(keys)
            )
            _add_to_ranking(active.bytes_by_key, key[:_KEY_MAX_BYTES], net_bytes // len(keys))


def _add_to_ranking(ranking: Counter[bytes], key: bytes, amount: int) -> None:
    ranking[key] += amount
    if len(ranking) >= _RANKING_MAX_KEYS:
        for cheap, _ in ranking.most_common()[_RANKING_MAX_KEYS // 2 :]:
            del ranking[cheap]
