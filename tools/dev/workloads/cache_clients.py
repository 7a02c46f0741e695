"""Processes in which many clients request the same cached value at the same time."""

import contextlib
import json
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial
from typing import Final

import anyio
import anyio.lowlevel
import anyio.to_thread

from .cache_libraries import AsyncGetter, Library, find_library

LOADER_DURATION_S: Final = 0.2
#: Some libraries wait even longer than this for a dead process.
_TIMEOUT_S: Final = 60.0


def _run_clients(name: str, url: str, key: str, clients: int, *, hangs: bool) -> None:
    """Request one value from many clients, and print their waits (ms) and the load count."""
    library = find_library(name)
    waits: list[float] = []
    loads = 0

    async def load(key: str) -> str:
        nonlocal loads
        loads += 1
        if hangs:
            print("loading", flush=True)
            await anyio.sleep_forever()
        await anyio.sleep(LOADER_DURATION_S)
        return f"the value of {key}"

    async def run(value: AsyncGetter) -> None:
        nonlocal loads

        async def ask_all(key: str, start: Callable[[], Awaitable[object]]) -> None:
            go = anyio.Event()

            async def ask() -> None:
                await go.wait()
                started_at = time.perf_counter()
                if await value(key) == f"the value of {key}":
                    waits.append(1000 * (time.perf_counter() - started_at))

            async with anyio.create_task_group() as tasks:
                for _ in range(clients):
                    tasks.start_soon(ask)
                await start()
                tasks.cancel_scope.deadline = anyio.current_time() + _TIMEOUT_S
                go.set()

        if not hangs:
            # Open the connections first. In some libraries, that takes longer than everything else.
            await ask_all("first", anyio.lowlevel.checkpoint)
            waits.clear()
            loads = 0
        print("ready", flush=True)
        await ask_all(key, partial(anyio.to_thread.run_sync, sys.stdin.readline))

    anyio.run(
        partial(library.run_with_cached_function, url, load, 3600, run),
        backend=library.anyio_backend,
    )
    print(json.dumps([waits, loads]), flush=True)


class ClientProcess:
    """A handle to a child process that runs many clients."""

    def __init__(
        self, library: Library, url: str, key: str, clients: int, *, hangs: bool = False
    ) -> None:
        """If `hangs` is true, the loader never returns."""
        args = [library.name, url, key, str(clients), "hangs" if hangs else ""]
        self.process = subprocess.Popen(
            [sys.executable, "-m", "clustrio.tools.dev.workloads.cache_clients", *args],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    def read_output_line(self) -> str:
        """Return the next line of the process's output."""
        assert self.process.stdout is not None
        return self.process.stdout.readline().strip()

    def start_requests(self) -> None:
        """Signal the clients to send their requests."""
        assert self.process.stdin is not None
        self.process.stdin.write("go\n")
        self.process.stdin.flush()

    def read_result(self) -> tuple[list[float], int]:
        """Return each client's wait in milliseconds, and the number of loads."""
        waits, loads = json.loads(self.read_output_line())
        return waits, loads

    def kill(self) -> None:
        """Kill the process and wait for it to exit."""
        self.process.kill()
        self.process.communicate()


@contextlib.contextmanager
def running_client_processes(*processes: ClientProcess) -> Iterator[Sequence[ClientProcess]]:
    """Wait until all processes are ready, and kill them when the block exits."""
    try:
        for process in processes:
            if process.read_output_line() != "ready":
                raise RuntimeError("a client process failed; see the output above")
        yield processes
    finally:
        for process in processes:
            process.kill()


def main() -> None:
    """Run the clients of one `ClientProcess`."""
    name, url, key, clients, hangs = sys.argv[1:]
    _run_clients(name, url, key, int(clients), hangs=bool(hangs))


if __name__ == "__main__":
    main()
