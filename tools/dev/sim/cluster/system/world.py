"""Virtual time, hosts and processes.

The world has a single queue of events. A process runs until it would block, and has its own time,
which is ahead of the world's while the process is busy. Reading a clock costs a few virtual
microseconds, so loops with a time budget terminate.
"""

import errno
import hashlib
import heapq
import os
from collections.abc import Callable
from random import Random
from typing import Any, Final, Literal

from .disk import Disk

#: The Unix time at which every simulation starts.
START_UNIX_TIME_S: Final = 1_800_000_000
#: How long a job waits for its thread on average, and how long it then takes.
THREAD_DELAY_S: Final = 0.001

#: What a firewall does with a packet: discard it, or answer with a TCP reset.
FirewallAction = Literal["drop", "reject"]


class ProcessKilled(BaseException):
    """Stops the running process in the middle of a step."""


def os_error(number: int) -> OSError:
    """Return the exception that Python raises for an errno value."""
    return OSError(number, os.strerror(number))


class World:
    """The event queue, the state of the network, and the merged log of all hosts."""

    def __init__(self, seed: int) -> None:
        self.seed = seed
        self.rng = Random(seed)
        self.now = 0.0
        self.hosts: dict[str, Host] = {}
        #: The DNS zone.
        self.dns_records: dict[str, list[str]] = {}
        #: Firewall rules and additional one-way latencies, by source and destination address.
        self.firewall_rules: dict[tuple[str, str], FirewallAction] = {}
        self.extra_latencies_s: dict[tuple[str, str], float] = {}
        #: Until when packets are held back, by source, destination, and whether they're on the bus.
        self.packets_held_until: dict[tuple[str, str, bool], float] = {}
        #: The bandwidth from one address to another, for all connections except those of the bus.
        self.throttled_bytes_per_s: dict[tuple[str, str], int] = {}
        self.latency_s = 0.0002
        #: The probability that a TCP segment arrives in two parts.
        self.segment_split_probability = 0.0
        self.log: list[str] = []
        #: Exceptions that terminated a process, with the name of its host.
        self.uncaught_exceptions: list[tuple[str, BaseException]] = []
        self._event_heap: list[tuple[float, int, Callable[..., object], tuple[Any, ...]]] = []
        self._event_count = 0
        self._fingerprint_hash = hashlib.sha256()

    def call_at(self, when: float, function: Callable[..., object], *arguments: Any) -> None:
        """Schedule a call."""
        self._event_count += 1
        heapq.heappush(self._event_heap, (when, self._event_count, function, arguments))

    def run(self, seconds: float, until: Callable[[], object] | None = None) -> bool:
        """Advance the time, and return True if `until`, checked after each event, stopped it."""
        end = self.now + seconds
        events = self._event_heap
        while not (until and until()):
            if not events or events[0][0] > end:
                self.now = end
                return False
            when, _, function, arguments = heapq.heappop(events)
            if when > self.now:
                self.now = when
            function(*arguments)
        return True

    def add_to_fingerprint(self, data: bytes) -> None:
        """Add data and the current time to the fingerprint of the run."""
        self._fingerprint_hash.update(self.now.hex().encode())
        self._fingerprint_hash.update(data)

    @property
    def fingerprint(self) -> str:
        """A hash of all log lines and all bytes on all connections so far, with their times."""
        return self._fingerprint_hash.hexdigest()[:16]

    def log_line(self, source: str, text: str, when: float | None = None) -> None:
        """Add a line to the merged log."""
        line = f"{self.now if when is None else when:9.3f} {source:4} {text}"
        self.add_to_fingerprint(line.encode())
        self.log.append(line)

    def random_latency_s(self, source: str, destination: str) -> float:
        """Draw the time that a packet takes between two addresses."""
        extra_s = (
            self.extra_latencies_s.get((source, destination), 0.0)
            if self.extra_latencies_s
            else 0.0
        )
        return extra_s + self.latency_s * (0.5 + self.rng.expovariate(2))

    def on_step(self, process: Process) -> None:
        """Override this to inspect a process each time it has run until it would block."""

    def on_exit(self, process: Process) -> None:
        """Override this to inspect a process that has just exited or been killed."""


