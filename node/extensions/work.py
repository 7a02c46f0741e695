"""Commands that wait for slow work in a thread, or for replies from all shards.

Such a command is a generator. At each `yield`, its client is blocked as with BLPOP, while other
clients are served. When the result is ready, permissions, role and slot are checked again, and the
function resumes in the event loop, where it can access keys.

    @command("IMAGE.SCALE key width", "write denyoom")
    def scale(call, key: bytes, width: int):
        picture = yield run_in_thread(smaller, call("GET", key), width)
        call("SET", key + b":small", picture)
        return len(picture)
"""

from collections.abc import Callable, Generator, Sequence
from contextlib import AbstractContextManager
from functools import partial
from typing import Any, Final, Protocol

from attrs import frozen

from ..callbacks import do_nothing
from ..data.effects import Effects
from ..dispatch.clients import Clients
from ..dispatch.context import NodeContext
from ..dispatch.gate import Gate
from ..dispatch.holds import RequestHolds
from ..dispatch.session import Session, Wait
from ..errors import CommandError
from ..resp.encoder import NO_REPLY
from .budget import Budget, renew_budget, timeout_error
from .running import THREAD_STATE


@frozen
class ThreadJob:
    """A function to call outside the event loop."""

    function: Callable[..., Any]
    arguments: tuple[Any, ...]


@frozen
class AllShardsRequest:
    """A request for all primaries."""

    args: Sequence[bytes | str | int | float]
    allow_partial: bool = False


def run_in_thread(function: Callable[..., Any], *arguments: Any) -> ThreadJob:
    """Run a function in a thread: `result = yield run_in_thread(function, argument)`.

    The function must not access data that commands can modify, so pass copies or immutable data.
    """
    return ThreadJob(function, arguments)


#: A job that does nothing, and therefore needs no thread.
NO_OP_YIELD_JOB: Final = ThreadJob(do_nothing, ())


def pause() -> ThreadJob:
    """Let other clients run between batches of work that accesses keys: `yield pause()`."""
    return NO_OP_YIELD_JOB


def call_all_shards(*args: bytes | str | float, allow_partial: bool = False) -> AllShardsRequest:
    """Send a request to every shard's primary: `replies = yield call_all_shards("X.LOCAL")`.

    If a primary doesn't respond, the `yield` raises an `Error` that identifies it. If
    `allow_partial` is true, the error is returned in place of that primary's reply instead.
    """
    return AllShardsRequest(args, allow_partial)


#: A callback that is called in the event loop with a result or an exception.
DoneCallback = Callable[[Any, BaseException | None], None]


class Executor(Protocol):
    """Runs jobs outside the event loop. Implemented by the runtime."""

    def start_job(
        self, session: Session, job: ThreadJob | AllShardsRequest, done: DoneCallback
    ) -> None:
        """Start the job and call `done` when it finishes. Raise CommandError if overloaded."""


