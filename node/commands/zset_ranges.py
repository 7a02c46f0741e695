"""Commands that return, store, count or remove ranges of sorted sets.

A range is specified by rank, by score or lexicographically. Its bounds are validated before the key
is looked up, so that errors have the same precedence as in Redis. The range is then converted to
ranks, which all operations use: the `_select_*` functions store them in the set's
`selected_start_rank` and `selected_stop_rank` (exclusive).

`key`, `low` and `high` are the indexes of the arguments with the key and the two bounds.
"""

from typing import Final

from ...slots.keyspec import single_key_spec
from ..core import ZSetValue, in_core
from ..core.call.call import Call, Slice, slice_length, substring
from ..core.types.zsets import is_lex_below, new_zset, reply_members, starts_with_byte, zset_at
from ..dispatch.registry import DELETE_KEY_SPECS, READ_KEY_SPECS, command_group, since
from ..errors import SYNTAX_ERROR, CommandError
from .arguments import EXCLUSIVE_PREFIX, is_exclusive_bound, parse_score_bound_arg

command = command_group("sorted-set")

_RANGE_COMPLEXITY: Final = "O(log(N)+M), M members in the range"

_LIMIT_WITH_RANK_RANGE: Final = CommandError(
    b"ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX"
)
_WITHSCORES_WITH_BYLEX: Final = CommandError(
    b"ERR syntax error, WITHSCORES not supported in combination with BYLEX"
)
_BAD_LEX_BOUND: Final = CommandError(b"ERR min or max not valid string range item")

#: The kinds of range. `_RANGE_KIND_FROM_OPTIONS` means that the options of ZRANGE determine the
#: kind.
_RANGE_KIND_FROM_OPTIONS: Final = 0
_BY_RANK: Final = 1
_BY_SCORE: Final = 2
_BY_LEX: Final = 3

#: ASCII codes of the other prefixes of lexicographical bounds: "[", "+" and "-".
_INCLUSIVE_PREFIX: Final = 91
_LEX_PLUS_INFINITY_BYTE: Final = 43
_LEX_MINUS_INFINITY_BYTE: Final = 45

# --- bounds --------------------------------------------------------------------------------------


def _strip_bound_prefix(text: Slice) -> Slice:
    """Return a bound without its prefix byte."""
    return substring(text, 1, slice_length(text))


def _is_infinite_lex_bound(text: Slice) -> bool:
    return starts_with_byte(text, _LEX_PLUS_INFINITY_BYTE) or starts_with_byte(
        text, _LEX_MINUS_INFINITY_BYTE
    )


def _validate_lex_bound(call: Call, index: int) -> None:
    """Validate a lexicographical bound: `-`, `+`, `(string` or `[string`."""
    text = call.arg(index)
    if starts_with_byte(text, EXCLUSIVE_PREFIX) or starts_with_byte(text, _INCLUSIVE_PREFIX):
        return
    if not _is_infinite_lex_bound(text):
        raise _BAD_LEX_BOUND
    # Redis compares `+` and `-` as C strings, so anything after a NUL byte is ignored.
    if slice_length(text) > 1 and not starts_with_byte(_strip_bound_prefix(text), 0):
        raise _BAD_LEX_BOUND


def _is_within_lex_min(call: Call, index: int, member_rank: int, zset: ZSetValue) -> bool:
    """Return whether a member satisfies the lower bound of a lexicographical range."""
    text = call.arg(index)
    if _is_infinite_lex_bound(text):
        return starts_with_byte(text, _LEX_MINUS_INFINITY_BYTE)
    is_exclusive = starts_with_byte(text, EXCLUSIVE_PREFIX)
    return not is_lex_below(zset.member_at(member_rank), _strip_bound_prefix(text), is_exclusive)


def _is_within_lex_max(call: Call, index: int, member_rank: int, zset: ZSetValue) -> bool:
    """Return whether a member satisfies the upper bound of a lexicographical range."""
    text = call.arg(index)
    if _is_infinite_lex_bound(text):
        return starts_with_byte(text, _LEX_PLUS_INFINITY_BYTE)
    is_inclusive: bool = not starts_with_byte(text, EXCLUSIVE_PREFIX)
    return is_lex_below(zset.member_at(member_rank), _strip_bound_prefix(text), is_inclusive)


