"""The helper process that loads missing keys for a node.

    python -m clustrio.node.runtime.extensions.source_worker \\
        [--show-errors] DIRECTORY EXTENSION...

The node passes it sockets. The first is a lifeline: the process exits when the node closes it. Each
of the others is a connection to the node, served by its own thread. Most threads request missing
keys, call the matching source function, and store the result. Each source with a writer has an
additional thread, which writes clients' changes to the database.
"""

import sys
import traceback
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from inspect import isawaitable
from io import TextIOWrapper
from typing import Any, Final

import hiredis
from attrs import define, field

from ...client.channel import Argument, Channel, Command, PipelineReplies
from ...config import Config
from ...platforms import clocks, files, process, sockets, threads
from ...sources.declaring import (
    DECLARED_SOURCES,
    FAILURE_TTL_MS,
    SourceFunction,
    find_source_for_key,
)
from .files import load_extensions

_CHUNK_BYTES: Final = 1 << 16

#: The maximum number of failures per round, which is enough to isolate a bad change in a large
#: batch. After that, the database is probably down, so the worker pauses.
_WRITE_FAILURES_PER_ROUND_MAX: Final = 12
_BACKOFF_MAX_MS: Final = 600_000
_CHANGE_POLL_INTERVAL_MIN_S: Final = 0.05
_RETRY_DELAY_S: Final = 1.0
_BLOCKING_READ_TIMEOUT_MS: Final = 1_000

AnySourceFunction = SourceFunction[..., Any]
#: Awaits a result if it is a coroutine.
ResultAwaiter = Callable[[Any], Any]


class NodeGoneError(Exception):
    """The node has closed the connection."""


class NodeConnection:
    """A connection to the node."""

    def __init__(self, connection: sockets.Socket) -> None:
        self._socket = connection
        self._channel = Channel()

    def call_with_retry(self, *command: Argument) -> Any:
        """Retry a command until it succeeds. A node rejects it while loading or without quorum."""
        while isinstance(reply := self.call(*command), hiredis.ReplyError):
            if not str(reply).startswith(("LOADING", "CLUSTERDOWN")):
                print(f"the node rejected SOURCE {command[1]!s}: {reply}", flush=True)
            clocks.sleep(_RETRY_DELAY_S)
        return reply

    def call(self, *command: Argument) -> Any:
        """Send a command and wait for its reply, which can be an error."""
        ticket, data = self._channel.encode_pipeline(command)
        try:
            self._socket.sendall(data)
            while received := self._socket.recv(_CHUNK_BYTES):
                for event in self._channel.receive(received):
                    if isinstance(event, PipelineReplies) and event.pipeline_id == ticket:
                        return event.replies[0]
        except OSError as failure:
            raise NodeGoneError from failure
        raise NodeGoneError


def _error_text(failure: Exception, location: str, *, shows_errors: bool) -> str:
    """Return the error text for clients. Messages are hidden, as they may contain data."""
    name = f"{type(failure).__name__}{location}"
    if not shows_errors:
        return f"{name}; see the node's log"
    return f"{name}: {failure}"


@define
class MissingKeyLoader:
    """Loads the keys that arrive on one connection."""

    _node_connection: NodeConnection
    _source_functions: Sequence[AnySourceFunction]
    _await_result: ResultAwaiter
    _shows_errors: bool = False

    def run(self) -> None:
        """Load keys until the node closes the connection."""
        patterns = [each.pattern.text for each in self._source_functions]
        while True:
            for key, token in self._node_connection.call_with_retry("SOURCE", "SERVE", *patterns):
                reply = self._node_connection.call(*self.load_key(key, token))
                if isinstance(reply, hiredis.ReplyError):
                    self._node_connection.call(
                        "SOURCE", "FAIL", key, token, FAILURE_TTL_MS, str(reply)
                    )

    def load_key(self, key: bytes, token: bytes) -> Command:
        """Load a key, and return the command that reports the result to the node."""
        source = find_source_for_key(self._source_functions, key)
        if source is None:
            return ("SOURCE", "FILL", key, token, FAILURE_TTL_MS)
        try:
            arguments = source.arguments_of(key)
            if arguments is None:
                return ("SOURCE", "FILL", key, token, FAILURE_TTL_MS)
            result = self._await_result(source(**arguments))
            if result is None:
                return ("SOURCE", "FILL", key, token, source.not_found_ttl_ms)
            value, ttl_ms = source.encode_with_ttl(result)
        except Exception as failure:
            traceback.print_exc()
            reason = _error_text(failure, f" in {source.__name__}", shows_errors=self._shows_errors)
            return ("SOURCE", "FAIL", key, token, FAILURE_TTL_MS, reason)
        return ("SOURCE", "FILL", key, token, ttl_ms, value)


