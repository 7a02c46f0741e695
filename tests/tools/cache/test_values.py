"""Tests for the return types that cached functions support, and for cached methods."""

import inspect
import math
from array import array
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from functools import cached_property
from http import HTTPStatus
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, NamedTuple, TypedDict, cast
from uuid import UUID
from zoneinfo import ZoneInfo

import anyio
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
from clustrio.tools.cache.storage.entries import FAILED_LOADS_MAX

from ...support.waiting import GENEROUS_TIMEOUT_S
from .polling import wait_until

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


class Row(TypedDict):
    id: int
    price: Decimal


class Dollars(BaseModel):
    cents: Annotated[int, AfterValidator(lambda dollars: dollars * 100)]


class Account(BaseModel):
    token: str = Field(default="", exclude=True)


class Session(BaseModel):
    """A model whose repr doesn't show what serialization loses."""

    token: str = Field(default="", exclude=True, repr=False)
    _is_admin: bool = False

    def as_admin(self) -> Session:
        self._is_admin = True
        return self

    @cached_property
    def itself(self) -> Session:
        return self


@dataclass(eq=False)
class Money:
    ZERO: ClassVar[Money]
    amount: Decimal
    at: datetime | None = None
    rates: Any = field(default=None, repr=False)


Money.ZERO = Money(Decimal(0))


class Discounted(Product):
    pass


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
        (list[Row], [{"price": Decimal("30.00"), "id": 1}]),
        (list[dict[str, Any]], [{"id": 1, "tags": ["a"], "weight": 0.5, "sold_at": None}]),
        (list[int | float], [1, 1.0]),
        (tuple[Decimal, UUID, float], (Decimal("1.10"), UUID(int=7), math.nan)),
        (Session, Session().itself),
        (list[Money], [Money(Decimal("NaN")), Money(Decimal("sNaN"))]),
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


@pytest.mark.parametrize(
    ("declared", "value", "advice"),
    [
        (
            list[dict],  # type: ignore[type-arg]
            [{"id": 1, "price": Decimal("30.00")}],
            "(result[0]['price'] would change from Decimal to str): declare it as Decimal",
        ),
        (Any, {"pair": (1, 2)}, "declare it as tuple"),
        (Any, {Decimal(1): 1}, "declare the types of all keys"),
        (Any, [{"at": NOON}], "declare it as datetime"),
        (Event, Event(NOON.astimezone(ZoneInfo("Europe/Berlin"))), "result.at would lose its time"),
        (Any, HTTPStatus.OK, "declare it as HTTPStatus"),
        (dict[str, int], defaultdict(int), "from defaultdict to dict"),
        (str, SafeString("<b>"), "declare it as SafeString"),
        (list[float], [0.5, 1], "result[1] would change from int to float"),
        (set[float], {1}, "key 1 would change from int to float"),
        (frozenset[int], {1}, "declare it as set"),
        (Product, Discounted(id=1), "declare it as Discounted"),
        (Dollars, Dollars(cents=1), "make validators return valid values unchanged"),
        (Account, Account(token="secret"), "store all fields"),
        (Session, Session(token="secret"), "result.token would come back with a different"),
        (Session, Session().as_admin(), "result._is_admin would come back with a different"),
        (Money, Money(Decimal(1), rates={Decimal(1): 1}), "result.rates would come back with a"),
        (Row, {"id": 1, "price": Decimal(1), "name": "teapot"}, "declare the types of all keys"),
        (int, "text", "not a valid int"),
        (int, 2**70, "encode="),
        (str, "\udc80", "encode="),
        (Any, Opaque(), "encode="),
        (Any, Product(id=1), "type Product): declare its exact return type"),
    ],
    ids=lambda each: type(each).__name__,
)
async def test_value_that_would_change_is_returned_as_it_is_and_not_cached(
    cache: Cache, caplog: pytest.LogCaptureFixture, declared: object, value: object, advice: str
) -> None:
    function = cache.of("value")(make_loader(declared, value))
    for _ in range(4):
        assert await function() is value
    assert (function.stats.loads, function.stats.uncacheable_values) == (4, 4)
    assert 'uncacheable_values_total{key="value"} 4' in cache.metrics()
    (record,) = caplog.records
    assert advice in record.getMessage()


async def test_each_value_is_checked_after_the_warning(cache: Cache) -> None:
    values: list[object] = [Decimal(1), "plain", Decimal(2)]

    @cache.of("value:{index}")
    async def value(index: int) -> Any:
        return values[index]

    for _ in range(2):
        assert [await value(index) for index in range(3)] == values
    assert (value.stats.hits, value.stats.uncacheable_values) == (1, 4)


@pytest.mark.parametrize("server", ["memory:", "redis://127.0.0.1:1"], ids=["available", "outage"])
async def test_callers_neither_share_nor_queue_for_an_uncacheable_value(server: str) -> None:
    count = 10
    everyone_else_is_loading = anyio.Event()
    async with Cache(server, timeout="1m" if server == "memory:" else "10ms") as cache:

        @cache.of("products")
        async def products() -> list[Product]:
            if products.stats.loads == 1:
                await wait_until(lambda: products.stats.waits == count - 1)
            if products.stats.loads == count:
                everyone_else_is_loading.set()
            if products.stats.loads > FAILED_LOADS_MAX:
                await everyone_else_is_loading.wait()
            return cast("list[Product]", (Product(id=id) for id in (1, 2)))

        async def read() -> None:
            assert [product.id for product in await products()] == [1, 2]

        with anyio.fail_after(GENEROUS_TIMEOUT_S):
            async with anyio.create_task_group() as tasks:
                for _ in range(count):
                    tasks.start_soon(read)


async def test_uncacheable_value_replaces_the_cached_one(cache: Cache) -> None:
    current: object = "old"

    @cache.of(
        "value:{id}", ttl=lambda value: 0 if value == "old" else 3600, stale="1h", soft_timeout="1m"
    )
    async def value(id: int) -> Any:
        return current

    await value(1)
    await value.set(2, "set")
    current = Decimal(1)
    await value.set(2, current)
    assert [await value(id) for id in (1, 1, 2)] == [current] * 3


async def test_write_behind_rejects_a_value_that_would_reach_the_database_changed(
    cache: Cache,
) -> None:
    @cache.of("price:{id}")
    async def price(id: int) -> object:
        return None

    @price.writer(behind="1h")
    async def save(changes: Mapping[int, Any]) -> None:
        pytest.fail(f"{changes} was saved")

    with pytest.raises(TypeError, match="declare it as Decimal"):
        await price.set(1, Decimal(1))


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
