"""If the reply to any request is lost, an operation takes effect once or raises an error."""

import inspect
import itertools
from collections.abc import Awaitable, Callable, Iterator, Mapping
from functools import partial
from typing import Any, get_args

import anyio
import anyio.to_thread
import hiredis
import pytest

from clustrio import Cache, CacheError, OutcomeUnknownError
from clustrio.node.cluster_client import cluster_request
from clustrio.node.cluster_client.channel import Command, Reply
from clustrio.tools.cache.backends.django_lock import DjangoLock
from clustrio.tools.cache.backends.object_store import ObjectStore
from clustrio.tools.cache.connections.links import LinkLostError, ServerLink
from clustrio.tools.cache.coordination.leaderboards import Counter, Leaderboard
from clustrio.tools.cache.coordination.rate_limits import Algorithm
from clustrio.tools.cache.functions.function import Cached

pytestmark = pytest.mark.slow


class ReplyDropper:
    """Closes the connection after the server has executed the nth request."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, *, is_clustrio: bool) -> None:
        self.requests_until_drop = -1
        original = ServerLink.call

        async def call(link: ServerLink, *commands: Command) -> list[Reply]:
            names = {command[0] for command in commands}
            if not is_clustrio and names & {"LEASE", "THROTTLE"}:
                return [hiredis.ReplyError("ERR unknown command")] * len(commands)
            replies = await original(link, *commands)
            if names - {"PING", "CLUSTER"}:
                self.requests_until_drop -= 1
                if self.requests_until_drop == 0:
                    link.close()
                    raise LinkLostError
            return replies

        monkeypatch.setattr(ServerLink, "call", call)
        monkeypatch.setattr(cluster_request, "_RETRY_DELAY_MS", 0)


class Application:
    """Uses every feature of a cache, with keys that no other instance uses."""

    def __init__(self, cache: Cache, objects: ObjectStore, name: str) -> None:
        self.cache = cache
        self.objects = objects
        self.name = name
        self.counter = cache.counter(name)
        self.board = cache.leaderboard(name, reset_every="999w")
        self.limits = {
            each: cache.rate_limit(name + each, "10/1d", algorithm=each)
            for each in get_args(Algorithm)
        }
        self.rows = {1: "old", 2: "old", 3: "old"}
        self.writes: list[object] = []
        self.row = self._function("row")
        self.queued = self._function("queued", behind="1h")

    def _function(self, kind: str, **options: Any) -> Cached[[int], str]:
        @self.cache.of(f"{self.name}:{kind}:{{id}}", ttl="1h", tags=[self.name])
        async def row(id: int) -> str:
            return self.rows[id]

        @row.writer(**options)
        async def save(changes: Mapping[int, str]) -> None:
            self.writes.append(dict(changes))
            self.rows.update(changes)

        return row

    async def prepare(self) -> None:
        await self.cache.set(self.name, "old")
        await self.board.set("ann", 1)
        await self.row(1)
        await self.queued.set(3, "queued")
        await anyio.to_thread.run_sync(self.objects.set, self.name, 1, None)
        self.rows[1] = "changed"

    async def state(self) -> dict[str, object]:
        """Return all that operations can change. A lost reply may also cause a cache miss."""
        await self.queued.flush()
        stored = [self.name, self.name + "new"]
        return {
            "value": await self.cache.get(self.name),
            "counter": await self.counter.get(),
            "board": await self.board.top(),
            "limits": [(await limit()).remaining for limit in self.limits.values()],
            "rows": [await self.row(1), await self.row(2)],
            "writes": self.writes,
            "objects": [*(await anyio.to_thread.run_sync(self.objects.get_many, stored)).values()],
        }

    async def lock(self) -> None:
        async with self.cache.lock(self.name, wait="1m"):
            self.writes.append("locked")

    async def limit(self, algorithm: Algorithm) -> int:
        return (await self.limits[algorithm]()).remaining

    def django_lock(self) -> bool:
        options: Any = {"sleep": 0, "blocking_timeout": None, "thread_local": False}
        lock = DjangoLock(self.objects, self.name + "lock", timeout=60, blocking=False, **options)
        return lock.acquire() and lock.extend(60)


Operation = Callable[[Application], Awaitable[object]]


def in_thread(function: Callable[[Application], object]) -> Operation:
    return lambda app: anyio.to_thread.run_sync(function, app)


def ignoring_result(function: Callable[[Application], object]) -> Operation:
    """Wrap a deletion, whose repetition reports that the key didn't exist."""
    return in_thread(lambda app: function(app) is None)


