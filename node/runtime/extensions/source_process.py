"""Start the process that loads missing keys, and restart it when it exits."""

import sys
from contextlib import ExitStack
from typing import Final

import trio

from ...dispatch.acl.accounts import Accounts
from ...dispatch.kernel import Log
from ...platforms import sockets
from ...sources.declaring import DECLARED
from ...sources.loads import Loads
from ...sources.write_behind import Unsaved
from ..clients.dataplane import DataPlane

#: The number of keys that the process loads concurrently.
_LOADERS: Final = 8
_PAUSE_MIN_S: Final = 0.1
_PAUSE_MAX_S: Final = 30.0
_NO_ADDRESS: Final = ":0"
_MODULE: Final = "clustrio.node.runtime.extensions.source_worker"


class SourceProcess:
    """The helper process that runs a node's source functions."""

    def __init__(self, plane: DataPlane, log: Log, directory: str) -> None:
        """Declare the sources to the node. `directory` is the configuration directory."""
        self._plane = plane
        self._log = log
        machine = plane.machine
        named = [words[0] for name, words in machine.config.other_lines if name == "extension"]
        self._words = [directory, *(name for name in named if not name.startswith("-"))]
        # If every client may use DEBUG, there's no point in hiding error messages.
        if machine.config.enable_debug_command == "yes":
            self._words.insert(0, "--show-errors")
        for source in DECLARED:
            machine.parts[Loads].declare(source.pattern.text, source.wait_ms)
            if source.write is not None:
                machine.parts[Unsaved].declare(
                    source.pattern.text, source.confirm_ms, source.has_row
                )
        self._connections = _LOADERS + sum(each.write is not None for each in DECLARED)

    async def run(self) -> None:
        """Keep the process running until canceled, restarting it with exponential backoff."""
        pause_s = _PAUSE_MIN_S
        while True:
            started_s = trio.current_time()
            code = await self._run_once()
            if trio.current_time() - started_s > _PAUSE_MAX_S:
                pause_s = _PAUSE_MIN_S
            self._log.warning(
                f"The process that loads missing keys exited with code {code}. Restarting it in "
                f"{pause_s:g} s"
            )
            await trio.sleep(pause_s)
            pause_s = min(2 * pause_s, _PAUSE_MAX_S)

    async def _run_once(self) -> int:
        # The process exits when this socket is closed, which also happens if the node is killed.
        lifeline, watched = sockets.open_pair()
        with lifeline, watched:
            return await self._run_with(watched)

    async def _run_with(self, watched: sockets.Socket) -> int:
        with ExitStack() as stack:
            connections = [stack.enter_context(self._connect()) for _ in range(self._connections)]
            command = [sys.executable, "-m", _MODULE, *self._words]
            process = await sockets.start_child(command, [watched, *connections])
        try:
            assert process.stdout is not None
            unfinished = b""
            async for data in process.stdout:
                *lines, unfinished = (unfinished + data).split(b"\n")
                for line in lines:
                    self._log.warning(f"Sources: {line.decode(errors='replace').rstrip()}")
            return await process.wait()
        finally:
            process.kill()
            with trio.CancelScope(shield=True):
                await process.wait()

    def _connect(self) -> sockets.Socket:
        """Open a connection to the node with full permissions, and return the other end."""
        own, other = sockets.open_pair()
        session = self._plane.add(own)
        # On Windows, the pair uses TCP, but it must not look like a client from outside.
        session.address = session.local_address = _NO_ADDRESS
        session.account = self._plane.machine.parts[Accounts].node
        session.authenticated, session.name = True, b"clustrio-source"
        session.stream.logged_in()
        session.regate()
        return other
