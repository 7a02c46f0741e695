"""What the clients observed, and the figures that follow from it. This module does no I/O.

All times are in seconds since the start of the load.
"""

from array import array
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from attrs import Factory, define, frozen

from clustrio.slots.slotset import SlotSet
from clustrio.tools.chaos.allowed_loss import Failure, allowed_loss

#: A request isn't retried after this time, which is also the latency of every failed request.
REQUEST_TIMEOUT_S: Final = 5.0
#: The kind of error for a missing or corrupt value.
WRONG_REPLY: Final = "wrong reply"
_DOWNTIME_THRESHOLD_S: Final = 0.1
_DOWNTIME_STEPS_PER_S: Final = 100


class AcknowledgedWrite(NamedTuple):
    version: int
    sent_s: float
    answered_s: float


@frozen
class FailedPrimary:
    """A primary that crashed or lost its machine, and was replaced."""

    slots: SlotSet
    #: The start of the last check that its replicas had caught up.
    replicated_until_s: float
    #: The fault took effect between these two times. A large process can take a second to exit.
    injected_s: float
    exited_s: float

    def allows_loss(self, slot: int, write: AcknowledgedWrite) -> bool:
        """Return whether asynchronous replication explains the loss of a write."""
        failure = Failure(
            "crash",
            1000 * self.exited_s,
            replicated_until_ms=1000 * self.replicated_until_s,
            replication_stopped_ms=1000 * self.injected_s,
        )
        # The clients don't record which node answered. Later requests went to the successor.
        is_own_write = slot in self.slots and write.sent_s <= self.exited_s
        return is_own_write and allowed_loss(failure, 1000 * write.answered_s) is not None


def _float_array() -> array[float]:
    return array("f")


def p99_ms(latencies_s: Iterable[float]) -> float:
    ordered = sorted(latencies_s) or [0.0]
    return 1000 * ordered[len(ordered) * 99 // 100]


@define
class Recording:
    """The outcomes of a client's requests."""

    #: These two are indexed by the second in which a request was due.
    latencies_s: defaultdict[int, array[float]] = Factory(lambda: defaultdict(_float_array))
    errors: defaultdict[int, Counter[str]] = Factory(lambda: defaultdict(Counter))
    #: The successful requests, by the second in which they were answered.
    answered: Counter[int] = Factory(Counter)
    write_count: int = 0
    #: The latest acknowledged write of each key, by the key's number.
    writes: dict[int, AcknowledgedWrite] = Factory(dict)
    #: How late the load generator itself was for each request, by second.
    lags_s: defaultdict[int, array[float]] = Factory(lambda: defaultdict(_float_array))
    #: The intervals of downtime, as the last step for each first step.
    _outages: dict[int, int] = Factory(dict)

    def add(self, due_s: float, now_s: float, error: str = "", *, needs_primary: bool) -> None:
        """Record a request that has succeeded or failed."""
        self.latencies_s[int(due_s)].append(REQUEST_TIMEOUT_S if error else now_s - due_s)
        if error:
            self.errors[int(due_s)][error] += 1
        else:
            self.answered[int(now_s)] += 1
        if needs_primary and (error or now_s - due_s > _DOWNTIME_THRESHOLD_S):
            self._outages[int(due_s * _DOWNTIME_STEPS_PER_S)] = int(now_s * _DOWNTIME_STEPS_PER_S)

    def add_write(self, number: int, write: AcknowledgedWrite) -> None:
        self.write_count += 1
        self.writes[number] = write

    def downtime_s(self, seconds: range) -> float:
        """Return for how long any request to a primary was pending that was slow or failed."""
        steps: set[int] = set()
        for first, last in self._outages.items():
            if first // _DOWNTIME_STEPS_PER_S in seconds:
                steps.update(range(first, last + 1))
        return len(steps) / _DOWNTIME_STEPS_PER_S

    def p99_ms(self, seconds: Sequence[int]) -> float:
        return p99_ms(each for second in seconds for each in self.latencies_s[second])

    def errors_in(self, seconds: Iterable[int]) -> Counter[str]:
        return sum((self.errors[second] for second in seconds), Counter[str]())
