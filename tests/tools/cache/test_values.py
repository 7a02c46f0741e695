"""Tests for the return types that cached functions support, and for cached methods."""

import inspect
import math
from array import array
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from http import HTTPStatus
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest
from django.template import Context, Engine
from django.utils.safestring import SafeString
from pydantic import (
    AfterValidator,
    BaseModel,
    ConfigDict,
    Field,
    HttpUrl,
    SecretStr,
    computed_field,
    field_validator,
)

from clustrio import ABSENT, Absent, Cache

#: `make test` doesn't install all the packages that this module imports.
pytestmark = pytest.mark.slow

if TYPE_CHECKING:
    from sqlite3 import Connection

NOON = datetime(2026, 1, 2, 12, tzinfo=timezone(timedelta(hours=2)))


class Product(BaseModel):
    id: int
    name: str = "teapot"


class HardToSerializeModel(BaseModel):
    """A model with fields that JSON or a naive conversion wouldn't preserve."""

    model_config = ConfigDict(strict=True, extra="forbid")
    full_name: str = Field(validation_alias="in", serialization_alias="out")
    at: datetime = NOON
    price: Decimal = Decimal("1.10")
    picture: bytes = b"\xff\x00"
    limit: float = math.inf
    sizes: dict[int, tuple[UUID, frozenset[str]]] = {1: (UUID(int=7), frozenset("a"))}
    link: HttpUrl = HttpUrl("https://example.org/a")
    path: Path = Path("a/b")
    parts: list[HardToSerializeModel] = []

    @computed_field
    def doubled(self) -> Decimal:
        return 2 * self.price


@dataclass
class Page:
    products: list[Product]


@dataclass
class Event:
    at: datetime
    picture: bytes = b"\xff"


class Opaque:
    pass


@dataclass
class HoldsOpaque:
    things: list[Opaque]


class AllowsOpaque(BaseModel):
    model_config = ConfigDict(arbitrary_types_allowed=True)
    thing: Opaque


class Login(BaseModel):
    password: SecretStr | None


@pytest.fixture
async def cache() -> AsyncIterator[Cache]:
    async with Cache("memory:") as cache:
        yield cache


def make_loader(declared: object, value: object) -> Callable[[], Awaitable[Any]]:
    async def function() -> Any:
        return value

    function.__annotations__["return"] = declared
    return function


HARD_TO_SERIALIZE_VALUE = HardToSerializeModel.model_validate(
    {"in": "a", "parts": [HardToSerializeModel.model_validate({"in": "b"})]}
)


@pytest.mark.parametrize(
    ("declared", "value"),
    [
        (Product, Product(id=1)),
        (Product | Absent, ABSENT),
        (Product | None, None),
        (list[Product], [Product(id=1), Product(id=2)]),
        (dict[int, Product], {1: Product(id=1)}),
        (Product | HardToSerializeModel, HARD_TO_SERIALIZE_VALUE),
        (Page, Page([Product(id=1)])),
        (list[Event], [Event(NOON), Event(NOON.astimezone(UTC)), Event(NOON.replace(tzinfo=None))]),
        (Any, {"at": NOON.astimezone(UTC)}),
        (tuple[dict[datetime, int], Any], ({NOON: 1}, NOON.astimezone(UTC))),
        (HTTPStatus, HTTPStatus.OK),
        (tuple[Decimal, UUID, float], (Decimal("1.10"), UUID(int=7), math.nan)),
    ],
    ids=lambda each: type(each).__name__,
)
async def test_cache_miss_and_hit_return_same_value_for_declared_type(
    cache: Cache, caplog: pytest.LogCaptureFixture, declared: object, value: object
) -> None:
    function = cache.of("value", ttl="1h")(make_loader(declared, value))
    assert [repr(await function()).replace("TzInfo(7200)", repr(NOON.tzinfo)) for _ in "ab"] == [
        repr(value)
    ] * 2
    assert (function.stats.loads, caplog.records) == (1, [])


async def test_untyped_cached_function_returns_decoded_value_on_miss_and_hit(
    cache: Cache, caplog: pytest.LogCaptureFixture
) -> None:
    function = cache.of("value", ttl="1h")(make_loader(Any, {"price": Decimal(1), "pair": (1, 2)}))
    assert await function() == await function() == {"price": "1", "pair": [1, 2]}
    (record,) = caplog.records
    assert "declare its exact type" in record.getMessage()


