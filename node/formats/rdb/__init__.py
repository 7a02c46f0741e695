"""The RDB format, for snapshots of the dataset and for single values.

This package reads files from Redis 2.6 to 8.12 and Valkey up to 9.2, except for value types that
Clustrio doesn't support, and writes files that Redis 7.0 can read. It does no I/O and treats all
input as untrusted: corrupt input raises `CorruptSnapshotError`.
"""

from .errors import CorruptDataError, CorruptSnapshotError, DuplicateKeyError
from .integrity import IntegrityCheck
from .opcodes import has_rdb_signature
from .options import ReadOptions, SnapshotSink
from .payload import (
    PayloadFooterError,
    decode_value_untrusted,
    encode_value,
    is_readable_by_redis_7_0,
)
from .reader import SnapshotReader
from .sink import KeyspaceSink
from .values_write import RdbDialect
from .writer import RdbLayout, RdbMetadata

__all__ = [
    "CorruptDataError",
    "CorruptSnapshotError",
    "DuplicateKeyError",
    "IntegrityCheck",
    "KeyspaceSink",
    "PayloadFooterError",
    "RdbDialect",
    "RdbLayout",
    "RdbMetadata",
    "ReadOptions",
    "SnapshotReader",
    "SnapshotSink",
    "decode_value_untrusted",
    "encode_value",
    "has_rdb_signature",
    "is_readable_by_redis_7_0",
]