def _lex_bound_rank(call: Call, index: int, zset: ZSetValue, is_upper: bool) -> int:
    """Return the rank of a lexicographical bound, assuming that all scores are equal."""
    text = call.arg(index)
    if starts_with_byte(text, _LEX_MINUS_INFINITY_BYTE):
        return 0
    if starts_with_byte(text, _LEX_PLUS_INFINITY_BYTE):
        return zset.size
    return zset.rank_of_lex(
        _strip_bound_prefix(text), starts_with_byte(text, EXCLUSIVE_PREFIX) != is_upper
    )


def _select_lex_range_linearly(
    call: Call, low: int, high: int, zset: ZSetValue, is_reversed: bool
) -> None:
    """Select a lexicographical range in a listpack with a linear scan.

    Like Redis, scan in the direction of the request. This makes the result well defined even if the
    scores differ.
    """
    size = zset.size
    start = 0
    stop = 0
    if (
        not size
        or not _is_within_lex_min(call, low, size - 1, zset)
        or not _is_within_lex_max(call, high, 0, zset)
    ):
        zset.select_rank_range(0, 0)
        return
    if is_reversed:
        stop = size
        while stop and not _is_within_lex_max(call, high, stop - 1, zset):
            stop -= 1
        start = stop
        while start and _is_within_lex_min(call, low, start - 1, zset):
            start -= 1
    else:
        while start < size and not _is_within_lex_min(call, low, start, zset):
            start += 1
        stop = start
        while stop < size and _is_within_lex_max(call, high, stop, zset):
            stop += 1
    zset.select_rank_range(start, stop)


def _select_by_lex(call: Call, key: int, low: int, high: int, is_reversed: bool) -> ZSetValue:
    _validate_lex_bound(call, low)
    _validate_lex_bound(call, high)
    zset = zset_at(call, key)
    if zset.is_compact:
        _select_lex_range_linearly(call, low, high, zset, is_reversed)
    else:
        start = _lex_bound_rank(call, low, zset, is_upper=False)
        stop = _lex_bound_rank(call, high, zset, is_upper=True)
        zset.select_rank_range(start, max(start, stop))
    return zset


def _select_by_score(call: Call, key: int, low: int, high: int) -> ZSetValue:
    low_score = parse_score_bound_arg(call, low)
    high_score = parse_score_bound_arg(call, high)
    zset = zset_at(call, key)
    start = zset.rank_of_score(low_score, is_exclusive_bound(call, low))
    stop = zset.rank_of_score(high_score, not is_exclusive_bound(call, high))
    zset.select_rank_range(start, max(start, stop))
    return zset


def _select_by_rank(call: Call, key: int, is_reversed: bool) -> ZSetValue:
    """Select the ranks that follow the key. If reversed, they count from the highest score."""
    first_rank = call.int_arg(key + 1)
    last_rank = call.int_arg(key + 2)
    zset = zset_at(call, key)
    size = zset.size
    start = max(first_rank + size, 0) if first_rank < 0 else min(first_rank, size)
    stop = min(last_rank + size if last_rank < 0 else last_rank, size - 1) + 1
    if is_reversed:
        start, stop = size - stop, size - start
    zset.select_rank_range(start, max(start, stop))
    return zset


def _select_range(call: Call, key: int, kind: int, is_reversed: bool) -> ZSetValue:
    """Select the range whose bounds follow the key."""
    if kind == _BY_RANK:
        return _select_by_rank(call, key, is_reversed)
    # In a reversed range, the upper bound comes first.
    low = key + 2 if is_reversed else key + 1
    high = key + 1 if is_reversed else key + 2
    if kind == _BY_SCORE:
        return _select_by_score(call, key, low, high)
    return _select_by_lex(call, key, low, high, is_reversed)


def _apply_limit(zset: ZSetValue, offset: int, limit: int, is_reversed: bool) -> None:
    """Apply LIMIT to the selected range. A negative `limit` means no limit."""
    count = zset.selected_stop_rank - zset.selected_start_rank
    if not 0 <= offset < count:
        zset.select_rank_range(0, 0)
        return
    count -= offset
    if limit >= 0:
        count = min(count, limit)
    if is_reversed:
        zset.select_rank_range(
            zset.selected_stop_rank - offset - count, zset.selected_stop_rank - offset
        )
    else:
        zset.select_rank_range(
            zset.selected_start_rank + offset, zset.selected_start_rank + offset + count
        )


