"""Cached functions see the caller's Django transaction, and never publish uncommitted data."""

import threading
import unittest
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext
from types import SimpleNamespace
from typing import Any

import pytest
from attrs import frozen
from django.db import connections, transaction
from django.db.models.signals import post_save
from django.test import TestCase
from django.utils import timezone, translation
from flask import Flask, g

from clustrio import ABSENT, Cache
from clustrio.tools.cache.storage import transactions

from ...support.waiting import wait_for
from .django_project import configure_django, new_model

pytestmark = pytest.mark.slow
SERVERS = ["clustrio", pytest.param("redis", marks=pytest.mark.redis_server)]


@frozen
class Shop:
    model: Any
    price: Any
    #: The cache of another process.
    other_cache: Cache

    def cached_price(self, id: int) -> object:
        return self.other_cache.blocking.get(self.price.key(id))


@pytest.fixture
def shop(
    url: str, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Shop]:
    # A busy machine must not look like a transaction that takes too long.
    monkeypatch.setattr(transactions, "_COMMIT_WAIT_TIMEOUT_S", 600)
    name = "".join(filter(str.isalnum, request.node.name))
    model = new_model(name)
    with Cache(url, timeout="1m") as cache, Cache(url, timeout="1m") as other:

        @cache.of(name + ":{id}", ttl="1h", absent_if=model.DoesNotExist)
        def price(id: int) -> int:
            return int(model.objects.get(id=id).price)

        yield Shop(model, price, other)


@contextmanager
def rolled_back() -> Iterator[None]:
    with transaction.atomic():
        yield
        transaction.set_rollback(True)


def test_value_loaded_in_django_transaction_is_cached_only_after_commit(shop: Shop) -> None:
    def is_stored_by_the_commit(id: int) -> bool:
        with transaction.atomic():
            shop.model.objects.create(id=id, price=30)
            assert shop.price(id) == 30
            assert shop.cached_price(id) is None
        return shop.cached_price(id) == 30

    # On a busy machine, a lease may expire before it's renewed.
    assert any(map(is_stored_by_the_commit, range(10)))


