"""Stop a fixture's servers only in the process that has started them."""

import contextlib
import os
from collections.abc import Iterator
from typing import Final

#: If these were garbage collected, the `finally` blocks of their context managers would still run.
_inherited_stacks: Final[list[contextlib.ExitStack]] = []


@contextlib.contextmanager
def cleanup_in_this_process() -> Iterator[contextlib.ExitStack]:
    """Yield an exit stack that a forked child doesn't unwind, so the parent keeps its servers."""
    pid = os.getpid()
    with contextlib.ExitStack() as stack:
        try:
            yield stack
        finally:
            if os.getpid() != pid:
                _inherited_stacks.append(stack.pop_all())
