"""A cache backend for Flask-Caching: `CACHE_TYPE = "clustrio.FlaskCache"`."""

from typing import Any

from flask_caching.backends.base import BaseCache

from .object_store import ObjectStore, key_namespace, shared_object_store


class FlaskCache(BaseCache):
    """A Flask-Caching backend for a server or cluster, whose URLs are given in CACHE_REDIS_URL."""

    def __init__(self, objects: ObjectStore, default_timeout: int = 300, **options: Any) -> None:
        super().__init__(default_timeout, **options)
        self._object_store = objects

    @classmethod
    def factory(
        cls, app: Any, config: dict[str, Any], args: list[Any], kwargs: dict[str, Any]
    ) -> FlaskCache:
        """Create the backend from the application's configuration. Called by Flask-Caching."""
        given = [name for name in config if name.startswith("CACHE_REDIS_") and config[name]]
        if given and "CACHE_REDIS_URL" not in given:
            raise ValueError(
                f"FlaskCache doesn't support {', '.join(given)}: set CACHE_REDIS_URL instead, as "
                'in "redis://:password@host:6379/0"'
            )
        urls = tuple(str(config.get("CACHE_REDIS_URL") or "redis://127.0.0.1:6379").split(","))
        name = key_namespace("flask", config.get("CACHE_KEY_PREFIX") or "")
        fallbacks = tuple(app.config.get("SECRET_KEY_FALLBACKS") or ())
        return cls(shared_object_store(urls, name, app.secret_key, fallbacks), *args, **kwargs)

    def get(self, key: str) -> Any:
        """Return the cached value, or None if the key doesn't exist."""
        return self._object_store.get(key)

    def get_many(self, *keys: str) -> list[Any]:
        """Return a list of the values of these keys, with None for each missing key."""
        found = self._object_store.get_many(keys)
        return [found.get(key) for key in keys]

    def set(self, key: str, value: Any, timeout: Any = None) -> bool:
        """Store a value."""
        return self._object_store.set(key, value, self._timeout_seconds(timeout))

    def set_many(self, mapping: dict[str, Any], timeout: Any = None) -> list[Any]:
        """Store several values, and return their keys."""
        self._object_store.set_many(mapping, self._timeout_seconds(timeout))
        return [*mapping]

    def add(self, key: str, value: Any, timeout: Any = None) -> bool:
        """Store a value unless the key already exists. Return whether it was stored."""
        return self._object_store.set(key, value, self._timeout_seconds(timeout), only_new=True)

    def delete(self, key: str) -> bool:
        """Delete a key. Return whether it existed."""
        return self._object_store.delete(key)

    def has(self, key: str) -> bool:
        """Return whether the key exists."""
        return self._object_store.get(key, self) is not self

    def inc(self, key: str, delta: int = 1) -> int | None:
        """Increment an integer value. A missing key counts as 0."""
        self.add(key, 0)
        return self._object_store.increment(key, delta)

    def dec(self, key: str, delta: int = 1) -> int | None:
        """Decrement an integer value. A missing key counts as 0."""
        return self.inc(key, -delta)

    def clear(self) -> bool:
        """Invalidate all values in this cache."""
        self._object_store.clear()
        return True

    def _timeout_seconds(self, timeout: Any) -> int | None:
        # In Flask-Caching, a timeout of 0 means that the value never expires.
        return self._normalize_timeout(timeout) or None
