"""Commands that pop or move sorted set members, including the blocking variants.

Changes are propagated as non-blocking commands that all versions support: ZPOPMIN, ZPOPMAX, or a
ZREM followed by a ZADD. Timeouts are parsed last, because syntax errors take precedence.
"""

from typing import Final

from ...slots.keyspec import key_range_spec, keynum_spec, single_key_spec
from ..core import ZSetValue, in_core
from ..core.call.call import Call, slices_equal
from ..core.types.zsets import new_zset, reply_members, zset_at
from ..dispatch.registry import READ_DELETE_KEY_SPECS, command_group, since
from ..errors import COUNT_NOT_POSITIVE, MUST_BE_POSITIVE, NUMKEYS_NOT_POSITIVE, SYNTAX_ERROR
from .arguments import is_exclusive_bound, parse_score_bound_arg

command = command_group("sorted-set")

_BLOCKING_POP_KEY_SPECS: Final = (key_range_spec(1, "RW", "ACCESS", "DELETE", last=-2),)
_MOVE_KEY_SPECS: Final = (
    single_key_spec(1, "RW", "ACCESS", "DELETE"),
    single_key_spec(2, "RW", "UPDATE"),
)
_MIN_MAX_SYNTAX: Final = "where:oneof(MIN|MAX)"
#: The count of BZPOPMIN and BZPOPMAX, which return a single member instead of a nested array.
_NO_COUNT: Final = 0


def _parse_is_max(call: Call, index: int) -> bool:
    """Parse `MIN` or `MAX` and return whether it is `MAX`."""
    if call.is_option(index, b"MAX"):
        return True
    if call.is_option(index, b"MIN"):
        return False
    raise SYNTAX_ERROR


def _parse_count_option(call: Call, index: int) -> int:
    """Parse a trailing `[COUNT count]`, which defaults to 1."""
    if call.arg_count == index:
        return 1
    if call.arg_count == index + 1 or not call.is_option(index, b"COUNT"):
        raise SYNTAX_ERROR
    count = call.non_negative_int_arg(index + 1)
    if count < 1:
        raise COUNT_NOT_POSITIVE
    if call.arg_count > index + 2:
        raise SYNTAX_ERROR
    return count


# --- popping --------------------------------------------------------------------------------------


def _pop_members(call: Call, zset: ZSetValue, count: int, is_max: bool, in_pairs: bool) -> None:
    """Remove members from one end of a sorted set, and reply with them."""
    start = zset.size - count if is_max else 0
    reply_members(call, zset, start, start + count, is_max, with_scores=True, in_pairs=in_pairs)
    zset.remove_rank_range(start, start + count)
    call.record_change(zset, b"zpopmax" if is_max else b"zpopmin", count)


def _pop(call: Call, is_max: bool) -> None:
    count = 1
    if call.arg_count > 2:
        if call.arg_count > 3:
            raise SYNTAX_ERROR
        count = call.non_negative_int_arg(2)
        if count < 0:
            raise MUST_BE_POSITIVE
    zset = zset_at(call, 1)
    count = min(count, zset.size)
    if count:
        _pop_members(call, zset, count, is_max, call.is_resp3 and call.arg_count > 2)
    else:
        call.reply_array(0)


@command("ZPOPMIN key [count]", "write fast", READ_DELETE_KEY_SPECS)
@since("5.0.0", "O(log(N)*M), M members taken")
@in_core
def zpopmin(call: Call) -> None:
    """Removes and returns the members with the lowest scores."""
    _pop(call, is_max=False)


@command("ZPOPMAX key [count]", "write fast", READ_DELETE_KEY_SPECS)
@since("5.0.0", "O(log(N)*M), M members taken")
@in_core
def zpopmax(call: Call) -> None:
    """Removes and returns the members with the highest scores."""
    _pop(call, is_max=True)


