"""The base class for checkers. Each checker verifies one invariant in one world.

The hooks of `Checker` do nothing by default, and the world only calls those that a subclass
overrides. A checker must not modify anything except its own state and
`Write.permitted_loss_reason`. Where possible, it raises `Violation` in the step that violates the
invariant.
"""

from typing import NoReturn

from ...common.verdict import Violation
from ..watcher import Watcher
from ..world import World


class Checker(Watcher):
    """Verifies one invariant during one run."""

    def __init__(self, world: World) -> None:
        self.world = world

    @property
    def now(self) -> int:
        """The simulated time."""
        return self.world.queue.now

    def fail(self, text: str) -> NoReturn:
        """Raise `Violation` with the given message."""
        raise Violation(self.name, text)
