"""Measures a process from the inside.

`main` runs another module, with a thread that calls the functions that a test sends it. Import this
module by its absolute name, because the other process has to find these functions by that name.
"""

import gc
import os
import re
import sys
import threading
import tracemalloc
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import _lru_cache_wrapper
from importlib import import_module
from multiprocessing.connection import Connection, Pipe
from pathlib import Path
from typing import Any

from clustrio.node.dispatch.registry import Flag, declared_commands, walk_specs
from clustrio.node.dispatch.request_stats import CommandLog
from clustrio.tools.local.forks import shared_fork_server

#: Calls a function in the process that is being measured.
Probe = Callable[[Callable[[], Any]], Any]
#: Small values for the limits of tables that would otherwise take longer to fill than a test runs.
_LOW_LIMITS = (
    ("trio._core._run", "DEADLINE_HEAP_MIN_PRUNE_THRESHOLD", 0),
    ("clustrio.node.data.packing", "_UNPACKED_COLLECTIONS_MAX", 4),
    ("clustrio.node.dispatch.clients", "_WAITS_PER_HEAP_REBUILD_MIN", 4),
    ("clustrio.node.dispatch.hot_keys", "_MAX_TRACKED_KEYS", 4),
)


def age_objects() -> None:
    """Collect the garbage. In a node, also freeze the survivors, as any busy period would."""
    gc.collect()
    if not gc.isenabled():
        gc.freeze()


@contextmanager
def lowered_limits() -> Iterator[None]:
    """Make bounded tables reach their limits quickly, so that their growth doesn't look endless."""
    with ExitStack() as stack:
        for module_name, name, value in _LOW_LIMITS:
            module = import_module(module_name)
            stack.callback(setattr, module, name, getattr(module, name))
            setattr(module, name, value)
        yield


def _clear_bounded_caches() -> None:
    sys._clear_internal_caches()
    re.purge()
    for name, module in list(sys.modules.items()):
        if name.startswith("clustrio.node."):
            for each in list(vars(module).values()):
                if isinstance(each, _lru_cache_wrapper) and (each.cache_info().maxsize or 0) > 1:
                    each.cache_clear()


def measure() -> dict[str, int]:
    """Return the amount of each resource that this process holds."""
    _clear_bounded_caches()
    age_objects()
    return {
        "objects": len(gc.get_objects()) + gc.get_freeze_count(),
        "bytes": tracemalloc.get_traced_memory()[0],
        "descriptors": len(os.listdir("/dev/fd")),
        "threads": threading.active_count(),
    }


def count_allocations() -> Counter[str]:
    """Return the allocated bytes by source line, to explain a failure."""
    statistics = tracemalloc.take_snapshot().statistics("lineno")
    return Counter({str(each.traceback): each.size for each in statistics})


def command_table() -> list[tuple[str, str, str, Flag]]:
    """Return the full name, group, syntax and flags of each command of this process."""
    specs = walk_specs(declared_commands())
    return sorted((spec.full_name, spec.group, spec.args_syntax, spec.flags) for spec in specs)


@contextmanager
def probed_command(args: list[str], directory: Path) -> Iterator[Probe]:
    """Run the module that is named by the first argument, and yield its probe."""
    ours, theirs = Pipe()
    with ours, (directory / "log").open("wb") as log:
        with theirs:
            files = [theirs.fileno(), log.fileno(), log.fileno()]
            process = shared_fork_server.start(__name__, args, files, directory=directory)

        def call(function: Callable[[], Any]) -> Any:
            ours.send(function)
            return ours.recv()

        try:
            yield call
        finally:
            process.kill()
            process.wait()


def _answer_calls() -> None:
    test = Connection(sys.stdin.fileno())
    with suppress(EOFError):
        while True:
            test.send(test.recv()())


def _skip_command(*args: object) -> bool:
    return False


def main() -> int:
    threading.Thread(target=_answer_calls, daemon=True).start()
    # The slow log fills up gradually on a busy machine, and the proxy has no option to turn it off.
    CommandLog.record = _skip_command  # type: ignore[method-assign,assignment]
    with lowered_limits():
        code: int = import_module(sys.argv.pop(1)).main()
    return code
