"""Waiting until a cluster is as it should be: always with a deadline and a reason.

Owns the deadline. If it passes, the error says what was still missing, and what to do.
"""

import time
from collections.abc import Callable
from typing import Final

from .failures import AdminError, ReplyError, UnreachableError
from .screen import Screen
from .topology import Cluster

_POLL_S: Final = 0.05
#: Temporary errors; replicas return LOADING while they load the data of their primary.
_PASSING: Final = frozenset({"LOADING", "BUSY", "CLUSTERDOWN", "TRYAGAIN"})
_NOTE_AFTER_S: Final = 1.0


def wait_until(
    complaint: Callable[[], str], what: str, timeout_s: float, screen: Screen, way_out: str
) -> float:
    """Poll until there is no complaint; returns the seconds it took."""
    started_s = time.monotonic()
    told = ""
    while True:
        try:
            missing = complaint()
        except UnreachableError as failure:
            missing = failure.text
        except ReplyError as failure:
            if failure.kind not in _PASSING:
                raise
            missing = failure.text
        now_s = time.monotonic()
        if not missing:
            if told:
                screen.waiting("")
            return now_s - started_s
        if now_s - started_s > timeout_s:
            if told:
                screen.waiting("")
            raise AdminError(f"still not true after {timeout_s:g} s: {what} ({missing})", way_out)
        if now_s - started_s > _NOTE_AFTER_S and missing != told:
            told = missing
            screen.waiting(missing)
        time.sleep(_POLL_S)


def wait_for_agreement(
    cluster: Cluster,
    timeout_s: float,
    screen: Screen,
    remind: Callable[[], None] = lambda: None,
) -> float:
    """Wait until all reachable members agree on members, roles and slots.

    Until then, `remind` is called after each attempt.
    """

    def complaint() -> str:
        cluster.refresh()
        text = cluster.complaint()
        if text:
            remind()
        return text

    return wait_until(
        complaint,
        "all nodes agree",
        timeout_s,
        screen,
        "run 'clustrio cluster check'; with many or distant nodes, raise --timeout",
    )
