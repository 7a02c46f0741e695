"""A store for arbitrary Python objects, used by the Django and Flask cache backends.

Objects are pickled and signed together with their keys, so that someone with write access to the
servers can't execute code in this process or swap two sessions. Integers are stored unpickled so
that they can be incremented. Each store has its own key prefix, so `clear` doesn't affect other
users of the servers.
"""

import pickle
from collections.abc import AsyncGenerator, Callable, Iterable, Mapping, Sequence
from contextlib import aclosing
from functools import cache
from hashlib import blake2b
from hmac import compare_digest
from typing import Any, Final
from urllib.parse import quote

from ....node.cluster_client.channel import Command, Reply
from ..connections.servers import NonIdempotentCommand
from ..connections.urls import settings_for_url
from ..errors import LOG, ServerError
from ..functions.background_loop import BackgroundLoop
from ..functions.keys import escape_glob
from ..storage.cache_state import CacheState
from ..storage.leases import run_if_unchanged_command
from ..storage.store import StoreOptions

Secret = str | bytes
_MISSING: Final = object()
_SIGNATURE_BYTES: Final = 16
DEFAULT_TIMEOUT_S: Final = 2.0
_INCREMENT_SCRIPT: Final = """
if redis.call('EXISTS', KEYS[1]) == 0 then return false end
redis.call('INCRBY', KEYS[1], ARGV[1])
-- Lua would round a large number.
return redis.call('GET', KEYS[1])
"""
_PERSIST_SCRIPT: Final = "redis.call('PERSIST', KEYS[1]) return redis.call('EXISTS', KEYS[1])"


def key_namespace(framework: str, prefix: str) -> str:
    """Return a name for `ObjectStore` whose keys can't be mistaken for those of another prefix."""
    return f"{framework}:{quote(prefix)}"


def _set_expiry_args(timeout_s: float | None) -> list[str | int] | None:
    """Return the arguments of SET for a timeout, or None if the value expires immediately."""
    if timeout_s is None:
        return []
    ttl_ms = round(timeout_s * 1000)
    return ["PX", ttl_ms] if ttl_ms > 0 else None


