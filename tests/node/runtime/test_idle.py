"""Clients are served while trio is idle, and trio's tasks run as soon as they are ready."""

import socket
import threading
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from time import monotonic_ns

import pytest
import trio

from clustrio.node.platforms import clocks, sockets
from clustrio.node.runtime.clients.dataplane import DataPlane
from clustrio.node.runtime.clients.idle import ServeWhileIdleClock

from ...support.memory_node import MemoryNode
from ...support.waiting import GENEROUS_TIMEOUT_S


class TaskStepCounter(trio.abc.Instrument):
    """A trio instrument that counts task steps."""

    count = 0

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        self.count += 1


@pytest.fixture
def plane() -> Iterator[DataPlane]:
    plane = DataPlane(MemoryNode().machine)
    yield plane
    plane.close_all()


def serve_client_with_task(
    plane: DataPlane,
    client: Callable[[socket.socket], None],
    steps: TaskStepCounter,
    task: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint,
) -> None:
    """Run `client` in a thread, while trio runs the data plane alongside `task`."""
    ours, theirs = sockets.open_pair()

    async def run() -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(plane.run)
            nursery.start_soon(task)
            plane.add_client(ours)
            await trio.to_thread.run_sync(client, theirs)
            nursery.cancel_scope.cancel()

    with theirs:
        trio.run(run, clock=ServeWhileIdleClock(plane), instruments=[steps])


def ping(server: socket.socket) -> None:
    server.sendall(b"*1\r\n$4\r\nPING\r\n")
    assert server.recv(100) == b"+PONG\r\n"


def test_client_requests_do_not_wake_trio_tasks(plane: DataPlane) -> None:
    if plane.epoll_fd < 0:
        pytest.skip("without epoll, trio sleeps by itself")
    steps = TaskStepCounter()

    def ask(server: socket.socket) -> None:
        for _ in range(200):
            ping(server)

    serve_client_with_task(plane, ask, steps)
    assert steps.count < 50


def test_busy_client_does_not_starve_trio_tasks(plane: DataPlane) -> None:
    is_over = threading.Event()

    def ask(server: socket.socket) -> None:
        while not is_over.is_set():
            ping(server)

    async def work() -> None:
        for _ in range(20):
            await trio.to_thread.run_sync(int)
        is_over.set()

    serve_client_with_task(plane, ask, TaskStepCounter(), work)


@pytest.mark.parametrize(("step_s", "expected_passes"), [(0, range(2, 5)), (10, range(18, 42))])
def test_long_passes_and_a_task_with_many_steps_do_not_starve_each_other(
    plane: DataPlane, monkeypatch: pytest.MonkeyPatch, step_s: int, expected_passes: range
) -> None:
    pass_count = 0
    task_s = 0
    monkeypatch.setattr(
        clocks, "monotonic_ns", lambda: monotonic_ns() + (pass_count + task_s) * 10**9
    )

    def take_a_second() -> None:
        nonlocal pass_count
        pass_count += 1

    async def run(always_readable: int) -> None:
        nonlocal task_s
        async with trio.open_nursery() as nursery:
            nursery.start_soon(plane.run)
            plane.add_reader(always_readable, take_a_second)
            for _ in range(40):
                task_s += step_s
                await trio.lowlevel.checkpoint()
            plane.remove_reader(always_readable)
            nursery.cancel_scope.cancel()

    ours, theirs = sockets.open_pair()
    with ours, theirs:
        theirs.sendall(b"x")
        trio.run(run, ours.fileno(), clock=ServeWhileIdleClock(plane))
    assert pass_count in expected_passes


def test_long_command_delays_trio_timers_only_until_it_finishes(plane: DataPlane) -> None:
    has_run = threading.Event()

    def echo(*_: object) -> bytes:
        while trio.lowlevel.current_statistics().seconds_to_next_deadline > 0:
            pass
        return b"+OK\r\n"

    plane.machine.gate.commands_by_original_name[b"ECHO"].function = echo

    def ask(server: socket.socket) -> None:
        server.sendall(b"*2\r\n$4\r\nECHO\r\n$1\r\nx\r\n")
        assert server.recv(100) == b"+OK\r\n"
        assert has_run.wait(60)

    async def work() -> None:
        await trio.sleep_until(trio.current_time() + 0.1)
        has_run.set()

    serve_client_with_task(plane, ask, TaskStepCounter(), work)


