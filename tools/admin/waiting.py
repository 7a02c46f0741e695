"""Wait for a cluster to reach a desired state.

Every wait has a timeout. If it expires, the error reports the unmet condition and a suggested fix.
"""

from collections.abc import Callable
from typing import Final

from ..common.polling import poll_until
from .failures import AdminError, ReplyError, UnreachableError
from .screen import CommandOutput
from .topology import Cluster

_POLL_INTERVAL_S: Final = 0.05
#: Transient errors. For example, a replica returns LOADING while it loads its primary's data.
_TRANSIENT_ERRORS: Final = frozenset({"LOADING", "BUSY", "CLUSTERDOWN", "TRYAGAIN"})
_SHOW_STATUS_AFTER_S: Final = 1.0


def wait_while_pending(
    not_ready_reason: Callable[[], str],
    condition: str,
    timeout_s: float,
    screen: CommandOutput,
    hint: str,
) -> float:
    """Poll until `not_ready_reason` returns an empty string, and return the elapsed seconds."""
    shown = ""

    def check() -> str:
        try:
            return not_ready_reason()
        except UnreachableError as failure:
            return failure.text
        except ReplyError as failure:
            if failure.error_code not in _TRANSIENT_ERRORS:
                raise
            return failure.text

    def on_pending(reason: str, elapsed_s: float) -> None:
        nonlocal shown
        if elapsed_s > timeout_s:
            text = f"timed out after {timeout_s:g} s waiting until {condition} ({reason})"
            raise AdminError(text, hint)
        if elapsed_s > _SHOW_STATUS_AFTER_S and reason != shown:
            shown = reason
            screen.show_waiting_status(reason)

    try:
        return poll_until(check, on_pending, _POLL_INTERVAL_S)
    finally:
        if shown:
            screen.show_waiting_status("")


def wait_for_agreement(
    cluster: Cluster,
    timeout_s: float,
    screen: CommandOutput,
    on_disagreement: Callable[[], None] = lambda: None,
) -> float:
    """Wait until all reachable members agree on members, roles and slots.

    `on_disagreement` is called after each poll that finds a disagreement.
    """

    def not_ready_reason() -> str:
        cluster.refresh()
        text = cluster.describe_disagreement()
        if text:
            on_disagreement()
        return text

    return wait_while_pending(
        not_ready_reason,
        "all nodes agree",
        timeout_s,
        screen,
        "with many or distant nodes, raise --timeout; otherwise run: "
        f"{cluster.hint_command_line('check')}",
    )