def _pop_from_first_nonempty(
    call: Call, first_key: int, end: int, count: int, is_max: bool
) -> bool:
    """Pop members from the first non-empty sorted set. Return False if all are empty.

    The reply starts with the key.
    """
    has_count: bool = count != _NO_COUNT
    for index in range(first_key, end):
        zset = zset_at(call, index)
        if zset.size:
            call.propagate_as(b"ZPOPMAX" if is_max else b"ZPOPMIN", 2 if has_count else 1)
            call.propagate_arg(call.arg(index))
            if has_count:
                number = min(count, zset.size)
                call.propagate_integer(number)
                call.reply_array(2)
                call.reply_bulk(call.arg(index))
                _pop_members(call, zset, number, is_max, in_pairs=True)
            else:
                rank = zset.size - 1 if is_max else 0
                call.reply_array(3)
                call.reply_bulk(call.arg(index))
                call.reply_bulk(zset.member_at(rank))
                call.reply_double(zset.score_at(rank))
                zset.remove_rank_range(rank, rank + 1)
                call.record_change(zset, b"zpopmax" if is_max else b"zpopmin", 1)
            return True
    return False


def _run_zmpop(call: Call, is_blocking: bool) -> None:
    """Parse `numkeys key... where [COUNT count]` and pop from the first non-empty set."""
    numkeys_index = 2 if is_blocking else 1  # The timeout comes first.
    first_key = numkeys_index + 1
    key_count = call.non_negative_int_arg(numkeys_index)
    if key_count < 1:
        raise NUMKEYS_NOT_POSITIVE
    if key_count >= call.arg_count - first_key:
        raise SYNTAX_ERROR
    end = first_key + key_count
    is_max = _parse_is_max(call, end)
    count = _parse_count_option(call, end + 1)
    if is_blocking:
        _pop_or_block(call, first_key, end, timeout_index=1, count=count, is_max=is_max)
    elif not _pop_from_first_nonempty(call, first_key, end, count, is_max):
        call.reply_null_array()


@command(
    f"ZMPOP numkeys key... {_MIN_MAX_SYNTAX} [COUNT count]",
    "write",
    (keynum_spec(1, "RW", "ACCESS", "DELETE"),),
    arity=-4,
)
@since("7.0.0", "O(K)+O(M*log(N)), K keys, M members taken")
@in_core
def zmpop(call: Call) -> None:
    """Removes and returns members from the first sorted set that is not empty."""
    _run_zmpop(call, is_blocking=False)


# --- moving members ------------------------------------------------------------------------------


def _move_members(call: Call, source: ZSetValue, target: ZSetValue, moved: ZSetValue) -> bool:
    """Move the members in `moved` from `source` to `target`. Return False if there are none.

    The scores in `moved` only determine the order of the reply.
    """
    count = moved.size
    if not count:
        return False
    call.propagate_as(b"ZREM", count + 1)
    call.propagate_arg(call.arg(1))
    for rank in range(count):
        call.propagate_arg(moved.member_at(rank))
    call.propagate_as(b"ZADD", 2 * count + 1)
    call.propagate_arg(call.arg(2))
    call.reply_array(count)
    target.prepare_encoding(count)
    for rank in range(count):
        member = moved.member_at(rank)
        source.find(member)
        call.propagate_double(source.found_score)
        call.propagate_arg(member)
        call.reply_array(2)
        call.reply_bulk(member)
        call.reply_double(source.found_score)
        target.put(member, source.found_score)
        source.discard(member)
    call.record_change(target, b"zadd", 0)
    call.record_change(source, b"zrem", count)
    return True


def _move_range(
    call: Call, source: ZSetValue, start: int, stop: int, count: int, is_max: bool
) -> bool:
    """Move up to `count` members from one end of a range of ranks."""
    if not source.size:
        return False
    target = zset_at(call, 2)
    if target is source:
        return False
    moved = new_zset(source)
    for number in range(min(count, stop - start)):
        moved.put(source.member_at(stop - 1 - number if is_max else start + number), number)
    return _move_members(call, source, target, moved)


@command(
    "ZMOVE source:key destination:key "
    "where:oneof(MIN|MAX|range:block(BYSCORE score-min:string score-max:string)) [COUNT count]",
    "write denyoom",
    _MOVE_KEY_SPECS,
    arity=-4,
)
@since("8.12.0", "O(log(N)+K*(log(N)+log(M))), K members moved")
@in_core
def zmove(call: Call) -> None:
    """Moves the lowest or highest members, or a range of scores, to another sorted set."""
    is_moved: bool = False
    if call.is_option(3, b"BYSCORE"):
        if call.arg_count < 6:
            raise SYNTAX_ERROR
        low_score = parse_score_bound_arg(call, 4)
        high_score = parse_score_bound_arg(call, 5)
        count = _parse_count_option(call, 6)
        source = zset_at(call, 1)
        start = source.rank_of_score(low_score, is_exclusive_bound(call, 4))
        stop = source.rank_of_score(high_score, not is_exclusive_bound(call, 5))
        if call.arg_count == 6:  # Without COUNT, the whole range moves.
            count = source.size
        is_moved = _move_range(call, source, start, max(start, stop), count, is_max=False)
    else:
        is_max = _parse_is_max(call, 3)
        count = _parse_count_option(call, 4)
        source = zset_at(call, 1)
        is_moved = _move_range(call, source, 0, source.size, count, is_max)
    if not is_moved:
        call.reply_null_array()