@define
class WriteBehindWorker:
    """Writes the changes of one source to the database, in batches."""

    _node_connection: NodeConnection
    _source_function: AnySourceFunction
    _await_result: ResultAwaiter
    _shows_errors: bool = False
    #: The current backoff for each key whose change the database has rejected, in milliseconds.
    _backoff_ms_by_key: dict[bytes, int] = field(factory=dict, init=False)
    _failure_count: int = field(default=0, init=False)

    def run(self) -> None:
        """Write changes until the node closes the connection."""
        source = self._source_function
        args = (source.pattern.text, source.write_delay_ms, source.write_batch_size)
        # If clients wait for confirmation, block on the node instead of polling.
        block_args = ("BLOCK", _BLOCKING_READ_TIMEOUT_MS) if source.save_timeout_ms else ()
        while True:
            changes = self._node_connection.call_with_retry("SOURCE", "UNSAVED", *block_args, *args)
            self._failure_count = 0
            if changes:
                ((_, _, version), *_) = changes
                self.write_batch(
                    self.reject_keys_without_row([each[:2] for each in changes]), version
                )
            if self._failure_count >= _WRITE_FAILURES_PER_ROUND_MAX:
                clocks.sleep(_RETRY_DELAY_S)
            elif self._failure_count or not (changes or block_args):
                clocks.sleep(min(max(source.write_delay_ms / 2000, _CHANGE_POLL_INTERVAL_MIN_S), 1))

    def reject_keys_without_row(
        self, changes: Sequence[tuple[bytes, bytes]]
    ) -> Sequence[tuple[bytes, bytes]]:
        """Return the changes whose keys map to a row, and report the rest as refused.

        The node rejects writes to unmapped keys such as user:x, but may still hold some from before
        the source function was changed. They must not block the other changes.
        """
        unmapped = {key for key, _ in changes if not self._source_function.accepts_key(key)}
        if not unmapped:
            return changes
        print(
            f"{len(unmapped)} changed keys don't map to any row, for example {min(unmapped)!r}",
            flush=True,
        )
        self._node_connection.call(
            "SOURCE", "REFUSED", _BACKOFF_MAX_MS, "no row can have this key", *unmapped
        )
        return [(key, payload) for key, payload in changes if key not in unmapped]

    def write_batch(self, changes: Sequence[tuple[bytes, bytes]], version: int) -> None:
        """Write a batch. If the database rejects it, split it in half and retry."""
        if not changes or self._failure_count >= _WRITE_FAILURES_PER_ROUND_MAX:
            return
        source = self._source_function
        try:
            values = {
                source.key_to_writer_arg(key): _value_of_change(payload) for key, payload in changes
            }
            self._await_result(source.call_writer(values, version))
        except Exception as failure:
            self._failure_count += 1
            if len(changes) > 1:
                middle = len(changes) // 2
                self.write_batch(changes[:middle], version)
                self.write_batch(changes[middle:], version)
                return
            traceback.print_exc()
            ((key, _),) = changes
            pause_ms = self._backoff_ms_by_key.get(key, max(source.write_delay_ms, FAILURE_TTL_MS))
            self._backoff_ms_by_key[key] = min(2 * pause_ms, _BACKOFF_MAX_MS)
            reason = _error_text(failure, "", shows_errors=self._shows_errors)
            self._node_connection.call("SOURCE", "REFUSED", pause_ms, reason, key)
            return
        saved: list[bytes | int] = []
        for key, payload in changes:
            self._backoff_ms_by_key.pop(key, None)
            saved += [key, payload, self._ttl_ms(payload)]
        self._node_connection.call("SOURCE", "SAVED", *saved)

    def _ttl_ms(self, payload: bytes) -> int:
        try:
            return self._source_function.encode_with_ttl(payload[1:])[1] if payload else 1
        except Exception:
            # `ttl` may expect the type that the source function returns, but clients can store
            # anything. Use a short TTL, so that the next reader reloads the row.
            traceback.print_exc()
            return FAILURE_TTL_MS