class ObjectStore:
    """A blocking, thread-safe key-value store on a server or cluster."""

    def __init__(
        self,
        urls: Sequence[str],
        name: str,
        secret: Secret | None,
        fallbacks: Sequence[Secret] = (),
        timeout_s: float = DEFAULT_TIMEOUT_S,
    ) -> None:
        """`name` is the key prefix. Signatures made with `fallbacks` are also accepted."""
        if not secret:
            raise ValueError("set SECRET_KEY: cached objects are signed with it")
        self._signing_secrets = [
            blake2b(text.encode() if isinstance(text, str) else text, digest_size=32).digest()
            for text in (secret, *fallbacks)
        ]
        self._has_warned_of_bad_signature = False
        self._key_prefix = name
        for url in urls or ("",):
            settings_for_url(url)
        self._cache_state = CacheState(StoreOptions({tuple(urls): 1.0}, timeout_s))
        self._loop = BackgroundLoop(self._cache_state)

    def get(self, key: str, default: Any = None) -> Any:
        """Return the stored object, or `default`."""
        name = self._key(key)
        return self._verify_and_unpickle(key, self._read([name])[name], default)

    def get_many(self, keys: Sequence[str]) -> dict[str, Any]:
        """Return a dict of the given keys that exist, with their objects."""
        names = [self._key(key) for key in keys]
        found = self._read(names)
        return {
            key: value
            for key, name in zip(keys, names, strict=True)
            if (value := self._verify_and_unpickle(key, found[name], _MISSING)) is not _MISSING
        }

    def set(self, key: str, value: Any, timeout_s: float | None, *, only_new: bool = False) -> bool:
        """Store an object, and return whether it was stored."""
        if only_new:
            return self._set_if_missing(key, value, timeout_s)
        command = self._set_command(key, value, timeout_s)
        self._call_blocking(key, lambda name: command)
        return True

    def set_many(self, objects: Mapping[str, Any], timeout_s: float | None) -> None:
        """Store several objects, with one batch per node."""
        self._call_many(
            {
                self._key(key): self._set_command(key, each, timeout_s)
                for key, each in objects.items()
            }
        )

    def _set_command(self, key: str, value: Any, timeout_s: float | None) -> Command:
        data = self._pickle_and_sign(key, value)
        if (expiry := _set_expiry_args(timeout_s)) is None:
            return ["DEL", self._key(key)]
        return ["SET", self._key(key), data, *expiry]

    def _set_if_missing(self, key: str, value: Any, timeout_s: float | None) -> bool:
        if (expiry := _set_expiry_args(timeout_s)) is None:
            return self.get(key, _MISSING) is _MISSING
        data = self._pickle_and_sign(key, value)
        # A repetition would find its own value, and report that nothing was stored.
        if (
            self._call_blocking(
                key, lambda name: NonIdempotentCommand(["SET", name, data, "NX", *expiry])
            )
            is not None
        ):
            return True
        # The key exists. If its value is unreadable, treat it as missing and overwrite it.
        found = self._call_blocking(key, lambda name: ["GET", name])
        if (
            not isinstance(found, bytes)
            or self._verify_and_unpickle(key, found, _MISSING) is not _MISSING
        ):
            return False
        return (
            self._call_blocking(
                key,
                lambda name: NonIdempotentCommand(
                    run_if_unchanged_command(name, found, "SET", data, *expiry)
                ),
            )
            == 1
        )

    def touch(self, key: str, timeout_s: float | None) -> bool:
        """Set a new TTL for a key. Return False if it doesn't exist."""
        if timeout_s is None:
            return self._call_blocking(key, lambda name: ["EVAL", _PERSIST_SCRIPT, 1, name]) == 1
        return (
            self._call_blocking(key, lambda name: ["PEXPIRE", name, round(timeout_s * 1000)]) == 1
        )

    def remaining_ttl_ms(self, key: str) -> int | None:
        """Return a key's remaining TTL: 0 if it doesn't exist, and None if it never expires."""
        found = self._call_blocking(key, lambda name: ["PTTL", name])
        return None if found == -1 else max(0, found if isinstance(found, int) else 0)

    def delete(self, key: str) -> bool:
        """Delete a key, and return whether it existed."""
        return self._call_blocking(key, lambda name: ["DEL", name]) == 1

    def delete_many(self, keys: Iterable[str]) -> None:
        """Delete several keys, with one batch per node."""
        self._call_many({name: ["DEL", name] for name in map(self._key, keys)})

    def run_if_holds_token(self, key: str, token: int, command: str, *arguments: int) -> bool:
        """Run a command on a key if it holds `token`, a number of a fixed length."""
        return (
            self._call_blocking(
                key, lambda name: run_if_unchanged_command(name, b"%d" % token, command, *arguments)
            )
            == 1
        )

    def increment(self, key: str, count: int) -> int | None:
        """Increment an integer and return the result, or None if the key doesn't exist."""
        try:
            reply = self._call_blocking(
                key, lambda name: NonIdempotentCommand(["EVAL", _INCREMENT_SCRIPT, 1, name, count])
            )
        except ServerError as failure:
            if "not an integer" not in str(failure):
                raise
            raise TypeError(f"can't add {count!r} to {key!r}: both must be integers") from None
        return int(reply) if isinstance(reply, bytes) else None

    def keys(self, pattern: str) -> list[str]:
        """Return the keys that match a glob-style pattern."""

        async def scan() -> list[str]:
            start = len(self._key(""))
            async with aclosing(self._scan(pattern)) as batches:
                return [
                    *{
                        key[start:].decode(errors="replace"): 0
                        async for keys in batches
                        for key in keys
                    }
                ]

        return self._loop.call(scan)

    def delete_matching(self, pattern: str) -> int:
        """Delete the keys that match a glob-style pattern, and return their number."""

        async def delete() -> int:
            count = 0
            store = self._cache_state.store
            async with aclosing(self._scan(pattern)) as batches:
                async for keys in batches:
                    replies = await store.call_many({key: ["DEL", key] for key in keys})
                    count += [*replies.values()].count(1)
            return count

        return self._loop.call(delete)

    def clear(self) -> None:
        """Delete all objects in this store."""
        self.delete_matching("*")

    def _scan(self, pattern: str) -> AsyncGenerator[list[bytes]]:
        return self._cache_state.store.scan(f"{escape_glob(self._key_prefix)}:{pattern}")

    def _key(self, key: str) -> bytes:
        return f"{self._key_prefix}:{key}".encode()

    def _call_blocking(self, key: str, command: Callable[[bytes], Command]) -> Reply:
        name = self._key(key)
        return self._loop.call(lambda: self._cache_state.store.call(name, command(name)))

    def _call_many(self, commands: Mapping[bytes, Command]) -> dict[bytes, Reply]:
        return self._loop.call(lambda: self._cache_state.store.call_many(commands))

    def _read(self, names: Sequence[bytes]) -> dict[bytes, Reply]:
        """Return the data of each key. If possible, read it in this thread."""
        found: dict[bytes, Reply] = {}
        if (store := self._loop.store) is not None:
            replies = store.call_directly({name: [("GET", name)] for name in names})
            found = {name: data for name, (data,) in replies.items()}
        if rest := [name for name in names if name not in found]:
            found |= self._call_many({name: ("GET", name) for name in rest})
        return found

    def _pickle_and_sign(self, key: str, value: Any) -> bytes:
        if type(value) is int:
            return b"%d" % value
        data = pickle.dumps(value, pickle.HIGHEST_PROTOCOL)
        return self._signature(key, data, self._signing_secrets[0]) + data

    def _verify_and_unpickle(self, key: str, data: Reply, default: Any) -> Any:
        """Return the decoded object, or `default` if it's missing or its signature is invalid."""
        if not isinstance(data, bytes):
            return default
        if data.removeprefix(b"-").isdigit():
            return int(data)
        signature = data[:_SIGNATURE_BYTES]
        data = data[_SIGNATURE_BYTES:]
        for secret in self._signing_secrets:
            if compare_digest(signature, self._signature(key, data, secret)):
                return pickle.loads(data)
        if not self._has_warned_of_bad_signature:
            self._has_warned_of_bad_signature = True
            LOG.warning(
                "ignoring objects in %r that are unsigned or signed with a different SECRET_KEY",
                self._key_prefix,
            )
        return default

    def _signature(self, key: str, data: bytes, secret: bytes) -> bytes:
        key_digest = blake2b(key.encode(), digest_size=blake2b.PERSON_SIZE).digest()
        return blake2b(data, digest_size=_SIGNATURE_BYTES, key=secret, person=key_digest).digest()


@cache
def shared_object_store(
    urls: tuple[str, ...],
    name: str,
    secret: Secret | None,
    fallbacks: tuple[Secret, ...],
    timeout_s: float = DEFAULT_TIMEOUT_S,
) -> ObjectStore:
    """Return one `ObjectStore` per configuration, so that threads share its connections."""
    return ObjectStore(urls, name, secret, fallbacks, timeout_s)
