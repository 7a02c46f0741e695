"""Helps tests that record which Python functions a request calls."""

from traceback import walk_stack
from types import FrameType


def is_reporting_slow_command(frame: FrameType) -> bool:
    """Return whether a call only happens because a command took a millisecond or more.

    On a busy machine, that can be any command, so tests have to ignore these calls.
    """
    return any(each.f_code.co_name == "on_slow_command" for each, _ in walk_stack(frame))
