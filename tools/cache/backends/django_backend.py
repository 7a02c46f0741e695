"""A cache backend for Django: `"BACKEND": "clustrio.DjangoCache"`.

In addition to Django's cache API, it has the methods and options that django-redis users rely on.
"""

import functools
import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping
from datetime import timedelta
from typing import Any, Final, cast
from urllib.parse import quote, urlsplit

import anyio.to_thread
from django.conf import settings
from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache

from ..errors import LOG, UnavailableError
from ..functions.keys import escape_glob
from .django_lock import DjangoLock
from .object_store import DEFAULT_TIMEOUT_S, key_namespace, shared_object_store

_SUPPORTED_OPTIONS: Final = ("IGNORE_EXCEPTIONS", "PASSWORD", "SOCKET_TIMEOUT")


class DjangoCache(BaseCache):  # type: ignore[misc]
    """A Django cache backend for a server or cluster, whose URLs are given in LOCATION.

    OPTIONS may contain IGNORE_EXCEPTIONS, PASSWORD and SOCKET_TIMEOUT, as with django-redis.
    """

    def __init__(self, location: str | Iterable[str], params: dict[str, Any]) -> None:
        super().__init__(params)
        options = params.get("OPTIONS", {})
        if unknown := sorted(options.keys() - _SUPPORTED_OPTIONS):
            warnings.warn(
                f"clustrio.DjangoCache ignores {', '.join(unknown)}: remove them from OPTIONS, "
                f"which may contain {', '.join(_SUPPORTED_OPTIONS)}",
                stacklevel=1,
            )
        global_default = getattr(settings, "DJANGO_REDIS_IGNORE_EXCEPTIONS", False)
        self._ignores_outages = bool(options.get("IGNORE_EXCEPTIONS", global_default))
        urls = location.split(",") if isinstance(location, str) else location
        self._object_store = shared_object_store(
            tuple(_with_password(url, options.get("PASSWORD")) for url in urls),
            key_namespace("django", str(self.key_prefix)),
            settings.SECRET_KEY,
            tuple(settings.SECRET_KEY_FALLBACKS),
            options.get("SOCKET_TIMEOUT") or DEFAULT_TIMEOUT_S,
        )

    def get(self, key: str, default: Any = None, version: int | None = None) -> Any:
        """Return the cached value, or `default` if the key doesn't exist."""
        return self._call_with_fallback(
            self._object_store.get, self._full_key(key, version), default, fallback=default
        )

    def get_many(self, keys: Iterable[str], version: int | None = None) -> dict[str, Any]:
        """Return a dict of the given keys that exist, with their values."""
        names = {self._full_key(key, version): key for key in keys}
        found = self._call_with_fallback(
            self._object_store.get_many, [*names], fallback=dict[str, Any]()
        )
        return {names[name]: value for name, value in found.items()}

    def set(
        self,
        key: str,
        value: Any,
        timeout: Any = DEFAULT_TIMEOUT,
        version: int | None = None,
        *,
        nx: bool = False,
    ) -> bool:
        """Store a value, and return whether it was stored. With `nx`, this is `add`."""
        store = functools.partial(self._object_store.set, only_new=nx)
        return self._call_with_fallback(
            store,
            self._full_key(key, version),
            value,
            self._timeout_seconds(timeout),
            fallback=False,
        )

    def set_many(
        self, data: Mapping[str, Any], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[str]:
        """Store several values. Return the keys that may not have been stored."""
        objects = {self._full_key(key, version): value for key, value in data.items()}

        def store() -> list[str]:
            self._object_store.set_many(objects, self._timeout_seconds(timeout))
            return []

        return self._call_with_fallback(store, fallback=[*data])

    def add(
        self, key: str, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> bool:
        """Store a value unless the key already exists. Return whether it was stored."""
        return self.set(key, value, timeout, version, nx=True)

    def touch(self, key: str, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        """Set a new timeout for a key. Return whether the key exists."""
        name = self._full_key(key, version)
        return self._call_with_fallback(
            self._object_store.touch, name, self._timeout_seconds(timeout), fallback=False
        )

    def delete(self, key: str, version: int | None = None) -> bool:
        """Delete a key. Return whether it existed."""
        return self._call_with_fallback(
            self._object_store.delete, self._full_key(key, version), fallback=False
        )

    def delete_many(self, keys: Iterable[str], version: int | None = None) -> None:
        """Delete several keys."""
        self._call_with_fallback(
            self._object_store.delete_many,
            [self._full_key(key, version) for key in keys],
            fallback=None,
        )

    def incr(self, key: str, delta: int = 1, version: int | None = None) -> int | None:
        """Increment an integer value. Raise ValueError if the key doesn't exist."""

        def add() -> int:
            found = self._object_store.increment(self._full_key(key, version), delta)
            if found is None:
                raise ValueError(f"Key '{key}' not found")
            return found

        return self._call_with_fallback(add, fallback=None)

    async def aincr(self, key: str, delta: int = 1, version: int | None = None) -> int | None:
        """Like `incr`. The inherited method isn't atomic, and resets the timeout."""
        return await anyio.to_thread.run_sync(self.incr, key, delta, version)

    def clear(self) -> None:
        """Delete all values of the caches with this LOCATION and KEY_PREFIX."""
        self._call_with_fallback(self._object_store.clear, fallback=None)

    # --- as in django-redis -----------------------------------------------------------------------

    def ttl(self, key: str, version: int | None = None) -> int | None:
        """Return the remaining seconds: 0 if the key doesn't exist, None if it never expires."""
        missing = cast("int | None", 0)
        ttl_ms = self._call_with_fallback(
            self._object_store.remaining_ttl_ms, self._full_key(key, version), fallback=missing
        )
        return None if ttl_ms is None else round(ttl_ms / 1000)

    def expire(self, key: str, timeout: Any, version: int | None = None) -> bool:
        """Set a new timeout for a key, like `touch`."""
        return self.touch(key, timeout, version)

    def persist(self, key: str, version: int | None = None) -> bool:
        """Remove the timeout of a key. Return whether the key exists."""
        return self.touch(key, None, version)

    def keys(self, pattern: str, version: int | None = None) -> list[str]:
        """Return the keys that match a glob-style pattern, such as "user:*"."""
        before, after = self._key_prefix_and_suffix(version)
        names = self._call_with_fallback(
            self._object_store.keys, self._full_pattern(pattern, version), fallback=list[str]()
        )
        return [name.removeprefix(before).removesuffix(after) for name in names]

    def iter_keys(self, pattern: str, version: int | None = None) -> Iterator[str]:
        """Iterate over the keys that match a glob-style pattern."""
        return iter(self.keys(pattern, version))

    def delete_pattern(
        self, pattern: str, version: int | None = None, itersize: int | None = None
    ) -> int:
        """Delete the keys that match a glob-style pattern, and return their number.

        `itersize` is accepted for compatibility, but has no effect.
        """
        return self._call_with_fallback(
            self._object_store.delete_matching, self._full_pattern(pattern, version), fallback=0
        )

    def lock(
        self,
        key: str,
        version: int | None = None,
        timeout: float | None = None,
        sleep: float = 0.1,
        blocking: bool = True,
        blocking_timeout: float | None = None,
        thread_local: bool = True,
    ) -> DjangoLock:
        """Return a lock: `with cache.lock("job", timeout=60):`. It never ignores an outage."""
        return DjangoLock(
            self._object_store,
            self._full_key(key, version),
            timeout=timeout,
            sleep=sleep,
            blocking=blocking,
            blocking_timeout=blocking_timeout,
            thread_local=thread_local,
        )

    def _call_with_fallback[T](self, function: Callable[..., T], *args: object, fallback: T) -> T:
        """Call a function. With IGNORE_EXCEPTIONS, return `fallback` if the server is down."""
        try:
            return function(*args)
        except UnavailableError as failure:
            if not self._ignores_outages:
                raise
            # The start of the outage has been logged as a warning.
            LOG.debug("ignored because of IGNORE_EXCEPTIONS: %s", failure)
            return fallback

    def _full_key(self, key: str, version: int | None) -> str:
        return cast("str", self.make_and_validate_key(key, version=version))

    def _key_prefix_and_suffix(self, version: int | None) -> tuple[str, str]:
        """Return what KEY_FUNCTION puts before and after a key."""
        before, found, after = self.make_key("\0", version=version).partition("\0")
        if not found:
            raise ValueError("patterns require a KEY_FUNCTION whose result contains the key")
        return before, after

    def _full_pattern(self, pattern: str, version: int | None) -> str:
        return pattern.join(map(escape_glob, self._key_prefix_and_suffix(version)))

    def _timeout_seconds(self, timeout: Any) -> float | None:
        if isinstance(timeout, timedelta):
            return timeout.total_seconds()
        found: float | None = self.default_timeout if timeout is DEFAULT_TIMEOUT else timeout
        return found


def _with_password(url: str, password: str | None) -> str:
    """Add a password to a URL that has none."""
    parts = urlsplit(url)
    if not password or parts.password:
        return url
    login = f"{parts.username or ''}:{quote(password, safe='')}"
    return parts._replace(netloc=f"{login}@{parts.netloc.rpartition('@')[2]}").geturl()
