"""The state of a node that is loading its data from a file or from its primary.

While a node is loading, the gate rejects commands that need the data with -LOADING, no keys expire,
and INFO reports the progress. A replica that loads a newer version of the same dataset in the
background keeps serving the old version, and only rejects commands that would interfere. The loader
reports its progress here; this module does no I/O.
"""

from collections.abc import Callable

from ..dispatch.checks import CheckStep
from ..dispatch.context import NodeContext
from ..dispatch.gate import Gate
from ..dispatch.registry import Command, Flag
from ..dispatch.session import Session
from ..dispatch.transaction import effective_flags
from ..errors import LOADING


class LoadError(Exception):
    """The files can't be loaded. The message is meant for the log."""


class LoadingState:
    """The progress of loading."""

    def __init__(self, context: NodeContext, gate: Gate) -> None:
        self._context = context
        self._gate = gate
        self.is_active = False
        self.is_async_loading = False
        #: Called when loading has ended.
        self.end_listeners: list[Callable[[], None]] = []
        #: The source, for the log: a path, or `primary`.
        self.source_description = ""
        self.started_ms = 0
        self.total_bytes = 0
        self.loaded_bytes = 0
        #: The results of the last snapshot that was loaded.
        self.keys_loaded = 0
        self.keys_expired = 0
        self.snapshot_creator_memory_bytes = 0

    def begin(self, total_bytes: int, source: str) -> None:
        """Start loading and reject commands that need the data; `total_bytes` is 0 if unknown."""
        self.is_active = True
        self.source_description = source
        self.started_ms = self._context.clock.now_ms
        self.total_bytes = total_bytes
        self.loaded_bytes = 0
        self._context.clock.set_loading(True)
        self._gate.set_check(CheckStep.LOADING, self._check_command_allowed)

    def begin_async_loading(self, total_bytes: int) -> None:
        """Start loading in the background, and continue to serve the current data."""
        self.begin(total_bytes, "primary")
        self.is_active = False
        self._context.clock.set_loading(False)
        self.is_async_loading = True

    def _check_command_allowed(self, session: Session, command: Command, args: list[bytes]) -> None:
        flags = effective_flags(session, command)
        is_rejected = (
            Flag.NO_ASYNC_LOADING in flags if self.is_async_loading else Flag.LOADING not in flags
        )
        if is_rejected:
            raise LOADING

    def record_loaded_key_counts(self, keys_loaded: int, keys_expired: int) -> None:
        """Record the results of a complete snapshot."""
        self.keys_loaded = keys_loaded
        self.keys_expired = keys_expired

    def add_loaded_bytes(self, count_bytes: int) -> None:
        """Add the number of bytes read."""
        self.loaded_bytes += count_bytes

    def end(self) -> None:
        """End loading, whether it succeeded or not."""
        self.is_active = False
        self.is_async_loading = False
        self._context.clock.set_loading(False)
        self._gate.set_check(CheckStep.LOADING, None)
        for listener in self.end_listeners:
            listener()

    def info_fields(self) -> list[tuple[str, str | int]]:
        """Return the INFO fields that describe the loading progress."""
        elapsed_ms = max(0, self._context.clock.now_ms - self.started_ms)
        remaining_bytes = max(0, self.total_bytes - self.loaded_bytes)
        eta_s = 1
        if elapsed_ms >= 1000 and self.loaded_bytes:
            eta_s = elapsed_ms * remaining_bytes // self.loaded_bytes // 1000
        percentage = 100.0 * self.loaded_bytes / self.total_bytes if self.total_bytes else 0.0
        return [
            ("loading_start_time", self.started_ms // 1000),
            ("loading_total_bytes", self.total_bytes),
            ("loading_rdb_used_mem", self.snapshot_creator_memory_bytes),
            ("loading_loaded_bytes", self.loaded_bytes),
            ("loading_loaded_perc", f"{percentage:.2f}"),
            ("loading_eta_seconds", eta_s),
        ]
