"""Runs a function on the simulated system, in a forked child process.

The switch to the simulated system affects every server in the process, and killed nodes can never
be cleaned up, so each simulation runs in a child that exits afterwards.
"""

import gc
import os
import pickle
import pkgutil
import traceback
from collections.abc import Callable
from functools import cache, partial
from importlib import import_module
from random import Random

from clustrio.node import runtime
from clustrio.node.cluster_mode import preload_cluster_code
from clustrio.node.config import Config
from clustrio.node.core import IS_COMPILED
from clustrio.node.data.clock import Clock
from clustrio.node.machine import Machine
from clustrio.node.platforms import forking
from clustrio.node.runtime.clients.containment import FATAL_BUGS_ENV_VAR
from clustrio.node.runtime.system.config_files import DiskFiles
from clustrio.node.runtime.system.log import RedisLog
from clustrio.node.runtime.system.process_info import SystemProcess

from .platforms import clocks
from .platforms.switch import public_callable_names, real_platform_modules, switch_to_simulation
from .system.trio_process import patch_trio
from .system.world import ProcessKilled


class ChildFailedError(Exception):
    """The function in the child process failed. The message is the child's traceback."""


@cache
def preload_server() -> None:
    """Import the server and build its command table once, instead of in every child."""
    for real in real_platform_modules():
        public_callable_names(real)
    for module in pkgutil.walk_packages(runtime.__path__, f"{runtime.__name__}."):
        import_module(module.name)
    preload_cluster_code()
    config = Config(DiskFiles(), directory=os.getcwd())
    Machine(config, RedisLog(level="nothing"), Random(0), int, Clock(0), SystemProcess())


def _install_simulated_system() -> None:
    switch_to_simulation()
    if IS_COMPILED:
        import_module("clustrio.node.core.compiled").use_time_source(
            lambda is_unix_time: clocks.unix_time_ns() if is_unix_time else clocks.monotonic_ns()
        )
    patch_trio()
    os.environ[FATAL_BUGS_ENV_VAR] = "1"
    gc.disable()


def run_in_simulated_child[T](function: Callable[[], T]) -> T:
    """Call a function in a child process on the simulated system, and return its result.

    The result must be picklable. Raises ChildFailedError if the function raises an exception.
    """
    preload_server()
    pickled, status = forking.call_in_child(partial(_call_and_pickle_result, function))
    if not pickled:
        raise ChildFailedError(f"the simulation died with status {status}")
    result: T
    result, failure = pickle.loads(pickled)
    if failure:
        raise ChildFailedError(failure)
    return result


def _call_and_pickle_result(function: Callable[[], object]) -> bytes:
    try:
        _install_simulated_system()
        return pickle.dumps((function(), ""))
    except Exception, ProcessKilled:
        return pickle.dumps((None, traceback.format_exc()))
