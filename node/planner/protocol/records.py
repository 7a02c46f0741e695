"""The planner's records of recent manual changes and of its attempts to perform steps."""

from typing import NamedTuple

from ..rules.model import FailedStep, Step
from .messages import Declaration


class ManualChange(NamedTuple):
    """A client's change, which pauses planning until a deadline or a new declaration."""

    planning_paused_until: int
    declaration: Declaration | None


class SkippedStep(NamedTuple):
    """A kind of step that this node has given up on, and reports until a deadline."""

    until: int
    failed_step: FailedStep


class StepAttempts(NamedTuple):
    """This node's consecutive attempts to perform a step."""

    step: Step
    attempt_count: int
    last_at: int
