"""Rate limiting: THROTTLE, and CL.THROTTLE from the redis-cell module.

A limiter's state is an ordinary string, so it is replicated and migrates with its slot.
`clustrio.Cache` uses the same format in the scripts that it runs on other servers.
"""

import math
from collections.abc import Callable, Mapping
from typing import Final

from attrs import frozen

from ..data.database import Database
from ..dispatch.registry import READ_UPDATE_KEY_SPECS, command, since
from ..dispatch.session import Session
from ..errors import NOT_AN_INTEGER, SYNTAX_ERROR, CommandError
from ..resp.encoder import array, integer
from ..values.numbers import parse_integer

_LIMIT_NOT_POSITIVE_ERROR: Final = CommandError(b"ERR the parameters of a limit must be positive")
_LIMIT_TOO_LARGE_ERROR: Final = CommandError(b"ERR the parameters of a limit are too large")
_COST_EXCEEDS_CAPACITY: Final = CommandError(
    b"ERR the requested amount exceeds the limit's capacity"
)
_WRONG_LIMITER_KIND: Final = CommandError(b"ERR the key does not hold a limit of this kind")
#: About 292 years.
_PERIOD_MAX_US: Final = 2**63 // 1000
#: The algorithms compute with floats, which can't represent all larger integers.
_COUNT_MAX: Final = 2**53
_MICROSECONDS_PER_SECOND: Final = 1_000_000


@frozen
class RateLimitRequest:
    """A request to a rate limiter. Times are in microseconds."""

    now_us: int
    count_per_period: int
    period_us: int
    burst: int
    cost: int
    #: The remaining TTL of the key.
    remaining_key_ttl_us: int


@frozen
class RateLimitDecision:
    """A rate limiter's decision. Times are in microseconds."""

    is_allowed: bool
    remaining_quota: int
    retry_after_us: int
    #: Time until the limiter has fully reset.
    reset_after_us: int
    #: The new value of the key.
    new_limiter_state: bytes = b""


def apply_gcra(state: bytes, request: RateLimitRequest) -> RateLimitDecision:
    """Apply GCRA, a token bucket. The state is the time when the bucket is full again."""
    interval = request.period_us / request.count_per_period
    full_at = max(float(state or 0), request.now_us)
    spent = interval * request.cost
    headroom = request.now_us + interval * request.burst - full_at - spent
    if headroom < 0:
        remaining = math.floor((headroom + spent) / interval)
        return RateLimitDecision(
            is_allowed=False,
            remaining_quota=remaining,
            retry_after_us=math.ceil(-headroom),
            reset_after_us=int(full_at - request.now_us),
        )
    full_at += spent
    reset = int(full_at - request.now_us)
    return RateLimitDecision(
        is_allowed=True,
        remaining_quota=math.floor(headroom / interval),
        retry_after_us=0,
        reset_after_us=reset,
        new_limiter_state=b"%.0f" % full_at,
    )


def apply_fixed_window(state: bytes, request: RateLimitRequest) -> RateLimitDecision:
    """Apply a fixed window that starts at the first request. The state is the usage count."""
    used = int(state or 0)
    if used + request.cost > request.count_per_period:
        return RateLimitDecision(
            is_allowed=False,
            remaining_quota=request.count_per_period - used,
            retry_after_us=request.remaining_key_ttl_us,
            reset_after_us=request.remaining_key_ttl_us,
        )
    ttl_us = request.remaining_key_ttl_us if used else request.period_us
    used += request.cost
    return RateLimitDecision(
        is_allowed=True,
        remaining_quota=request.count_per_period - used,
        retry_after_us=0,
        reset_after_us=ttl_us,
        new_limiter_state=b"%d" % used,
    )


def apply_sliding_window(state: bytes, request: RateLimitRequest) -> RateLimitDecision:
    """Apply a sliding window, approximated by two fixed windows.

    The previous window is weighted by how much it overlaps the period that ends now.
    """
    number, elapsed = divmod(request.now_us, request.period_us)
    window, current, previous = map(int, (state or b"0 0 0").split())
    if window == number - 1:
        previous = current
        current = 0
    elif window != number:
        current = 0
        previous = 0
    used = previous * (1 - elapsed / request.period_us) + current
    reset = request.period_us * 2 - elapsed
    if used + request.cost > request.count_per_period:
        allowance = request.count_per_period - request.cost
        if current <= allowance:
            wait = request.period_us * (1 - (allowance - current) / previous) - elapsed
        else:
            wait = request.period_us - elapsed + request.period_us * (1 - allowance / current)
        return RateLimitDecision(
            is_allowed=False,
            remaining_quota=math.floor(request.count_per_period - used),
            retry_after_us=math.ceil(wait),
            reset_after_us=reset,
        )
    state = b"%d %d %d" % (number, current + request.cost, previous)
    return RateLimitDecision(
        is_allowed=True,
        remaining_quota=math.floor(request.count_per_period - used - request.cost),
        retry_after_us=0,
        reset_after_us=reset,
        new_limiter_state=state,
    )


_LIMITER_ALGORITHMS: Final[
    Mapping[bytes, Callable[[bytes, RateLimitRequest], RateLimitDecision]]
] = {
    b"SMOOTH": apply_gcra,
    b"FIXED": apply_fixed_window,
    b"SLIDING": apply_sliding_window,
}


