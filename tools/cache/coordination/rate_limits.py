"""Distributed rate limiters: GCRA, fixed window and sliding window.

The server makes each decision atomically, using its own clock rather than the clients'. Every
rejection includes the time to wait. Clustrio provides the THROTTLE command for this; on other
servers, an equivalent Lua script is used.
"""

import math
from collections.abc import Coroutine, Generator
from typing import Any, Final, Literal, NoReturn

from attrs import fields_dict, frozen

from ....node.cluster_client.channel import Command, Reply
from ...common.durations import duration_to_ms
from ..connections.servers import NonIdempotentCommand
from ..errors import UnsupportedError
from ..storage.cache_state import CacheState

Algorithm = Literal["smooth", "fixed", "sliding"]

_SCRIPT_PRELUDE: Final = """
local time = redis.call('TIME')
local now = time[1] * 1000000 + time[2]
local limit, period, cost = tonumber(ARGV[1]), tonumber(ARGV[2]), tonumber(ARGV[3])
local key = KEYS[1]
"""
#: Each script returns: allowed, remaining, retry after and reset after (both in microseconds).
RATE_LIMIT_SCRIPTS: Final[dict[Algorithm, str]] = {
    # GCRA. The key holds the time at which the bucket will be full again.
    "smooth": _SCRIPT_PRELUDE
    + """
local interval = period / limit
local burst = tonumber(ARGV[4])
local full_at = math.max(tonumber(redis.call('GET', key) or 0), now)
local room = now + interval * burst - full_at - interval * cost
if room < 0 then
  return {0, math.floor((room + interval * cost) / interval), math.ceil(-room), full_at - now}
end
full_at = full_at + interval * cost
redis.call('SET', key, string.format('%.0f', full_at), 'PX', math.ceil((full_at - now) / 1000))
return {1, math.floor(room / interval), 0, full_at - now}
""",
    # The window starts with the first request.
    "fixed": _SCRIPT_PRELUDE
    + """
local used = tonumber(redis.call('GET', key) or 0)
local left = math.max(redis.call('PTTL', key), 0) * 1000
if used + cost > limit then return {0, limit - used, left, left} end
if used == 0 then
  left = period
  redis.call('SET', key, cost, 'PX', period / 1000)
else
  redis.call('INCRBY', key, cost)
end
return {1, limit - used - cost, 0, left}
""",
    # Counts two fixed windows, weighting the previous one by its overlap with the sliding window.
    "sliding": _SCRIPT_PRELUDE
    + """
local number, passed = math.floor(now / period), now % period
local state = redis.call('GET', key) or '0 0 0'
local window, current, previous = string.match(state, '(%d+) (%d+) (%d+)')
window, current, previous = tonumber(window), tonumber(current), tonumber(previous)
if window == number - 1 then
  previous, current = current, 0
elseif window ~= number then
  previous, current = 0, 0
end
local used = previous * (1 - passed / period) + current
local free_at = period * 2 - passed
if used + cost > limit then
  local wait
  if current + cost <= limit then
    wait = period * (1 - (limit - cost - current) / previous) - passed
  else
    wait = period - passed + period * (1 - (limit - cost) / current)
  end
  return {0, math.floor(limit - used), math.ceil(wait), free_at}
end
state = string.format('%.0f %.0f %.0f', number, current + cost, previous)
redis.call('SET', key, state, 'PX', math.ceil(free_at / 1000))
return {1, math.floor(limit - used - cost), 0, free_at}
""",
}


@frozen
class RateLimitResult:
    """The result of a rate limit check. It's truthy if the request is allowed."""

    is_allowed: bool
    #: The number of further requests that would currently be allowed.
    remaining: int
    #: Seconds to wait, for the Retry-After header. 0 if the request is allowed.
    retry_after_s: float
    #: Seconds until the limit is fully reset.
    reset_after_s: float

    def __bool__(self) -> bool:
        return self.is_allowed