class SuspendedCommands:
    """The suspended commands of one node."""

    def __init__(
        self, context: NodeContext, clients: Clients, gate: Gate, holds: RequestHolds
    ) -> None:
        self._context = context
        self._clients = clients
        self._gate = gate
        self._executor: Executor | None = None
        #: The memory held by each suspended command.
        self._held_bytes_by_command: dict[_Coroutine, int] = {}
        #: The sum over all suspended commands, which share a single limit.
        self._total_held_bytes = 0
        self._holds = holds
        #: Resume the commands whose jobs ended during a pause, or while their keys were moving.
        self._postponed: list[Callable[[], None]] = []
        self._ticker = context.timers.add_ticker("extensions", self._retry, lambda: self._postponed)

    def _retry(self) -> None:
        callbacks = self._postponed
        self._postponed = []
        for callback in callbacks:
            callback()

    def set_executor(self, executor: Executor) -> None:
        """Run future jobs on `executor`, outside the event loop."""
        self._executor = executor

    def start_generator_command(
        self,
        session: Session,
        generator: Generator[Any, Any, Any],
        make_scope: Callable[[], AbstractContextManager[None]],
        reply: Callable[[Any], bytes],
    ) -> bytes:
        """Run a generator up to its first `yield`, and schedule the rest.

        `make_scope` returns the context manager for each section that runs in the event loop.
        """
        coroutine = _Coroutine(generator, make_scope, reply, self._context.keyspace.effects)
        # Steps limit how long other clients wait, so they are only renewed if the command can
        # actually yield to other clients.
        renews = session.may_block
        job = coroutine.resume(None, None, self._total_held_bytes if renews else None)
        while isinstance(job, ThreadJob) and (self._executor is None or not session.may_block):
            # In a transaction or script, run the job inline, blocking all clients.
            result, failure = _run_job_inline(job)
            job = coroutine.resume(result, failure, self._total_held_bytes if renews else None)
        if isinstance(job, bytes):
            return job
        if self._executor is None or not session.may_block:
            raise CommandError(b"ERR a transaction or script cannot query other nodes")

        def close() -> None:
            self._release_held_bytes(coroutine)
            generator.close()

        wait = Wait(close, lambda: session.encoder.null)
        self._start_job(session, wait, coroutine, job)
        return self._clients.park(session, wait)

    def _start_job(
        self,
        session: Session,
        wait: Wait,
        coroutine: _Coroutine,
        job: ThreadJob | AllShardsRequest,
    ) -> None:
        assert self._executor is not None
        self._executor.start_job(
            session,
            job,
            lambda result, failure: self._on_job_done(session, wait, coroutine, result, failure),
        )
        held_bytes = 0 if coroutine.budget is None else coroutine.budget.used_bytes
        self._held_bytes_by_command[coroutine] = held_bytes
        self._total_held_bytes += held_bytes

    def _release_held_bytes(self, coroutine: _Coroutine) -> None:
        self._total_held_bytes -= self._held_bytes_by_command.pop(coroutine, 0)

    def _on_job_done(
        self,
        session: Session,
        wait: Wait,
        coroutine: _Coroutine,
        result: Any,
        failure: BaseException | None,
    ) -> None:
        if session.current_wait is not wait:
            return  # The client has disconnected or been unblocked.
        assert wait.waiting_request is not None
        self._gate.advance_clock()
        if self._holds.must_wait(session, *wait.waiting_request):
            retry = partial(self._on_job_done, session, wait, coroutine, result, failure)
            self._postponed.append(retry)
            self._ticker.update()
            return
        self._release_held_bytes(coroutine)

        def resume() -> bytes:
            outcome = coroutine.resume(result, failure, self._total_held_bytes)
            if isinstance(outcome, bytes):
                return outcome
            self._start_job(session, wait, coroutine, outcome)
            return NO_REPLY

        answer: bytes | CommandError
        try:
            self._gate.check_again(
                session, *wait.waiting_request, has_written=coroutine.has_written
            )
            answer = self._gate.run_checked_command(session, *wait.waiting_request, resume)
        except CommandError as error:
            answer = error
        except Exception as bug:
            self._context.log.exception(f"A command of client {session.address} failed", bug)
            answer = CommandError(b"ERR internal error: the command failed, see the server's log")
        if answer:
            self._clients.unpark(session, answer)


def _run_job_inline(job: ThreadJob) -> tuple[Any, BaseException | None]:
    try:
        return job.function(*job.arguments), None
    except Exception as failure:
        return None, failure


class _Coroutine:
    """The generator of a suspended command, with its budget."""

    def __init__(
        self,
        generator: Generator[Any, Any, Any],
        make_scope: Callable[[], AbstractContextManager[None]],
        reply: Callable[[Any], bytes],
        effects: Effects,
    ) -> None:
        self._generator = generator
        self._make_step_scope = make_scope
        self._encode_reply = reply
        self._effects = effects
        self.has_written = False
        self.budget: Budget | None = None

    def resume(
        self, result: Any, failure: BaseException | None, held_bytes: int | None
    ) -> bytes | ThreadJob | AllShardsRequest:
        """Resume the generator; return its next job, or the encoded reply if it finishes.

        `held_bytes` is the memory held by other suspended commands. If it is None, the step
        allowance isn't renewed.
        """
        job: object
        dirty_before = self._effects.dirty
        with self._make_step_scope():
            running = THREAD_STATE.running_command
            budget = self.budget or running.budget()
            self.budget = budget
            running.set_budget(budget)
            if held_bytes is not None:
                renew_budget(budget, held_bytes)
            failure = failure or timeout_error(budget)
            try:
                if failure is not None:
                    job = self._generator.throw(failure)
                else:
                    job = self._generator.send(result)
            except StopIteration as end:
                return self._encode_reply(end.value)
        self.has_written |= self._effects.dirty != dirty_before
        if not isinstance(job, ThreadJob | AllShardsRequest):
            self._generator.close()
            raise TypeError(
                f"`yield` what `run_in_thread` or `call_all_shards` returns, not {job!r}"
            )
        return job