def _value_of_change(payload: bytes) -> bytes | None:
    """Return the value in a change, or None if the key was deleted."""
    return payload[1:] if payload else None


def make_result_awaiter(stack: ExitStack, sources: Sequence[AnySourceFunction]) -> ResultAwaiter:
    """Return a function that runs coroutines in one asyncio loop, as database drivers need."""
    if not any(each.is_async for each in sources):
        return lambda result: result
    from anyio.from_thread import start_blocking_portal

    portal = stack.enter_context(start_blocking_portal("asyncio"))

    def finish(result: Any) -> Any:
        async def wait() -> Any:
            return await result

        return portal.call(wait) if isawaitable(result) else result

    return finish


def main(args: Sequence[str]) -> None:
    """Load the extensions, and serve the node until it exits."""
    shows_errors = args[0] == "--show-errors"
    args = args[shows_errors:]
    lifeline, *connections = sockets.receive_inherited_sockets()
    threads.start(partial(_exit_when_node_exits, lifeline), "lifeline")
    for stream in (sys.stdout, sys.stderr):
        # The node decodes the output as UTF-8, which isn't the default on Windows.
        assert isinstance(stream, TextIOWrapper)
        stream.reconfigure(encoding="utf-8", errors="backslashreplace")
    # Resolve relative paths in sources like the path of the extension file, not relative to the
    # data directory.
    directory = files.absolute_path(args[0])
    try:
        files.change_directory(directory)
    except OSError as failure:
        print(
            f"relative paths are resolved from {files.working_directory()}: {failure}", flush=True
        )
    config = Config()
    config.file_only_lines += [("extension", [name]) for name in args[1:]]
    load_extensions(config, directory)
    with ExitStack() as stack:
        await_result = make_result_awaiter(stack, DECLARED_SOURCES)
        nodes = [NodeConnection(each) for each in connections]
        savers = [
            WriteBehindWorker(nodes.pop(), each, await_result, shows_errors=shows_errors)
            for each in DECLARED_SOURCES
            if each.writer_function is not None
        ]
        loaders = [
            MissingKeyLoader(node, DECLARED_SOURCES, await_result, shows_errors=shows_errors)
            for node in nodes
        ]
        workers: list[MissingKeyLoader | WriteBehindWorker] = [*savers, *loaders]
        started = [
            threads.start(partial(_run_worker, each), "source", is_daemon=False) for each in workers
        ]
        for thread in started:
            thread.join()


def _exit_when_node_exits(lifeline: sockets.Socket) -> None:
    """Exit once the node is gone. Workers don't notice that while waiting for the database."""
    with suppress(ConnectionError):  # Windows resets the connections of a killed process.
        lifeline.recv(1)
    process.exit_now(0)


def _run_worker(worker: MissingKeyLoader | WriteBehindWorker) -> None:
    try:
        worker.run()
    except NodeGoneError:
        code = 0
    except BaseException:
        traceback.print_exc()
        code = 1
    # Exit without joining the other threads, which may be blocked on the database.
    sys.stderr.flush()
    process.exit_now(code)


if __name__ == "__main__":
    main(sys.argv[1:])