OPERATIONS: dict[str, Operation] = {
    "Cache.get": lambda app: app.cache.get(app.name),
    "Cache.set": lambda app: app.cache.set(app.name, "new"),
    "Cache.invalidate": lambda app: app.cache.invalidate(app.name),
    "Cache.invalidate_tag": lambda app: app.cache.invalidate_tag(app.name),
    "Cache.clear": lambda app: app.cache.clear(),
    "Cache.lock": Application.lock,
    **{
        f"Cache.rate_limit {each}": partial(Application.limit, algorithm=each)
        for each in get_args(Algorithm)
    },
    "Cached.__call__": lambda app: app.row(2),
    "Cached.explain": lambda app: app.row.explain(1),
    "Cached.get_many": lambda app: app.row.get_many([1, 2]),
    "Cached.warm": lambda app: app.row.warm([2]),
    "Cached.invalidate": lambda app: app.row.invalidate(1),
    "Cached.invalidate_all": lambda app: app.row.invalidate_all(),
    "Cached.set": lambda app: app.row.set(1, "new"),
    "Cached.set behind": lambda app: app.queued.set(1, "new"),
    "Cached.flush": lambda app: app.queued.flush(),
    "Counter.add": lambda app: app.counter.add(),
    "Counter.get": lambda app: app.counter.get(),
    "Leaderboard.set": lambda app: app.board.set("ann", 5),
    "Leaderboard.add": lambda app: app.board.add("ann", 5),
    "Leaderboard.remove": lambda app: app.board.remove("ann"),
    "Leaderboard.top": lambda app: app.board.top(),
    "Leaderboard.around": lambda app: app.board.around("ann"),
    "ObjectStore.get": in_thread(lambda app: app.objects.get(app.name)),
    "ObjectStore.get_many": in_thread(lambda app: [*app.objects.get_many([app.name]).values()]),
    "ObjectStore.set": in_thread(lambda app: app.objects.set(app.name, 2, None)),
    "ObjectStore.set only_new": in_thread(
        lambda app: app.objects.set(app.name + "new", 2, None, only_new=True)
    ),
    "ObjectStore.set_many": in_thread(lambda app: app.objects.set_many({app.name: 2}, None)),
    "ObjectStore.increment": in_thread(lambda app: app.objects.increment(app.name, 1)),
    "ObjectStore.touch": in_thread(lambda app: app.objects.touch(app.name, None)),
    "ObjectStore.remaining_ttl_ms": in_thread(lambda app: app.objects.remaining_ttl_ms(app.name)),
    "ObjectStore.keys": in_thread(lambda app: len(app.objects.keys(app.name))),
    "ObjectStore.delete": ignoring_result(lambda app: app.objects.delete(app.name)),
    "ObjectStore.delete_many": in_thread(lambda app: app.objects.delete_many([app.name])),
    "ObjectStore.delete_matching": ignoring_result(
        lambda app: app.objects.delete_matching(app.name)
    ),
    "ObjectStore.clear": in_thread(lambda app: app.objects.clear()),
    "ObjectStore.run_if_holds_token": in_thread(Application.django_lock),
}
#: The operations that can't be repeated. All others must hide a lost reply.
NON_IDEMPOTENT_OPERATIONS = (
    "Cache.rate_limit",
    "Counter.add",
    "Leaderboard.add",
    "ObjectStore.increment",
    "ObjectStore.set only_new",
)


def test_lost_reply_tests_cover_every_public_cache_operation() -> None:
    public = {
        f"{kind.__name__}.{name}"
        for kind in (Cache, Cached, Counter, Leaderboard, ObjectStore)
        for name, member in vars(kind).items()
        if not name.startswith("_") and (inspect.iscoroutinefunction(member) or kind is ObjectStore)
    }
    assert public <= OPERATIONS.keys()


@pytest.fixture
def objects() -> Iterator[ObjectStore]:
    objects = ObjectStore(["memory:"], "objects", "secret", timeout_s=60)
    yield objects
    objects._loop.stop()


@pytest.mark.parametrize("is_clustrio", [True, pytest.param(False, marks=pytest.mark.nightly)])
async def test_cache_operation_takes_effect_once_if_reply_is_lost(
    is_clustrio: bool, objects: ObjectStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    network = ReplyDropper(monkeypatch, is_clustrio=is_clustrio)
    numbers = itertools.count()

    async def run(operation: Operation, lost: int) -> tuple[bool, object, object]:
        """Return whether the reply was lost, the operation's result, and the final state."""
        await cache._cache_state.store.call(b"", ["FLUSHALL"])
        await anyio.to_thread.run_sync(objects.clear)
        app = Application(cache, objects, f"app{next(numbers)}-")
        await app.prepare()
        network.requests_until_drop = lost
        try:
            result = await operation(app)
        except CacheError as failure:
            result = type(failure)
        was_lost = network.requests_until_drop <= 0
        network.requests_until_drop = -1
        return was_lost, result, await app.state()

    problems = []
    for name, operation in OPERATIONS.items():
        async with Cache("memory:", timeout="1m") as cache:
            _, result, state = await run(operation, -1)
            expected = (
                OutcomeUnknownError if name.startswith(NON_IDEMPOTENT_OPERATIONS) else result,
                state,
            )
            for lost in itertools.count(1):
                was_lost, *outcome = await run(operation, lost)
                if not was_lost:
                    assert lost > 1, f"{name} sent no request"
                    break
                # A leaderboard's TTL is set by a second request, which can be repeated.
                if tuple(outcome) != expected and (lost == 1 or outcome != [result, state]):
                    problems.append((name, lost, outcome, expected))
    assert not problems, "\n".join(map(str, problems))
