"""Runs a node with persistence in a forked process, which may be killed at any disk operation.

The child serves one in-memory client, using the real `ServerPersistence` on a `FaultyDisk`. It
reports each acknowledged write through a pipe, after the point at which the reply would have been
sent.
"""

import gc
import os
import select
import traceback
import warnings
from collections.abc import Awaitable, Callable, Sequence
from functools import cache
from pathlib import Path
from random import Random
from time import perf_counter_ns, time

import trio

from clustrio.node.config import Config
from clustrio.node.core.loop.held_replies import DurabilityGuard
from clustrio.node.machine import Machine
from clustrio.node.runtime.persistence.persistence import ServerPersistence
from clustrio.node.runtime.system.clock import SystemClock
from clustrio.node.runtime.system.disk import Disk
from clustrio.node.runtime.system.log import RedisLog

from ..support.memory_node import DecodedReply, MemoryNode, decode_replies
from ..support.raw import encode_command

#: The child's exit codes: it finished, it couldn't load its data, or it raised an exception.
DONE = 0
NOT_LOADED = 3
BROKEN = 4


class FakeDataPlane:
    """A stand-in for the data plane."""

    before_sending_replies: Callable[[], None] | None = None
    stream_descriptor = -1

    def __init__(self) -> None:
        self._readers: dict[int, Callable[[], None]] = {}
        self._guard: DurabilityGuard | None = None
        self._safe = 0

    def add_reader(self, descriptor: int, on_readable: Callable[[], None]) -> None:
        self._readers[descriptor] = on_readable

    def remove_reader(self, descriptor: int) -> None:
        del self._readers[descriptor]

    def set_reply_hold_guard(self, guard: DurabilityGuard | None) -> None:
        self._guard = guard
        self._safe = 0

    def release_held_replies(self, safe: int) -> None:
        self._safe = max(self._safe, safe)

    def poll_readers(self, seconds: float | None = 0) -> None:
        """Wait up to `seconds` for readable descriptors, and run their callbacks."""
        for descriptor in select.select([*self._readers], [], [], seconds)[0]:
            self._readers[descriptor]()

    def send(self) -> None:
        """Finish an event loop pass. Returns when the pass's reply would have been sent."""
        if self.before_sending_replies is not None:
            self.before_sending_replies()
        end = 0 if self._guard is None else self._guard.end_pass()[0]
        while self._guard is not None and self._safe < end:
            self.poll_readers(None)


class Node:
    """A machine with persistence and one client."""

    def __init__(self, disk: Disk, settings: str) -> None:
        config = Config()
        config.load(f"enable-debug-command yes\n{settings}")
        self.log = RedisLog("log.txt")
        self.machine = Machine(config, self.log, Random(1), perf_counter_ns, SystemClock())
        self.plane = FakeDataPlane()
        self.files = ServerPersistence(self.machine, self.plane, self.log, disk)
        self.session = self.machine.connect_client("127.0.0.1:5000", "127.0.0.1:6379")

    def call(self, *args: bytes | str | int) -> DecodedReply:
        """Run a command. Returns when its reply would have been sent."""
        self.machine.clock.now_ms = int(time() * 1000)
        encoded = [arg if isinstance(arg, bytes) else str(arg).encode() for arg in args]
        data = self.machine.process_input(self.session, encode_command(encoded))
        self.plane.send()
        return decode_replies(data)[0]

    def tick(self) -> None:
        """Run the periodic timer once."""
        self.machine.clock.now_ms = int(time() * 1000)
        self.machine.tick(lambda: False)
        self.plane.poll_readers()

    async def wait_for_background_save(self) -> None:
        """Wait until no snapshot or AOF rewrite is running."""
        while self.machine.persistence.background_save is not None:
            self.machine.chores.run_until(bool)
            self.plane.poll_readers(0.01)
            await trio.lowlevel.checkpoint()

    async def drain_aof_buffer(self) -> None:
        """Run the timer, which retries failed writes, until the AOF buffer is empty."""
        while self.files.aof_files.writer.pending_bytes:
            self.tick()
            await trio.lowlevel.checkpoint()


CrashScenario = Callable[[Node, Callable[[str], None]], Awaitable[None]]


@cache
def _prepare() -> None:
    """Build the command tables once in the parent, so that the children don't have to."""
    MemoryNode().call("PING")
    gc.freeze()


def run_crash_scenario(
    directory: Path, disk: Disk, settings: str, scenario: CrashScenario
) -> tuple[int, list[str]]:
    """Run a scenario in a child process. Return its exit code (negative for a signal) and the
    writes that it acknowledged.
    """
    _prepare()
    readable, writable = os.pipe()
    with warnings.catch_warnings():
        # Python warns about the threads of pytest-xdist, which the child doesn't use.
        warnings.simplefilter("ignore", DeprecationWarning)
        pid = os.fork()
    if not pid:
        code = BROKEN
        try:
            os.close(readable)
            os.setpgid(0, 0)
            os.chdir(directory)
            code = trio.run(_run_child, disk, settings, scenario, writable)
        except BaseException:
            with open("broken.txt", "a") as file:
                traceback.print_exc(file=file)
        finally:
            os._exit(code)
    os.close(writable)
    with os.fdopen(readable, "rb") as pipe:
        acknowledged = pipe.read().decode().splitlines()
    _, status = os.waitpid(pid, 0)
    return os.waitstatus_to_exitcode(status), acknowledged


async def _run_child(disk: Disk, settings: str, scenario: CrashScenario, writable: int) -> int:
    def tell(text: str) -> None:
        os.write(writable, f"{text}\n".encode())

    node = Node(disk, settings)
    if not await node.files.load_at_start(lambda: None):
        return NOT_LOADED
    await scenario(node, tell)
    return DONE


def child_traceback(directory: Path) -> str:
    """Return the traceback of a child that raised an exception, or an empty string."""
    path = directory / "broken.txt"
    return path.read_text() if path.exists() else ""


__all__: Sequence[str] = (
    "BROKEN",
    "DONE",
    "NOT_LOADED",
    "Node",
    "child_traceback",
    "run_crash_scenario",
)
