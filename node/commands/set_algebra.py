"""Commands that return, count or store intersections, unions and differences of sets.

A missing key counts as an empty set. Every other key must hold a set, even if it can no longer
affect the result.
"""

from ...slots.keyspec import key_range_spec, keynum_spec, single_key_spec
from ..core import SetValue, difference, in_core, intersection, intersection_size, union
from ..core.call.call import INTEGER_MAXIMUM, Call
from ..core.types.sets import reply_combined_members, reply_intersection, sets_at
from ..dispatch.registry import command_group, since
from ..dispatch.session import Session
from ..errors import LIMIT_NEGATIVE, NUMKEYS_EXCEEDS_ARGS, NUMKEYS_NOT_POSITIVE, SYNTAX_ERROR
from ..resp.encoder import ZERO, integer
from ..values.numbers import parse_integer

command = command_group("set")


def _lookup_sets(session: Session, keys: list[bytes]) -> list[SetValue]:
    db = session.db
    return [
        db.get_typed(key, SetValue) or SetValue(session.context.encoding_limits) for key in keys
    ]


def _store_result(session: Session, key: bytes, members: SetValue, event: bytes) -> bytes:
    """Store a result, replacing any existing value. If the result is empty, delete the key."""
    db = session.db
    if members:
        db.set(key, members)
        db.record_change(key, "s", event)
        return integer(len(members))
    if db.delete(key):
        db.record_change(key, "g", b"del")
    return ZERO


# --- returning and counting -----------------------------------------------------------------------


@command("SINTER key...", "readonly", (key_range_spec(1, "RO", "ACCESS"),))
@since(
    "1.0.0",
    "O(N*M) in the size of the smallest set and the number of sets",
    tips="nondeterministic_output_order",
)
@in_core
def sinter(call: Call) -> None:
    """Returns the intersection of sets."""
    reply_intersection(call, sets_at(call, 1))


@command("SUNION key...", "readonly", (key_range_spec(1, "RO", "ACCESS"),))
@since("1.0.0", "O(N) in the number of members of all sets", tips="nondeterministic_output_order")
@in_core
def sunion(call: Call) -> None:
    """Returns the union of sets."""
    sets = sets_at(call, 1)
    reply_combined_members(call, union(sets), sets)


@command("SDIFF key...", "readonly", (key_range_spec(1, "RO", "ACCESS"),))
@since("1.0.0", "O(N) in the number of members of all sets", tips="nondeterministic_output_order")
@in_core
def sdiff(call: Call) -> None:
    """Returns the difference between the first set and all others."""
    sets = sets_at(call, 1)
    reply_combined_members(call, difference(sets), sets)


@command(
    "SINTERCARD numkeys key... [LIMIT limit:integer]", "readonly", (keynum_spec(1, "RO", "ACCESS"),)
)
@since("7.0.0", "O(N*M) in the size of the smallest set and the number of sets")
def sintercard(session: Session, args: list[bytes]) -> bytes:
    """Returns the number of members in the intersection of sets."""
    return integer(intersection_size(*_parse_sets_and_limit(session, args)))


@command(
    "SUNIONCARD numkeys key... [APPROX] [LIMIT limit:integer]",
    "readonly",
    (keynum_spec(1, "RO", "ACCESS"),),
)
@since("8.10.0", "O(N) in the number of members of all sets")
def sunioncard(session: Session, args: list[bytes]) -> bytes:
    """Returns the exact number of members in the union of sets, even with APPROX."""
    sets, limit = _parse_sets_and_limit(session, args, allows_approx=True)
    return integer(min(len(union(sets)), limit))


@command(
    "SDIFFCARD numkeys key... [LIMIT limit:integer]", "readonly", (keynum_spec(1, "RO", "ACCESS"),)
)
@since("8.10.0", "O(N) in the number of members of all sets")
def sdiffcard(session: Session, args: list[bytes]) -> bytes:
    """Returns the number of members in the difference between the first set and all others."""
    sets, limit = _parse_sets_and_limit(session, args)
    return integer(min(len(difference(sets)), limit))


def _parse_sets_and_limit(
    session: Session, args: list[bytes], *, allows_approx: bool = False
) -> tuple[list[SetValue], int]:
    number = parse_integer(args[1])
    if number is None or number < 1:
        raise NUMKEYS_NOT_POSITIVE
    if number > len(args) - 2:
        raise NUMKEYS_EXCEEDS_ARGS
    limit = 0
    options = iter(args[2 + number :])
    for option in options:
        option_name = option.upper()
        if option_name == b"APPROX" and allows_approx:
            continue
        value = next(options, None)
        if option_name != b"LIMIT" or value is None:
            raise SYNTAX_ERROR
        parsed_limit = parse_integer(value)
        if parsed_limit is None or parsed_limit < 0:
            raise LIMIT_NEGATIVE
        limit = parsed_limit
    return _lookup_sets(session, args[2 : 2 + number]), limit or INTEGER_MAXIMUM


# --- storing --------------------------------------------------------------------------------------


@command(
    "SINTERSTORE destination:key key...",
    "write denyoom",
    (single_key_spec(1, "OW", "UPDATE"), key_range_spec(2, "RO", "ACCESS")),
)
@since("1.0.0", "O(N*M) in the size of the smallest set and the number of sets")
def sinterstore(session: Session, args: list[bytes]) -> bytes:
    """Stores the intersection of sets."""
    return _store_result(
        session, args[1], intersection(_lookup_sets(session, args[2:])), b"sinterstore"
    )


@command(
    "SUNIONSTORE destination:key key...",
    "write denyoom",
    (single_key_spec(1, "OW", "UPDATE"), key_range_spec(2, "RO", "ACCESS")),
)
@since("1.0.0", "O(N) in the number of members of all sets")
def sunionstore(session: Session, args: list[bytes]) -> bytes:
    """Stores the union of sets."""
    return _store_result(session, args[1], union(_lookup_sets(session, args[2:])), b"sunionstore")


@command(
    "SDIFFSTORE destination:key key...",
    "write denyoom",
    (single_key_spec(1, "OW", "UPDATE"), key_range_spec(2, "RO", "ACCESS")),
)
@since("1.0.0", "O(N) in the number of members of all sets")
def sdiffstore(session: Session, args: list[bytes]) -> bytes:
    """Stores the difference between the first set and all others."""
    return _store_result(
        session, args[1], difference(_lookup_sets(session, args[2:])), b"sdiffstore"
    )
