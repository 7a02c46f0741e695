"""The simulator implements the interface of `node/platforms`, and nothing bypasses it."""

import inspect
import subprocess
import sys
import threading
from importlib import import_module
from typing import Any

import pytest

from clustrio.node.platforms import clocks, files, polling, process, sockets, threads
from clustrio.tools.dev.sim.cluster.isolation import (
    ChildFailedError,
    preload_server,
    run_in_simulated_child,
)
from clustrio.tools.dev.sim.cluster.platforms.switch import (
    SIMULATED_MODULES,
    public_callable_names,
    real_platform_modules,
)

from .conftest import SimulatedClusterFactory


def _assert_compatible(real: Any, simulated: Any) -> None:
    """Check that the simulated function accepts the calls that the real one is written for."""
    try:
        parameters = inspect.signature(real).parameters.values()
    except ValueError:  # Some C functions have no signature.
        return
    signature = inspect.signature(simulated)
    positional = [each for each in parameters if each.kind <= each.POSITIONAL_OR_KEYWORD]
    required = [each for each in positional if each.default is each.empty]
    # The options of C functions, such as `dir_fd`, aren't portable, so callers don't use them.
    keywords = [] if inspect.isbuiltin(real) else parameters
    options = {each.name: None for each in keywords if each.kind is each.KEYWORD_ONLY}
    signature.bind(*required, **options)
    signature.bind(*positional, **options)


@pytest.mark.parametrize("module_name", SIMULATED_MODULES)
def test_simulated_platform_functions_match_real_signatures(module_name: str) -> None:
    real = import_module(module_name)
    simulated = SIMULATED_MODULES[module_name]
    assert set(simulated.__all__) <= set(public_callable_names(real))
    for name in set(simulated.__all__) - {"Socket"}:  # Callers never construct sockets.
        _assert_compatible(getattr(real, name), getattr(simulated, name))


def test_simulated_poller_and_pool_have_methods_of_real_classes() -> None:
    for module, real, name in (
        (polling, polling.PortablePoller, "Poller"),
        (threads, threads.Pool, "Pool"),
    ):
        simulated = getattr(SIMULATED_MODULES[module.__name__], name)
        for method, function in inspect.getmembers(real, inspect.isfunction):
            if not method.startswith("_"):
                _assert_compatible(function, getattr(simulated, method))


@pytest.mark.slow
def test_runtime_calls_platform_functions_through_their_modules() -> None:
    preload_server()
    interface = [
        getattr(each, name)
        for each in real_platform_modules()
        for name in public_callable_names(each)
    ]
    # These types appear in annotations.
    replaced = {id(each) for each in interface if each not in (sockets.Socket, process.CpuTime)}
    bypasses = [
        f"{module_name}.{name}"
        for module_name, module in sys.modules.items()
        if module_name.startswith("clustrio.node.runtime.")
        for name, value in vars(module).items()
        if id(value) in replaced
    ]
    assert bypasses == []


@pytest.mark.slow
def test_unsimulated_platform_function_fails_only_inside_simulation() -> None:
    with pytest.raises(
        ChildFailedError, match=r"files\.change_directory isn't simulated: add it to"
    ):
        run_in_simulated_child(lambda: files.change_directory("."))
    assert clocks.monotonic() > 0


def test_builtin_json_module_starts_no_real_thread_in_simulation(
    simulate: SimulatedClusterFactory,
) -> None:
    # Idle threads of earlier tests may exit at any time.
    before = set(threading.enumerate())
    node = simulate(shards=1, replicas=0).owner_of_key("key")
    node.call("JSON.SET", "key", "$", "[1]")
    assert node.call("JSON.GET", "key") == b"[1]"
    assert set(threading.enumerate()) <= before


@pytest.mark.slow
def test_simulator_preload_does_not_import_fork_unsafe_setproctitle() -> None:
    program = f"""if True:
        import sys
        from {preload_server.__module__} import preload_server
        preload_server()
        assert "setproctitle" not in sys.modules
    """
    subprocess.run([sys.executable, "-c", program], check=True)
