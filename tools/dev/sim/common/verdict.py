"""The possible verdicts of a run, their exit codes, and the recorded outcome."""

import enum
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from typing import ClassVar

from attrs import define

from clustrio.gossip.model.invariants import BrokenInvariant


class Verdict(enum.IntEnum):
    """How a run ended. The values are exit codes; 2 is reserved for usage errors."""

    OK = 0
    UNSAFE = 1
    STUCK = 3
    #: A check failed for a documented reason; see `cluster/checks/known_limits.py`.
    LIMIT = 4

    @property
    def is_failure(self) -> bool:
        """Whether the run has found a bug, either in the server or in a check."""
        return self in (Verdict.UNSAFE, Verdict.STUCK)


class RunError(Exception):
    """The base class for exceptions that end a run early."""

    verdict: ClassVar[Verdict]

    def __init__(self, checker: str, text: str) -> None:
        super().__init__(f"{checker}: {text}")
        self.checker_name = checker
        self.failure_message = text


class Violation(RunError):  # noqa: N818 - it is what it says
    """An invariant was violated."""

    verdict = Verdict.UNSAFE


class NotConverged(RunError):  # noqa: N818 - it is what it says
    """A healthy cluster didn't converge in time."""

    verdict = Verdict.STUCK


class LimitReached(RunError):  # noqa: N818 - it is what it says
    """A known limit has violated an invariant. `checker_name` is the name of the limit."""

    verdict = Verdict.LIMIT


@define(eq=False)
class SimulationOutcome:
    """The result of a run."""

    seed: int
    verdict: Verdict = Verdict.OK
    failed_checker: str = ""
    failure_message: str = ""
    details: str = ""
    simulated_ms: int = 0
    message_count: int = 0

    @property
    def summary_line(self) -> str:
        """A one-line summary."""
        return (
            f"seed {self.seed}: {self.verdict.name} at {self.simulated_ms} ms: "
            f"{self.failed_checker}: {self.failure_message}"
        )

    @contextmanager
    def capture_verdict(self) -> Iterator[None]:
        """Catch any exception raised in the block, and record it as the verdict."""
        try:
            yield
        except RunError as failure:
            self.verdict = failure.verdict
            self.failed_checker = failure.checker_name
            self.failure_message = failure.failure_message
        except Exception as failure:  # any exception from the core counts as a failure
            self.verdict = Verdict.UNSAFE
            self.failure_message = repr(failure)
            self.failed_checker = "crash"
            if isinstance(failure, BrokenInvariant):
                self.failed_checker = "invariants"
                self.failure_message = str(failure)
            self.details = traceback.format_exc()