def _parse_positive(text: bytes) -> int:
    number = parse_integer(text)
    if number is None:
        raise NOT_AN_INTEGER
    if number < 1:
        raise _LIMIT_NOT_POSITIVE_ERROR
    return number


def _apply_rate_limit(
    session: Session, key: bytes, kind: bytes, count: int, period: int, burst: int, cost: int
) -> RateLimitDecision:
    """Check a rate limit and, if the request is allowed, store the new state."""
    capacity = burst if kind == b"SMOOTH" else count
    refill_us = period * capacity // count
    if max(count, capacity) > _COUNT_MAX or max(period, refill_us) > _PERIOD_MAX_US:
        raise _LIMIT_TOO_LARGE_ERROR
    if cost > capacity:
        raise _COST_EXCEEDS_CAPACITY
    db = session.db
    now = session.context.clock.unix_time_us()
    state = db.string_for_write(key)
    expire_at_ms = db.expiry(key)
    ttl_us = 0 if expire_at_ms is None else max(0, expire_at_ms * 1000 - now)
    request = RateLimitRequest(now, count, period, burst, cost, ttl_us)
    try:
        decision = _LIMITER_ALGORITHMS[kind](bytes(state or b""), request)
    except ValueError, ArithmeticError:
        raise _WRONG_LIMITER_KIND from None
    # With valid parameters, only a state that another command has written can overflow a reply.
    numbers = (decision.remaining_quota, decision.retry_after_us, decision.reset_after_us)
    if max(numbers) >= 2**63 or decision.retry_after_us < 0:
        raise _WRONG_LIMITER_KIND
    if decision.is_allowed:
        _store_limiter_state(
            db, key, decision.new_limiter_state, math.ceil((now + decision.reset_after_us) / 1000)
        )
    return decision


def _store_limiter_state(db: Database, key: bytes, state: bytes, expire_at_ms: int) -> None:
    db.set(key, state)
    db.expire_at(key, expire_at_ms)
    db.record_change(key, "$", b"set")
    db.effects.propagate_instead(db.index, (b"SET", key, state, b"PXAT", b"%d" % expire_at_ms))


@command(
    "THROTTLE key count milliseconds [BURST burst] [COST cost] [kind:oneof(SMOOTH|FIXED|SLIDING)]",
    "write denyoom fast",
    READ_UPDATE_KEY_SPECS,
    group="string",
)
@since("0.1.0")
def throttle(session: Session, args: list[bytes]) -> bytes:
    """Checks whether a rate limit allows a request. (Beta.)

    Returns 1 if it is allowed or 0 if not, the remaining capacity, the microseconds until this
    request would be allowed, and the microseconds until the limit has fully reset.
    """
    key = args[1]
    count = _parse_positive(args[2])
    period = 1000 * _parse_positive(args[3])
    burst = count
    cost = 1
    kind = b"SMOOTH"
    remaining_args = iter(args[4:])
    for each in remaining_args:
        option = each.upper()
        if option in _LIMITER_ALGORITHMS:
            kind = option
        elif option in (b"BURST", b"COST"):
            number = _parse_positive(next(remaining_args, b""))
            burst, cost = (number, cost) if option == b"BURST" else (burst, number)
        else:
            raise SYNTAX_ERROR
    decision = _apply_rate_limit(session, key, kind, count, period, burst, cost)
    numbers = (
        decision.is_allowed,
        max(0, decision.remaining_quota),
        decision.retry_after_us,
        decision.reset_after_us,
    )
    return array([integer(number) for number in numbers])


@command(
    "CL.THROTTLE key max_burst count_per_period period [quantity]",
    "write denyoom fast",
    READ_UPDATE_KEY_SPECS,
    group="string",
)
@since("0.1.0")
def cl_throttle(session: Session, args: list[bytes]) -> bytes:
    """Checks whether a rate limit allows a request, like the redis-cell module. (Beta.)

    Returns 0 if it is allowed or 1 if not, the total capacity, the remaining capacity, the seconds
    to wait before retrying (-1 if allowed), and the seconds until the limit has fully reset.
    """
    if len(args) > 6:
        raise SYNTAX_ERROR
    max_burst = parse_integer(args[2])
    if max_burst is None:
        raise NOT_AN_INTEGER
    if max_burst < 0:
        raise _LIMIT_NOT_POSITIVE_ERROR
    count = _parse_positive(args[3])
    period = _MICROSECONDS_PER_SECOND * _parse_positive(args[4])
    cost = _parse_positive(args[5]) if len(args) == 6 else 1
    decision = _apply_rate_limit(session, args[1], b"SMOOTH", count, period, max_burst + 1, cost)
    wait_s = (
        -1 if decision.is_allowed else math.ceil(decision.retry_after_us / _MICROSECONDS_PER_SECOND)
    )
    reset_s = math.ceil(decision.reset_after_us / _MICROSECONDS_PER_SECOND)
    numbers = (
        not decision.is_allowed,
        max_burst + 1,
        max(0, decision.remaining_quota),
        wait_s,
        reset_s,
    )
    return array([integer(number) for number in numbers])
