"""Write a snapshot as an RDB file.

The RDB version is normally 10, which Redis 7.0 can read. If any hash field has a TTL, the file
requires Redis 7.4 or Valkey 9, depending on the dialect. Arrays require Redis 8.8.
"""

from collections.abc import Iterable, Sequence
from itertools import chain
from typing import Final

from attrs import frozen

from ...core import TRACK_FREQUENCY as ACCESS_FREQUENCY
from ...core import TRACK_IDLE_TIME_ONLY
from ...core import checksum as crc
from ...core.store.saving import LongStringEncoder, SnapshotItem
from ...data.database import Database
from ...data.module_types import is_type_defined
from ...version import REDIS_VERSION
from . import opcodes
from .arrays import ARRAY_TYPE_NAME
from .lengths import encode_length, encode_string, encode_unix_time_ms, string_encoding_params
from .metadata import metadata_aux_fields
from .values_write import RdbDialect, encode_body_chunks, required_rdb_version

#: The names of Clustrio-specific AUX fields.
NODE_ID_AUX_FIELD: Final = b"clustrio-node-id"
SHARD_RECORDS_AUX_FIELD: Final = b"clustrio-shard-records"
HISTORY_AUX_FIELD: Final = b"clustrio-history"
SLOT_RECORD_AUX_FIELD: Final = b"clustrio-slot-record"


@frozen
class RdbMetadata:
    """Metadata of the node that writes a snapshot."""

    created_s: int = 0
    used_memory_bytes: int = 0
    redis_version: bytes = REDIS_VERSION.encode()
    #: The replication ID and offset, for a partial resync after a restart.
    replication_id: bytes | None = None
    replication_offset: int = 0
    replication_database: int = 0
    #: Whether an append-only file continues from this snapshot.
    is_aof_base: bool = False
    #: The cluster node that wrote it; other servers ignore this field.
    node_id: bytes | None = None
    #: The records of the node's durable shard up to this offset, one per line.
    shard_records: bytes | None = None
    #: The data history of a cluster node.
    data_history: bytes | None = None
    #: The unfinished migrations of the node's shard. Only a full sync restores them.
    slot_record: bytes | None = None

    def aux_fields(self) -> list[tuple[bytes, bytes]]:
        """Return the names and values of the AUX fields, in the same order as Redis."""
        fields = [
            (b"redis-ver", self.redis_version),
            (b"redis-bits", b"64"),
            (b"ctime", b"%d" % self.created_s),
            (b"used-mem", b"%d" % self.used_memory_bytes),
        ]
        if self.replication_id is not None:
            fields += [
                (b"repl-stream-db", b"%d" % self.replication_database),
                (b"repl-id", self.replication_id),
                (b"repl-offset", b"%d" % self.replication_offset),
            ]
        fields.append((b"aof-base", b"%d" % self.is_aof_base))
        if self.node_id is not None:
            fields.append((NODE_ID_AUX_FIELD, self.node_id))
        if self.shard_records is not None:
            fields.append((SHARD_RECORDS_AUX_FIELD, self.shard_records))
        if self.data_history is not None:
            fields.append((HISTORY_AUX_FIELD, self.data_history))
        if self.slot_record is not None:
            fields.append((SLOT_RECORD_AUX_FIELD, self.slot_record))
        return fields


class RdbLayout:
    """The `SnapshotLayout` of one RDB file."""

    def __init__(
        self,
        metadata: RdbMetadata,
        *,
        dialect: RdbDialect = RdbDialect.REDIS,
        compress: bool = True,
        checksum: bool = True,
        functions: Sequence[bytes] = (),
    ) -> None:
        self._metadata = metadata
        self._function_libraries = functions
        self._dialect = dialect
        self._uses_compression = compress
        self._has_checksum = checksum
        self.long_string_encoder: LongStringEncoder | None = string_encoding_params(compress)
        self._version = opcodes.DEFAULT_RDB_VERSION
        self._checksum = 0

    def version_depends_on_values(self, database: Database) -> bool:
        """Return whether the database may contain a value that needs a newer RDB version."""
        limits = database.encoding_limits
        return bool(
            limits.has_field_ttls or limits.stream_producers or is_type_defined(ARRAY_TYPE_NAME)
        )

    def bump_version_for_value(self, value: object) -> None:
        """Increase the RDB version if the value requires it."""
        self._version = max(self._version, required_rdb_version(value, self._dialect))

    def encode_signature(self) -> bytes:
        """Return the header, which contains the format and its version."""
        return opcodes.encode_header(self._version)

    def encode_metadata_and_functions(self, databases: Sequence[Database]) -> bytes:
        """Encode the node's metadata, the extensions' metadata and the function libraries."""
        compress = self._uses_compression
        parts = [
            b"%c%b%b" % (opcodes.AUX, encode_string(name, compress), encode_string(text, compress))
            for name, text in (*self._metadata.aux_fields(), *metadata_aux_fields(databases))
        ]
        for code in self._function_libraries:
            parts.append(b"%c%b" % (opcodes.FUNCTION, encode_string(code, compress)))
        return b"".join(parts)

    def encode_select_db(self, index: int) -> bytes:
        """Encode the selection of a database."""
        return b"%c%b" % (opcodes.SELECT_DATABASE, encode_length(index))

    def encode_size_hint(self, keys: int, volatile_keys: int) -> bytes:
        """Encode the key counts, which Redis only uses to presize its hash tables."""
        numbers = encode_length(keys), encode_length(min(keys, volatile_keys))
        return b"%c%b%b" % (opcodes.RESIZE_DATABASE, *numbers)

    def encode_key_chunks(self, database: Database, item: SnapshotItem) -> Iterable[bytes]:
        """Encode a key with its value, expiration time and access statistics."""
        key, value, expire_at_ms = item
        head = (
            b""
            if expire_at_ms is None
            else b"%c%b" % (opcodes.EXPIRE_MS, encode_unix_time_ms(expire_at_ms))
        )
        if database.access_metric == ACCESS_FREQUENCY:
            head += bytes((opcodes.FREQUENCY, database.frequency(key)))
        elif database.access_metric != TRACK_IDLE_TIME_ONLY:
            head += b"%c%b" % (opcodes.IDLE, encode_length(database.idle_s(key)))
        type_number, body = encode_body_chunks(value, self._uses_compression, self._dialect)
        return chain(
            [b"%b%c%b" % (head, type_number, encode_string(key, self._uses_compression))], body
        )

    def update_checksum(self, chunk: bytes) -> None:
        """Add a piece to the checksum."""
        if self._has_checksum:
            self._checksum = crc(chunk, self._checksum)

    def encode_trailer(self) -> bytes:
        """Return the EOF opcode and the checksum."""
        last = bytes((opcodes.EOF,))
        self.update_checksum(last)
        return last + self._checksum.to_bytes(opcodes.CHECKSUM_BYTES, "little")
