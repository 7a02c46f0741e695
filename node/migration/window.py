"""Flow control for slot migration: limits unacknowledged data to what the network can hold.

Data that arrives faster than the target processes it queues up. The target then reads it all in one
batch, which stalls its clients. To avoid this, the source measures round-trip times. A time close
to the fastest one means that nothing was queued, so the window grows. A longer time shrinks it.

As a result, a high-latency link has many chunks in flight, while nearby nodes have only one. When
replies arrive within a millisecond, more chunks would gain little and delay the target's clients.
"""

from typing import Final

MAX_WINDOW_BYTES: Final = 256 * 1024
#: A target that replies within this time is considered nearby.
_LOW_LATENCY_RTT_MAX_S: Final = 0.001
#: A reply that is slower than the fastest one by this factor indicates queuing.
_QUEUING_RTT_FACTOR: Final = 1.5
#: The fastest time grows by this factor per reply, so that a connection that has become permanently
#: slower isn't mistaken for queuing.
_MIN_RTT_GROWTH_FACTOR: Final = 1.005


class SendWindow:
    """The window of one connection."""

    def __init__(self) -> None:
        #: A chunk may be sent while at most this many bytes are unacknowledged; 0 means one at a
        #: time.
        self.limit_bytes = 0
        self._min_rtt_s: float | None = None

    def on_chunk_acked(self, size: int, rtt_s: float) -> None:
        """Record the size and the response time of a chunk."""
        min_rtt_s = self._min_rtt_s
        if min_rtt_s is None:
            self._min_rtt_s = rtt_s
            return
        self._min_rtt_s = min(rtt_s, min_rtt_s * _MIN_RTT_GROWTH_FACTOR)
        if _LOW_LATENCY_RTT_MAX_S < rtt_s <= min_rtt_s * _QUEUING_RTT_FACTOR:
            self.limit_bytes = min(self.limit_bytes + size, MAX_WINDOW_BYTES)
        else:
            self.limit_bytes //= 2
