"""Slow down a node by freezing it repeatedly, which also works if clients bypass the relay."""

import threading
from typing import Final

from ...node.platforms import threads
from .active_faults import ActiveFaults
from .engine import NodeEngine

#: How long a throttled node runs between two freezes.
_RUN_SLICE_S: Final = 0.005


class Throttle:
    """Freezes a node from `start()` until `stop()`, as its newest "throttle" fault specifies."""

    def __init__(self, engine: NodeEngine, faults: ActiveFaults, index: int) -> None:
        self._engine = engine
        self._faults = faults
        self._index = index
        self._should_stop = threading.Event()

    def start(self) -> None:
        self._thread = threads.start(self._run, "clustrio-throttle")

    def _run(self) -> None:
        while not self._should_stop.wait(_RUN_SLICE_S):
            fault = self._faults.find(self._index, "throttle")
            if fault is None or not self._engine.state(self._index).is_alive:
                return
            self._engine.pause(self._index)
            self._should_stop.wait(fault.freeze_ms / 1000)
            self._engine.resume(self._index)

    def stop(self) -> None:
        """Let the node run at full speed again."""
        self._should_stop.set()
        self._thread.join()
