"""Connects the unmodified server to the simulated system, in a forked child process.

Within `node/runtime`, the modules of `system.calls.MODULES`, the functions imported from them, and
`open` are replaced. That affects every server in the process, and killed nodes can never be cleaned
up, so each simulation runs in a child that exits afterwards.
"""

import gc
import os
import pickle
import pkgutil
import signal
import sys
import traceback
import warnings
from collections.abc import Callable
from functools import cache
from importlib import import_module
from random import Random
from types import BuiltinFunctionType, FunctionType, ModuleType
from typing import Final, TypeVar

from .....node import platforms, runtime
from .....node.config import Config
from .....node.core import IS_COMPILED
from .....node.data.clock import Clock
from .....node.machine import Machine
from .....node.platforms import clocks, entropy, polling, process, sockets, threads
from .....node.runtime.clients.containment import FATAL_BUGS_VARIABLE
from .....node.runtime.system.config_files import DiskFiles
from .....node.runtime.system.log import RedisLog
from .....node.runtime.system.process_info import SystemProcess
from .platforms import clocks as sim_clocks
from .platforms import entropy as sim_entropy
from .platforms import threads as sim_threads
from .system import calls
from .system.trio_process import patch_trio
from .system.world import Killed

T = TypeVar("T")

#: Modules that keep the real system. Simulated nodes have no TLS, extension guard or subprocesses.
_UNPATCHED: Final = ("tls", "time_limit", "source_worker", "clocks", "entropy")


class IsolatedError(Exception):
    """The function in the child process failed. The message is the child's traceback."""


@cache
def preload() -> list[ModuleType]:
    """Import the server and build its command table once, instead of in every child."""
    found = [
        module
        for package in (platforms, runtime)
        for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}.")
    ]
    modules = [import_module(module.name) for module in found]
    config = Config(DiskFiles(), directory=os.getcwd())
    Machine(config, RedisLog(level="nothing"), Random(0), int, Clock(0), SystemProcess())
    return [module for module in modules if module.__name__.rpartition(".")[2] not in _UNPATCHED]


def _replacement(value: object) -> object:
    """Return what replaces a global variable of a runtime module."""
    for real, simulated in calls.MODULES.items():
        if value is real:
            return simulated
        is_function = isinstance(value, BuiltinFunctionType | FunctionType)
        if is_function and vars(real).get(name := getattr(value, "__name__", "")) is value:
            return getattr(simulated, name)
    return value


def _install() -> None:
    for module in preload():
        names = vars(module)
        names.update({name: _replacement(value) for name, value in names.items()})
        names["open"] = calls.open_for_reading
        if "group_limit_bytes" in names:
            names["group_limit_bytes"] = lambda: 0
    for real, simulated in ((clocks, sim_clocks), (entropy, sim_entropy), (threads, sim_threads)):
        vars(real).update({name: getattr(simulated, name) for name in simulated.__all__})
    if IS_COMPILED:
        import_module("clustrio.node.core.compiled").use_time_source(
            lambda is_unix_time: calls.time_ns() if is_unix_time else calls.monotonic_ns()
        )
    vars(polling).update(Poller=vars(polling)["EpollPoller"])
    vars(process).update(USES_LINUX_FEATURES=True)
    vars(sockets).update(INHERITS_OPTIONS=True)
    patch_trio()
    os.environ[FATAL_BUGS_VARIABLE] = "1"
    gc.disable()


def run_isolated(function: Callable[[], T]) -> T:
    """Call a function in a child process on the simulated system, and return its result.

    The result must be picklable. Raises IsolatedError if the function raises an exception.
    """
    preload()
    sys.stdout.flush()
    reading, writing = os.pipe()
    with warnings.catch_warnings():
        # Python warns about forking with threads, but the child never uses them or their locks.
        warnings.simplefilter("ignore", DeprecationWarning)
        pid = os.fork()
    if not pid:
        try:
            with open(writing, "wb") as pipe:
                pipe.write(_call(function))
            sys.stdout.flush()
        finally:
            os._exit(0)
    os.close(writing)
    try:
        with open(reading, "rb") as pipe:
            answer = pipe.read()
    except BaseException:
        os.kill(pid, signal.SIGKILL)
        raise
    finally:
        _, status = os.waitpid(pid, 0)
    if not answer:
        raise IsolatedError(f"the simulation died with status {os.waitstatus_to_exitcode(status)}")
    result: T
    result, failure = pickle.loads(answer)
    if failure:
        raise IsolatedError(failure)
    return result


def _call(function: Callable[[], object]) -> bytes:
    try:
        _install()
        return pickle.dumps((function(), ""))
    except (Exception, Killed):
        return pickle.dumps((None, traceback.format_exc()))