@command(
    "ZMOVEMEMBER source:key destination:key [condition:oneof(NX|XX)] "
    "members:block(MEMBERS num-members:integer member...)",
    "write denyoom",
    _MOVE_KEY_SPECS,
)
@since("8.12.0", "O(K*(log(N)+log(M))), K members given")
@in_core
def zmovemember(call: Call) -> None:
    """Moves members to another sorted set, optionally only if they do or don't exist there."""
    only_existing = call.is_option(3, b"XX")
    is_conditional = only_existing or call.is_option(3, b"NX")
    first = 6 if is_conditional else 5
    if (
        call.arg_count <= first
        or not call.is_option(first - 2, b"MEMBERS")
        or call.non_negative_int_arg(first - 1) != call.arg_count - first
    ):
        raise SYNTAX_ERROR
    source = zset_at(call, 1)
    if not source.size:
        call.reply_null_array()
        return
    target = zset_at(call, 2)
    moved = new_zset(source)
    if target is not source:
        for index in range(first, call.arg_count):
            member = call.arg(index)
            if is_conditional and target.find(member) != only_existing:
                continue
            if source.find(member) and not moved.find(member):
                moved.put(member, index)
    if not _move_members(call, source, target, moved):
        call.reply_null_array()


# --- blocking -------------------------------------------------------------------------------------


def _pop_or_block(
    call: Call, first_key: int, end: int, timeout_index: int, count: int, is_max: bool
) -> None:
    timeout_ms = call.timeout_arg_ms(timeout_index)
    if not _pop_from_first_nonempty(call, first_key, end, count, is_max):
        call.block(first_key, end, timeout_ms, ZSetValue)


@command("BZPOPMIN key... timeout", "write fast blocking", _BLOCKING_POP_KEY_SPECS)
@since("5.0.0", "O(log(N))")
@in_core
def bzpopmin(call: Call) -> None:
    """Removes and returns the member with the lowest score, or waits for one."""
    last = call.arg_count - 1
    _pop_or_block(call, first_key=1, end=last, timeout_index=last, count=_NO_COUNT, is_max=False)


@command("BZPOPMAX key... timeout", "write fast blocking", _BLOCKING_POP_KEY_SPECS)
@since("5.0.0", "O(log(N))")
@in_core
def bzpopmax(call: Call) -> None:
    """Removes and returns the member with the highest score, or waits for one."""
    last = call.arg_count - 1
    _pop_or_block(call, first_key=1, end=last, timeout_index=last, count=_NO_COUNT, is_max=True)


@command(
    f"BZMPOP timeout numkeys key... {_MIN_MAX_SYNTAX} [COUNT count]",
    "write blocking",
    (keynum_spec(2, "RW", "ACCESS", "DELETE"),),
    arity=-5,
)
@since("7.0.0", "O(K)+O(M*log(N)), K keys, M members taken")
@in_core
def bzmpop(call: Call) -> None:
    """Removes and returns members from the first non-empty sorted set, or waits for one."""
    _run_zmpop(call, is_blocking=True)


@command(
    "BZMOVE source:key destination:key where:oneof(MIN|MAX) timeout [COUNT count]",
    "write denyoom blocking",
    _MOVE_KEY_SPECS,
)
@since("8.12.0", "O(K*(log(N)+log(M))), K members moved")
@in_core
def bzmove(call: Call) -> None:
    """Moves the lowest or highest members to another sorted set, or waits for one."""
    is_max = _parse_is_max(call, 3)
    count = _parse_count_option(call, 5)
    timeout_ms = call.timeout_arg_ms(4)
    source = zset_at(call, 1)
    if slices_equal(call.arg(1), call.arg(2)):
        call.reply_null_array()
    elif not _move_range(call, source, 0, source.size, count, is_max):
        call.block(1, 2, timeout_ms, ZSetValue)
