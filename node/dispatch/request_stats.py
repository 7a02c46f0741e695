"""Request statistics: counters, errors, slow and large commands, latency spikes.

INFO, SLOWLOG, COMMANDLOG and LATENCY read them. Every command is timed anyway; sizes are measured
only while a log of large commands is enabled.
"""

from collections import deque
from collections.abc import Callable, Sequence
from itertools import islice
from typing import Final, Protocol

from attrs import define, frozen

from ..data.clock import Clock
from ..errors import CommandError, CountedScriptCallError
from .hot_keys import HotKeys
from .latency import LatencyMonitor
from .redaction import redact_request
from .registry import Command, Flag

#: If the first word of an error is longer, it is not an error code.
_ERROR_CODE_MAX_LENGTH: Final = 30
#: Scripts can return arbitrary error codes. As in Redis 7.4, exceeding this many distinct codes
#: replaces them all with `_ERRORSTATS_DISABLED_CODE` until CONFIG RESETSTAT.
_ERROR_CODES_MAX: Final = 128
_ERRORSTATS_DISABLED_CODE: Final = "ERRORSTATS_DISABLED"


class CommandSender(Protocol):
    """The client that sent a command."""

    address: str
    name: bytes
    is_in_script: bool


@frozen
class LogEntry:
    """A logged command. `duration_or_size` is its duration in microseconds or its size in bytes."""

    id: int
    unix_time_s: int
    duration_or_size: int
    args: tuple[bytes, ...]
    address: bytes
    client_name: bytes


@frozen
class Certificate:
    """The details of a TLS certificate that INFO reports."""

    serial: str
    #: Unix time.
    expires_at_s: int


@define
class CredentialReloadStats:
    """The outcome of reloading one kind of credential from its files."""

    count: int = 0
    failure_count: int = 0
    #: Why the current files are rejected, or an empty string if they are in effect.
    current_error: str = ""


class CommandLog:
    """A bounded list, newest first. `is_sensitive` identifies directives with secret values."""

    def __init__(self, is_sensitive: Callable[[str], bool]) -> None:
        self._is_sensitive = is_sensitive
        #: Commands that reach this value are logged. A negative value disables the log.
        self.threshold = -1
        #: Longer requests and arguments are truncated, so that the log stays small.
        self.logged_args_max = 32
        self.argument_max_bytes = 128
        self._entries: deque[LogEntry] = deque(maxlen=128)
        self._next_id = 0

    def __len__(self) -> int:
        return len(self._entries)

    def set_max_length(self, length: int) -> None:
        """Set the maximum number of entries."""
        self._entries = deque(islice(self._entries, length), maxlen=length)

    def record(
        self, now_ms: int, amount: int, name: str, args: list[bytes], session: CommandSender
    ) -> bool:
        """Add a command with its duration or size. Return False if the maximum length is 0."""
        if not self._entries.maxlen:
            # As in Redis, this doesn't use up an ID.
            return False
        entry = LogEntry(
            self._next_id,
            now_ms // 1000,
            amount,
            self._truncate_args(redact_request(name, args, self._is_sensitive)),
            session.address.encode(),
            session.name,
        )
        self._next_id += 1
        self._entries.appendleft(entry)
        return True

    def _truncate_args(self, args: Sequence[bytes]) -> tuple[bytes, ...]:
        max_args = self.logged_args_max
        shown = [_truncate_argument(each, self.argument_max_bytes) for each in args[:max_args]]
        if len(args) > max_args:
            shown[-1] = b"... (%d more arguments)" % (len(args) - max_args + 1)
        return tuple(shown)

    def newest(self, count: int) -> list[LogEntry]:
        """Return the `count` most recent entries, or all entries if `count` is negative."""
        return list(self._entries)[: count if count >= 0 else None]

    def clear(self) -> None:
        """Delete all entries, without resetting the ID counter."""
        self._entries.clear()