# --- returning -----------------------------------------------------------------------------------


def _run_zrange(call: Call, kind: int, is_reversed: bool, stores: bool) -> None:
    """Reply with a range, or store it for ZRANGESTORE."""
    key = 2 if stores else 1  # The destination comes first.
    allows_rev = kind == _RANGE_KIND_FROM_OPTIONS
    with_scores: bool = False
    offset = 0
    limit = -1
    index = key + 3
    while index < call.arg_count:
        if not stores and call.is_option(index, b"WITHSCORES"):
            with_scores = True
        elif index + 2 < call.arg_count and call.is_option(index, b"LIMIT"):
            offset = call.int_arg(index + 1)
            limit = call.int_arg(index + 2)
            index += 2
        elif allows_rev and not is_reversed and call.is_option(index, b"REV"):
            is_reversed = True
        elif kind == _RANGE_KIND_FROM_OPTIONS and call.is_option(index, b"BYLEX"):
            kind = _BY_LEX
        elif kind == _RANGE_KIND_FROM_OPTIONS and call.is_option(index, b"BYSCORE"):
            kind = _BY_SCORE
        else:
            raise SYNTAX_ERROR
        index += 1
    if kind == _RANGE_KIND_FROM_OPTIONS:
        kind = _BY_RANK
    if limit != -1 and kind == _BY_RANK:
        raise _LIMIT_WITH_RANK_RANGE
    if with_scores and kind == _BY_LEX:
        raise _WITHSCORES_WITH_BYLEX
    zset = _select_range(call, key, kind, is_reversed)
    if kind != _BY_RANK and (offset or limit >= 0):
        _apply_limit(zset, offset, limit, is_reversed)
    if stores:
        _store_range(call, zset, is_reversed)
    else:
        reply_members(
            call,
            zset,
            zset.selected_start_rank,
            zset.selected_stop_rank,
            is_reversed,
            with_scores,
            with_scores and call.is_resp3,
        )


def _store_range(call: Call, zset: ZSetValue, is_reversed: bool) -> None:
    count = zset.selected_stop_rank - zset.selected_start_rank
    result = new_zset(zset)
    result.prepare_encoding(count)
    for number in range(count):
        # Insert members one at a time like Redis, since that determines which zero scores keep
        # their sign.
        rank = (
            zset.selected_stop_rank - 1 - number
            if is_reversed
            else zset.selected_start_rank + number
        )
        result.put(zset.member_at(rank), zset.score_at(rank))
    call.reply_integer(count)
    if count:
        call.store_collection(1, result, "z", b"zrangestore")
    else:
        call.delete(1, b"del")


@command(
    "ZRANGE key start:string stop:string [sortby:oneof(BYSCORE|BYLEX)] [REV] [LIMIT offset count] "
    "[WITHSCORES]",
    "readonly",
    READ_KEY_SPECS,
)
@since("1.2.0", _RANGE_COMPLEXITY)
@in_core
def zrange(call: Call) -> None:
    """Returns the members in a range of ranks, scores or members."""
    _run_zrange(call, _RANGE_KIND_FROM_OPTIONS, is_reversed=False, stores=False)


@command("ZREVRANGE key start stop [WITHSCORES]", "readonly", READ_KEY_SPECS)
@since("1.2.0", _RANGE_COMPLEXITY, deprecated=("6.2.0", "`ZRANGE` with the `REV` argument"))
@in_core
def zrevrange(call: Call) -> None:
    """Returns the members in a range of ranks, starting from the highest score."""
    _run_zrange(call, _BY_RANK, is_reversed=True, stores=False)


@command("ZRANGEBYSCORE key min max [WITHSCORES] [LIMIT offset count]", "readonly", READ_KEY_SPECS)
@since("1.0.5", _RANGE_COMPLEXITY, deprecated=("6.2.0", "`ZRANGE` with the `BYSCORE` argument"))
@in_core
def zrangebyscore(call: Call) -> None:
    """Returns the members in a range of scores."""
    _run_zrange(call, _BY_SCORE, is_reversed=False, stores=False)


