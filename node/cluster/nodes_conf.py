"""Saves nodes.conf for reasons other than a decision of the gossip core."""

from typing import Final

from ...gossip.core import GossipCore
from ...gossip.model.nodes_conf import FAILBACK_VAR
from ...gossip.model.storage import TIP_AT_SHUTDOWN_VAR
from ...slots.history import NO_TIP, BranchTip, encode_history
from ..persistence.stored_history import HistoryRecord
from .history import SAVED_HISTORY_VAR
from .interfaces import ClusterRuntime

_BACKUP_TIME_KEY: Final = "backup-time"
_BACKUP_TIME_DIGITS_MAX: Final = 19


class NodesConf:
    """The variables that other parts of the node keep in nodes.conf."""

    def __init__(self, core: GossipCore, runtime: ClusterRuntime) -> None:
        self._core = core
        self._runtime = runtime

    def save(self) -> None:
        """Write and sync the file, or stop the node if that fails."""
        self._runtime.save_nodes_conf(self._core.to_stored_cluster(), must_sync=True)

    def try_save(self) -> str:
        """Write and sync the file, and return an error message or an empty string."""
        return self._runtime.try_save_nodes_conf(self._core.to_stored_cluster(), must_sync=True)

    @property
    def last_backup_unix_s(self) -> int | None:
        """The Unix time of the last backup that this node was notified of, or None."""
        text = self._core.view.extra_vars.get(_BACKUP_TIME_KEY, "")
        return int(text) if text.isdigit() and len(text) <= _BACKUP_TIME_DIGITS_MAX else None

    def record_backup(self, now_s: int) -> None:
        """Record the time of a backup."""
        self._record(_BACKUP_TIME_KEY, str(now_s))

    def record_saved_history(self, record: HistoryRecord) -> None:
        """Record the history in the data files, to detect at startup that they were replaced."""
        self._record(SAVED_HISTORY_VAR, record.encode().decode())

    def record_shutdown(self, tip: BranchTip | None) -> None:
        """Record an orderly exit, and a primary's last write. Both avoid waits after a restart."""
        state = self._core.view
        if state.extra_vars.pop(FAILBACK_VAR, None) or self._core.has_unsaved_changes:
            self.try_save()
        if (
            tip
            and tip != NO_TIP
            and state.myself.slot_mask
            and state.availability.has_verified_data
        ):
            state.extra_vars[TIP_AT_SHUTDOWN_VAR] = encode_history((tip,))
            self.try_save()

    def _record(self, name: str, value: str) -> None:
        """Save a variable. Unlike `save`, this doesn't stop a node whose disk is full."""
        self._core.view.extra_vars[name] = value
        self._runtime.save_nodes_conf(self._core.to_stored_cluster(), must_sync=False)