class RequestStats:
    """The request statistics of one node."""

    def __init__(self, clock: Clock, is_sensitive: Callable[[str], bool]) -> None:
        self._clock = clock
        self.started_ms = clock.unfrozen_now_ms
        self.slow_log = CommandLog(is_sensitive)
        self.large_request_log = CommandLog(is_sensitive)
        self.large_reply_log = CommandLog(is_sensitive)
        self.latency = LatencyMonitor(lambda: clock.now_ms // 1000)
        #: Error replies by error code, for INFO errorstats.
        self.error_counts: dict[str, int] = {}
        self.hot_keys = HotKeys()
        #: The TLS certificates in use: `server`, `client` and `ca`, if there are any.
        self.certificates: dict[str, Certificate] = {}
        #: The kinds of credentials whose files are watched.
        self.credential_reloads: dict[str, CredentialReloadStats] = {}
        self.reset()

    def reset(self) -> None:
        """Reset the statistics, for CONFIG RESETSTAT."""
        self.error_counts.clear()
        self.error_total = 0
        #: Requests that left the fast path, to be checked by the gate.
        self.gated_requests = 0
        #: Errors from commands that had already succeeded on the primary or before being written to
        #: the AOF.
        self.unexpected_errors = 0
        self.failed_assertions = 0
        #: The times that this node became or remained a primary without ruling out that another
        #: node of its shard has newer data.
        self.unverified_promotions = 0
        self.connections_total = 0
        self.connections_rejected = 0
        #: Clients that were disconnected because of too much unprocessed input or unread output.
        self.input_limit_disconnections = 0
        self.output_limit_disconnections = 0
        #: Bytes received from and sent to clients.
        self.input_bytes = 0
        self.output_bytes = 0
        #: Socket reads and writes.
        self.reads = 0
        self.writes = 0
        #: Passes of the event loop.
        self.event_loop_cycles = 0
        #: The count, total duration and maximum duration of the commands added to the slow log.
        self.slow_count = 0
        self.slow_total_us = 0
        self.slowest_us = 0

    def set_certificates(self, certificates: dict[str, Certificate]) -> None:
        """Replace the certificates that INFO shows."""
        self.certificates = certificates

    def count_error(self, error: CommandError) -> None:
        """Count an error reply.

        Errors without a code count as `ERR`, so that clients cannot fill the table with arbitrary
        words.
        """
        if isinstance(error, CountedScriptCallError):
            return
        prefix, separator, _ = error.text.partition(b" ")
        is_code = separator and len(prefix) <= _ERROR_CODE_MAX_LENGTH
        self.count_error_code(prefix.decode("utf-8", "surrogateescape") if is_code else "ERR")

    def count_error_code(self, code: str) -> None:
        """Count an error reply by its first word."""
        self.error_total += 1
        counts = self.error_counts
        if _ERRORSTATS_DISABLED_CODE in counts:
            return
        if code not in counts and len(counts) >= _ERROR_CODES_MAX:
            counts.clear()
            code = _ERRORSTATS_DISABLED_CODE
        counts[code] = counts.get(code, 0) + 1

    def record_if_slow(
        self, session: CommandSender, command: Command, args: list[bytes], nanoseconds: int
    ) -> None:
        """Add a slow command to the slow log and the latency history."""
        slow = self.slow_log
        is_slow = 0 <= slow.threshold <= nanoseconds // 1000
        if nanoseconds < 1_000_000 and not is_slow:
            return
        if is_slow and Flag.SKIP_SLOWLOG not in command.flags:
            microseconds = nanoseconds // 1000
            if slow.record(self._clock.now_ms, microseconds, command.full_name, args, session):
                self.slow_count += 1
                self.slow_total_us += microseconds
                self.slowest_us = max(self.slowest_us, microseconds)
        self.latency.record_duration(
            "fast-command" if Flag.FAST in command.flags else "command", nanoseconds // 1_000_000
        )

    def record_if_large(
        self, session: CommandSender, command: Command, args: list[bytes], reply: bytes
    ) -> None:
        """Log a command if the request or the reply is large."""
        if Flag.SKIP_SLOWLOG in command.flags:
            return
        now_ms = self._clock.now_ms
        # A script's commands don't arrive over the network, but their replies use memory.
        input_bytes = 0 if session.is_in_script else encoded_request_size(args)
        for log, size_bytes in (
            (self.large_request_log, input_bytes),
            (self.large_reply_log, len(reply)),
        ):
            if 0 <= log.threshold <= size_bytes:
                log.record(now_ms, size_bytes, command.full_name, args, session)


def encoded_request_size(args: Sequence[bytes]) -> int:
    """Return the encoded size of a request."""
    sizes = [len(argument) for argument in args]
    return len(b"*%d\r\n" % len(args)) + sum(size + len(b"$%d\r\n\r\n" % size) for size in sizes)


def _truncate_argument(argument: bytes, max_bytes: int) -> bytes:
    if len(argument) <= max_bytes:
        return argument
    return argument[:max_bytes] + b"... (%d more bytes)" % (len(argument) - max_bytes)