class Host:
    """A machine, with an address, a clock and a disk."""

    def __init__(self, world: World, name: str, ip: str) -> None:
        self.world = world
        self.name = name
        self.ip = ip
        self.rng = Random(f"{world.seed} {name}")
        self.disk = Disk(self.rng)
        self.is_powered_on = True
        self.boot_count = 1
        #: A suspended virtual machine keeps its connections, but sends and receives nothing.
        self.is_suspended = False
        #: Listening sockets by port.
        self.listeners: dict[int, Any] = {}
        self.last_port = 32768
        self.last_pid = 100
        #: The monotonic clock and the wall clock, relative to the time of the world.
        self.monotonic_offset_s = self.rng.uniform(100, 10_000)
        self.wall_clock_offset_s = 0.0
        self.thread_delay_s = THREAD_DELAY_S
        world.hosts[ip] = self

    def __repr__(self) -> str:
        return self.name


class Process:
    """A table of file descriptors and a local time."""

    def __init__(self, host: Host) -> None:
        self.host = host
        self.world = host.world
        host.last_pid += 1
        self.pid = host.last_pid
        self.local_time_s = host.world.now
        self.files: dict[int, Any] = {}
        #: Files that a task waits for, and whose state has changed since the last step.
        self.changed_files: list[Any] = []
        self.is_alive = True
        self.is_paused = False
        self.exit_code: int | None = None
        #: Whether the code that is running stands in for a background thread.
        self.is_in_background_thread = False
        self._calls_held_by_pause: list[Callable[[], object]] = []
        self._clock_read_cost_s = host.rng.choice([2e-6, 5e-6, 20e-6])

    def now(self) -> float:
        """Return the local time, which advances with every call."""
        time = self.local_time_s
        world_time = self.world.now
        time = (time if time > world_time else world_time) + self._clock_read_cost_s
        self.local_time_s = time
        return time

    def block(self, seconds: float) -> None:
        """Spend time without handling any events."""
        self.local_time_s = self.now() + seconds

    def random_thread_delay_s(self) -> float:
        """Draw the time that a background thread takes to start a job, or to report its result."""
        return self.host.rng.expovariate(1 / self.host.thread_delay_s)

    def add_file(self, file: object) -> int:
        """Assign the lowest free descriptor to a file."""
        descriptor = 3
        while descriptor in self.files:
            descriptor += 1
        self.files[descriptor] = file
        return descriptor

    def file_for_descriptor(self, descriptor: int) -> Any:
        """Return the file that a descriptor refers to."""
        if descriptor not in self.files:
            raise os_error(errno.EBADF)
        return self.files[descriptor]

    def call_later(self, seconds: float, function: Callable[[], object]) -> None:
        """Schedule a call in this process. It is dropped if the process is dead by then."""
        self.world.call_at(self.now() + seconds, self.run_in_process, function)

    def run_in_process(self, function: Callable[[], object]) -> None:
        """Call a function in this process; if the process is paused, as soon as it resumes."""
        if self.is_paused:
            self._calls_held_by_pause.append(function)
        elif self.is_alive:
            CurrentProcess.process = self
            try:
                function()
            except ProcessKilled:
                return

    def resume(self) -> None:
        """Continue after a pause, as SIGCONT does."""
        self.is_paused = False
        postponed = self._calls_held_by_pause
        self._calls_held_by_pause = []
        for function in postponed:
            self.run_in_process(function)

    def wake(self) -> None:
        """React to a change of a file that the process waits for."""

    def kill(self) -> None:
        """Stop the process as `kill -9` does: no cleanup runs, and its files are closed."""
        was_alive = self.is_alive
        self.is_alive = False
        self.is_paused = False
        for file in list(self.files.values()):
            file.close()
        if was_alive:
            self.world.on_exit(self)

    def exit(self, code: int) -> None:
        """Terminate the process from the inside."""
        self.exit_code = code
        self.world.log_line(self.host.name, f"== exited with code {code}", self.local_time_s)
        self.kill()


class CurrentProcess:
    """Holds the process that system calls are attributed to."""

    process: Process


def calling_process() -> Process:
    """Return the process that is making a system call, or stop it if it has been killed."""
    if not CurrentProcess.process.is_alive:
        raise ProcessKilled
    return CurrentProcess.process