class _PendingResult(Coroutine[Any, Any, RateLimitResult]):
    """A coroutine that can't be mistaken for its result. A plain one is truthy, like "allowed"."""

    def __init__(self, check: Coroutine[Any, Any, RateLimitResult]) -> None:
        self._check = check

    def __await__(self) -> Generator[Any, Any, RateLimitResult]:
        return self._check.__await__()

    def send(self, value: Any) -> Any:
        return self._check.send(value)

    def throw(self, *error: Any) -> Any:
        return self._check.throw(*error)

    def close(self) -> None:
        self._check.close()

    def __bool__(self) -> NoReturn:
        self.close()
        raise TypeError(
            "this rate limit needs `await`: in synchronous code, use cache.blocking.rate_limit()"
        )

    def __getattr__(self, name: str) -> Any:
        return bool(self) if name in fields_dict(RateLimitResult) else getattr(self._check, name)


def parse_rate(rate: str) -> tuple[int, int]:
    """Parse a rate such as "100/m" or "5/10s" into (count, period in ms), or raise ValueError."""
    count, slash, period = rate.partition("/")
    if not slash or not count.isdecimal() or int(count) < 1:
        raise ValueError(f'{rate!r} is not a valid rate: use a format like "100/m" or "5/10s"')
    period_ms = duration_to_ms(period if period[:1].isdigit() else f"1{period}")
    if period_ms < 1:
        raise ValueError(f"{rate!r} is not a valid rate: the period is too short")
    return int(count), period_ms


class RateLimit:
    """A rate limiter, as returned by `Cache.rate_limit`: `result = await limiter(user_id)`."""

    def __init__(
        self, open_cache: CacheState, name: str, rate: str, algorithm: Algorithm, burst: int | None
    ) -> None:
        if algorithm not in RATE_LIMIT_SCRIPTS:
            raise ValueError(
                f"unknown algorithm {algorithm!r}: choose from {', '.join(RATE_LIMIT_SCRIPTS)}"
            )
        if burst is not None and (algorithm != "smooth" or burst < 1):
            raise ValueError("`burst` must be at least 1, and requires the 'smooth' algorithm")
        self._cache_state = open_cache
        self._name = name
        self._algorithm: Algorithm = algorithm
        self._requests_per_period, self._period_ms = parse_rate(rate)
        self._burst = burst or self._requests_per_period
        self._use_throttle_command = True

    def __call__(
        self, identifier: object = "", cost: int = 1
    ) -> Coroutine[Any, Any, RateLimitResult]:
        """Check the limit for a user or an address. Raises UnavailableError during an outage."""
        return _PendingResult(self._check(identifier, cost))

    async def _check(self, identifier: object, cost: int) -> RateLimitResult:
        most = self._burst if self._algorithm == "smooth" else self._requests_per_period
        if not 1 <= cost <= most:
            raise ValueError(f"`cost` must be between 1 and {most}, got {cost}")
        # Each algorithm stores its state in a different format.
        key = self._cache_state.options.key(f"limit:{self._name}:{self._algorithm}:{identifier}")
        if self._use_throttle_command:
            try:
                return parse_rate_limit_reply(
                    await self._cache_state.store.call(key, self._throttle_command(key, cost))
                )
            except UnsupportedError:
                self._use_throttle_command = False
        return parse_rate_limit_reply(
            await self._cache_state.store.call(key, self._script_command(key, cost))
        )

    def _throttle_command(self, key: bytes, cost: int) -> Command:
        """Return the THROTTLE command, for Clustrio."""
        args: list[str | int] = ["BURST", self._burst, "COST", cost, self._algorithm]
        return NonIdempotentCommand(
            ["THROTTLE", key, self._requests_per_period, self._period_ms, *args]
        )

    def _script_command(self, key: bytes, cost: int) -> Command:
        """Return the equivalent EVAL command, for other servers."""
        arguments = self._requests_per_period, self._period_ms * 1000, cost, self._burst
        return NonIdempotentCommand(
            ["EVAL", RATE_LIMIT_SCRIPTS[self._algorithm], 1, key, *arguments]
        )


def parse_rate_limit_reply(reply: Reply) -> RateLimitResult:
    """Parse the reply to THROTTLE or a rate limit script."""
    match reply:
        case [int(is_allowed), int(remaining), int(wait_us), int(reset_us)]:
            wait_s = math.ceil(wait_us / 1000) / 1000
            return RateLimitResult(bool(is_allowed), max(0, remaining), wait_s, reset_us / 1e6)
        case _:
            raise TypeError(f"unexpected reply to a rate limit request: {reply!r}")
