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

from ..local.errors import LocalServerError
from ..local.remote import RemoteCluster
from ..observe.changes import Picture, events_between
from ..observe.plans import NodePlan
from ..observe.sentences import sentence
from .dashboard import Board, Row
from .failures import AdminError
from .keyboard import Keyboard, single_keys
from .load_samples import Sample, look_at, plan_in
from .node_states import take_picture
from .screen import Json
from .topology import Cluster

_ENTER: Final = "\033[?1049h\033[?25l"
_LEAVE: Final = "\033[?25h\033[?1049l"
_REDRAW_S: Final = 1.0
_FAULTS: Final = {"kill": "down", "pause": "paused", "cut": "cut off", "slow": "slow"}
#: Events left out of the log, because every node reports them and the table already shows them.
_UNTOLD: Final = frozenset({"state", "epoch", "healthy"})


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
        self._control = control
        self._board = Board(control is not None, notes)
        self._news: SimpleQueue[Callable[[], None]] = SimpleQueue()
        self._has_news = threading.Event()
        self._end = threading.Event()
        self.looks = 0

    def run(self, count: int | None = None) -> int:
        """Run until the user quits or `count` updates are done. Return the number of updates."""
        tasks = [self._look_for_ever, *([self._hear] if self._control else [])]
        for task in tasks:
            threading.Thread(target=task, daemon=True).start()
        with ThreadPoolExecutor(1) as actor, _whole_screen(), single_keys() as keyboard:
            with contextlib.suppress(KeyboardInterrupt):
                while not self._board.is_over and (count is None or self.looks < count):
                    self._turn(actor, keyboard)
            self._end.set()
        return self.looks

    def _turn(self, actor: ThreadPoolExecutor, keyboard: Keyboard) -> None:
        width, height = shutil.get_terminal_size()
        lines = "\033[K\r\n".join(self._board.lines(width, height))
        sys.stdout.write(f"\033[H{lines}\033[K\033[J")
        sys.stdout.flush()
        for key in keyboard.wait_for_keys(_REDRAW_S, self._has_news):
            order = self._board.press(key)
            if order is not None:
                actor.submit(self._act, *order)
        while not self._news.empty():
            self._news.get()()

    def _post(self, change: Callable[[], None]) -> None:
        """Schedule a callback to run in the drawing thread."""
        self._news.put(change)
        self._has_news.set()

    # --- background threads -----------------------------------------------------------------------

    def _look_for_ever(self) -> None:
        samples: dict[str, Sample] = {}
        picture: Picture = {}
        while not self._end.is_set():
            began_s = time.monotonic()
            rows: list[Row] = []
            plan = None
            with contextlib.suppress(AdminError):
                self._cluster.refresh()
                rows = self._with_faults(look_at(self._cluster, samples))
                plan = plan_in(self._cluster, samples)
                if self._control is None:
                    picture = self._compare(picture)
            self._post(partial(self._take, rows, plan))
            self._end.wait(max(self._interval_s - (time.monotonic() - began_s), 0.05))

    def _take(self, rows: list[Row], plan: NodePlan | None) -> None:
        self._board.update(rows)
        self._board.plan = plan
        self.looks += 1

    def _compare(self, before: Picture) -> Picture:
        """Report the differences since the last update."""
        after = take_picture(self._cluster, before)
        for event in events_between(before, after) if before else []:
            if event.kind not in _UNTOLD:
                self._tell(event.text)
        return after

    def _with_faults(self, rows: list[dict[str, Json]]) -> list[Row]:
        """Add node numbers and injected faults to the rows."""
        if self._control is None:
            return list(rows)
        try:
            nodes = self._control.describe()["nodes"]
        except LocalServerError:
            return list(rows)
        assert isinstance(nodes, list)
        known: Mapping[str, Mapping[str, Json]] = {node["addr"]: node for node in nodes}
        found: list[Row] = []
        for row in rows:
            node = known.get(str(row["address"]), {})
            health = _FAULTS.get(str(node.get("fault")), row["health"])
            found.append({**row, "number": node.get("n"), "health": health})
        return found

    def _hear(self) -> None:
        """Stream events from the control port into the event log."""
        assert self._control is not None
        with contextlib.suppress(LocalServerError, OSError):
            for event in self._control.events(is_quiet=True):
                if text := sentence(event):
                    self._tell(text)

    def _tell(self, text: str) -> None:
        clock = datetime.now().strftime("%H:%M:%S")
        self._post(lambda: self._board.events.append(f"{clock}  {text}"))

    def _act(self, verb: str, row: Row) -> None:
        assert self._control is not None
        if verb == "pause" and row["health"] in ("paused", "slow", "cut off"):
            verb = "heal"
        try:
            if verb == "shape":
                self._control.act("/shape", **row)
            else:
                self._control.act(f"/nodes/{row['number']}/{verb}")
        except LocalServerError as failure:
            text = str(failure)
            self._post(lambda: setattr(self._board, "message", text))


@contextlib.contextmanager
def _whole_screen() -> Iterator[None]:
    """Switch to the alternate screen of the terminal."""
    sys.stdout.write(_ENTER)
    try:
        yield
    finally:
        sys.stdout.write(_LEAVE)
        sys.stdout.flush()