def test_long_django_transaction_does_not_block_other_cache_callers(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    configure_django()
    monkeypatch.setattr(transactions, "_COMMIT_WAIT_TIMEOUT_S", 0)
    with Cache("memory:", timeout="1m") as cache, ThreadPoolExecutor(1) as pool:

        @cache.of(ttl="1h")
        def thread() -> int:
            return threading.get_ident()

        with rolled_back():
            assert thread() == threading.get_ident()
            assert pool.submit(thread).result() != threading.get_ident()


def test_function_with_ignored_argument_is_refreshed_by_its_caller() -> None:
    configure_django()
    rows = ["old"]
    with Cache("memory:", timeout="1m") as cache:

        @cache.of("row", ttl=0, stale="1h", soft_timeout=0, early_refresh=1e30)
        def row(_session: int) -> str:
            assert _session == threading.get_ident()
            return rows.pop()

        session = threading.get_ident()
        assert row(session) == "old"
        rows += ["committed", "uncommitted"]
        with transaction.atomic():
            assert row.explain(session) == ("uncommitted", "loaded in a transaction")
            transaction.set_rollback(True)
        wait_for(lambda: row(session) == "committed")
        rows.append("new")
        assert row(session) == "new"


@pytest.mark.parametrize("block", [transaction.atomic, nullcontext])
def test_caller_whose_session_failed_a_refresh_gets_the_error_and_others_the_stale_value(
    url: str, block: Any
) -> None:
    configure_django()
    rows = ["old"]
    with Cache(url, timeout="1m") as cache, Cache(url, timeout="1m") as other:
        row = cache.of(block.__name__, ttl=0, stale="1h")(lambda _session: rows.pop())
        assert row(None) == "old"
        # PostgreSQL has aborted the transaction, and would silently turn a commit into a rollback.
        with pytest.raises(IndexError), block():
            row(None)
        assert other.of(block.__name__, stale="1h")(lambda: rows.pop())() == "old"


def test_background_refresh_releases_django_connections_and_its_flask_context(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    configure_django()
    app = Flask("shop")
    released = list[str]()
    app.teardown_appcontext(lambda error: released.append("flask"))
    monkeypatch.setattr(connections, "close_all", lambda: released.append("django"))
    with Cache("memory:", timeout="1m") as cache, app.app_context():
        g.session = "the request's"
        session = cache.of("k", ttl=0, stale="1h", soft_timeout="1m")(lambda: g.get("session"))
        assert (session(), released) == ("the request's", [])
        assert (session(), released) == (None, ["flask", "django"])


@pytest.mark.parametrize("options", [{}, {"early_refresh": 1}], ids=str)
def test_slow_django_commit_reloads_in_background_only_with_early_refresh(
    monkeypatch: pytest.MonkeyPatch, options: dict[str, Any]
) -> None:
    configure_django()
    monkeypatch.setattr(transactions, "_COMMIT_WAIT_TIMEOUT_S", 0)
    refreshes = []
    with Cache("memory:", timeout="1m") as cache:

        @cache.of(ttl="1h", **options)
        def value() -> int:
            return 5

        async def refresh(*args: object) -> None:
            refreshes.append(args)

        monkeypatch.setattr(value._calls.fills, "refresh", refresh)
        with transaction.atomic():
            value()
            # Another request gives the event loop time to give up on the commit.
            cache.blocking.get("other")
        cache.blocking.get("other")
    assert len(refreshes) == len(options)


def test_values_loaded_in_rolled_back_django_transaction_are_not_cached(shop: Shop) -> None:
    with rolled_back():
        shop.model.objects.create(id=5, price=30)
        assert shop.price(5) == 30
        assert shop.price.get_many([5, 6]) == {5: 30, 6: ABSENT}
    assert shop.cached_price(5) is None
    assert shop.price.get_many([5]) == {5: ABSENT}


def test_value_loaded_in_rolled_back_django_savepoint_is_not_cached(shop: Shop) -> None:
    shop.model.objects.create(id=5, price=30)
    with transaction.atomic(), rolled_back():
        shop.model.objects.update(price=25)
        assert shop.price(5) == 25
    assert shop.price(5) == 30


def test_value_invalidated_before_django_commit_is_not_cached(shop: Shop) -> None:
    shop.model.objects.create(id=5, price=30)
    with transaction.atomic():
        assert shop.price(5) == 30
        shop.other_cache.blocking.invalidate(shop.price.key(5))
    assert shop.cached_price(5) is None


def test_cached_function_shows_uncommitted_change_only_to_own_transaction(shop: Shop) -> None:
    shop.price.invalidate_on_commit(shop.model)
    product = shop.model.objects.create(id=5, price=30)
    wait_for(lambda: shop.price(5) == shop.cached_price(5) == 30)
    with transaction.atomic():
        product.price = 25
        product.save()
        assert (shop.price(5), shop.cached_price(5)) == (25, 30)
    assert shop.price(5) == 25
    product.delete()
    assert shop.price.get_many([5]) == {5: ABSENT}


@pytest.mark.parametrize("block", [transaction.atomic, nullcontext])
def test_invalidation_precedes_the_applications_earlier_hooks(shop: Shop, block: Any) -> None:
    seen = []

    def notify() -> None:
        seen.append(shop.price(5))
        raise ConnectionError("the broker is down")

    product = shop.model.objects.create(id=5, price=30)
    wait_for(lambda: shop.price(5) == shop.cached_price(5) == 30)
    post_save.connect(lambda **_: transaction.on_commit(notify), sender=shop.model, weak=False)
    shop.price.invalidate_on_commit(shop.model)
    product.price = 25

    def save() -> None:
        if block is transaction.atomic:
            transaction.on_commit(notify)
        product.save()

    with pytest.raises(ConnectionError), block():
        save()
    assert (seen, shop.price(5)) == ([25], 25)


@pytest.mark.parametrize(
    "private", [{}, {"run_on_commit": None}, {"run_on_commit": [1, 2]}], ids=str
)
def test_hook_is_registered_even_if_djangos_private_list_changes(private: dict[str, Any]) -> None:
    hooks = list[object]()
    connection = SimpleNamespace(
        on_commit=hooks.append,
        in_atomic_block=True,
        commit_on_exit=True,
        atomic_blocks=[],
        **private,
    )
    transactions.on_commit_first(connection, print)
    assert hooks == [print]
    assert private.get("run_on_commit") in (None, [1, 2])


def test_write_through_in_rolled_back_django_transaction_is_not_cached(shop: Shop) -> None:
    def save(changes: Mapping[int, int]) -> None:
        for id, price in changes.items():
            shop.model.objects.filter(id=id).update(price=price)

    shop.price.writer()(save)
    shop.model.objects.create(id=5, price=30)
    with rolled_back():
        shop.price.set(5, 25)
        assert (shop.price(5), shop.cached_price(5)) == (25, None)
    assert shop.price(5) == 30


def test_cached_values_do_not_leak_between_django_testcase_methods(shop: Shop) -> None:
    shop.price.invalidate_on_commit(shop.model)

    class Prices(TestCase):  # type: ignore[misc]
        def test_first(self) -> None:
            with self.captureOnCommitCallbacks(execute=True):
                product = shop.model.objects.create(id=5, price=30)
                assert shop.price(5) == 30
            product.price = 25
            product.save()
            assert shop.price(5) == 25

        def test_second(self) -> None:
            assert shop.price.get_many([5]) == {5: ABSENT}

    result = unittest.defaultTestLoader.loadTestsFromTestCase(Prices).run(unittest.TestResult())
    assert (result.testsRun, result.errors, result.failures) == (2, [], [])
    assert shop.cached_price(5) is None


def test_cache_refresh_keeps_callers_django_language_and_time_zone() -> None:
    configure_django()
    seen = []
    with Cache("memory:", timeout="1m") as cache:

        @cache.of(ttl=0, stale="1h", soft_timeout="1m", hard_timeout="2m")
        def greeting() -> None:
            seen.append((translation.get_language(), timezone.get_current_timezone_name()))

        with translation.override("de"), timezone.override(timezone.get_fixed_timezone(540)):
            greeting()
            greeting()
    assert seen == [("de", "+0900")] * 2


def test_id_of_a_proxy_model_also_works_for_rows_of_its_concrete_model(shop: Shop) -> None:
    meta = type("Meta", (), {"proxy": True, "app_label": shop.model._meta.app_label})
    members = {"Meta": meta, "__module__": __name__, "code": property(lambda row: row.id)}
    proxy = type(f"{shop.model.__name__}Proxy", (shop.model,), members)
    shop.price.invalidate_on_commit(proxy, lambda row: row.code)
    assert shop.price(1) is ABSENT
    row = shop.model.objects.create(id=1, price=30)
    assert (shop.price(1), type(row)) == (30, shop.model)
