"""DEBUG DIGEST: a digest of the data set that equals that of a Redis server with the same data.

Digests are SHA-1 hashes, combined by `mix_digest` where order matters and by `xor_digest`
(exclusive or) where it doesn't. A table contains the function for each class of values.
"""

from collections.abc import Callable
from hashlib import sha1
from typing import Any, Final

from ..core import HashValue, ListValue, SetValue, StreamValue, ZSetValue
from ..values.numbers import format_double_shortest
from ..values.streamids import split_stream_id
from .database import Database
from .keyspace import Keyspace
from .module_types import Value

_DIGEST_BYTES: Final = 20
#: The digest of a key that doesn't exist.
EMPTY_DIGEST: Final = bytes(_DIGEST_BYTES)

#: Takes the current digest and a value; returns the digest including the value.
ValueDigestFunction = Callable[[bytes, Any], bytes]


def xor_digest(digest: bytes, data: bytes) -> bytes:
    """Add data to a digest in an order-independent way."""
    return _exclusive_or(digest, sha1(data, usedforsecurity=False).digest())


def mix_digest(digest: bytes, data: bytes) -> bytes:
    """Add data to a digest in an order-dependent way."""
    return sha1(xor_digest(digest, data), usedforsecurity=False).digest()


def _exclusive_or(left: bytes, right: bytes) -> bytes:
    return (int.from_bytes(left) ^ int.from_bytes(right)).to_bytes(_DIGEST_BYTES)


# --- values --------------------------------------------------------------------------------------


def _digest_string(digest: bytes, value: bytes | bytearray) -> bytes:
    return mix_digest(digest, bytes(value))


def _digest_list(digest: bytes, value: ListValue) -> bytes:
    for element in value:
        digest = mix_digest(digest, element)
    return digest


def _digest_set(digest: bytes, value: SetValue) -> bytes:
    for member in value:
        digest = xor_digest(digest, member)
    return digest


def _digest_sorted_set(digest: bytes, value: ZSetValue) -> bytes:
    for member, score in value.items():
        digest = xor_digest(
            digest, mix_digest(mix_digest(EMPTY_DIGEST, member), format_double_shortest(score))
        )
    return digest


def _digest_hash(digest: bytes, value: HashValue) -> bytes:
    for name, text in value.items():
        field_digest = mix_digest(mix_digest(EMPTY_DIGEST, name), text)
        if value.maybe_expiry_ms(name) is not None:
            # This matches Redis 7.4, but not Valkey.
            field_digest = xor_digest(field_digest, b"!!hexpire!!")
        digest = xor_digest(digest, field_digest)
    return digest


def _digest_module_value(digest: bytes, value: Value) -> bytes:
    for part in value.save():
        digest = mix_digest(
            digest, bytes(part) if isinstance(part, bytearray) else repr(part).encode()
        )
    return digest


def _digest_stream(digest: bytes, value: StreamValue) -> bytes:
    for entry_id, fields in value:
        digest = mix_digest(digest, b"%d.%d" % split_stream_id(entry_id))
        for item in fields:
            digest = mix_digest(digest, item)
    return digest


#: Class -> (Redis' type number, the function that adds a value).
_DIGESTERS_BY_TYPE: Final[dict[type, tuple[int, ValueDigestFunction]]] = {
    bytes: (0, _digest_string),
    bytearray: (0, _digest_string),
    ListValue: (1, _digest_list),
    SetValue: (2, _digest_set),
    ZSetValue: (3, _digest_sorted_set),
    HashValue: (4, _digest_hash),
    StreamValue: (6, _digest_stream),
}


_MODULE_DIGESTER: Final = (5, _digest_module_value)


# --- keys and databases --------------------------------------------------------------------------


def value_digest(digest: bytes, value: object, has_ttl: bool) -> bytes:
    """Add a value to a digest, including whether it has a TTL but not the TTL itself."""
    type_number, add = _DIGESTERS_BY_TYPE.get(type(value), _MODULE_DIGESTER)
    digest = add(mix_digest(digest, type_number.to_bytes(4)), value)
    return xor_digest(digest, b"!!expire!!") if has_ttl else digest


def key_digest(database: Database, key: bytes) -> bytes:
    """Return the digest of a key's value, which doesn't depend on the key's name."""
    # Expired keys that haven't been deleted yet must be included.
    value = database.get_even_if_expired(key)
    if value is None:
        return EMPTY_DIGEST
    return value_digest(EMPTY_DIGEST, value, database.expiry(key) is not None)


def data_digest(keyspace: Keyspace) -> bytes:
    """Return the digest of the whole data set."""
    digest = EMPTY_DIGEST
    for database in keyspace.existing_databases():
        if not database.key_count():
            continue
        digest = mix_digest(digest, database.index.to_bytes(4))
        for key, value, expire_at_ms in database.items():
            digest = xor_digest(
                digest, value_digest(mix_digest(EMPTY_DIGEST, key), value, expire_at_ms is not None)
            )
    return digest
