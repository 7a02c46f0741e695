"""The state of the running script or function. A node runs at most one at a time.

Once a script exceeds `busy-reply-threshold`, the node periodically serves other clients, but
answers almost all of their commands with -BUSY. Clients can kill the script as long as it hasn't
written anything.
"""

from collections.abc import Callable
from typing import Final

from ..core import Loop, ScriptState
from ..dispatch.checks import CheckStep
from ..dispatch.context import NodeContext
from ..dispatch.gate import Gate
from ..dispatch.process import Process
from ..dispatch.registry import Command, Flag
from ..dispatch.session import Session
from ..errors import BUSY_SCRIPT, CommandError

BUSY_FUNCTION_ERROR: Final = CommandError(
    b"BUSY Redis is busy running a script. You can only call FUNCTION KILL or SHUTDOWN NOSAVE."
)
_UNKILLABLE: Final = CommandError(
    b"UNKILLABLE Sorry the script already executed write commands against the dataset. You can "
    b"either wait the script termination or kill the server in a hard way using the SHUTDOWN "
    b"NOSAVE command."
)


class RunningScript(ScriptState):
    """The running script or function, and its client."""

    _node_context: NodeContext
    _command_gate: Gate

    def __init__(self, context: NodeContext, gate: Gate, process: Process, loop: Loop) -> None:
        super().__init__(context, gate)
        self._process = process
        #: Must be called before the script runs a command in Python, or affects other clients.
        self.hand_changes_to_python = loop.hand_changes_to_python
        #: Callbacks that periodically receive the script's run time in milliseconds.
        self.elapsed_time_callbacks: list[Callable[[int], None]] = []

    def on_abnormal_end(self) -> None:
        """Leave the busy state, and discard the effects of an abandoned script."""
        if self.is_over_time_limit:
            self.is_over_time_limit = False
            self._command_gate.set_check(CheckStep.BUSY, None)
        if self.is_stopped_by_shutdown:
            self._node_context.keyspace.effects.take_batch()

    @property
    def elapsed_ms(self) -> int:
        """The script's run time, measured from the first check."""
        self.started_ns = self.started_ns or self._node_context.timer_ns()
        return (self._node_context.timer_ns() - self.started_ns) // 1_000_000

    @property
    def busy_error(self) -> CommandError:
        """The error that other clients get after the threshold."""
        return BUSY_FUNCTION_ERROR if self.is_function else BUSY_SCRIPT

    def serve_other_clients_if_slow(self) -> bool:
        """Serve other clients if the script is slow, and return whether it must stop.

        Lua calls this periodically.
        """
        session = self.session
        if session is None:
            return False
        try:
            self.hand_changes_to_python()
            for listener in self.elapsed_time_callbacks:
                listener(self.elapsed_ms)
            threshold_ms = self._node_context.config.busy_reply_threshold
            if threshold_ms <= 0 or self.elapsed_ms < threshold_ms:
                return self.must_stop
            if not self.is_over_time_limit:
                self.is_over_time_limit = True
                session.script_clock_us = -1
                self._node_context.log.warning(
                    f"Slow script detected: still in execution after {self.elapsed_ms} "
                    "milliseconds. You can try killing the script using the "
                    f"{'FUNCTION' if self.is_function else 'SCRIPT'} KILL command. Script name "
                    f"is: {self.name.decode('latin-1')}."
                )
                self._command_gate.set_check(CheckStep.BUSY, self._reject_while_busy)
            self._process.serve_other_clients(session)
        except Exception as failure:
            self._node_context.log.exception("Serving others during a script failed", failure)
            return True
        return self.must_stop

    def _reject_while_busy(self, session: Session, command: Command, args: list[bytes]) -> None:
        if Flag.ALLOW_BUSY not in command.flags:
            raise self.busy_error

    def kill(self, *, is_function: bool) -> None:
        """Handle FUNCTION KILL or SCRIPT KILL. Raise CommandError if killing isn't possible."""
        if not self.is_over_time_limit:
            raise CommandError(b"NOTBUSY No scripts in execution right now.")
        if self.has_written:
            raise _UNKILLABLE
        if is_function is not self.is_function:
            raise self.busy_error
        self.must_stop = True

    def abort_for_shutdown(self) -> None:
        """Stop the script for a shutdown; none of its changes may become visible."""
        if self.session is not None:
            self.must_stop = True
            self.is_stopped_by_shutdown = True