def test_trio_task_woken_by_command_runs_immediately(plane: DataPlane) -> None:
    """A request can wake a task, whose next deadline may be far away."""
    is_woken = trio.Event()
    plane.machine.gate.commands_by_original_name[b"ECHO"].function = lambda *_: (
        is_woken.set() or b"+OK\r\n"
    )
    has_run = threading.Event()

    def ask(server: socket.socket) -> None:
        server.sendall(b"*2\r\n$4\r\nECHO\r\n$1\r\nx\r\n")
        assert server.recv(100) == b"+OK\r\n"
        assert has_run.wait(60)

    async def work() -> None:
        await is_woken.wait()
        has_run.set()

    serve_client_with_task(plane, ask, TaskStepCounter(), work)


async def test_urgent_trio_task_runs_after_each_data_plane_pass(plane: DataPlane) -> None:
    passes: list[None] = []
    ours, theirs = sockets.open_pair()
    with ours, theirs:
        theirs.send(b"never read")
        plane.add_reader(ours.fileno(), lambda: passes.append(None))
        plane.scheduler.urgent_task_count = 1
        async with trio.open_nursery() as nursery:
            nursery.start_soon(plane.run)
            for _ in range(20):
                await trio.lowlevel.checkpoint()
            nursery.cancel_scope.cancel()
        plane.remove_reader(ours.fileno())
    assert 0 < len(passes) <= 20


@pytest.mark.parametrize("has_idle_clock", [False, True])
@pytest.mark.parametrize("urgent_count", [0, 1])
def test_chore_that_is_not_due_still_runs_when_no_clients_are_active(
    plane: DataPlane, has_idle_clock: bool, urgent_count: int
) -> None:
    plane.scheduler.urgent_task_count = urgent_count
    remaining = [0]
    is_done = [trio.Event()]

    def step(is_time_up: Callable[[], bool]) -> bool:
        remaining[0] -= 1
        if not remaining[0]:
            is_done[0].set()
        return bool(remaining[0])

    # With this share of the time, the chore is never due.
    chore = plane.machine.chores.add("test", step, int, high_backlog=1, share=1e-9)

    async def run() -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(plane.run)
            for _ in range(3):
                await trio.to_thread.run_sync(tuple)  # The loop has nothing to do meanwhile.
                remaining[0] = 300
                is_done[0] = trio.Event()
                chore.wake()
                with trio.fail_after(GENEROUS_TIMEOUT_S):
                    await is_done[0].wait()
            nursery.cancel_scope.cancel()

    trio.run(run, clock=ServeWhileIdleClock(plane) if has_idle_clock else None)
    assert chore.step_count == 900


def test_continuous_client_traffic_takes_priority_until_chore_is_due(plane: DataPlane) -> None:
    chore = plane.machine.chores.add("test", lambda _: True, int, high_backlog=1, share=0.1)
    passes: list[None] = []
    ours, theirs = sockets.open_pair()
    with ours, theirs:
        theirs.send(b"never read")
        plane.add_reader(ours.fileno(), lambda: passes.append(None))
        chore.wake()
        while chore.step_count < 20:
            plane.serve_until(monotonic_ns() + 10**9)
        plane.remove_reader(ours.fileno())
    assert len(passes) > chore.step_count


def test_chores_do_not_run_during_busy_script(plane: DataPlane) -> None:
    chore = plane.machine.chores.add("test", lambda _: False, int, high_backlog=1)
    ours, theirs = sockets.open_pair()
    with theirs:
        chore.wake()
        plane.serve_during_long_command(plane.add_client(ours))
        assert plane.scheduler.waiting_chores == [chore]
        plane.serve_until(0)
        assert chore.step_count == 1
        assert not plane.serve_until(0)


def test_call_soon_callback_runs_after_pass_and_ends_time_slice(plane: DataPlane) -> None:
    calls: list[str] = []

    def echo(*_: object) -> bytes:
        plane.scheduler.call_soon(partial(calls.append, "callback"))
        calls.append("request")
        return b"+OK\r\n"

    plane.machine.gate.commands_by_original_name[b"ECHO"].function = echo
    ours, theirs = sockets.open_pair()
    with theirs:
        plane.add_client(ours)
        theirs.sendall(b"*2\r\n$4\r\nECHO\r\n$1\r\nx\r\n" * 2)
        plane.scheduler.start_time_slice()
        assert plane.serve_until(monotonic_ns() + 10**15)
    assert calls == ["request", "request", "callback", "callback"]
    assert plane.scheduler.slice_deadline_ns == 0
