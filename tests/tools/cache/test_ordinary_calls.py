"""A cached function behaves like the function itself, and the common cases need no setup."""

import builtins
import inspect
import pickle
import signal
import subprocess
import sys
import threading
from collections import OrderedDict
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import ContextVar
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any
from uuid import UUID

import anyio
import pytest
import redis
import trio
from attrs import define, field, frozen
from fastapi import FastAPI
from fastapi.testclient import TestClient
from hypothesis import example, given, strategies
from pydantic import BaseModel

from clustrio import Cache
from clustrio.tools.cache.connections.urls import settings_for_url
from clustrio.tools.cache.functions.function import calls_of

from ...support.servers import start_clustrio
from ...support.waiting import wait_for

if TYPE_CHECKING:
    from fractions import Fraction
from .polling import identity

pytestmark = pytest.mark.slow
SERVERS = ["cluster", pytest.param("redis", marks=pytest.mark.redis_server)]
CURRENT_USER = ContextVar[str]("user")


class Search(BaseModel):
    words: list[str]


class Filter(BaseModel):
    color: str | None = None


MODULE_LEVEL_CACHE = Cache("memory:")


@MODULE_LEVEL_CACHE.of
def square(number: int) -> int:
    return number**2


@frozen
class Tax:
    percent: int

    @MODULE_LEVEL_CACHE.of
    async def of(self, price: int) -> int:
        return price * self.percent // 100

    def rate(self) -> int:
        return self.percent


@pytest.fixture
def memory() -> Iterator[Cache]:
    with Cache("memory:", timeout="1m") as cache:
        yield cache


def test_cached_function_runs_in_callers_thread_and_context(memory: Cache) -> None:
    @memory.of
    def inner(id: int) -> tuple[int, str]:
        return threading.get_ident(), CURRENT_USER.get()

    @memory.of(max_concurrent_loads=1)
    def outer(depth: int) -> tuple[int, str]:
        return outer(depth - 1) if depth else inner(1)

    before = CURRENT_USER.set("ann")
    assert outer(2) == (threading.get_ident(), "ann")
    assert inner.get_many([1, 2]) == dict.fromkeys([1, 2], (threading.get_ident(), "ann"))
    CURRENT_USER.reset(before)


@pytest.mark.parametrize("error", [KeyboardInterrupt, TimeoutError])
def test_signal_in_loader_only_fails_its_own_caller(
    memory: Cache, error: type[BaseException]
) -> None:
    def time_out(*_: object) -> None:
        raise TimeoutError

    @memory.of
    def value() -> int:
        if value.stats.loads == 1:
            waiters.append(pool.submit(value))
            wait_for(lambda: value.stats.waits)
            signal.raise_signal(signal.SIGINT)
        return 5

    waiters = list[Future[int]]()
    handler: Any = time_out if error is TimeoutError else signal.default_int_handler
    before = signal.signal(signal.SIGINT, handler)
    try:
        with ThreadPoolExecutor() as pool, pytest.raises(error):
            value()
    finally:
        signal.signal(signal.SIGINT, before)
    assert (waiters[0].result(), value(), value.stats.loads) == (5, 5, 2)


