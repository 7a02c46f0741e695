"""`clustrio.Cache`: opens the connections, and makes cached functions.

Owns the options that people see.
"""

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from copy import copy
from functools import cached_property
from types import TracebackType
from typing import Any, ParamSpec, TypeVar

from ...node.sources.declaring import SourceFunction
from ...node.sources.durations import Duration, lifetime, milliseconds
from .blocking import Blocking
from .boards import Board, Counter
from .commits import Outbox, OutboxReader
from .function import Cached
from .leases import Leases
from .limits import Kind, Limit
from .locks import held
from .opened import OpenCache
from .outages import Errors, matcher, outage_or
from .policy import Policy, Stats, metrics_text
from .reading import reader
from .servers import parsed
from .store import Options
from .values import Codec, Hook
from .watches import Copies

P = ParamSpec("P")
R = TypeVar("R")
Changes = TypeVar("Changes", bound=Outbox)


class Cache:
    """Functions whose results are shared by all processes that use the same servers.

    `async with cache:` opens it, on trio and on asyncio. Give the address of one server, or of any
    nodes of a cluster: Clustrio, Redis 6 or later, Valkey. `Cache("memory:")` keeps everything in
    this process, and is empty whenever it is opened.
    """

    def __init__(
        self,
        *urls: str,
        servers: Iterable[str] | Mapping[str, float] = (),
        prefix: str = "",
        read: int = 1,
        write: int = 1,
        timeout: Duration = "2s",
        leases: Leases | None = None,
    ) -> None:
        """Functions load by themselves if no server answers within `timeout`.

        prefix: begins all keys, such as "shop:", so that several programs can share the servers.
        servers: independent servers instead of a cluster, each with its share of the keys; or a
            mapping of their addresses to weights. All processes must name the same ones.
        write: how many nodes of a cluster must know what was forgotten; 1 is the primary.
        read: how many are asked for a value; the one that has seen most is believed.
        """
        if bool(urls) == bool(servers):
            raise ValueError("give the address of a server or cluster, or else `servers`")
        if read < 1 or write < 1:
            raise ValueError("`read` and `write` are numbers of nodes, from 1 on")
        if "{" in prefix or "}" in prefix:
            raise ValueError(f"{prefix!r}: a prefix with braces would move all keys into one slot")
        shares = dict(servers) if isinstance(servers, Mapping) else dict.fromkeys(servers, 1.0)
        for url in (*urls, *shares):
            parsed(url)
        weights: dict[Sequence[str], float] = {(url,): share for url, share in shares.items()}
        self._stats: dict[str, Stats] = {}
        self._opened = OpenCache(
            Options(
                weights or {urls: 1.0},
                milliseconds(timeout) / 1000,
                read,
                write,
                leases,
                prefix,
            )
        )

    async def __aenter__(self) -> "Cache":
        await self._opened.__aenter__()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await self._opened.__aexit__(kind, error, traceback)

    @cached_property
    def blocking(self) -> Blocking:
        """The same for threads, with connections of its own: `@cache.blocking.of(...)`."""
        own = copy(self)
        own._opened = OpenCache(self._opened.options)
        return Blocking(own, own._opened)

    def of(
        self,
        key: str,
        *,
        ttl: Duration | Callable[[Any], Duration],
        stale: Duration = 0,
        absent: Duration = "30s",
        tags: Sequence[str] = (),
        local: Duration | None = None,
        hot: Duration | None = None,
        local_max: int = 10_000,
        soft: Duration = "100ms",
        hard: Duration = "30s",
        pause: Duration = "1s",
        early: float = 1.0,
        loads: int = 100,
        failures: int = 10,
        absent_if: Errors = (),
        down_if: Errors = (),
        compress: int | None = None,
        encode: Hook | None = None,
        decode: Hook | None = None,
    ) -> Callable[[Callable[P, Awaitable[R]]], Cached[P, R]]:
        """A decorator: keep what an async function or method returns.

        key: names the key, with the function's arguments: "user:{id}", "page:{page.number}".
        ttl: how long a value is fresh, or a function of the value; less a random tenth at most.
        stale: how much longer it is used while its loader is slow or fails.
        absent: how long `ABSENT` is kept.
        tags: `cache.forget_tag` ends all values that carry a tag, such as "team:{result.team}".
        local: keep copies in this process until the servers report a change, or up to this age.
        hot: the same, but only for the keys that Clustrio's nodes report as hot.
        soft: how long a caller waits for a new value if there is a stale one.
        hard: how long a caller waits at all. The load continues.
        pause: the time after a failed load until the next attempt.
        loads: how many may run at once in this process; the others wait.
        failures: after this number of outages in a row, the loader gets one call in each pause.
        absent_if: errors that mean `ABSENT`: a class, a tuple of them, or a function of the error.
        down_if: errors that are outages, besides timeouts and errors of connections.
        compress: compress values from this size on, in bytes.
        encode, decode: convert values of any other type to bytes or built-in types, and back.
        early: how early values are refreshed, in multiples of what a load takes; 0 means never.
        """
        policy = Policy(
            ttl_ms=lifetime(ttl),
            stale_ms=milliseconds(stale),
            absent_ms=milliseconds(absent),
            soft_ms=milliseconds(soft),
            hard_ms=milliseconds(hard),
            pause_ms=milliseconds(pause),
            eagerness=early,
            loads=loads,
            failures=failures,
            is_absent=matcher("absent_if", absent_if),
            is_down=outage_or(matcher("down_if", down_if)),
            compress=compress,
            copies_only_hot=local is None,
        )
        age = hot if local is None else local
        if age is not None and self._opened.options.reads > 1:
            raise ValueError("local copies follow the primary: they cannot be combined with `read`")

        def decorate(function: Callable[P, Awaitable[R]]) -> Cached[P, R]:
            copies = None if age is None else Copies(milliseconds(age) / 1000, local_max)
            codec = Codec(function, encode, decode)
            cached = Cached(self._opened, function, key, policy, codec, tags, copies)
            self._stats[key] = cached.stats
            return cached

        return decorate

    def reader(
        self, source: SourceFunction[P, Awaitable[R]] | SourceFunction[P, R]
    ) -> Callable[P, Awaitable[R]]:
        """An async function that returns what a `@source` has loaded for all clients.

        The nodes must have the extension with the source. Calls read its keys, so the function runs
        beside the nodes; it runs here if they don't answer.
        """
        return reader(self._opened, source)

    def metrics(self) -> str:
        """What has become of all calls in this process, for a page that Prometheus reads."""
        return metrics_text(self._stats.items())

    async def forget_tag(self, tag: str) -> None:
        """End all values that carry a tag; call it after the commit that changed them."""
        await self._opened.store.forget_tag(tag)

    def outbox(self, *, every: Duration = "1s") -> Callable[[Changes], Changes]:
        """A decorator: forget the keys that other programs write into a table of your database.

        The function gets the numbers of the rows that are done, deletes them, and returns the next
        ones, as a mapping of numbers to keys such as "user:7", or tags such as "tag:team:5".
        """

        def decorate(function: Changes) -> Changes:
            self._opened.serve(OutboxReader(self._opened, milliseconds(every), function))
            return function

        return decorate

    def lock(
        self,
        name: str,
        *,
        lease: Duration = "10s",
        wait: Duration | None = None,
        replicas: int = 0,
    ) -> AbstractAsyncContextManager[int]:
        """`async with cache.lock("job") as fence:` runs in one place at a time.

        The block is cancelled if the lock is lost, and LockLostError raised. `fence` is higher for
        each holder: pass it to what the lock protects, and refuse lower ones there. If the lock is
        not free within `wait`, LockTimeoutError is raised. With `replicas`, the lock counts only
        when this number of replicas know of it, so that a failover cannot give it away.
        """
        patience_ms = None if wait is None else milliseconds(wait)
        return held(self._opened, name, milliseconds(lease), patience_ms, replicas)

    def counter(self, name: str, *, parts: int = 1) -> Counter:
        """A counter: `await views.add("page 7")`, `await views.get("page 7")`.

        If one is changed so often that its node becomes the bottleneck, spread it over `parts`.
        """
        return Counter(self._opened, name, parts)

    def board(self, name: str, *, every: Duration | None = None) -> Board:
        """A leaderboard: `await chess.add("ann", 3)`, `await chess.top(10)`.

        every: begin a new board in each period, such as "1d" or "1w" (Mondays, UTC).
        """
        return Board(self._opened, name, None if every is None else milliseconds(every))

    def limit(
        self, name: str, rate: str, *, kind: Kind = "smooth", burst: int | None = None
    ) -> Limit:
        """`decision = await limit(user_id)` for a rate such as "100/m", shared by all processes.

        kind: "smooth" spreads requests evenly after a first burst (GCRA); "fixed" counts from the
            first request on; "sliding" counts the last period, to a good approximation.
        burst: how many a smooth limit allows at once; by default as many as in the whole period.
        """
        return Limit(self._opened, name, rate, kind, burst)
