"""The clock of a run, and the recorder that its threads use to add to the history."""

import time

from ...slots.address import Address
from .history import History, Operation


class HistoryRecorder:
    """Records the history of a run."""

    def __init__(self, history: History, addresses: list[Address]) -> None:
        self.history = history
        self._started_s = time.monotonic()
        self._node_index_by_address = {address: index for index, address in enumerate(addresses)}

    def now_ms(self) -> float:
        return round((time.monotonic() - self._started_s) * 1000, 1)

    def node_index_of(self, address: Address | None) -> int:
        """Return the index of a node, or -1 if it is unknown."""
        return -1 if address is None else self._node_index_by_address.get(address, -1)

    def on_operation(self, operation: Operation) -> None:
        """Record a finished request."""
        self.history.operations.append(operation)

    def add_note(self, text: str) -> None:
        """Add a remark for readers of the report."""
        self.history.notes.append(f"{self.now_ms() / 1000:.2f} s: {text}")