@pytest.mark.parametrize("moment", ["after the request", "before the loader"])
def test_keyboard_interrupt_before_loader_starts_does_not_block_later_loads(
    memory: Cache, moment: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    threads = set[int]()

    @memory.of
    def value(id: int) -> int:
        threads.add(threading.get_ident())
        return id

    def interrupt(*args: Any) -> None:
        monkeypatch.undo()
        if moment == "after the request":
            trio.lowlevel.TrioToken.run_sync_soon(*args)
        raise KeyboardInterrupt

    value(1)
    if moment == "after the request":
        monkeypatch.setattr(trio.lowlevel.TrioToken, "run_sync_soon", interrupt)
    else:
        monkeypatch.setattr("clustrio.tools.cache.functions.callers._Job.run", interrupt)
    with pytest.raises(KeyboardInterrupt):
        value(5)
    assert (value(5), threads) == (5, {threading.get_ident()})


def test_cache_decorator_preserves_name_docstring_and_signature(memory: Cache) -> None:
    def price(id: int, currency: str = "EUR") -> int:
        """Return a price."""
        return id

    functions: list[Any] = [price, identity]
    for function in functions:
        for cached in (memory.of(function), memory.blocking.of(function)):
            for name in ("__name__", "__qualname__", "__doc__", "__module__"):
                assert getattr(cached, name) == getattr(function, name)
            assert cached.__wrapped__ is function
            assert inspect.signature(cached) == inspect.signature(function)
            assert inspect.iscoroutinefunction(cached) == (function is identity)


def test_cached_function_has_signature_if_type_is_only_imported_for_checking(memory: Cache) -> None:
    @memory.of("price:{amount}", ttl="1h")
    def price(amount: Fraction) -> int:
        return 1

    assert [*inspect.signature(price).parameters] == ["amount"]


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_cache_connects_on_first_use_in_each_event_loop(url: str, backend: str) -> None:
    value = Cache(url, timeout="1m").of(backend + ":{id}", ttl="1h")(identity)
    assert [anyio.run(value, 7, backend=backend) for _ in range(3)] == [7] * 3
    assert value.stats.loads == 1


def test_cached_fastapi_endpoints_work_without_lifespan_handler(url: str) -> None:
    for cache in (Cache(url, timeout="1m"), Cache("memory:", timeout="1m")):
        app = FastAPI()

        @app.get("/async/{id}")
        @cache.of(ttl="1h")
        async def first(id: int) -> int:
            return id

        @app.post("/sync")
        @cache.of(ttl="1h")
        def second(search: Search) -> list[str]:
            return search.words

        client = TestClient(app)
        with cache:
            for _ in range(2):
                assert client.get("/async/7").json() == 7
                assert client.post("/sync", json={"words": ["tea"]}).json() == ["tea"]
        assert (first.stats.loads, second.stats.loads) == (1, 1)


@pytest.mark.parametrize("local_ttl", [None, "1h"])
def test_distinct_collection_and_model_arguments_get_distinct_cache_keys(
    memory: Cache, local_ttl: str | None
) -> None:
    @memory.of(ttl="1h", local_ttl=local_ttl)
    def shown(value: object) -> str:
        return repr(value)

    values = [1, "1", [1], ["1"], [[1]], {"a": 1}, {"a": 2}, Search(words=[]), Search(words=["a"])]
    for _ in range(3):
        assert [shown(value) for value in values] == [repr(value) for value in values]
    assert shown.stats.loads == len(values)
    assert shown.key({"a": 1, "b": 2}) == shown.key({"b": 2, "a": 1})
    with pytest.raises(TypeError, match="type object can't be used in a key"):
        shown([object()])


def test_two_cached_functions_cannot_share_key_template(memory: Cache) -> None:
    for _ in range(2):
        memory.of("user:{id}")(identity)
    with pytest.raises(ValueError, match=r"email would share the keys .* with .*identity"):

        @memory.of("user:{number}")
        def email(number: int) -> str:
            return ""


def test_closures_and_bound_methods_cannot_share_default_cache_key(memory: Cache) -> None:
    def times(factor: int) -> Callable[[int], int]:
        def product(number: int) -> int:
            return number * factor

        return product

    pairs: list[Any] = [(times(2), times(3)), (Tax(7).rate, Tax(19).rate)]
    for first, second in pairs:
        memory.of(first)
        with pytest.raises(ValueError, match="give each of them its own key"):
            memory.of(second)


def test_cached_closure_can_be_redefined_by_rerunning_its_code(memory: Cache) -> None:
    cell = "def make(n):\n    def get(): return n\n    return get\nmemory.of(make(1))"
    for _ in range(2):
        exec(cell, {"memory": memory, "__name__": "__main__"})


def test_cache_key_reflects_ordered_dict_order_and_unset_model_fields() -> None:
    key: Any = square.key
    assert key(OrderedDict(price=1, name=1)) != key(OrderedDict(name=1, price=1))
    assert key(Filter()) != key(Filter(color=None))


@pytest.mark.skipif(sys.version_info < (3, 15), reason="frozendict is new in Python 3.15")
def test_frozendict_works_as_argument_and_as_result(memory: Cache) -> None:
    frozendict = vars(builtins)["frozendict"]
    noon = datetime(2030, 1, 1, 12, tzinfo=timezone(timedelta(hours=2)))

    @memory.of(ttl="1h")
    def schedule(hours: object) -> frozendict[str, datetime]:  # type: ignore[valid-type]
        return frozendict(lunch=noon)  # type: ignore[no-any-return]

    for hours in (frozendict(a=1, b=2), frozendict(b=2, a=1), frozendict(a=2, b=1)):
        assert repr(schedule(hours)) == repr(frozendict(lunch=noon))
    assert schedule.stats.loads == 2


def test_local_copy_is_not_reused_after_argument_is_mutated(memory: Cache) -> None:
    @define(eq=False)
    class Page:
        number: int

    @memory.of(ttl="1h", local_ttl="1h")
    def shown(value: object) -> str:
        return repr(value)

    page = Page(1)
    wait_for(lambda: shown.explain(page)[1] == "local copy")
    page.number = 2
    assert shown(page) == repr(page)


@frozen
class Row:
    """Like a Django model, this is equal to its other versions."""

    id: int
    version: int = field(eq=False)


NOON = datetime(2026, 1, 2, 12, tzinfo=UTC)
NOON_IN_TOKYO = NOON.astimezone(timezone(timedelta(hours=9)))
#: Values that are equal to each other, or that look alike.
ARGUMENTS = strategies.sampled_from(
    [
        1,
        True,
        1.0,
        Decimal(1),
        Decimal("1.0"),
        "1",
        b"1",
        UUID(int=1),
        None,
        "None",
        (1,),
        (True,),
        [1],
        NOON,
        NOON_IN_TOKYO,
        Row(1, 1),
        Row(1, 2),
    ]
)


@given(strategies.lists(strategies.tuples(ARGUMENTS, ARGUMENTS), min_size=2))
@example([(1, Row(1, 1)), (1, Row(1, 2)), (NOON, 1), (NOON_IN_TOKYO, 1), (1, 1), (1, True)])
def test_local_copy_is_only_found_by_calls_with_the_same_key(
    calls: list[tuple[object, object]],
) -> None:
    async def load(one: object, other: object) -> None:
        """Never called."""

    cached: Any = Cache("memory:").of(local_ttl="1h")(load)
    lookups: Any = calls_of(cached).lookups
    for args in calls:
        call = calls_of(cached).definition.build_call(args, {})
        lookups.local_copies.store(lookups.local_copy_key(call), call.key.decode(), 3600, [])
    for args in calls:
        assert lookups.local_copy(args, {}).value == cached.key(*args)


async def test_batch_keeps_equal_arguments_with_different_keys_apart() -> None:
    async with Cache("memory:", timeout="1m") as cache:

        @cache.of
        async def hour(at: datetime) -> int:
            raise AssertionError("load_many serves single calls, too")

        @hour.load_many
        async def hours(times: list[Any]) -> dict[object, int]:
            return {at: at.hour for at in times}

        async def check(at: datetime) -> None:
            assert await hour(at) == at.hour

        async with trio.open_nursery() as nursery:
            nursery.start_soon(check, NOON)
            nursery.start_soon(check, NOON_IN_TOKYO)


def test_argument_with_leading_underscore_requires_a_key_template(memory: Cache) -> None:
    def user(_id: str) -> str:
        return _id

    with pytest.raises(ValueError, match="needs a key template because of _id"):
        memory.of(user)
    cached = memory.of("user:{_id}")(user)
    assert [cached("ann"), cached("bob")] == ["ann", "bob"]


def test_cached_function_is_pickled_by_name() -> None:
    assert pickle.loads(pickle.dumps(square)) is square
    assert pickle.loads(pickle.dumps(Tax.of)) is Tax.of
    method = pickle.loads(pickle.dumps(Tax(7).of))
    assert method.key(100) == Tax(7).of.key(100) != Tax(8).of.key(100)


def test_cache_url_accepts_db_query_parameter() -> None:
    assert settings_for_url("redis://localhost:6379?db=3")[1].database == 3


FORK_SCRIPT = """
import asyncio, os
from clustrio import Cache

cache = Cache("memory:", timeout="1m")

@cache.of(ttl="1h", local_ttl="1h")
async def value() -> int:
    return 1

async def warm():
    while (await value.explain())[1] != "local copy":
        pass

asyncio.new_event_loop().run_until_complete(warm())
if not os.fork():
    print(value._lookups.local_copy((), {}), flush=True)
    os._exit(0)
os.wait()
os._exit(0)
"""


@pytest.mark.posix
def test_forked_child_drops_local_copies_of_async_cached_functions(tmp_path: Path) -> None:
    # The child would never receive invalidations, because they are sent to its parent's connection.
    output = subprocess.check_output([sys.executable, "-c", FORK_SCRIPT], text=True, cwd=tmp_path)
    assert output == "None\n"


async def test_cache_get_returns_set_value_decoded_as_requested_type(cache: Cache) -> None:
    assert await cache.get("plain", "default") == "default"
    await cache.set("plain", [Search(words=["tea"])], ttl="1h")
    assert await cache.get("plain") == [{"words": ["tea"]}]
    assert await cache.get("plain", type=list[Search]) == [Search(words=["tea"])]
    assert await cache.get("plain", type=int) is None
    await cache.invalidate("plain")
    assert await cache.get("plain") is None


async def test_invalidate_all_and_clear_delete_only_their_own_cache_entries(url: str) -> None:
    async with Cache(url, prefix="all*:", timeout="1m") as cache:
        user = cache.of("user:{id}", ttl="1h")(identity)
        posts = cache.of("user:{id}:posts", ttl="1h")(identity)
        await user.warm(range(20))
        await posts.warm(range(20))
        store = cache._cache_state.store
        foreign = b"all*:user:foreign"
        await store.call(foreign, ["SET", foreign, "data"])

        await user.invalidate_all()
        await user.warm(range(20))
        await posts.warm(range(20))
        assert (user.stats.loads, posts.stats.loads) == (40, 20)
        await cache.clear()
        await posts.warm(range(20))
        assert posts.stats.loads == 40
        assert await store.call(foreign, ["GET", foreign]) == b"data"


async def test_invalidate_all_discards_result_of_load_in_progress(cache: Cache) -> None:
    rows = {1: "old"}

    @cache.of(ttl="1h")
    async def text(id: int) -> str:
        found = rows[id]
        rows[id] = "new"
        if found == "old":
            await text.invalidate_all()
        return found

    assert [await text(1), await text(1)] == ["old", "new"]


def test_disabled_cache_calls_function_every_time(memory: Cache) -> None:
    @memory.of(ttl="1h", local_ttl="1h")
    def count() -> int:
        return count.stats.loads

    assert [count(), count(), count()] == [1, 1, 1]
    memory.enabled = False
    assert [count(), count(), memory.blocking.get(count.key())] == [2, 3, None]
    memory.enabled = True
    assert count() == 1


@pytest.mark.posix
def test_cache_connects_over_unix_socket() -> None:
    # The path of `tmp_path` may be too long for a socket.
    with TemporaryDirectory() as directory:
        path = str(Path(directory, "s"))
        with (
            start_clustrio("--unixsocket", path),
            Cache(f"unix://{path}?db=2", timeout="1m") as cache,
            redis.Redis(unix_socket_path=path, db=2) as client,
        ):
            cache.blocking.set("a", 5, ttl="1h")
            assert client.exists("a")


def test_cache_logs_unreachable_server_once(caplog: pytest.LogCaptureFixture) -> None:
    value = Cache("unix:///nonexistent/socket", timeout="50ms").of(identity)
    assert anyio.run(value.get_many, [1, 2]) == {1: 1, 2: 2}
    assert caplog.text.count("/nonexistent/socket:0 did not respond") == 1


def test_invalid_cache_arguments_raise_errors_that_suggest_fix(memory: Cache) -> None:
    mistaken: Any = Cache
    with redis.Redis() as client, pytest.raises(TypeError, match=r"not a Redis object.*redis://"):
        mistaken(client)
    of: Any = memory.of
    with pytest.raises(TypeError, match=r'ttl=None is not supported.*ttl="365d"'):
        of("a:{id}", ttl=None)
    with pytest.raises(TypeError, match="did you mean 'hard_timeout'"):
        of(hard_timout="1s")
    with pytest.raises(TypeError, match="give it a key"):
        of(lambda: 1)


TRACING_SCRIPT = """
import anyio
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from clustrio import Cache

cache, exporter, provider = Cache("memory:", timeout="1m"), InMemorySpanExporter(), TracerProvider()
provider.add_span_processor(SimpleSpanProcessor(exporter))
trace.set_tracer_provider(provider)

@cache.of("a:{id}", ttl="1h")
def first(id: int) -> int:
    with trace.get_tracer("test").start_as_current_span("query"):
        return id

@cache.of("b:{id}", ttl="1h")
async def second(id: int) -> int:
    return first.__wrapped__(id)

first(1), first(1), anyio.run(second, 1), anyio.run(second, 1)
spans = exporter.get_finished_spans()
names = {span.context.span_id: span.name for span in spans}
for span in spans:
    print(span.name, names[span.parent.span_id] if span.parent else span.attributes["cache.hit"])
"""


def test_cache_hits_and_misses_create_opentelemetry_spans(tmp_path: Path) -> None:
    # A process can only set its tracer provider once.
    output = subprocess.check_output(
        [sys.executable, "-c", TRACING_SCRIPT], text=True, cwd=tmp_path
    )
    assert output.splitlines() == [
        line
        for name in ("cache a:{id}", "cache b:{id}")
        for line in (f"query {name}", f"{name} False", f"{name} True")
    ]


async def test_loader_can_request_the_same_key_from_another_cache() -> None:
    async with Cache("memory:") as near, Cache("memory:") as far:
        value = near.of("tiered:{id}")(far.of("tiered:{id}")(identity))
        assert await value(1) == 1
