"""Watch credential files, and reload them when their contents change.

Files are compared by content, because Kubernetes updates a volume by swapping a symbolic link. They
are read in threads, so that a hung mount doesn't stop the node. If a file is invalid, the previous
credentials stay in effect, and the file is tried again at every poll.
"""

from collections.abc import Callable
from math import inf
from typing import Final, Protocol

import trio

from ...dispatch.request_stats import CredentialReloadStats, RequestStats
from ...machine import Machine
from ...platforms import clocks, files, threads
from .clock import update_clock

POLL_INTERVAL_S: Final = 1.0
#: New contents must stay the same for this long, since the file may still be being written.
DEBOUNCE_S: Final = 0.25
#: A read that takes longer is reported as a failure.
READ_TIMEOUT_S: Final = 10.0


class CredentialError(Exception):
    """A credential file is unreadable or invalid. The message never contains a secret."""


class ReloadableCredential[T](Protocol):
    """A kind of credential that comes from files. `T` represents their contents."""

    #: The name in log messages, INFO and metrics.
    kind: str

    def loaded_contents(self) -> T:
        """Return the contents that were loaded last. Each load must create a new object."""

    def read(self) -> T:
        """Return the current contents, or raise CredentialError. This runs in a thread."""

    def make_applier(self, contents: T) -> Callable[[], None]:
        """Validate the contents in a thread, and return a function that applies them.

        Both steps may raise CredentialError.
        """


def read_file(path: str) -> bytes:
    """Return the contents of a file, or raise CredentialError."""
    try:
        return files.read_bytes(path)
    except OSError as failure:
        raise CredentialError(f"cannot read '{path}': {failure.strerror or failure}") from None


class CredentialReloader:
    """Keeps one kind of credential up to date. `flush` disconnects the clients that were closed."""

    def __init__[T](
        self, credential: ReloadableCredential[T], machine: Machine, flush: Callable[[], object]
    ) -> None:
        self._credential = credential
        self._machine = machine
        self._disconnect_closed_clients = flush
        #: When the thread started the read that it is in.
        self._read_started_s = inf
        self._reload_stats = CredentialReloadStats()
        machine.parts[RequestStats].credential_reloads[credential.kind] = self._reload_stats

    async def run(self) -> None:
        """Poll the files until cancelled."""
        is_stopped = threads.Event()
        self._machine.timers.add_check(self._report_if_watcher_is_hung)
        try:
            while True:
                try:
                    await _in_thread(lambda: self._wait_for_change(is_stopped))
                except CredentialError:
                    await trio.sleep(POLL_INTERVAL_S)  # `poll` reports the error.
                await self.poll()
        finally:
            is_stopped.set()

    def _wait_for_change(self, is_stopped: threads.Event) -> None:
        """Return once `poll` has something to do. This runs in a thread, so the node can sleep."""
        credential = self._credential
        while not is_stopped.wait(POLL_INTERVAL_S):
            self._read_started_s = clocks.monotonic()
            try:
                is_changed = credential.read() != credential.loaded_contents()
            except CredentialError:
                return  # `poll` reports the error.
            finally:
                self._read_started_s = inf
            if is_changed or self._reload_stats.current_error:
                return

    def _report_if_watcher_is_hung(self) -> None:
        if clocks.monotonic() - self._read_started_s > READ_TIMEOUT_S:
            self._record_hung_read()

    async def poll(self) -> None:
        """Reload the credential if its files have changed, and record the outcome."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._report_if_hung)
            try:
                await self._reload()
            except CredentialError as failure:
                self._record_failure(str(failure))
            nursery.cancel_scope.cancel()

    async def _reload(self) -> None:
        credential = self._credential
        old = credential.loaded_contents()
        new = await _in_thread(credential.read)
        if new != old:
            await trio.sleep(DEBOUNCE_S)
            if new != await _in_thread(credential.read):
                return
            apply = await _in_thread(lambda: credential.make_applier(new))
            if new != await _in_thread(credential.read):
                # `make_applier` may have opened the files again, and seen parts of a later version.
                return
            if credential.loaded_contents() is not old:
                # A command such as ACL SAVE or CONFIG SET ran in the meantime, and is more recent.
                return
            update_clock(self._machine.clock)
            apply()
            self._disconnect_closed_clients()
            self._reload_stats.count += 1
            self._machine.log.notice(f"Reloaded the credentials ({credential.kind}).")
        elif self._reload_stats.current_error:
            self._machine.log.notice(f"The credential files ({credential.kind}) are valid again.")
        self._reload_stats.current_error = ""

    async def _report_if_hung(self) -> None:
        # The read isn't abandoned, because each further attempt would leak another thread.
        await trio.sleep(READ_TIMEOUT_S)
        self._record_hung_read()

    def _record_hung_read(self) -> None:
        self._record_failure(f"reading the files takes more than {READ_TIMEOUT_S:g} seconds")

    def _record_failure(self, reason: str) -> None:
        if reason != self._reload_stats.current_error:
            self._reload_stats.current_error = reason
            self._reload_stats.failure_count += 1
            self._machine.log.warning(
                f"Cannot reload the credentials ({self._credential.kind}), so the previous ones "
                f"stay in effect: {reason}"
            )


async def _in_thread[T](function: Callable[[], T]) -> T:
    try:
        return await threads.run_in_thread(function, may_hang=True)
    except threads.NoThreadError:
        raise CredentialError("cannot start a thread") from None
