"""An incremental parser for snapshots.

Chunks may have any size, and callers can do other work in between. Values are built as their
elements arrive, so only an incomplete element is buffered. As an optimization, a sink may read
string keys itself, since they make up most of a large snapshot. A sink never receives any part of a
corrupt value.

    header, item..., EOF, checksum

An *item* starts with an opcode or a value type. Some items, such as an expiration time, are
attributes of the next key. If the input ends inside an item, the item is read again from its start.
Only a value, which may be huge, has a *value reader* that continues where it stopped.
"""

from enum import Enum, auto
from typing import Any, Final

from ...core import checksum
from ...values.chunks import join_chunks
from . import opcodes
from .errors import (
    CorruptDataError,
    CorruptSnapshotError,
    DuplicateKeyError,
    IncompleteDataError,
    UnsupportedModuleValueError,
)
from .lengths import Cursor, IncrementalRead, NeedInput, encode_unix_time_ms
from .modules import read_raw_module_value, skip_module
from .options import ReadOptions, SnapshotSink
from .refused import RefusedItem, skip_key
from .values_read import LoadedValue, read_value

#: With a corrupt length, a key can contain anything, so errors quote at most this many bytes.
_KEY_IN_ERROR_MAX_BYTES: Final = 128


class _Section(Enum):
    """The part of the snapshot that is read next."""

    HEADER = auto()
    ITEMS = auto()
    CHECKSUM = auto()
    DONE = auto()


class _ValueKind(Enum):
    """What a value reader reads, which determines its result."""

    #: The value of a key. The result is a `LoadedValue`.
    VALUE = auto()
    #: A module's value, with `skips_modules`. The result is the type's name and the raw bytes.
    SKIPPED_MODULE_VALUE = auto()
    #: A key whose value has been refused, which is skipped. The result is a `RefusedItem`.
    REFUSED_KEY = auto()
    #: A module's data that belongs to no key. The result is the module's name.
    MODULE_AUX = auto()


class _CurrentKey:
    """The key that is being read. One instance is reused, because a snapshot has millions."""

    def __init__(self) -> None:
        self.name = b""
        self.type_number = 0
        self.clear_attributes()

    def clear_attributes(self) -> None:
        """Clear the attributes, which precede a key and apply only to that key."""
        self.expire_at_ms: int | None = None
        self.idle_s: int | None = None
        self.lfu_frequency: int | None = None

    def has_attributes(self) -> bool:
        return not (
            self.expire_at_ms is None and self.idle_s is None and self.lfu_frequency is None
        )

    def encode_expiry(self) -> bytes:
        """Return the item with the expiration time, or nothing if there is none."""
        if self.expire_at_ms is None:
            return b""
        return bytes([opcodes.EXPIRE_MS]) + encode_unix_time_ms(self.expire_at_ms)


class _InputChecksum:
    """The checksum of the input that has been read."""

    def __init__(self, *, is_enabled: bool) -> None:
        self._is_enabled = is_enabled
        self._value = 0
        self._covered_bytes = 0

    def advance_to(self, cursor: Cursor) -> None:
        """Cover the input up to the cursor. Call this before the cursor drops that input."""
        if self._is_enabled and cursor.position > self._covered_bytes:
            start = self._covered_bytes - cursor.buffer_start_offset
            self._value = checksum(cursor.data[start : cursor.buffer_index], self._value)
            self._covered_bytes = cursor.position

    def matches(self, written: int) -> bool:
        """Return whether to accept a snapshot's checksum, which is 0 if it has none."""
        return not self._is_enabled or written in (0, self._value)


