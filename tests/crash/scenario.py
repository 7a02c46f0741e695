"""A node with files in a forked process that may be killed at any operation on its disk.

The child serves one client in memory, with the real `ServerPersistence` on a `FaultyDisk`; what it
acknowledges, it tells through a pipe, after the point at which the replies would have left.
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
from clustrio.node.core.loop.held_replies import ReplyGuard
from clustrio.node.machine import Machine
from clustrio.node.runtime.persistence.persistence import ServerPersistence
from clustrio.node.runtime.system.clock import SystemClock
from clustrio.node.runtime.system.disk import Disk
from clustrio.node.runtime.system.log import RedisLog

from ..node.harness import MemoryNode, Plain, decode_replies
from ..support.raw import encode_command

#: Exit codes of a child: it got to its end; it could not even load; it failed in another way.
DONE, NOT_LOADED, BROKEN = 0, 3, 4


class Plane:
    """Where the data plane would be."""

    before_sending: Callable[[], None] | None = None

    def __init__(self) -> None:
        self._readers: dict[int, Callable[[], None]] = {}
        self._guard: ReplyGuard | None = None
        self._safe = 0

    def add_reader(self, descriptor: int, on_readable: Callable[[], None]) -> None:
        self._readers[descriptor] = on_readable

    def remove_reader(self, descriptor: int) -> None:
        del self._readers[descriptor]

    def hold(self, guard: ReplyGuard | None) -> None:
        self._guard, self._safe = guard, 0

    def release(self, safe: int) -> None:
        self._safe = max(self._safe, safe)

    def listen(self, seconds: float | None = 0) -> None:
        """Handle what has arrived, after waiting for it."""
        for descriptor in select.select([*self._readers], [], [], seconds)[0]:
            self._readers[descriptor]()

    def send(self) -> None:
        """End a pass; when this returns, its reply would have left."""
        if self.before_sending is not None:
            self.before_sending()
        end = 0 if self._guard is None else self._guard.end_pass()[0]
        while self._guard is not None and self._safe < end:
            self.listen(None)


class Node:
    """A machine with files and one client."""

    def __init__(self, disk: Disk, settings: str) -> None:
        config = Config()
        config.load(f"enable-debug-command yes\n{settings}")
        self.log = RedisLog("log.txt")
        self.machine = Machine(config, self.log, Random(1), perf_counter_ns, SystemClock())
        self.plane = Plane()
        self.files = ServerPersistence(self.machine, self.plane, self.log, disk)
        self.session = self.machine.connect("127.0.0.1:5000", "127.0.0.1:6379")

    def call(self, *words: bytes | str | int) -> Plain:
        """One command; when this returns, the reply would have left."""
        self.machine.clock.now_ms = int(time() * 1000)
        encoded = [word if isinstance(word, bytes) else str(word).encode() for word in words]
        data = self.machine.receive(self.session, encode_command(encoded))
        self.plane.send()
        return decode_replies(data)[0]

    def tick(self) -> None:
        """What the timer does."""
        self.machine.clock.now_ms = int(time() * 1000)
        self.machine.tick(lambda: False)
        self.plane.listen()

    async def wait_for_run(self) -> None:
        """Until no snapshot or rewrite runs."""
        while self.machine.persistence.run is not None:
            self.machine.chores.run_until(bool)
            self.plane.listen(0.01)
            await trio.lowlevel.checkpoint()

    async def write_rest(self) -> None:
        """Until nothing waits for the AOF: the timer tries again what the disk refused."""
        while self.files.files.waiting_bytes:
            self.tick()
            await trio.lowlevel.checkpoint()


Story = Callable[[Node, Callable[[str], None]], Awaitable[None]]


@cache
def _prepare() -> None:
    """Do once what each child would have to do: the first machine builds the tables of commands."""
    MemoryNode().call("PING")
    gc.freeze()


def run_story(directory: Path, disk: Disk, settings: str, story: Story) -> tuple[int, list[str]]:
    """Run a story in a child; how it ended (negative: by a signal), and what it acknowledged."""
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
            code = trio.run(_live, disk, settings, story, writable)
        except BaseException:
            with open("broken.txt", "a") as file:
                traceback.print_exc(file=file)
        finally:
            os._exit(code)
    os.close(writable)
    with os.fdopen(readable, "rb") as pipe:
        told = pipe.read().decode().splitlines()
    _, status = os.waitpid(pid, 0)
    return os.waitstatus_to_exitcode(status), told


async def _live(disk: Disk, settings: str, story: Story, writable: int) -> int:
    def tell(text: str) -> None:
        os.write(writable, f"{text}\n".encode())

    node = Node(disk, settings)
    if not await node.files.load_at_start(lambda: None):
        return NOT_LOADED
    await story(node, tell)
    return DONE


def broken(directory: Path) -> str:
    """What a child that failed in another way had to say."""
    path = directory / "broken.txt"
    return path.read_text() if path.exists() else ""


__all__: Sequence[str] = ("BROKEN", "DONE", "NOT_LOADED", "Node", "broken", "run_story")
