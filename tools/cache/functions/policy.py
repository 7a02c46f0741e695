"""The options and statistics of a cached function."""

import math
from collections.abc import Callable, Iterable
from difflib import get_close_matches
from typing import Any, Final, TypedDict

from attrs import define, frozen

from ....node.http.metrics import MetricsPage
from ...common.durations import Duration, duration_to_ms, make_ttl_ms_getter
from ..storage.outages import ExceptionFilter, exception_matcher, with_builtin_outages

#: The Prometheus metrics, as (attribute of `Stats`, name, description).
_METRICS: Final = (
    ("local_hits", "local_hits_total", "Calls served from the in-process cache"),
    ("hits", "hits_total", "Calls served from the cache servers"),
    ("coalesced", "coalesced_total", "Calls coalesced with a concurrent call for the same key"),
    (
        "stale_hits",
        "stale_hits_total",
        "Calls served a stale value because loading failed or was slow",
    ),
    ("oldest_stale_s", "oldest_stale_seconds", "Age of the oldest stale value that was returned"),
    ("waits", "waits_total", "Calls that waited for another caller to load the value"),
    ("loads", "loads_total", "Loader calls"),
    ("failed_loads", "failed_loads_total", "Loader calls that raised an exception"),
    ("unprotected_loads", "unprotected_loads_total", "Loads while the cache was unavailable"),
    (
        "uncacheable_values",
        "uncacheable_values_total",
        "Values that weren't cached, because serialization would have changed them",
    ),
)


class AdvancedCacheOptions(TypedDict, total=False):
    """The keyword arguments of `Cache.of` that most functions don't need.

    absent_ttl: how long to cache `ABSENT` results (negative caching). Defaults to 30 s.
    encode: a function that converts a custom type to bytes or built-in types.
    decode: the inverse of `encode`.
    compress_min_bytes: compress values of at least this many bytes.
    hot_key_ttl: like `local_ttl`, but only for keys that a Clustrio node reports as hot.
    local_max_keys: the maximum number of local copies. Defaults to 10,000; the oldest copy is
        evicted.
    soft_timeout: how long a caller waits for a refresh before it receives the stale value. Defaults
        to 100 ms.
    hard_timeout: how long a caller waits for other callers' loads before LoadTimeoutError is
        raised. Defaults to 30 s. It never interrupts the caller's own call. Callers don't wait for
        a load that is already older than this, and call the function themselves.
    retry_delay: how long to wait after a failed refresh before the next one. Defaults to 1 s.
    early_refresh: how early values are refreshed, in multiples of the load time, such as 1. Off by
        default, because the loader then runs in the background, as with `stale`.
    max_concurrent_loads: the maximum number of concurrent loads in this process. Defaults to 100.
    failure_threshold: after this many consecutive outages, the loader is only called once per
        `retry_delay` (a circuit breaker). Off by default.
    outage_if: exceptions to treat as outages, in addition to timeouts and connection errors.
    """

    absent_ttl: Duration
    encode: Callable[[Any], Any] | None
    decode: Callable[[Any], Any] | None
    compress_min_bytes: int | None
    hot_key_ttl: Duration | None
    local_max_keys: int
    soft_timeout: Duration
    hard_timeout: Duration
    retry_delay: Duration
    early_refresh: float
    max_concurrent_loads: int
    failure_threshold: int
    outage_if: ExceptionFilter


@frozen
class CachePolicy:
    """How long values are kept, and how long callers wait. All times in milliseconds."""

    #: Returns the TTL for a given value.
    ttl_ms_for_value: Callable[[Any], int]
    stale_window_ms: int
    absent_ttl_ms: int
    soft_timeout_ms: int
    hard_timeout_ms: int
    retry_delay_ms: int
    early_refresh_factor: float
    #: The maximum numbers of concurrent loads in this process, and of consecutive failures.
    max_concurrent_loads: int
    failure_threshold: float
    #: Predicates for whether a loader's exception means "not found" or an outage.
    is_not_found_error: Callable[[Exception], bool]
    is_outage_error: Callable[[Exception], bool]
    #: The minimum size in bytes of values to compress.
    compress_min_bytes: int | None
    #: Local copies are kept only of the keys that a node reports as hot.
    local_caches_only_hot_keys: bool = False
    #: Whether the loader may run in the background. That takes `stale` or `early_refresh`, and no
    #: ignored argument, such as a request's database session.
    may_outlive_call: bool = False


def make_policy(
    ttl: Duration | Callable[[Any], Duration],
    stale: Duration,
    absent_if: ExceptionFilter,
    tuning: AdvancedCacheOptions,
    *,
    copies_only_hot: bool,
) -> CachePolicy:
    """Validate the arguments of `Cache.of`, and fill in the defaults."""
    for name in tuning.keys() - AdvancedCacheOptions.__optional_keys__:
        known = [
            "key",
            "ttl",
            "stale",
            "tags",
            "local_ttl",
            "absent_if",
            *AdvancedCacheOptions.__annotations__,
        ]
        hint = "".join(f"; did you mean {each!r}?" for each in get_close_matches(name, known, 1))
        raise TypeError(f"`Cache.of` has no option {name!r}{hint}")
    return CachePolicy(
        ttl_ms_for_value=make_ttl_ms_getter(require_ttl(ttl)),
        stale_window_ms=duration_to_ms(stale),
        absent_ttl_ms=duration_to_ms(tuning.get("absent_ttl", "30s")),
        soft_timeout_ms=duration_to_ms(tuning.get("soft_timeout", "100ms")),
        hard_timeout_ms=duration_to_ms(tuning.get("hard_timeout", "30s")),
        retry_delay_ms=duration_to_ms(tuning.get("retry_delay", "1s")),
        early_refresh_factor=tuning.get("early_refresh", 0.0),
        max_concurrent_loads=tuning.get("max_concurrent_loads", 100),
        failure_threshold=tuning.get("failure_threshold", math.inf),
        is_not_found_error=exception_matcher("absent_if", absent_if),
        is_outage_error=with_builtin_outages(
            exception_matcher("outage_if", tuning.get("outage_if", ()))
        ),
        compress_min_bytes=tuning.get("compress_min_bytes"),
        local_caches_only_hot_keys=copies_only_hot,
        may_outlive_call=bool(duration_to_ms(stale) or tuning.get("early_refresh")),
    )


def require_ttl[T](ttl: T | None) -> T:
    """Return a TTL. Raise TypeError if it's None, which means "forever" in other libraries."""
    if ttl is None:
        raise TypeError(
            "ttl=None is not supported, because cached values always expire: use a long TTL, "
            'such as ttl="365d"'
        )
    return ttl


@define
class Stats:
    """Hit and load statistics for a cached function in the current process."""

    local_hits: int = 0
    hits: int = 0
    #: Calls coalesced with a concurrent call for the same key.
    coalesced: int = 0
    stale_hits: int = 0
    #: The age of the oldest stale value that was returned.
    oldest_stale_s: float = 0.0
    #: Calls that waited for another caller to load the value.
    waits: int = 0
    loads: int = 0
    failed_loads: int = 0
    #: Loads without a lease, because the cache was unavailable.
    unprotected_loads: int = 0
    #: Values that weren't cached, because serialization would have changed them.
    uncacheable_values: int = 0


def metrics_text(functions: Iterable[tuple[str, Stats]]) -> str:
    """Format statistics in the Prometheus text format, labeled by key template."""
    page = MetricsPage("clustrio_cache_")
    for template, stats in functions:
        for attribute, name, doc in _METRICS:
            page.add_sample(name, doc, f"{getattr(stats, attribute):.9g}", key=template)
    return page.render()