@pytest.mark.parametrize(
    ("declared", "value"),
    [
        (Any, [{"at": NOON}]),
        (Event, Event(NOON.astimezone(ZoneInfo("Europe/Berlin")))),
        (Any, HTTPStatus.OK),
        (dict[str, int], defaultdict(int)),
        (str, SafeString("<b>")),
    ],
    ids=["offset", "daylight saving time", "enum", "defaultdict", "SafeString"],
)
async def test_value_that_comes_back_equal_but_changed_causes_a_warning(
    cache: Cache, caplog: pytest.LogCaptureFixture, declared: object, value: object
) -> None:
    assert await cache.of("value")(make_loader(declared, value))() == value
    assert "changes when serialized" in caplog.text


async def test_rendered_django_template_can_be_cached(
    cache: Cache, caplog: pytest.LogCaptureFixture
) -> None:
    html = Engine().from_string("<b>tea</b>").render(Context())
    function = cache.of("value")(make_loader(SafeString, html))
    for found in (await function(), await function()):
        assert (found, type(found)) == ("<b>tea</b>", SafeString)
    await cache.set("page", html)
    assert type(await cache.get("page", type=SafeString)) is SafeString
    assert (function.stats.loads, caplog.records) == (1, [])


@pytest.mark.parametrize(
    ("declared", "why"),
    [
        (Opaque, "unsupported type Opaque"),
        (dict[str, HoldsOpaque | None], "unsupported type Opaque"),
        (AllowsOpaque, "Opaque"),
        (tuple[Product, Opaque], "Opaque"),
        (list[Login], "SecretStr would be stored in plain text"),
        (HoldsOpaque | list[int] | set[int], "unions"),
    ],
)
def test_unserializable_return_type_is_rejected_at_decoration_time(
    declared: object, why: str
) -> None:
    with pytest.raises(
        TypeError, match=rf"(?s)cannot store the result of .*{why}.*encode=\.\.\., decode"
    ):
        Cache("memory:").of("value", ttl="1h")(make_loader(declared, None))


async def test_unserializable_untyped_result_raises_error_suggesting_encode(cache: Cache) -> None:
    with pytest.raises(TypeError, match=r"Opaque.*encode="):
        await cache.of("value", ttl="1h")(make_loader(Any, Opaque()))()


async def test_encode_and_decode_hooks_apply_to_loads_and_write_behind(cache: Cache) -> None:
    saved: dict[int, Any] = {}

    @cache.of("numbers:{id}", ttl="1h", encode=array.tobytes, decode=lambda data: array("i", data))
    async def numbers(id: int) -> object:
        return array("i", [id])

    @numbers.writer(behind="1h")
    async def save(changes: Mapping[int, Any]) -> None:
        saved.update(changes)

    assert await numbers(1) == await numbers(1) == array("i", [1])
    await numbers.set(2, array("i", [5]))
    assert await numbers(2) == array("i", [5])
    await numbers.flush()
    assert (saved, numbers.stats.loads) == ({2: array("i", [5])}, 1)
    with pytest.raises(TypeError, match="must be specified together"):
        cache.of("half", ttl="1h", encode=bytes)(make_loader(Opaque, None))


async def test_value_cached_with_different_return_type_is_reloaded(cache: Cache) -> None:
    await cache.of("value", ttl="1h")(make_loader(str, "no product"))()
    assert await cache.of("value", ttl="1h")(make_loader(Product, Product(id=1)))() == Product(id=1)


async def test_async_methods_can_be_cached(cache: Cache) -> None:
    @dataclass
    class Shop:
        tenant: str

        @cache.of("shared:{id}", ttl="1h", local_ttl="1h")
        async def shared(self, id: int) -> str:
            return f"{self.tenant} {id}"

        @cache.of("{self.tenant}:{id}", ttl="1h", local_ttl="1h")
        async def own(self, id: int) -> str:
            return f"{self.tenant} {id}"

    ann = Shop("ann")
    bob = Shop("bob")
    for _ in range(3):
        assert [await ann.shared(1), await bob.shared(id=1)] == ["ann 1", "ann 1"]
        assert [await ann.own(1), await bob.own(1)] == ["ann 1", "bob 1"]
    assert (await bob.shared.explain(1))[1] == (await bob.own.explain(1))[1] == "local copy"
    await ann.shared.invalidate(1)
    await bob.shared.set(2, "set")
    assert await bob.shared.get_many([1, 2]) == {1: "bob 1", 2: "set"}
    ann.tenant = "bob"
    assert await ann.own(1) == await Shop.own(ann, 1) == "bob 1"
    assert list(inspect.signature(ann.own).parameters) == ["id"]
    with pytest.raises(TypeError, match="is a method"):
        Shop.shared.writer()


