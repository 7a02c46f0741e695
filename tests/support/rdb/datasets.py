"""Encode a whole keyspace, which must not change during the iteration."""

from collections.abc import Iterator, Sequence
from typing import Any

from clustrio.node.data.keyspace import Keyspace
from clustrio.node.formats.rdb import RdbLayout, RdbMetadata
from clustrio.node.formats.rdb.layout import encode_dataset
from clustrio.node.formats.rewriting import CommandLayout


def encode_snapshot_chunks(
    keyspace: Keyspace, metadata: RdbMetadata, *, chunk_bytes: int = 1 << 16, **options: Any
) -> Iterator[bytes]:
    """Yield an RDB file. The options are those of `RdbLayout`."""
    return encode_dataset(keyspace, RdbLayout(metadata, **options), chunk_bytes)


def encode_dataset_as_commands(
    keyspace: Keyspace, functions: Sequence[bytes] = (), *, chunk_bytes: int = 1 << 16
) -> Iterator[bytes]:
    """Yield the commands of a rewritten AOF."""
    return encode_dataset(keyspace, CommandLayout(functions), chunk_bytes)
