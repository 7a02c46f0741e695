"""Invariants that must hold after every step, regardless of the messages received.

Both the simulator and real servers check them. A step that violates an invariant produces no
outputs, so nothing is acknowledged. The next tick fails too, which stops the server.
"""

from attrs import define

from ....gossip.model.invariants import BrokenInvariant
from .state import MemberState, Role


@define(eq=False)
class Invariants:
    """An invariant checker that tracks values that must never decrease."""

    #: The last term in which the member was the primary, and its commit offset in that term.
    _last_term_and_commit_offset: tuple[int, int] = (0, 0)

    def check(self, state: MemberState) -> None:
        """Raise BrokenInvariant if the state is inconsistent or has regressed."""
        if state.written_offset > state.log_end:
            raise BrokenInvariant("the written offset is past the end of the log")
        primary = state.primary_state
        if (primary is not None) != (state.role is Role.PRIMARY):
            raise BrokenInvariant("the primary state does not match the role")
        if primary is not None:
            commit_point = state.term, primary.commit_offset
            if primary.commit_offset > state.log_end:
                raise BrokenInvariant("the commit offset is past the end of the log")
            if commit_point < self._last_term_and_commit_offset:
                raise BrokenInvariant("the commit offset has decreased")
            self._last_term_and_commit_offset = commit_point
