"""Runs trio in a simulated process. This is the only module that uses trio's private names.

Each process has its own trio run, whose loop is a generator that the world steps through. In a
shared run, killing a node would be a cancellation, which runs `finally` blocks and closes files in
order. Here, a killed process is never stepped again.
"""

import contextvars
import errno
import socket
from collections.abc import Awaitable, Callable
from importlib import import_module
from types import SimpleNamespace
from typing import Any, Final

import trio

from .files import READABLE, WRITABLE, Pollable
from .tcp import Address, Socket
from .world import Host, Process, calling_process, os_error

_trio_run_module: Final[Any] = import_module("trio._core._run")
#: The exit code after an uncaught exception (EX_SOFTWARE).
_CRASH_EXIT_CODE: Final = 70
#: Dead processes are kept, because collecting one would run the `finally` blocks of its tasks.
_dead_processes_kept_from_gc: Final[list[Process]] = []


class TrioProcess(Process):
    """A process that runs an async function. It is both the clock and the I/O manager of trio."""

    def __init__(self, host: Host, main: Callable[[], Awaitable[int]]) -> None:
        super().__init__(host)
        _dead_processes_kept_from_gc.append(self)
        self.signal_channel: trio.MemorySendChannel[int] | None = None
        self._clock_offset_s = host.rng.random()
        #: When the next step is scheduled; negative during a step.
        self._next_step_at_s: float | None = None
        self._runner = _trio_run_module.Runner(
            clock=self,
            instruments=_trio_run_module.Instruments([]),
            io_manager=self,
            ki_manager=_trio_run_module.KIManager(),
            strict_exception_groups=True,
            system_context=contextvars.Context(),
            entry_queue=SimpleNamespace(task=trio.sleep_forever),
        )
        self._run_loop_generator = _trio_run_module.unrolled_run(
            self._runner, self._main, (main,), True
        )
        self._io_events: tuple[()] | None = None
        self.wake()

    async def _main(self, main: Callable[[], Awaitable[int]]) -> None:
        try:
            code = await main()
        except BaseException as failure:
            code = _CRASH_EXIT_CODE
            if self.is_alive:
                self.world.uncaught_exceptions.append((self.host.name, failure))
        if self.is_alive:
            self.exit(code)
        await trio.sleep_forever()

    def send_signal(self, number: int) -> None:
        """Deliver a signal. Until the process handles signals, any signal kills it."""
        signals = self.signal_channel
        if signals is None:
            self.kill()
        else:
            self.run_in_process(lambda: signals.send_nowait(number))

    def wake(self, when: float = 0.0) -> None:
        when = max(when, self.local_time_s, self.world.now)
        if self._next_step_at_s is None or when < self._next_step_at_s:
            self._next_step_at_s = when
            self.world.call_at(when, self._on_step_due, when)

    def _on_step_due(self, when: float) -> None:
        if when == self._next_step_at_s:
            self.run_in_process(self._step)

    def run_in_process(self, function: Callable[[], object]) -> None:
        _trio_run_module.GLOBAL_RUN_CONTEXT.runner = self._runner
        try:
            super().run_in_process(function)
        finally:
            _trio_run_module.GLOBAL_RUN_CONTEXT.__dict__.clear()
        if self._runner.runq:
            self.wake()

    def _step(self) -> None:
        self._next_step_at_s = -1.0
        pause_s = self._run_loop_generator.send(self._io_events)
        self._next_step_at_s = None
        self._io_events = ()
        self.wake(self.local_time_s + (0 if self.changed_files else pause_s))
        self.world.on_step(self)

    # --- trio.abc.Clock ---------------------------------------------------------------------------

    def set_clocks_back(self, seconds: float) -> None:
        """Hide a period in which the machine didn't run from its monotonic clocks."""
        self._clock_offset_s -= seconds
        self.host.monotonic_offset_s -= seconds

    def start_clock(self) -> None:
        pass

    def current_time(self) -> float:
        return self.now() + self._clock_offset_s

    def deadline_to_sleep_time(self, deadline: float) -> float:
        return deadline - self.now() - self._clock_offset_s

    # --- the I/O manager --------------------------------------------------------------------------

    def process_events(self, events: object) -> None:
        if not self.changed_files:
            return
        changed = self.changed_files
        self.changed_files = []
        for file in changed:
            if file.waiting_tasks:
                pending = file.pending_event_mask()
                for mask in [mask for mask in file.waiting_tasks if mask & pending]:
                    self._runner.reschedule(file.waiting_tasks.pop(mask))

    async def wait_readable(self, file: Pollable | int) -> None:
        await self._wait_for_file_event(file, READABLE)

    async def wait_writable(self, file: Pollable | int) -> None:
        await self._wait_for_file_event(file, WRITABLE)

    async def _wait_for_file_event(self, target: Pollable | int, mask: int) -> None:
        file: Pollable = self.file_for_descriptor(target) if isinstance(target, int) else target
        if mask in file.waiting_tasks:
            raise trio.BusyResourceError
        file.waiting_tasks[mask] = trio.lowlevel.current_task()
        if file.pending_event_mask() & mask:
            self.changed_files.append(file)

        def abort(_: object) -> trio.lowlevel.Abort:
            del file.waiting_tasks[mask]
            return trio.lowlevel.Abort.SUCCEEDED

        await trio.lowlevel.wait_task_rescheduled(abort)

    def notify_closing(self, file: Pollable) -> None:
        while file.waiting_tasks:
            _, task = file.waiting_tasks.popitem()
            self._runner.reschedule(task, _trio_run_module.Error(trio.ClosedResourceError()))


