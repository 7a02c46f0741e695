"""The cache interfaces of Django and Flask."""

from datetime import timedelta

import pytest
from flask import Flask
from flask_caching import Cache as Caching
from redis.exceptions import LockError, LockNotOwnedError

from clustrio import DjangoCache, UnavailableError
from clustrio.tools.cache.backends.object_store import ObjectStore

from .django_project import configure_django

pytestmark = pytest.mark.slow
SERVERS = ["cluster"]
LONG_TIMEOUT_OPTIONS = {"SOCKET_TIMEOUT": 60}


def test_django_cache_backend_supports_basic_operations(url: str) -> None:
    configure_django()
    cache = DjangoCache(url, {"TIMEOUT": 1_000, "OPTIONS": LONG_TIMEOUT_OPTIONS})
    cache.set("a", {"any": ["object", 1.5]})
    cache.set("b", 5, timeout=None)
    assert cache.get("a") == {"any": ["object", 1.5]}
    assert cache.get_many(["a", "b", "c"]) == {"a": {"any": ["object", 1.5]}, "b": 5}
    assert (cache.incr("b"), cache.decr("b", 3), cache.get("b")) == (6, 3, 3)
    with pytest.raises(ValueError, match="not found"):
        cache.incr("c")
    assert not cache.add("b", 1)
    assert cache.add("c", None)
    assert "c" in cache
    assert cache.get("c", "default") is None
    assert cache.touch("c", 10)
    assert cache.delete("c")
    assert not cache.delete("c")
    cache.set("b", 1, timeout=0)
    assert cache.get("b", "gone") == "gone"
    other = ObjectStore((url,), "django:", "a secret", timeout_s=60)
    assert other.get(cache.make_key("a")) is not None
    cache.clear()
    assert cache.get("a") is None
    assert other.get(cache.make_key("a")) is None


def django_cache(url: str, prefix: str) -> DjangoCache:
    configure_django()
    return DjangoCache(url, {"KEY_PREFIX": prefix, "OPTIONS": LONG_TIMEOUT_OPTIONS})


def test_django_cache_supports_ttl_expire_and_persist(url: str) -> None:
    cache = django_cache(url, "timeouts")
    cache.set("a", "forever", timeout=None)
    assert (cache.ttl("a"), cache.ttl("missing")) == (None, 0)
    assert cache.expire("a", 1_000)
    assert 0 < (cache.ttl("a") or 0) <= 1_000
    assert cache.expire("a", timedelta(days=1))
    assert (cache.ttl("a") or 0) > 1_000
    assert cache.persist("a")
    assert cache.ttl("a") is None
    assert not cache.persist("missing")


def test_django_delete_pattern_and_clear_stay_within_key_prefix(url: str) -> None:
    cache, *others = (django_cache(url, prefix) for prefix in ("p*", "p*:1", "pages"))
    users = {f"user:{number}": number for number in range(20)}
    for each in (cache, *others):
        assert each.set_many({**users, "team": "a"}) == []
    assert sorted(cache.keys("user:*")) == sorted(users)
    assert cache.delete_pattern("user:*", version=2) == 0
    assert cache.delete_pattern("user:*") == len(users)
    assert list(cache.iter_keys("*")) == ["team"]
    cache.clear()
    assert cache.keys("*") == []
    for each in others:
        assert each.get_many(users) == users


def test_django_cache_lock_is_exclusive_and_detects_lost_ownership(url: str) -> None:
    cache = django_cache(url, "locks")
    with cache.lock("job", timeout=1_000) as lock:
        assert lock.owned()
        assert lock.extend(1_000)
        assert (cache.ttl("job") or 0) > 1_000
        assert not cache.lock("job").acquire(blocking=False)
        with pytest.raises(LockError, match="in time"), cache.lock("job", blocking_timeout=0.01):
            pass
    assert not lock.locked()
    assert lock.acquire()
    cache.delete("job")
    with cache.lock("job"), pytest.raises(LockNotOwnedError):
        lock.release()


def test_django_cache_honors_ignore_exceptions_and_warns_of_ignored_options() -> None:
    configure_django()
    url = "unix:///nonexistent/socket"
    options = {"SOCKET_TIMEOUT": 0.05}
    with pytest.raises(UnavailableError):
        DjangoCache(url, {"OPTIONS": options}).get("a")
    cache = DjangoCache(url, {"OPTIONS": {**options, "IGNORE_EXCEPTIONS": True}})
    assert cache.get("a", "default") == "default"
    assert not cache.set("a", 1)
    assert cache.set_many({"a": 1}) == ["a"]
    assert cache.get_or_set("a", 5) == 5
    with pytest.warns(UserWarning, match="ignores CLIENT_CLASS"):
        DjangoCache(url, {"OPTIONS": {"CLIENT_CLASS": "any"}})


def test_flask_caching_backend_caches_views_and_values(url: str) -> None:
    app = Flask("shop")
    app.secret_key = "a secret"
    caching = Caching(app, config={"CACHE_TYPE": "clustrio.FlaskCache", "CACHE_REDIS_URL": url})
    calls = []

    @app.route("/<name>")
    @caching.cached(timeout=50)
    def page(name: str) -> str:
        calls.append(name)
        return f"Hello {name}"

    client = app.test_client()
    assert [client.get("/ann").text for _ in range(3)] == ["Hello ann"] * 3
    assert calls == ["ann"]
    with app.app_context():
        caching.set("a", [1])
        assert caching.get_many("a", "b") == [[1], None]
        assert caching.has("a")
        assert (caching.cache.inc("n", 2), caching.cache.dec("n")) == (2, 1)
        assert caching.delete_many("a", "b") == ["a", "b"]
        caching.clear()
    client.get("/ann")
    assert calls == ["ann"] * 2


def test_cached_object_with_invalid_signature_is_treated_as_missing(
    url: str, caplog: pytest.LogCaptureFixture
) -> None:
    theirs, ours = (ObjectStore((url,), "signed", secret) for secret in ("theirs", "ours"))
    theirs.set("k", ["object"], None)
    theirs._call_blocking("short", lambda name: ["SET", name, "x"])
    assert ours.get("k", "default") == "default"
    assert ours.get_many(["k", "short"]) == {}
    assert len(caplog.records) == 1
    assert "SECRET_KEY" in caplog.text
    # A value with an invalid signature counts as missing.
    assert ours.set("k", ["new"], None, only_new=True)
    assert not ours.set("k", ["newer"], None, only_new=True)
    assert ours.get("k") == ["new"]
    with pytest.raises(ValueError, match="set SECRET_KEY"):
        ObjectStore((url,), "signed", None)


def test_cached_objects_stay_readable_after_secret_key_rotation(url: str) -> None:
    ObjectStore((url,), "renewed", "old").set("k", ["object"], None)
    assert ObjectStore((url,), "renewed", "new", ["older", "old"]).get("k") == ["object"]


def test_signed_object_copied_to_another_key_is_rejected(url: str) -> None:
    objects = ObjectStore((url,), "sessions", "a secret")
    objects.set("admin", {"user": 1}, None)
    stolen = objects._call_blocking("admin", lambda name: ["GET", name])
    assert isinstance(stolen, bytes)
    objects._call_blocking("guest", lambda name: ["SET", name, stolen])
    assert objects.get("guest") is None


def test_flask_caching_backend_rejects_host_and_port_without_url() -> None:
    config = {"CACHE_TYPE": "clustrio.FlaskCache", "CACHE_REDIS_HOST": "cache.example"}
    with pytest.raises(ValueError, match="CACHE_REDIS_HOST: set CACHE_REDIS_URL"):
        Caching(Flask("shop"), config=config)
