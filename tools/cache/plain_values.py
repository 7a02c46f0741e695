"""Values that are stored with `Cache.set` rather than by a cached function."""

from functools import lru_cache
from typing import Any

import msgspec

from .cache_state import CacheState
from .entries import ABSENT, EntryBody, EntryKind, pack_entry
from .errors import UnavailableError
from .store import new_token
from .values import Codec


@lru_cache
def _codec_for_type(declared: Any) -> Codec:
    def value() -> None:
        """Carry the declared type."""

    value.__annotations__, value.__qualname__ = {"return": declared}, "`Cache.set`"
    return Codec(value)


def _encode_pydantic_model(value: object) -> msgspec.Raw:
    if not hasattr(value, "__pydantic_fields__"):
        raise TypeError(
            f"the cache cannot store a {type(value).__name__}: convert it to built-in types, a "
            "dataclass or a Pydantic model"
        )
    kind: Any = type(value)
    return msgspec.Raw(_codec_for_type(kind).encode(value))


async def read_value(open_cache: CacheState, name: str, default: object, declared: Any) -> Any:
    """Return the value of a key, or `default` if there is no fresh value of the declared type."""
    store, key, codec = open_cache.store, open_cache.options.key(name), _codec_for_type(declared)
    try:
        entry = await store.quorum_read(key) or await store.read(key)
        if (
            entry is None
            or entry.kind not in (EntryKind.VALUE, EntryKind.ABSENT)
            or entry.remaining_fresh_ms <= 0
        ):
            return default
        for tag, generation in entry.body.tags.items():
            if await store.tag_generation(tag, is_tracked=False) != generation:
                return default
        return ABSENT if entry.kind is EntryKind.ABSENT else codec.decode(entry.body.payload)
    except (UnavailableError, msgspec.DecodeError, RecursionError):
        return default


async def write_value(open_cache: CacheState, name: str, value: object, ttl_ms: int) -> None:
    """Store a value in the format that cached functions use."""
    key = open_cache.options.key(name)
    if not ttl_ms:
        await open_cache.store.invalidate(key)
        return
    payload = msgspec.Raw(msgspec.msgpack.encode(value, enc_hook=_encode_pydantic_model))
    kind = EntryKind.ABSENT if value is ABSENT else EntryKind.VALUE
    data = pack_entry(kind, new_token(), EntryBody(ttl_ms, payload=payload))
    await open_cache.store.overwrite_key(key, data, ttl_ms)