# trio's streams only accept instances of SocketType, but they use few of its methods.
_SocketType: Final[Any] = trio.socket.SocketType


class _TrioSocket(_SocketType):  # type: ignore[misc]
    """The async interface of a simulated socket."""

    did_shutdown_SHUT_WR = False  # noqa: N815
    type = socket.SOCK_STREAM
    family = socket.AF_INET

    def __init__(self, inner: Socket) -> None:
        self._simulated_socket = inner
        for name in ("fileno", "setsockopt", "getsockname", "getpeername", "shutdown"):
            setattr(self, name, getattr(inner, name))

    def is_readable(self) -> bool:
        return bool(self._simulated_socket.pending_event_mask() & READABLE)

    def close(self) -> None:
        if self._simulated_socket.descriptor >= 0:
            trio.lowlevel.notify_closing(self._simulated_socket)
            self._simulated_socket.close()

    async def _call_when_ready(
        self, wait: Callable[[Socket], Awaitable[None]], call: Callable[..., Any], *arguments: Any
    ) -> Any:
        await trio.lowlevel.checkpoint_if_cancelled()
        has_waited = False
        while True:
            if self._simulated_socket.descriptor < 0:
                raise os_error(errno.EBADF)
            try:
                result = call(*arguments)
            except BlockingIOError:
                await wait(self._simulated_socket)
                has_waited = True
                continue
            if not has_waited:
                await trio.lowlevel.cancel_shielded_checkpoint()
            return result

    async def recv(self, size: int) -> Any:
        return await self._call_when_ready(
            trio.lowlevel.wait_readable, self._simulated_socket.recv, size
        )

    async def send(self, data: bytes) -> Any:
        return await self._call_when_ready(
            trio.lowlevel.wait_writable, self._simulated_socket.send, data
        )

    async def accept(self) -> tuple[_TrioSocket, Address]:
        accepted = await self._call_when_ready(
            trio.lowlevel.wait_readable, self._simulated_socket.accept
        )
        return _TrioSocket(accepted), accepted.remote_address

    async def connect(self, address: Address) -> None:
        self._simulated_socket.start_connecting(address)
        await trio.lowlevel.wait_writable(self._simulated_socket)
        if self._simulated_socket.error_number:
            raise os_error(self._simulated_socket.error_number)


def getaddrinfo(host: str | bytes, port: int | None, *hints: int, **more: int) -> list[Any]:
    """Resolve a name in the simulated DNS zone."""
    name = host.decode() if isinstance(host, bytes) else host
    ips = [name] if name[0].isdigit() else calling_process().world.dns_records.get(name)
    if not ips:
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
    return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (ip, port or 0)) for ip in ips]


async def _async_getaddrinfo(host: str, port: int | None, *hints: int, **more: int) -> list[Any]:
    await trio.sleep(0 if host[0].isdigit() else calling_process().world.latency_s)
    return getaddrinfo(host, port)


def patch_trio() -> None:
    """Make trio's scheduling repeatable, and replace its sockets."""
    streams = import_module("trio._highlevel_open_tcp_stream")
    vars(_trio_run_module).update(_ALLOW_DETERMINISTIC_SCHEDULING=True)
    vars(trio.socket).update(from_stdlib_socket=_TrioSocket)
    for module in (trio.socket, streams):
        vars(module).update(
            getaddrinfo=_async_getaddrinfo, socket=lambda *_: _TrioSocket(Socket(calling_process()))
        )


def seed_trio(seed: int) -> None:
    """Seed the random order in which trio runs tasks."""
    _trio_run_module._r.seed(seed)
