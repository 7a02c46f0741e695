"""Key expiration: EXPIRE, TTL, PERSIST and related commands.

Expiration times are stored and propagated as Unix times in milliseconds, regardless of the unit in
the request. If the time is in the past, the key is deleted immediately and the deletion is
propagated. Replicas and nodes that are loading data keep the key until the deletion arrives in the
stream.
"""

from typing import Final

from ..core import in_core
from ..core.call.call import INTEGER_MAXIMUM, INTEGER_MINIMUM, NEVER, Call
from ..dispatch.registry import READ_KEY, UPDATE_KEY, family, since
from ..errors import CommandError, invalid_expire_time

command = family("generic")

_NO_KEY: Final = -2
_NO_LIFETIME: Final = -1
_SECONDS_MAX: Final = INTEGER_MAXIMUM // 1000
#: Round toward zero, like integer division in C.
_SECONDS_MIN: Final = -(-INTEGER_MINIMUM // 1000)

#: Conditions for replacing an expiration time. A key without a TTL counts as never expiring.
_NX: Final = 1
_XX: Final = 2
_GT: Final = 4
_LT: Final = 8

_NX_IS_ALONE: Final = CommandError(
    b"ERR NX and XX, GT or LT options at the same time are not compatible"
)
_GT_AND_LT: Final = CommandError(b"ERR GT and LT options at the same time are not compatible")
_BAD_EXPIRE: Final = invalid_expire_time(b"expire")
_BAD_PEXPIRE: Final = invalid_expire_time(b"pexpire")
_BAD_EXPIREAT: Final = invalid_expire_time(b"expireat")
_BAD_PEXPIREAT: Final = invalid_expire_time(b"pexpireat")


def _conditions(call: Call) -> int:
    chosen = 0
    for index in range(3, call.count):
        if call.is_word(index, b"NX"):
            chosen |= _NX
        elif call.is_word(index, b"XX"):
            chosen |= _XX
        elif call.is_word(index, b"GT"):
            chosen |= _GT
        elif call.is_word(index, b"LT"):
            chosen |= _LT
        else:
            call.refuse(b"ERR Unsupported option ", index)
    if chosen & _NX and chosen != _NX:
        raise _NX_IS_ALONE
    if chosen & _GT and chosen & _LT:
        raise _GT_AND_LT
    return chosen


def _is_allowed(conditions: int, old_ms: int, new_ms: int) -> bool:
    """Return whether the conditions allow replacing `old_ms` (or `NEVER`) with `new_ms`."""
    if old_ms == NEVER:
        return not conditions & (_XX | _GT)
    if conditions & _NX or (conditions & _GT and new_ms <= old_ms):
        return False
    return not (conditions & _LT and new_ms >= old_ms)


def _expire(call: Call, since_ms: int, unit_ms: int) -> bool:
    """Run EXPIRE or one of its variants. Return False if the time is out of range."""
    conditions = _conditions(call) if call.count > 3 else 0
    amount = call.integer(2)
    if unit_ms > 1:
        if not _SECONDS_MIN <= amount <= _SECONDS_MAX:
            return False
        amount *= unit_ms
    if amount > 0 and amount > INTEGER_MAXIMUM - since_ms:
        return False
    end_ms = amount + since_ms
    if not call.use(1) or (conditions and not _is_allowed(conditions, call.end_ms(1), end_ms)):
        call.reply_integer(0)
        return True
    if end_ms <= call.now_ms and call.may_expire():
        call.delete(1, b"del")
        if call.is_lazy():
            call.instead(b"UNLINK", 1)
        else:
            call.instead(b"DEL", 1)
        call.add_instead(call.word(1))
    else:
        call.expire_at(1, end_ms, b"expire")
        if since_ms or unit_ms > 1:
            call.instead(b"PEXPIREAT", call.count - 1)
            call.add_instead(call.word(1))
            call.add_instead_integer(end_ms)
            for index in range(3, call.count):
                call.add_instead(call.word(index))
    call.reply_integer(1)
    return True


@command("EXPIRE key seconds [NX|XX|GT|LT]", "write fast", UPDATE_KEY)
@since("1.0.0")
@in_core
def expire(call: Call) -> None:
    """Sets the time until a key expires, in seconds."""
    if not _expire(call, call.now_ms, 1000):
        raise _BAD_EXPIRE


@command("PEXPIRE key milliseconds [NX|XX|GT|LT]", "write fast", UPDATE_KEY)
@since("2.6.0")
@in_core
def pexpire(call: Call) -> None:
    """Sets the time until a key expires, in milliseconds."""
    if not _expire(call, call.now_ms, 1):
        raise _BAD_PEXPIRE


@command("EXPIREAT key unix-time-seconds [NX|XX|GT|LT]", "write fast", UPDATE_KEY)
@since("1.2.0")
@in_core
def expireat(call: Call) -> None:
    """Sets the expiry time of a key, as Unix time in seconds."""
    if not _expire(call, 0, 1000):
        raise _BAD_EXPIREAT


@command("PEXPIREAT key unix-time-milliseconds [NX|XX|GT|LT]", "write fast", UPDATE_KEY)
@since("2.6.0")
@in_core
def pexpireat(call: Call) -> None:
    """Sets the expiry time of a key, as Unix time in milliseconds."""
    if not _expire(call, 0, 1):
        raise _BAD_PEXPIREAT


def _reply_end(call: Call, since_ms: int, unit_ms: int) -> None:
    """Reply with the expiry time of a key."""
    if not call.look(1):
        call.reply_integer(_NO_KEY)
    elif call.end_ms(1) == NEVER:
        call.reply_integer(_NO_LIFETIME)
    else:
        left_ms = max(0, call.end_ms(1) - since_ms)
        # Round the remainder separately, because adding to `left_ms` could overflow 64 bits.
        call.reply_integer(left_ms // unit_ms + (left_ms % unit_ms + unit_ms // 2) // unit_ms)


@command("TTL key", "readonly fast", READ_KEY)
@since("1.0.0", tips="nondeterministic_output")
@in_core
def ttl(call: Call) -> None:
    """Returns the TTL of a key in seconds; -1 if it has none, -2 if the key is missing."""
    _reply_end(call, call.now_ms, 1000)


@command("PTTL key", "readonly fast", READ_KEY)
@since("2.6.0", tips="nondeterministic_output")
@in_core
def pttl(call: Call) -> None:
    """Returns the TTL of a key in milliseconds; -1 if it has none, -2 if the key is missing."""
    _reply_end(call, call.now_ms, 1)


@command("EXPIRETIME key", "readonly fast", READ_KEY)
@since("7.0.0")
@in_core
def expiretime(call: Call) -> None:
    """Returns when a key expires, in Unix seconds; -1 if never, -2 if it is missing."""
    _reply_end(call, 0, 1000)


@command("PEXPIRETIME key", "readonly fast", READ_KEY)
@since("7.0.0")
@in_core
def pexpiretime(call: Call) -> None:
    """Returns when a key expires, in Unix milliseconds; -1 if never, -2 if it is missing."""
    _reply_end(call, 0, 1)


@command("PERSIST key", "write fast", UPDATE_KEY)
@since("2.2.0")
@in_core
def persist(call: Call) -> None:
    """Removes the expiry time of a key."""
    is_volatile = call.use(1) and call.end_ms(1) != NEVER
    if is_volatile:
        call.expire_at(1, NEVER, b"persist")
    call.reply_integer(is_volatile)
