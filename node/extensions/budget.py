"""Limits on the work and memory of extension commands and index updates.

A short request can refer to a large value many times, or multiply its work with a path or a
pattern. The time limit can't interrupt a call into C or an index update, and one second is enough
to allocate gigabytes. Therefore, code whose cost isn't proportional to the request or to a single
value must charge a budget before it does the work or modifies anything.

Steps and bytes are estimated rather than measured, so the same request on the same data always has
the same outcome.
"""

from collections.abc import Callable
from math import inf
from typing import Final

from ..config import Config
from ..dispatch.context import Log
from ..errors import CommandError

#: A step is roughly the time that Python takes to inspect one value.
BUDGET_STEPS_PER_MS: Final = 2000
#: A command may use up to `maxmemory`, but its limit is never lower than this.
_MIN_MEMORY_LIMIT_BYTES: Final = 16 * 1024 * 1024
_DEFAULT_MEMORY_LIMIT_BYTES: Final = 512 * 1024 * 1024
#: A query that yields to other clients may run for this multiple of `extension-time-limit`.
_YIELDING_TIME_LIMIT_FACTOR: Final = 60
#: If RE2 can't use its DFA, it runs every instruction of the program for every byte.
_REGEX_INSTRUCTIONS_PER_STEP: Final = 128
#: The cost of compiling and calling a pattern, expressed as an equivalent input length.
_REGEX_SETUP_COST_BYTES: Final = 64


class OverBudgetError(CommandError):
    """Aborts the entire command.

    This isn't a subclass of `Error`, because functions catch that for individual elements.
    """


def command_memory_limit(config: Config) -> int:
    """Return the limit on a command's memory usage and reply size, in bytes."""
    return max(config.usable_maxmemory or _DEFAULT_MEMORY_LIMIT_BYTES, _MIN_MEMORY_LIMIT_BYTES)


def memory_limit_error(limit_bytes: float, directive: bytes = b"maxmemory") -> OverBudgetError:
    """Return the error for a command that needs more than `limit_bytes` of memory."""
    limit_mb = int(limit_bytes) >> 20
    return OverBudgetError(
        b"ERR the command needs more than %d MB, see '%b'" % (limit_mb, directive)
    )


class Budget:
    """The work and memory that a command or an index update may still use.

    Outside a node, `config` is None and the budget is unlimited.
    """

    def __init__(
        self,
        config: Config | None,
        timer: Callable[[], int],
        log: Log | None = None,
        *,
        is_limited: bool = True,
        reply_limit_bytes: int = 0,
    ) -> None:
        self._config = config
        self.timer = timer
        self._log = log
        #: The client's output limit in bytes, or 0 if there is none.
        self._reply_limit_bytes = reply_limit_bytes
        #: The directive that determines `_memory_limit_bytes`, for the error message.
        self._memory_limit_directive = b"maxmemory"
        self.used_bytes = 0
        self._deadline_ns = inf
        self._steps_left = inf
        self._memory_limit_bytes = inf
        self._is_limited = is_limited
        renew_budget(self)

    def limit_to_reply(self) -> None:
        """Apply the client's output limit. Use this once all further memory is for the reply."""
        limit_bytes = self.used_bytes + max(self._reply_limit_bytes, _MIN_MEMORY_LIMIT_BYTES)
        if self._reply_limit_bytes and self._is_limited and limit_bytes < self._memory_limit_bytes:
            self._memory_limit_bytes = limit_bytes
            self._memory_limit_directive = b"client-output-buffer-limit"

    def spend(self, steps: float = 0, size_bytes: int = 0) -> None:
        """Charge for work, and for memory that stays in use until the command ends."""
        if self.used_bytes + size_bytes > self._memory_limit_bytes:
            raise memory_limit_error(self._memory_limit_bytes, self._memory_limit_directive)
        self.used_bytes += size_bytes
        self._steps_left -= steps
        if self._steps_left < 0:
            raise OverBudgetError(b"ERR the command would exceed 'extension-time-limit'")

    def check(self, size_bytes: int) -> None:
        """Raise an error if a temporary allocation of this size would exceed the budget."""
        if self.used_bytes + size_bytes > self._memory_limit_bytes:
            raise memory_limit_error(self._memory_limit_bytes, self._memory_limit_directive)

    def start_timeout(self, timeout_ms: int = 0) -> None:
        """Abort the command at its first `yield` after `timeout_ms` has elapsed.

        0 selects the maximum timeout. Only the first call has an effect.
        """
        if self._config is not None and self._deadline_ns == inf:
            longest_ms = self._config.extension_time_limit * _YIELDING_TIME_LIMIT_FACTOR or inf
            self._deadline_ns = self.timer() + min(timeout_ms or inf, longest_ms) * 1_000_000


# Extension authors see `Budget`, so what only the node and its built-in modules need follows here.


def new_update_budget(budget: Budget) -> Budget:
    """Return a fresh budget for an index update.

    The same limits apply on replicas and while loading.
    """
    return Budget(budget._config, budget.timer, budget._log)


def budget_allowance(budget: Budget) -> tuple[float, float]:
    """Return the steps and bytes that a new budget gets with the current configuration."""
    config = budget._config
    if config is None:
        return inf, inf
    return config.extension_time_limit * BUDGET_STEPS_PER_MS or inf, command_memory_limit(config)


def log_warning(budget: Budget, text: str) -> None:
    """Log a failure that no client is told about, such as a skipped index update."""
    if budget._log is not None:
        budget._log.warning(text)


def renew_budget(budget: Budget, held_bytes: int = 0) -> None:
    """Reset the step allowance after other clients have been served.

    `held_bytes` is the memory held by other suspended commands, which reduces the limit.
    """
    if budget._config is not None and budget._is_limited:
        budget._steps_left, limit_bytes = budget_allowance(budget)
        budget._memory_limit_bytes = max(limit_bytes - held_bytes, _MIN_MEMORY_LIMIT_BYTES)


def spend_on_pattern(budget: Budget, text_length: int, program_size: int) -> None:
    """Charge for the worst case of a regular expression match, which is uninterruptible."""
    budget.spend(
        (text_length + _REGEX_SETUP_COST_BYTES) * program_size / _REGEX_INSTRUCTIONS_PER_STEP
    )


def timeout_error(budget: Budget) -> OverBudgetError | None:
    """Return the error to raise at a `yield`, or None if the deadline hasn't passed."""
    is_over = budget._deadline_ns < inf and budget.timer() > budget._deadline_ns
    return OverBudgetError(b"ERR Timeout limit was reached") if is_over else None
