"""Runs a user-supplied program while faults are being injected.

The program receives the cluster's address in REDIS_URL. Its output goes to stderr, along with the
progress messages.
"""

import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from ....node.platforms import children, shell
from ...local.errors import LocalServerError


class Companion:
    """A program that runs during the test; `exit_code` is None until it has ended."""

    def __init__(self, command: Sequence[str]) -> None:
        self.command = command
        self.exit_code: int | None = None

    @contextmanager
    def running(self, url: str) -> Iterator[None]:
        """Run the program during the block, and then wait for it to exit."""
        environment = {**os.environ, "REDIS_URL": url}
        try:
            process = children.start(
                shell.command_line(self.command),
                environment=environment,
                stdin=None,
                stdout=2,
                shares_terminal=True,
            )
        except OSError as failure:
            raise LocalServerError(f"cannot run {self.command[0]}: {failure.strerror}") from None
        try:
            yield
            self.exit_code = shell.wait_for_exit(process)
        finally:
            if self.exit_code is None:
                process.kill()
                process.wait()
