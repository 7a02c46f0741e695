"""Report a follower's progress from a separate thread, so that a blocked socket can't delay it."""

import contextlib
import math
import threading
import time
from collections.abc import Iterator
from typing import Final, Literal

from attrs import define

from ..screen import CommandOutput, Json, format_count
from .backlog import UNKNOWN_PAST_TIME

_REPORT_INTERVAL_S: Final = 0.5
_TEXT_REPORT_INTERVAL_S: Final = 5.0


@define
class Progress:
    """The values that are reported. Only the follower's thread changes them."""

    #: "copying" during a pass, and "following" once a pass has brought the target in sync.
    state: Literal["copying", "verifying", "following", "reconnecting"] = "copying"
    change_detection_mode: str = "tracking"
    synced_up_to_time: float = UNKNOWN_PAST_TIME
    full_copy_count: int = 0
    keys_copied: int = 0
    keys_waiting: int = 0
    keys_verified: int = 0
    #: The start of the current pass or verification, and the keys that it has and will have read.
    phase_started_at: float = 0.0
    phase_keys_done: int = 0
    phase_keys_total: int = 0

    def start_phase(self, total: int, now: float) -> None:
        self.phase_started_at = now
        self.phase_keys_done = 0
        self.phase_keys_total = total

    def lag_ms(self, now: float) -> int | None:
        synced_at = self.synced_up_to_time
        return (
            None if synced_at == UNKNOWN_PAST_TIME else max(0, math.ceil(1000 * (now - synced_at)))
        )

    def as_json(self, now: float) -> dict[str, Json]:
        return {
            "state": self.state,
            "feed": self.change_detection_mode,
            "lag_ms": self.lag_ms(now),
            "passes": self.full_copy_count,
            "keys_copied": self.keys_copied,
            "keys_waiting": self.keys_waiting,
            "keys_verified": self.keys_verified,
        }

    def text(self, now: float) -> str:
        parts = [f"{format_count(self.keys_copied, 'key')} copied"]
        done = self.phase_keys_done
        total = self.phase_keys_total
        if self.state in ("copying", "verifying") and 0 < done < total:
            remaining_s = math.ceil((now - self.phase_started_at) * (total - done) / done)
            parts += [f"{100 * done // total}% of pass {self.full_copy_count}"]
            parts += [f"about {remaining_s // 60}:{remaining_s % 60:02} remaining"]
        if self.keys_waiting:
            parts.append(f"{self.keys_waiting:,} waiting")
        lag_ms = self.lag_ms(now)
        parts.append("lag unknown" if lag_ms is None else f"lag {lag_ms:,} ms")
        return f"{self.state}: {', '.join(parts)}"


@contextlib.contextmanager
def report_progress(progress: Progress, screen: CommandOutput) -> Iterator[None]:
    """Print the progress at regular intervals."""
    stopped = threading.Event()

    def report() -> None:
        state = ""
        shown_at = -math.inf
        # The import continues if the reader of its output exits.
        with contextlib.suppress(BrokenPipeError):
            while not stopped.is_set():
                now = time.monotonic()
                if screen.is_json:
                    screen.print_json_line(progress.as_json(now))
                elif progress.state != state or now - shown_at >= _TEXT_REPORT_INTERVAL_S:
                    state = progress.state
                    shown_at = now
                    screen.print_progress(progress.text(now))
                stopped.wait(_REPORT_INTERVAL_S)

    thread = threading.Thread(target=report, name="progress", daemon=True)
    thread.start()
    try:
        yield
    finally:
        stopped.set()
        thread.join()