@command(
    "ZREVRANGEBYSCORE key max min [WITHSCORES] [LIMIT offset count]", "readonly", READ_KEY_SPECS
)
@since(
    "2.2.0",
    _RANGE_COMPLEXITY,
    deprecated=("6.2.0", "`ZRANGE` with the `REV` and `BYSCORE` arguments"),
)
@in_core
def zrevrangebyscore(call: Call) -> None:
    """Returns the members in a range of scores, in descending order."""
    _run_zrange(call, _BY_SCORE, is_reversed=True, stores=False)


@command("ZRANGEBYLEX key min:string max:string [LIMIT offset count]", "readonly", READ_KEY_SPECS)
@since("2.8.9", _RANGE_COMPLEXITY, deprecated=("6.2.0", "`ZRANGE` with the `BYLEX` argument"))
@in_core
def zrangebylex(call: Call) -> None:
    """Returns the members in a lexicographical range."""
    _run_zrange(call, _BY_LEX, is_reversed=False, stores=False)


@command(
    "ZREVRANGEBYLEX key max:string min:string [LIMIT offset count]", "readonly", READ_KEY_SPECS
)
@since(
    "2.8.9",
    _RANGE_COMPLEXITY,
    deprecated=("6.2.0", "`ZRANGE` with the `REV` and `BYLEX` arguments"),
)
@in_core
def zrevrangebylex(call: Call) -> None:
    """Returns the members in a lexicographical range, in reverse order."""
    _run_zrange(call, _BY_LEX, is_reversed=True, stores=False)


@command(
    "ZRANGESTORE dst:key src:key min:string max:string [sortby:oneof(BYSCORE|BYLEX)] [REV] "
    "[LIMIT offset count]",
    "write denyoom",
    (single_key_spec(1, "OW", "UPDATE"), single_key_spec(2, "RO", "ACCESS")),
)
@since("6.2.0", _RANGE_COMPLEXITY)
@in_core
def zrangestore(call: Call) -> None:
    """Stores a range of members in another sorted set."""
    _run_zrange(call, _RANGE_KIND_FROM_OPTIONS, is_reversed=False, stores=True)


# --- counting and removing -----------------------------------------------------------------------


@command("ZCOUNT key min max", "readonly fast", READ_KEY_SPECS)
@since("2.0.0", "O(log(N))")
@in_core
def zcount(call: Call) -> None:
    """Counts the members in a range of scores."""
    zset = _select_by_score(call, key=1, low=2, high=3)
    call.reply_integer(zset.selected_stop_rank - zset.selected_start_rank)


@command("ZLEXCOUNT key min:string max:string", "readonly fast", READ_KEY_SPECS)
@since("2.8.9", "O(log(N))")
@in_core
def zlexcount(call: Call) -> None:
    """Counts the members in a lexicographical range."""
    zset = _select_by_lex(call, key=1, low=2, high=3, is_reversed=False)
    call.reply_integer(zset.selected_stop_rank - zset.selected_start_rank)


def _remove_selected_range(call: Call, zset: ZSetValue, event: bytes) -> None:
    count = zset.selected_stop_rank - zset.selected_start_rank
    call.reply_integer(count)
    if not count:
        return
    zset.remove_rank_range(zset.selected_start_rank, zset.selected_stop_rank)
    call.record_change(zset, event, count)


@command("ZREMRANGEBYRANK key start stop", "write", DELETE_KEY_SPECS)
@since("2.0.0", _RANGE_COMPLEXITY)
@in_core
def zremrangebyrank(call: Call) -> None:
    """Removes the members in a range of ranks; returns their number."""
    zset = _select_by_rank(call, key=1, is_reversed=False)
    _remove_selected_range(call, zset, b"zremrangebyrank")


@command("ZREMRANGEBYSCORE key min max", "write", DELETE_KEY_SPECS)
@since("1.2.0", _RANGE_COMPLEXITY)
@in_core
def zremrangebyscore(call: Call) -> None:
    """Removes the members in a range of scores; returns their number."""
    zset = _select_by_score(call, key=1, low=2, high=3)
    _remove_selected_range(call, zset, b"zremrangebyscore")


@command("ZREMRANGEBYLEX key min:string max:string", "write", DELETE_KEY_SPECS)
@since("2.8.9", _RANGE_COMPLEXITY)
@in_core
def zremrangebylex(call: Call) -> None:
    """Removes the members in a lexicographical range; returns their number."""
    zset = _select_by_lex(call, key=1, low=2, high=3, is_reversed=False)
    _remove_selected_range(call, zset, b"zremrangebylex")
