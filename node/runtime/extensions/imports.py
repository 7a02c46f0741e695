"""Import a built-in module while keeping the node responsive to its peers.

An import can take seconds without cached bytecode, on a slow disk or on a busy machine. Clients
have to wait, as they would for a long script, but other nodes must not mark this node as failed.
"""

from collections.abc import Callable
from functools import partial
from importlib import import_module
from typing import Final

from ...platforms import clocks, threads

_HEARTBEAT_INTERVAL_S: Final = 0.02


def import_with_heartbeats(keep_alive: Callable[[int], None], name: str) -> None:
    """Import a module in a thread, calling `keep_alive` with the elapsed milliseconds."""
    started_s = clocks.monotonic()

    def heartbeat() -> None:
        keep_alive(int((clocks.monotonic() - started_s) * 1000))

    threads.call_with_heartbeat(
        partial(import_module, name), "import", heartbeat, _HEARTBEAT_INTERVAL_S
    )
