"""Run the interactive terminal dashboard until the user quits.

Separate threads poll the cluster, listen for events and perform actions. They pass their results to
the drawing thread, so the dashboard stays responsive even if a node hangs.
"""

import contextlib
import shutil
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime
from functools import partial
from queue import SimpleQueue
from typing import Final

from ..discovery.errors import LocalServerError
from ..discovery.remote import RemoteCluster
from ..observe.changes import ClusterSnapshot, changes_between
from ..observe.plans import ClusterPlanReply
from ..observe.sentences import describe_event
from .dashboard import Dashboard, Row
from .failures import AdminError
from .keyboard import Keyboard, raw_keyboard
from .load_samples import NodeInfoSample, read_plan_from_any_node, sample_node_rows
from .node_states import collect_node_states
from .screen import Json
from .topology import Cluster

_ENTER_ALTERNATE_SCREEN: Final = "\033[?1049h\033[?25l"
_LEAVE_ALTERNATE_SCREEN: Final = "\033[?25h\033[?1049l"
_REDRAW_INTERVAL_S: Final = 1.0
_HEALTH_LABEL_BY_FAULT: Final = {
    "kill": "down",
    "pause": "paused",
    "isolate": "cut off",
    "throttle": "slow",
}
#: Events left out of the log, because every node reports them and the table already shows them.
_UNLOGGED_EVENTS: Final = frozenset({"state", "epoch", "healthy"})


class LiveView:
    """The dashboard for one cluster. Injecting faults requires a `control` port."""

    def __init__(
        self,
        cluster: Cluster,
        interval_s: float,
        control: RemoteCluster | None = None,
        notes: Sequence[str] = (),
    ) -> None:
        self._cluster = cluster
        self._interval_s = interval_s
        self._control_client = control
        self._dashboard = Dashboard(control is not None, notes)
        self._pending_ui_callbacks: SimpleQueue[Callable[[], None]] = SimpleQueue()
        self._callback_pending_event = threading.Event()
        self._stopped = threading.Event()
        self.update_count = 0

    def run(self, count: int | None = None) -> int:
        """Run until the user quits or `count` updates are done. Return the number of updates."""
        tasks = [self._poll_forever, *([self._stream_events] if self._control_client else [])]
        for task in tasks:
            threading.Thread(target=task, daemon=True).start()
        with ThreadPoolExecutor(1) as executor, _alternate_screen(), raw_keyboard() as keyboard:
            with contextlib.suppress(KeyboardInterrupt):
                while not self._dashboard.should_quit and (
                    count is None or self.update_count < count
                ):
                    self._redraw_and_handle_input(executor, keyboard)
            self._stopped.set()
        return self.update_count

    def _redraw_and_handle_input(self, executor: ThreadPoolExecutor, keyboard: Keyboard) -> None:
        width, height = shutil.get_terminal_size()
        lines = "\033[K\r\n".join(self._dashboard.render_lines(width, height))
        sys.stdout.write(f"\033[H{lines}\033[K\033[J")
        sys.stdout.flush()
        for key in keyboard.wait_for_keys(_REDRAW_INTERVAL_S, self._callback_pending_event):
            action = self._dashboard.handle_key(key)
            if action is not None:
                executor.submit(self._perform_action, *action)
        while not self._pending_ui_callbacks.empty():
            self._pending_ui_callbacks.get()()

    def _schedule_callback(self, callback: Callable[[], None]) -> None:
        """Schedule a callback to run in the drawing thread."""
        self._pending_ui_callbacks.put(callback)
        self._callback_pending_event.set()

    # --- background threads -----------------------------------------------------------------------

    def _poll_forever(self) -> None:
        samples: dict[str, NodeInfoSample] = {}
        states: ClusterSnapshot = {}
        while not self._stopped.is_set():
            started_s = time.monotonic()
            rows: list[Row] = []
            plan = None
            with contextlib.suppress(AdminError):
                self._cluster.refresh()
                rows = self._annotate_rows_with_faults(sample_node_rows(self._cluster, samples))
                plan = read_plan_from_any_node(self._cluster, samples)
                if self._control_client is None:
                    states = self._log_state_changes(states)
            self._schedule_callback(partial(self._apply_update, rows, plan))
            self._stopped.wait(max(self._interval_s - (time.monotonic() - started_s), 0.05))

    def _apply_update(self, rows: list[Row], plan: ClusterPlanReply | None) -> None:
        self._dashboard.update(rows)
        self._dashboard.plan = plan
        self.update_count += 1

    def _log_state_changes(self, before: ClusterSnapshot) -> ClusterSnapshot:
        """Report the differences since the last update."""
        after = collect_node_states(self._cluster, before)
        for event in changes_between(before, after) if before else []:
            if event.kind not in _UNLOGGED_EVENTS:
                self._log_event(event.text)
        return after

    def _annotate_rows_with_faults(self, rows: list[dict[str, Json]]) -> list[Row]:
        """Add node numbers and injected faults to the rows."""
        if self._control_client is None:
            return list(rows)
        try:
            nodes = self._control_client.describe()["nodes"]
        except LocalServerError:
            return list(rows)
        assert isinstance(nodes, list)
        known: Mapping[str, Mapping[str, Json]] = {node["addr"]: node for node in nodes}
        found: list[Row] = []
        for row in rows:
            node = known.get(str(row["address"]), {})
            health = _HEALTH_LABEL_BY_FAULT.get(str(node.get("fault")), row["health"])
            found.append({**row, "number": node.get("n"), "health": health})
        return found

    def _stream_events(self) -> None:
        """Stream events from the control port into the event log."""
        assert self._control_client is not None
        with contextlib.suppress(LocalServerError, OSError):
            for event in self._control_client.events(is_quiet=True):
                if text := describe_event(event):
                    self._log_event(text)

    def _log_event(self, text: str) -> None:
        clock = datetime.now().strftime("%H:%M:%S")
        self._schedule_callback(lambda: self._dashboard.events.append(f"{clock}  {text}"))

    def _perform_action(self, verb: str, row: Row) -> None:
        assert self._control_client is not None
        if verb == "pause" and row["health"] in ("paused", "slow", "cut off"):
            verb = "heal"
        try:
            if verb == "shape":
                self._control_client.send_action("/shape", **row)
            else:
                self._control_client.send_action(f"/nodes/{row['number']}/{verb}")
        except LocalServerError as failure:
            text = str(failure)
            self._schedule_callback(lambda: setattr(self._dashboard, "footer_message", text))


@contextlib.contextmanager
def _alternate_screen() -> Iterator[None]:
    """Switch to the alternate screen of the terminal."""
    sys.stdout.write(_ENTER_ALTERNATE_SCREEN)
    try:
        yield
    finally:
        sys.stdout.write(_LEAVE_ALTERNATE_SCREEN)
        sys.stdout.flush()
