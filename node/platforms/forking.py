"""Hooks for programs that fork while they use Clustrio."""

import sys
from collections.abc import Callable

if sys.platform == "win32":

    def register_at_fork(**hooks: Callable[[], object]) -> None:
        """Do nothing, because Windows can't fork."""

else:
    import os

    def register_at_fork(**hooks: Callable[[], object]) -> None:
        """Register functions to call around a fork, like `os.register_at_fork`."""
        os.register_at_fork(**hooks)
