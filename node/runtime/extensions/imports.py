"""Imports the code of a built-in module without letting the node fall silent.

Without bytecode, on a slow disk or a busy machine, that takes seconds. Clients have to wait, as for
a long script, but other nodes must not take this one for dead.
"""

from collections.abc import Callable
from importlib import import_module
from time import monotonic
from typing import Final

_EVERY_S: Final = 0.02


def import_and_keep_alive(keep_alive: Callable[[int], None], name: str) -> None:
    """Import a module in a thread, and call `keep_alive` with the milliseconds that have passed."""
    # Imported here, because it would slow down each start.
    from concurrent.futures import ThreadPoolExecutor, wait

    began_s = monotonic()
    with ThreadPoolExecutor(1, "import") as pool:
        imported = pool.submit(import_module, name)
        while wait([imported], _EVERY_S).not_done:
            keep_alive(int((monotonic() - began_s) * 1000))
    imported.result()
