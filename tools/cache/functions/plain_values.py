"""Values that are stored with `Cache.set` rather than by a cached function."""

from functools import lru_cache
from typing import Any

import msgspec

from ..errors import UnavailableError
from ..storage.cache_state import CacheState
from ..storage.entries import ABSENT, EntryBody, EntryKind, pack_entry
from ..storage.store import Store, new_token
from .reads import UNUSABLE, usable_value
from .values import Codec


@lru_cache
def _codec_for_type(declared: Any) -> Codec:
    def value() -> None:
        """Carry the declared type."""

    value.__annotations__ = {"return": declared}
    value.__qualname__ = "`Cache.set`"
    return Codec(value)


def _encode_model_or_str_subclass(value: object) -> msgspec.Raw:
    if not (hasattr(value, "__pydantic_fields__") or isinstance(value, str)):
        raise TypeError(
            f"the cache cannot store a {type(value).__name__}: convert it to built-in types, a "
            "dataclass or a Pydantic model"
        )
    kind: Any = type(value)
    return msgspec.Raw(_codec_for_type(kind).encode(value))


async def read_value(open_cache: CacheState, name: str, default: object, declared: Any) -> Any:
    """Return the value of a key, or `default` if there is no fresh value of the declared type."""
    store = open_cache.store
    key = open_cache.options.key(name)
    codec = _codec_for_type(declared)
    try:
        entry = await store.quorum_read(key) or await store.read(key)
        if entry is None or not entry.is_fresh:
            return default
        tags = {tag: await store.tag_generation(tag, is_tracked=False) for tag in entry.body.tags}
    except UnavailableError:
        return default
    value = usable_value(entry, tags, codec)
    return default if value is UNUSABLE else value


def read_value_directly(store: Store, name: str, declared: Any) -> object:
    """Return a fresh value that was read in this thread, or `UNUSABLE` to use `read_value`."""
    key = store.options.key(name)
    entries, tags = store.read_directly([key])
    if (entry := entries.get(key)) is None or not entry.is_fresh:
        return UNUSABLE
    return usable_value(entry, tags, _codec_for_type(declared))


async def write_value(open_cache: CacheState, name: str, value: object, ttl_ms: int) -> None:
    """Store a value in the format that cached functions use."""
    key = open_cache.options.key(name)
    if not ttl_ms:
        await open_cache.store.invalidate(key)
        return
    payload = msgspec.Raw(msgspec.msgpack.encode(value, enc_hook=_encode_model_or_str_subclass))
    kind = EntryKind.ABSENT if value is ABSENT else EntryKind.VALUE
    data = pack_entry(kind, new_token(), EntryBody(ttl_ms, payload=payload))
    await open_cache.store.overwrite_key(key, data, ttl_ms)
