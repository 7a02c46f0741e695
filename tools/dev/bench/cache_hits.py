"""The `cache-hits` section: the client's CPU time for a hit, compared with Django's backends."""

import json
import sys
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any, Final

import anyio

from clustrio.tools.cache.cache import Cache
from clustrio.tools.local.server_process import ServerProcess

from .embedded import run_python
from .results import Sample, SectionResults
from .section import Case, Publication, Section, Setup, Table
from .servers import CLUSTRIO, REDIS

_SERVERS: Final = (REDIS, CLUSTRIO)
_OURS: Final = "This library"
_BACKENDS: Final = {
    _OURS: "clustrio.DjangoCache",
    "django-redis": "django_redis.cache.RedisCache",
    "Django's `RedisCache`": "django.core.cache.backends.redis.RedisCache",
}
_OPERATIONS: Final = {
    "def_us": "Hit of a cached `def` function",
    "async_us": "Hit of a cached `async def` function, on asyncio",
    "get_us": "Django's `get`",
    "get_many_us": "Django's `get_many`, 100 keys",
    "set_many_us": "Django's `set_many`, 100 keys",
}
_CALLS: Final = 200
_VALUE: Final = {"id": 7, "name": "Ann", "email": "ann@example.org"}


def _cpu_us(call: Callable[[], object], count: int = _CALLS) -> float:
    """Return the CPU time per call, which includes that of other threads."""
    started_s = time.process_time()
    for _ in range(count):
        call()
    return (time.process_time() - started_s) / count * 1e6


def _print_samples(url: str, rounds: int) -> None:
    from django.conf import settings
    from django.utils.module_loading import import_string

    settings.configure(SECRET_KEY="benchmark")
    backends = {name: import_string(path)(url, {}) for name, path in _BACKENDS.items()}
    cache = Cache(url)
    many = {f"user:{number}": _VALUE for number in range(100)}

    @cache.of(ttl="1h")
    def user(id: int) -> dict[str, Any]:
        return _VALUE

    @cache.of(ttl="1h")
    async def async_user(id: int) -> dict[str, Any]:
        return _VALUE

    async def async_cpu_us() -> float:
        await async_user(7)
        started_s = time.process_time()
        for _ in range(_CALLS):
            await async_user(7)
        return (time.process_time() - started_s) / _CALLS * 1e6

    user(7)
    for _ in range(rounds):
        for name, backend in backends.items():
            metrics = {
                "set_many_us": _cpu_us(partial(backend.set_many, many), _CALLS // 10),
                "get_many_us": _cpu_us(partial(backend.get_many, many), _CALLS // 10),
                "get_us": _cpu_us(partial(backend.get, "user:7")),
            }
            assert backend.get_many(many) == many
            if name == _OURS:
                metrics |= {"def_us": _cpu_us(lambda: user(7)), "async_us": anyio.run(async_cpu_us)}
            print(json.dumps([name, metrics]))


def _measure(setup: Setup, server: str) -> list[Sample]:
    with ServerProcess(setup.servers[server]) as running, TemporaryDirectory() as directory:
        arguments = f"redis://127.0.0.1:{running.port}", "1" if setup.is_quick else "15"
        output = run_python(Path(directory), "-m", __name__, *arguments)
    return [Sample(*json.loads(line)) for line in output.splitlines()]


def _cases(setup: Setup) -> Iterator[Case]:
    for server in _SERVERS:
        if server in setup.servers:
            yield Case(server, partial(_measure, setup, server))


def _publish(results: SectionResults) -> Iterator[Publication]:
    rows = [["Client's CPU time in µs", "Server", *_BACKENDS]]
    for server in _SERVERS:
        for metric, text in _OPERATIONS.items():
            samples = (results.values(server, name, metric) for name in _BACKENDS)
            cells = [f"{median(each):,.0f}" if each else "-" for each in samples]
            rows.append([text, results.label(server), *cells])
    yield Table("cache-hits", rows)


CACHE_HITS: Final = Section(
    "cache-hits", "the client's CPU time for a cache hit", 1, _cases, _publish
)

if __name__ == "__main__":
    _print_samples(sys.argv[1], int(sys.argv[2]))