class SnapshotReader:
    """Reads a snapshot in pieces: call `feed` for each, then `finish`."""

    def __init__(self, options: ReadOptions, sink: SnapshotSink) -> None:
        self._options = options
        self._sink = sink
        #: The version of the format; 0 before the header was read.
        self.version = 0
        self.selected_db = 0
        #: The data after the end of the snapshot.
        self.trailing_data = b""
        self._section = _Section.HEADER
        self._key = _CurrentKey()
        self._checksum = _InputChecksum(
            is_enabled=options.check_checksum or options.skips_refused_items
        )
        self._has_skipped_items = False

        self._cursor = Cursor(b"")
        #: The input that the cursor hasn't received yet.
        self._pending_chunks: list[bytes] = []
        self._received_bytes = 0
        #: Parsing is retried once this much input has been received in total.
        self._bytes_needed_to_resume = opcodes.HEADER_BYTES

        #: Reads the current value, or is None between values, in which case the next three fields
        #: have no meaning. It must not refer to this reader: a reference cycle would keep the
        #: partial value of an interrupted snapshot in memory.
        self._value_reader: IncrementalRead[Any] | None = None
        self._value_kind = _ValueKind.VALUE
        #: Where the item of the value starts. For a key, that is its type.
        self._item_offset = 0
        #: With `skips_refused_items`: the input from there on that the cursor has dropped.
        self._dropped_item_input: list[bytes] = []

    @property
    def is_done(self) -> bool:
        """Whether the end of the snapshot has been read."""
        return self._section is _Section.DONE

    @property
    def consumed_bytes(self) -> int:
        """The number of bytes that were read."""
        return self._cursor.position

    # --- pieces ------------------------------------------------------------------------------

    def feed(self, data: bytes | memoryview) -> None:
        """Process the next chunk, passing complete items to the sink immediately."""
        if self.is_done:
            self.trailing_data += bytes(data)
            return
        self._pending_chunks.append(bytes(data))
        self._received_bytes += len(data)
        if self._received_bytes >= self._bytes_needed_to_resume:
            self._parse_available()

    def finish(self) -> None:
        """Process the remaining data. Raise CorruptSnapshotError if the snapshot is truncated."""
        if not self.is_done:
            self._parse_available()
        if not self.is_done:
            raise CorruptSnapshotError(self._received_bytes, "snapshot is truncated")

    def close(self) -> None:
        """Free an incomplete value now, even if a traceback still refers to this reader."""
        self._value_reader = None
        self._cursor = Cursor(b"")
        self._pending_chunks = []
        self._dropped_item_input = []

    def _parse_available(self) -> None:
        cursor = self._cursor
        cursor.refill(self._pending_chunks)
        self._pending_chunks = []
        start = 0
        need: NeedInput | None = None
        try:
            while need is None and self._section is not _Section.DONE:
                start = cursor.buffer_index
                if self._section is _Section.ITEMS:
                    if self._value_reader is None:
                        self._read_next_item(cursor)
                    if self._value_reader is not None:
                        need = self._continue_value(self._value_reader)
                elif self._section is _Section.HEADER:
                    self._read_header(cursor)
                else:
                    self._compare_checksum(cursor)
        except IncompleteDataError as failure:
            need = cursor.rewind_and_request_input(failure, start)
        except (CorruptDataError, DuplicateKeyError) as failure:
            raise CorruptSnapshotError(cursor.position, str(failure)) from None
        if need is None:
            self.trailing_data = cursor.data[cursor.buffer_index :]
        else:
            self._wait_for_input(cursor, need)

    def _wait_for_input(self, cursor: Cursor, need: NeedInput) -> None:
        """Prepare for the next refill, which drops the input that has been read."""
        is_in_value = self._value_reader is not None
        if self._section is not _Section.CHECKSUM:
            self._checksum.advance_to(cursor)
        if is_in_value and self._options.skips_refused_items:
            item_index = max(self._item_offset - cursor.buffer_start_offset, 0)
            self._dropped_item_input.append(cursor.data[item_index : cursor.buffer_index])
        total_bytes = self._options.snapshot_size_bytes
        if total_bytes is not None and need.required_end_offset > total_bytes:
            offset = self._item_offset if is_in_value else cursor.position
            raise CorruptSnapshotError(offset, "a length exceeds the size of the snapshot")
        self._bytes_needed_to_resume = need.min_input_end_to_resume

    # --- the header and the checksum --------------------------------------------------------------

    def _read_header(self, cursor: Cursor) -> None:
        header = cursor.read_bytes(opcodes.HEADER_BYTES)
        try:
            self.version = opcodes.parse_header_version(header)
        except CorruptDataError:
            cursor.buffer_index = 0  # Report the start of the header.
            raise
        self._section = _Section.ITEMS
        self._sink.on_version(self.version)

    def _compare_checksum(self, cursor: Cursor) -> None:
        has_field = self.version >= opcodes.CHECKSUM_SINCE_VERSION
        written = cursor.read_unsigned_64() if has_field else 0
        if self._has_skipped_items and not written:
            raise CorruptDataError("keys can only be skipped in a snapshot that has a checksum")
        if not self._checksum.matches(written):
            cursor.buffer_index -= opcodes.CHECKSUM_BYTES  # Report the start of the checksum.
            raise CorruptDataError("RDB CRC error: the checksum is wrong")
        self._section = _Section.DONE

    # --- items ------------------------------------------------------------------------------------

    def _read_next_item(self, cursor: Cursor) -> None:
        """Read one item or several small keys, or create a value reader."""
        if not (self._key.has_attributes() or self._sink.wants_key_type_and_size):
            start = cursor.buffer_index
            cursor.buffer_index = self._sink.load_small_keys(self.selected_db, cursor.data, start)
            if cursor.buffer_index > start:
                return
        code = cursor.read_byte()
        if code < opcodes.NO_EVICT_KEY_OPCODE:
            self._read_key(cursor, code)
        elif code < opcodes.SLOT_INFO:
            self._read_vendor_opcode(cursor, code)
        elif code == opcodes.EOF:
            self._checksum.advance_to(cursor)
            self._section = _Section.CHECKSUM
        else:
            self._read_non_key_item(cursor, code)

    def _read_non_key_item(self, cursor: Cursor, code: int) -> None:
        """Read anything except a key."""
        sink = self._sink
        if code == opcodes.EXPIRE_MS:
            self._key.expire_at_ms = cursor.read_unix_time_ms()
        elif code == opcodes.EXPIRE_SECONDS:
            expire_at_s = int.from_bytes(cursor.read_bytes(4), "little", signed=True)
            self._key.expire_at_ms = 1000 * expire_at_s
        elif code == opcodes.IDLE:
            self._key.idle_s = cursor.read_length()
        elif code == opcodes.FREQUENCY:
            self._key.lfu_frequency = cursor.read_byte()
        elif code == opcodes.AUX:
            self._read_aux(cursor)
        elif code == opcodes.SELECT_DATABASE:
            self._select_database(cursor.read_length())
        elif code == opcodes.RESIZE_DATABASE:
            sink.on_database_size_hint(self.selected_db, cursor.read_length(), cursor.read_length())
        elif code == opcodes.SLOT_INFO:
            sink.on_slot_info(
                self.selected_db, cursor.read_length(), cursor.read_length(), cursor.read_length()
            )
        elif code == opcodes.FUNCTION:
            sink.on_function(cursor.read_string())
        elif code == opcodes.MODULE_AUX:
            self._item_offset = cursor.position
            self._value_kind = _ValueKind.MODULE_AUX
            self._value_reader = skip_module(cursor)
        else:
            assert code == opcodes.FUNCTION_PRE_GA
            raise CorruptDataError(
                "functions saved by a Redis 7.0 release candidate cannot be loaded"
            )

    def _read_aux(self, cursor: Cursor) -> None:
        start = cursor.buffer_index - 1
        try:
            self._sink.on_aux(cursor.read_string(), cursor.read_string())
        except UnsupportedModuleValueError as failure:
            reason = str(failure)
            if not self._options.skips_refused_items:
                raise CorruptSnapshotError(cursor.position, reason, may_be_skippable=True) from None
            encoded = cursor.data[start : cursor.buffer_index]
            self._report_refused_item(RefusedItem(self.selected_db, None, reason, encoded))

    def _report_refused_item(self, item: RefusedItem) -> None:
        self._has_skipped_items = True
        self._sink.on_refused_item(item)

    def _read_vendor_opcode(self, cursor: Cursor, code: int) -> None:
        """Read an opcode that is specific to Redis 8 or Valkey 9."""
        if opcodes.is_valkey_version(self.version):
            if code == opcodes.VALKEY_SLOT_IMPORT:
                # Skip the slot ranges. As with our own imports, the keys are in the snapshot, but
                # another node owns their slots.
                cursor.read_string()
                for _ in range(cursor.read_length()):
                    cursor.read_length()
                    cursor.read_length()
                return
            if code == opcodes.VALKEY_CLIENT_COMMANDS_OPCODE:
                raise CorruptDataError("commands within a snapshot (Valkey 9.2) cannot be loaded")
        elif code == opcodes.NO_EVICT_KEY_OPCODE:
            self._sink.on_no_evict_flag()
            return
        elif code == opcodes.HASH_TEMPLATE:
            raise CorruptDataError(
                "hashes with templates (Redis 8.10) cannot be loaded; they are written if "
                "hash-min-template-entries is set, or by HIMPORT"
            )
        elif code == opcodes.KEY_METADATA:
            raise CorruptDataError("module metadata (Redis 8.6) cannot be loaded")
        raise CorruptDataError(f"unknown opcode {code}")

    def _select_database(self, database: int) -> None:
        count = self._options.database_count
        if count is not None and database >= count:
            raise CorruptDataError(f"there is no database {database} here")
        self.selected_db = database

    # --- keys --------------------------------------------------------------------------------

    def _read_key(self, cursor: Cursor, type_number: int) -> None:
        """Read the name of a key, and create the reader for its value."""
        key = self._key
        self._item_offset = cursor.position - 1
        key.type_number = type_number
        key.name = cursor.read_string()
        if type_number == opcodes.MODULE_2 and self._options.skips_modules:
            self._value_kind = _ValueKind.SKIPPED_MODULE_VALUE
            self._value_reader = read_raw_module_value(cursor)
            return
        self._value_kind = _ValueKind.VALUE
        try:
            self._value_reader = read_value(
                cursor, type_number, self._options.collection_limits, self.version
            )
        except CorruptDataError as failure:
            raise CorruptDataError(_reason_with_key(key.name, failure)) from None

    def _continue_value(self, value_reader: IncrementalRead[Any]) -> NeedInput | None:
        """Read as much of the current value as possible. Return None unless the input runs out."""
        try:
            return next(value_reader)
        except StopIteration as done:
            result = done.value
        except CorruptDataError as failure:
            if self._value_kind is _ValueKind.MODULE_AUX:
                raise
            self._refuse_key(failure)
            return None
        self._value_reader = None
        self._dropped_item_input.clear()
        if self._value_kind is _ValueKind.VALUE:
            self._pass_key_to_sink(result)
        else:
            self._report_skipped_value(result)
        return None

    def _refuse_key(self, failure: CorruptDataError) -> None:
        """Raise CorruptSnapshotError or, if allowed, go back to the start of the key to skip it."""
        cursor = self._cursor
        key = self._key
        if not self._options.skips_refused_items:
            offset = failure.offset or cursor.position
            reason = _reason_with_key(key.name, failure)
            raise CorruptSnapshotError(offset, reason, may_be_skippable=True) from None
        cursor.rewind_to(self._item_offset, b"".join(self._dropped_item_input))
        item = RefusedItem(self.selected_db, key.name, str(failure), key.encode_expiry())
        self._value_kind = _ValueKind.REFUSED_KEY
        self._value_reader = _read_refused_key(cursor, self.version, item)

    def _pass_key_to_sink(self, value: LoadedValue) -> None:
        sink = self._sink
        key = self._key
        if sink.wants_key_type_and_size:
            size = self._cursor.position - self._item_offset
            sink.on_key_type_and_size(self.selected_db, key.name, key.type_number, size)
        if value is None:
            sink.on_empty_key(self.selected_db, key.name)
        else:
            sink.on_key(
                self.selected_db, key.name, value, key.expire_at_ms, key.idle_s, key.lfu_frequency
            )
        key.clear_attributes()

    def _report_skipped_value(self, result: Any) -> None:
        """Pass the result of any other kind of value reader to the sink."""
        sink = self._sink
        key = self._key
        if self._value_kind is _ValueKind.MODULE_AUX:
            sink.on_module_skipped(result, None)
            return
        if self._value_kind is _ValueKind.REFUSED_KEY:
            self._report_refused_item(result)
        else:
            type_name, body = result
            sink.on_skipped_module_raw_bytes(
                self.selected_db, key.name, type_name, body, key.expire_at_ms
            )
            sink.on_module_skipped(type_name, key.name)
        key.clear_attributes()


def _read_refused_key(
    cursor: Cursor, version: int, item: RefusedItem
) -> IncrementalRead[RefusedItem]:
    """Skip a key, and return the item with the skipped bytes appended."""
    assert item.key is not None
    cursor.start_recording()
    try:
        yield from skip_key(cursor, version)
    except CorruptDataError as failure:
        reason = _reason_with_key(item.key, failure) + ", so the end of its value can't be found"
        raise CorruptSnapshotError(cursor.position, reason) from None
    return item._replace(encoded=item.encoded + join_chunks(cursor.stop_recording()))


def _reason_with_key(key: bytes, failure: CorruptDataError) -> str:
    return f"key {key[:_KEY_IN_ERROR_MAX_BYTES]!r}: {failure}"