def test_blocking_methods_can_be_cached() -> None:
    with Cache("memory:").blocking as cache:

        class Shop:
            @cache.of("product:{id}", ttl="1h")
            def product(self, id: int) -> Product:
                return Product(id=id)

        assert Shop().product(1) == Shop().product(1) == Product(id=1)
        Shop().product.invalidate(1)
        assert Shop().product.explain(1)[1] == "just loaded"
        assert list(inspect.signature(Shop().product).parameters) == ["id"]


@pytest.mark.parametrize("base", [object, NamedTuple])
def test_class_methods_can_be_cached_with_either_order_of_decorators(base: Any) -> None:
    with Cache("memory:") as cache:

        class Shop(base):  # type: ignore[misc]
            @classmethod
            @cache.of
            def inner(cls, id: int) -> str:
                return f"{cls.__name__} {id}"

            @cache.of(ttl="1h")
            @classmethod
            def outer(cls, id: int) -> str:
                return f"{cls.__name__} {id}"

        class Outlet(Shop):
            pass

        for name in ("inner", "outer"):
            shop = getattr(Shop, name)
            outlet = getattr(Outlet(), name)
            assert (shop(7), outlet(7)) == ("Shop 7", "Outlet 7")
            outlet.invalidate(7)
            assert (shop(7), outlet(7), shop.stats.loads) == ("Shop 7", "Outlet 7", 3)


async def test_cached_function_resolves_forward_references_on_first_call(
    cache: Cache, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As with `from __future__ import annotations`, and imports for the type checker."""

    @dataclass
    class Late:
        id: int

    @cache.of("late:{id}", ttl="1h")
    async def late(id: "int | str", _database: "Connection | None" = None) -> "Late":  # noqa: UP037
        return Late(int(id))

    with pytest.raises(TypeError, match=r"'Late' is not defined.*top level"):
        await late(0)
    monkeypatch.setitem(globals(), "Late", Late)
    assert [await late(1), await late(1), await late("1")] == [Late(1)] * 3
    assert late.stats.loads == 3


async def test_cached_method_accepts_annotations_that_are_not_defined_yet(cache: Cache) -> None:
    @dataclass
    class Shop:
        id: int

        @classmethod
        @cache.of("shop:{id}", ttl="1h")
        async def find(cls, id: int, _database: Connection | None = None) -> Shop:
            return cls(id)

    find: Any = Shop.find
    assert [await find(1), await find(1)] == [Shop(1)] * 2
    assert find.stats.loads == 1


async def test_caching_pydantic_model_without_return_annotation_raises_type_error(
    cache: Cache,
) -> None:
    with pytest.raises(TypeError, match="declare its exact return type"):
        await cache.of("untyped", ttl="1h")(make_loader(Any, Product(id=1)))()


async def test_caching_model_with_non_idempotent_validator_raises_type_error(cache: Cache) -> None:
    class Price(BaseModel):
        cents: Annotated[int, AfterValidator(lambda dollars: dollars * 100)]

    with pytest.raises(TypeError, match="changes each time"):
        await cache.of("price", ttl="1h")(make_loader(Price, Price(cents=1)))()


def test_validator_that_calls_a_cached_function_does_not_deadlock(
    caplog: pytest.LogCaptureFixture,
) -> None:
    memory = Cache("memory:", timeout="1m")

    @memory.of(ttl=0)
    def currencies() -> list[str]:
        return ["EUR"]

    class Price(BaseModel):
        currency: str

        @field_validator("currency")
        @classmethod
        def check(cls, currency: str) -> str:
            currencies.invalidate()
            assert currency in currencies()
            return currency

    @memory.of
    def price() -> Price:
        return Price(currency="EUR")

    with memory:
        assert price().currency == "EUR"
    assert "move the call into the loader" in caplog.text
