"""Runs a user-supplied program while faults are being injected.

The plan starts once the program has connected, so that no fault hits it while it is starting. The
program must keep running until the last fault has ended, or it hasn't been tested. Its output goes
to stderr, along with the progress messages.
"""

import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from ...node.platforms import children, shell
from ..common.polling import poll_until
from ..local.cluster import LocalCluster, network_of
from ..local.errors import LocalServerError

#: The variable with the path of a file that is created once the cluster has been repaired.
DONE_FILE_ENV_VARIABLE: Final = "CHAOS_DONE_FILE"


class NeverConnectedError(LocalServerError):
    """The program exited without connecting to the cluster."""


class UserProgram:
    """A program that runs during the test; `exit_code` is None until it has ended."""

    def __init__(self, command: Sequence[str]) -> None:
        self.command = command
        self.exit_code: int | None = None
        self._exited_before_faults_ended = False

    @contextmanager
    def running(self, cluster: LocalCluster) -> Iterator[None]:
        """Start the program, run the block once it has connected, and wait for it to exit."""
        done_file = cluster.directory / "chaos-done"
        connections = network_of(cluster).relay.total_client_connections
        process = self._start(cluster, done_file)
        self._process = process
        try:
            poll_until(
                lambda: (
                    process.poll() is None
                    and network_of(cluster).relay.total_client_connections == connections
                ),
                lambda reason, elapsed_s: None,
            )
            if network_of(cluster).relay.total_client_connections == connections:
                raise NeverConnectedError(
                    f"{self.command[0]} exited with code {process.returncode} without connecting "
                    "to the cluster, so nothing was tested: connect to the address in REDIS_URL"
                )
            yield
            done_file.touch()
            self.exit_code = shell.wait_for_exit(process)
        finally:
            if self.exit_code is None:
                process.kill()
                process.wait()

    def _start(self, cluster: LocalCluster, done_file: Path) -> children.Child:
        environment = {
            **os.environ,
            "REDIS_URL": cluster.url,
            "REDIS_NODES": ",".join(cluster.addresses),
            DONE_FILE_ENV_VARIABLE: str(done_file),
        }
        try:
            return children.start(
                shell.resolve_command_for_popen(self.command),
                environment=environment,
                stdin=None,
                stdout=2,
                shares_terminal=True,
            )
        except OSError as failure:
            raise LocalServerError(f"cannot run {self.command[0]}: {failure.strerror}") from None

    def on_fault_ended(self) -> None:
        """Record whether the program was running until the end of the fault."""
        self._exited_before_faults_ended = self._process.poll() is not None

    @property
    def has_passed(self) -> bool:
        """Whether the program ran during all faults, and then exited with code 0."""
        return self.exit_code == 0 and not self._exited_before_faults_ended

    @property
    def exit_description(self) -> str:
        """A description of how the program ended."""
        text = f"{self.command[0]} exited with code {self.exit_code}"
        if self.exit_code == 0 and self._exited_before_faults_ended:
            text += (
                " before the last fault had ended; keep it running until the file "
                f"named in {DONE_FILE_ENV_VARIABLE} exists"
            )
        return text
