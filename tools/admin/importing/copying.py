"""Copy keys and function libraries from the source to the target."""

from collections.abc import Iterable
from typing import Final

from ....node.cluster_client.channel import Command
from ....node.formats.rdb import opcodes
from ..failures import ClassifiedAdminError
from .backlog import BATCH_BYTES, StreamChecksums, batch_by_size
from .endpoint import DumpedKey, ImportEndpoint
from .errors import RAISE_LIMITS_HINT, TransientImportError, format_key
from .link import HUGE_VALUE_BYTES
from .parsing import as_map, as_text, parse_leading_int

#: The first byte of a stream's payload. A payload that starts with metadata can have any type.
_STREAM_RDB_TYPE_BYTES: Final = frozenset(
    {opcodes.STREAM, opcodes.STREAM_2, opcodes.STREAM_3, opcodes.STREAM_4, opcodes.STREAM_5}
    | {opcodes.KEY_METADATA}
)
_SIZE_LIMIT_SETTINGS: Final = ("proto-max-bulk-len", "client-query-buffer-limit")
#: A server closes the connection if a value exceeds its limits, which may be unknown because CONFIG
#: is forbidden. A key that breaks the connection this many times in a row is considered too large.
_HUGE_KEY_ATTEMPTS_MAX: Final = 5


class Copier:
    """Makes keys on the target identical to the source's, or raises an exception."""

    def __init__(self, source: ImportEndpoint, target: ImportEndpoint) -> None:
        self.keys_copied = 0
        self._source = source
        self._target = target
        self._stream_checksums = StreamChecksums()
        self._max_value_bytes: int | None = None
        #: The last huge key that couldn't be sent, and the number of attempts.
        self._last_huge_key_and_attempts = b"", 0

    def start_session(self, streams: StreamChecksums) -> None:
        """Use the stream checksums of a new session, and read the target's size limits again."""
        self._stream_checksums = streams
        limits: list[int] = []
        for address in self._target.primaries:
            reply = self._target.get_or_open_link(address).try_call(
                "CONFIG", "GET", *_SIZE_LIMIT_SETTINGS
            )
            if isinstance(reply, list):
                limits += (parse_leading_int(as_text(value)) for value in as_map(reply).values())
        self._max_value_bytes = min(limits, default=None)

    def copy(self, database: int, keys: Iterable[bytes], *, is_sweep: bool = False) -> None:
        """Copy or delete keys. A sweep skips the streams that haven't changed."""
        self.copy_with_sizes(
            database, self._source.estimate_key_sizes(database, keys), is_sweep=is_sweep
        )

    def copy_with_sizes(
        self, database: int, sizes: dict[bytes, int], *, is_sweep: bool = False
    ) -> None:
        """Like `copy()`, for keys whose sizes have already been estimated."""
        for batch in batch_by_size(sizes.items()):
            pending = list[DumpedKey]()
            total = 0
            for dump in self._source.dump_keys(database, batch):
                is_stream = dump.payload and dump.payload[0] in _STREAM_RDB_TYPE_BYTES
                is_unchanged = self._stream_checksums.record(
                    database, dump.key, hash(dump) if is_stream else None
                )
                size = len(dump.payload or b"")
                if self._max_value_bytes is not None and size > self._max_value_bytes:
                    raise _too_large_error(
                        database, dump, f"the target's limit is {self._max_value_bytes:,}"
                    )
                if is_sweep and is_unchanged:
                    pass
                elif size >= HUGE_VALUE_BYTES:
                    self._restore_huge_key(database, dump, size)
                else:
                    pending.append(dump)
                    total += size
                # Don't hold on to this value while the next one is received.
                del dump
                if total >= BATCH_BYTES:
                    self._restore_on_target(database, pending, total)
                    pending = []
                    total = 0
            self._restore_on_target(database, pending, total)

    def delete(self, database: int, keys: Iterable[bytes]) -> None:
        commands: dict[bytes, Command] = {key: ("UNLINK", key) for key in keys}
        for key in commands:
            self._stream_checksums.record(database, key, None)
        self._target.run_per_key(database, commands)

    def _restore_on_target(self, database: int, dumps: Iterable[DumpedKey], size: int) -> None:
        commands: dict[bytes, Command] = {}
        restored = 0
        for key, payload, expires_at_ms in dumps:
            if payload is None:
                commands[key] = ("UNLINK", key)
            else:
                commands[key] = (
                    "RESTORE",
                    key,
                    max(expires_at_ms, 0),
                    payload,
                    "REPLACE",
                    "ABSTTL",
                )
                restored += 1
        self._target.run_per_key(database, commands, size=size)
        self.keys_copied += restored

    def _restore_huge_key(self, database: int, dump: DumpedKey, size: int) -> None:
        key, attempts = self._last_huge_key_and_attempts
        try:
            self._restore_on_target(database, [dump], size)
        except TransientImportError as failure:
            self._last_huge_key_and_attempts = dump.key, attempts + 1 if key == dump.key else 1
            if (
                self._last_huge_key_and_attempts[1] >= _HUGE_KEY_ATTEMPTS_MAX
                and failure.is_disconnection
            ):
                raise _too_large_error(database, dump, str(failure)) from None
            raise
        if key == dump.key:
            self._last_huge_key_and_attempts = b"", 0

    def copy_function_libraries(self) -> None:
        """Give every primary of the target the function libraries of the source."""
        expected = self._source.all_function_libraries()
        for address in self._target.primaries:
            link = self._target.get_or_open_link(address)
            found = self._target.function_libraries_of(address)
            # Delete changed libraries too, because a function may have moved to another library.
            for name, _ in found.items() - expected.items():
                link.call("FUNCTION", "DELETE", name)
            for _, code in expected.items() - found.items():
                link.call("FUNCTION", "LOAD", "REPLACE", code)


def _too_large_error(database: int, dump: DumpedKey, reason: str) -> ClassifiedAdminError:
    size = len(dump.payload or b"")
    return ClassifiedAdminError(
        "too-large",
        f"the key {format_key(dump.key)} in database {database} has {size:,} bytes, and {reason}",
        RAISE_LIMITS_HINT,
    )
