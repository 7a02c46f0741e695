"""Track the running extension command and its duration, since it blocks all clients."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from importlib import import_module
from threading import local
from typing import Any, Final, Protocol

from ..core import ExtensionFrame
from ..dispatch.session import OUTPUT_LIMIT_EXEMPT_BYTES, Session
from ..resp.encoder import ReplyTooLargeError
from .budget import Budget, command_memory_limit, memory_limit_error, new_update_budget

#: The minimum interval between warnings about the same slow function.
_SLOW_WARNING_INTERVAL_MS: Final = 60_000


class Watchdog(Protocol):
    """A watchdog that monitors functions from another thread."""

    def start(self) -> None:
        """Start monitoring. Called by the first function that runs after an idle period."""

    def slow_function_line_number(self, number: int) -> int | None:
        """Return a line at which the slow function was sampled, or None."""


def _unlimited_budget() -> Budget:
    return Budget(None, int)


class RunningCommand(ExtensionFrame):
    """The running command of a node."""

    __slots__ = (
        "_budget",
        "_budget_command_number",
        "_last_slow_warning_ms",
        "index_update_budget",
        "watchdog",
        "writable_keys",
    )
    session: Session | None

    def __init__(self) -> None:
        super().__init__()
        #: The keys that the function may modify.
        self.writable_keys: list[Any] = []
        #: Set by the runtime.
        self.watchdog: Watchdog | None = None
        self._last_slow_warning_ms: dict[Callable[..., Any], int] = {}
        #: The budget is created lazily, because most commands don't need one.
        self._budget = _unlimited_budget()
        #: The number of the command that the budget belongs to.
        self._budget_command_number = -1
        #: Set during an index update, which is exempt from the time limit.
        self.index_update_budget: Budget | None = None

    def budget(self) -> Budget:
        """Return the budget of the running index update or command."""
        if self.index_update_budget is not None:
            return self.index_update_budget
        if self.function is None or self.session is None:
            return _unlimited_budget()
        if self._budget_command_number != self.command_serial:
            context = self.session.context
            # A replica must apply its primary's writes regardless of its own limits.
            is_limited = not context.clock.is_replaying
            reply_limit_bytes = self.session.reply_limit_bytes
            self.set_budget(
                Budget(
                    context.config,
                    context.timer_ns,
                    context.log,
                    is_limited=is_limited,
                    reply_limit_bytes=reply_limit_bytes,
                )
            )
        return self._budget

    def set_budget(self, budget: Budget) -> None:
        """Make this the budget of the running function."""
        self._budget = budget
        self._budget_command_number = self.command_serial

    def encode_reply_within_limits(self, session: Session, result: Any, is_write: bool) -> bytes:
        context = session.context
        if context.clock.is_replaying:
            return session.encoder.encode(result)
        limit = command_memory_limit(context.config)
        reply_limit_bytes = max(session.reply_limit_bytes or limit, OUTPUT_LIMIT_EXEMPT_BYTES)
        try:
            return session.encoder.encode(result, min(reply_limit_bytes, limit))
        except ReplyTooLargeError:
            # After a write, an error reply would wrongly imply that nothing has changed.
            if reply_limit_bytes < limit or is_write:
                return session.reject_oversized_reply()
            raise memory_limit_error(limit) from None

    def on_unmonitored_start(self) -> None:
        if self.watchdog is not None:
            self.watchdog.start()

    def on_slow_function(self, function: Callable[..., Any], elapsed_ns: int) -> None:
        session = self.session
        elapsed_ms = elapsed_ns // 1_000_000
        assert session is not None
        now_ms = session.context.clock.now_ms
        is_stopped = self.timed_out_command_serial == self.command_serial
        if (
            not is_stopped
            and now_ms - self._last_slow_warning_ms.get(function, -_SLOW_WARNING_INTERVAL_MS)
            < _SLOW_WARNING_INTERVAL_MS
        ):
            return
        self._last_slow_warning_ms[function] = now_ms
        line = (
            None
            if self.watchdog is None
            else self.watchdog.slow_function_line_number(self.command_serial)
        )
        code = function.__code__
        outcome = " It was stopped after `extension-time-limit`." if is_stopped else ""
        session.context.log.warning(
            f"The extension {code.co_filename} blocked all clients for {elapsed_ms} ms: "
            f"{function.__name__} in line {line or code.co_firstlineno}.{outcome} Move slow work "
            "to `yield run_in_thread(...)`."
        )


class _ThreadState(local):
    """Per-thread state. Each thread may run a node, which runs one command at a time."""

    def __init__(self) -> None:
        self.running_command = RunningCommand()
        #: Imports a built-in module. The runtime substitutes an implementation that keeps a cluster
        #: node alive during the import.
        self.import_module: Callable[[str], object] = import_module


#: Thread-local reads are slow, so keep `THREAD_STATE.running_command` in a variable.
THREAD_STATE: Final = _ThreadState()


def budget() -> Budget:
    """Return the running command's budget. Charge it before doing work or making changes."""
    return THREAD_STATE.running_command.budget()


@contextmanager
def index_update_budget(limits: Budget) -> Iterator[None]:
    """Run an index update with a fresh budget based on `limits`, without a time limit."""
    running = THREAD_STATE.running_command
    outer = running.index_update_budget
    try:
        running.index_update_budget = new_update_budget(limits)
        yield
    finally:
        running.index_update_budget = outer
