"""Commands that pop or move list elements, including the blocking variants.

Blocking commands are propagated in a non-blocking form: BLPOP, BRPOP and BLMPOP (and also LMPOP) as
LPOP or RPOP, and BLMOVE as LMOVE. They parse their timeout last, because syntax errors take
precedence.
"""

from typing import Final

from ...slots.keyspec import key_range_spec, keynum_spec, single_key_spec
from ..core import ListValue, in_core
from ..core.call.call import Call, slice_length
from ..core.types.lists import list_at
from ..dispatch.registry import READ_DELETE_KEY_SPECS, command_group, since
from ..errors import (
    COUNT_NOT_POSITIVE,
    MUST_BE_POSITIVE,
    NUMKEYS_NOT_POSITIVE,
    SYNTAX_ERROR,
    wrong_arity,
)

command = command_group("list")

_BLOCKING_POP_KEY_SPECS: Final = (key_range_spec(1, "RW", "ACCESS", "DELETE", last=-2),)
_MOVE_KEY_SPECS: Final = (
    single_key_spec(1, "RW", "ACCESS", "DELETE"),
    single_key_spec(2, "RW", "INSERT"),
)
_DIRECTIONS_SYNTAX: Final = "wherefrom:oneof(LEFT|RIGHT) whereto:oneof(LEFT|RIGHT)"
_MOVE_COUNT_SYNTAX: Final = (
    "[how-many:block((COUNT count|EXACTLY exactly:integer) ordering:oneof(OBO|BULK))]"
)
#: The count of BLPOP and BRPOP, which return a single element instead of an array.
_NO_COUNT: Final = 0
_LPOP_ARITY_ERROR: Final = wrong_arity("lpop")
_RPOP_ARITY_ERROR: Final = wrong_arity("rpop")


def _parse_is_left(call: Call, index: int) -> bool:
    is_left = call.is_option(index, b"LEFT")
    if not is_left and not call.is_option(index, b"RIGHT"):
        raise SYNTAX_ERROR
    return is_left


# --- popping -------------------------------------------------------------------------------------


@command("LPOP key [count]", "write fast", READ_DELETE_KEY_SPECS)
@since("1.0.0", "O(N) in the number of elements returned")
@in_core
def lpop(call: Call) -> None:
    """Removes and returns elements from the head of a list."""
    if call.arg_count > 3:
        raise _LPOP_ARITY_ERROR
    _pop(call, at_head=True)


@command("RPOP key [count]", "write fast", READ_DELETE_KEY_SPECS)
@since("1.0.0", "O(N) in the number of elements returned")
@in_core
def rpop(call: Call) -> None:
    """Removes and returns elements from the tail of a list, last one first."""
    if call.arg_count > 3:
        raise _RPOP_ARITY_ERROR
    _pop(call, at_head=False)


def _pop(call: Call, at_head: bool) -> None:
    has_count = call.arg_count > 2
    count = call.non_negative_int_arg(2) if has_count else 1
    if count < 0:
        raise MUST_BE_POSITIVE
    value = list_at(call, 1)
    if has_count:
        if not value.size:
            call.reply_null_array()
        elif not count:
            call.reply_array(0)
        else:
            _pop_several(call, value, min(count, value.size), at_head)
    elif value.size:
        _pop_one(call, value, at_head)
    else:
        call.reply_null()


def _pop_one(call: Call, value: ListValue, at_head: bool) -> None:
    call.reply_bulk(value.at(0 if at_head else value.size - 1))
    value.remove_head_or_tail(at_head)
    call.record_change(value, b"lpop" if at_head else b"rpop", 1)


def _pop_several(call: Call, value: ListValue, count: int, at_head: bool) -> None:
    size = value.size
    call.reply_array(count)
    for index in range(count):
        call.reply_bulk(value.at(index if at_head else size - 1 - index))
    value.trim(count if at_head else 0, size if at_head else size - count)
    call.record_change(value, b"lpop" if at_head else b"rpop", count)


def _pop_from_first_nonempty(
    call: Call, first_key: int, end: int, count: int, at_head: bool
) -> bool:
    """Pop from the first non-empty list and reply with its key and the elements.

    Return False if all lists are empty.
    """
    has_count: bool = count != _NO_COUNT
    for index in range(first_key, end):
        value = list_at(call, index)
        if value.size:
            number = min(count, value.size)
            call.propagate_as(b"LPOP" if at_head else b"RPOP", 2 if has_count else 1)
            call.propagate_arg(call.arg(index))
            call.reply_array(2)
            call.reply_bulk(call.arg(index))
            if has_count:
                call.propagate_integer(number)
                _pop_several(call, value, number, at_head)
            else:
                _pop_one(call, value, at_head)
            return True
    return False


def _run_lmpop(call: Call, is_blocking: bool) -> None:
    """Read `numkeys key... LEFT|RIGHT [COUNT count]`, and pop from the first list that exists."""
    numkeys_index = 2 if is_blocking else 1  # The timeout comes first.
    first_key = numkeys_index + 1
    key_count = call.non_negative_int_arg(numkeys_index)
    if key_count < 1:
        raise NUMKEYS_NOT_POSITIVE
    if key_count >= call.arg_count - first_key:
        raise SYNTAX_ERROR
    end = first_key + key_count
    at_head = _parse_is_left(call, end)
    count = 1
    if call.arg_count > end + 1:
        if not call.is_option(end + 1, b"COUNT") or call.arg_count == end + 2:
            raise SYNTAX_ERROR
        count = call.non_negative_int_arg(end + 2)
        if count < 1:
            raise COUNT_NOT_POSITIVE
        if call.arg_count > end + 3:
            raise SYNTAX_ERROR
    if is_blocking:
        _pop_or_block(call, first_key, end, timeout_index=1, count=count, at_head=at_head)
    elif not _pop_from_first_nonempty(call, first_key, end, count, at_head):
        call.reply_null_array()


@command(
    "LMPOP numkeys key... where:oneof(LEFT|RIGHT) [COUNT count]",
    "write",
    (keynum_spec(1, "RW", "ACCESS", "DELETE"),),
)
@since("7.0.0", "O(N+M) in the number of keys and of elements returned")
@in_core
def lmpop(call: Call) -> None:
    """Removes and returns elements from the first non-empty list."""
    _run_lmpop(call, is_blocking=False)


# --- moving --------------------------------------------------------------------------------------


def _move_one_element(call: Call, from_left: bool, to_left: bool) -> bool:
    """Move one element. Return False if the source is empty."""
    source = list_at(call, 1)
    if not source.size:
        return False
    target = list_at(call, 2)
    element = source.at(0 if from_left else source.size - 1)
    call.reply_bulk(element)
    if source is not target:
        target.prepare_encoding(slice_length(element), 1)
    target.push(element, to_left)
    source.remove_head_or_tail(from_left)
    # This affects two lists, but counts as one change.
    _record_move_changes(call, source, target, from_left, to_left, 1)
    return True


def _record_move_changes(
    call: Call, source: ListValue, target: ListValue, from_left: bool, to_left: bool, count: int
) -> None:
    # `record_change` closes a list, so a source that is also the target must be opened again.
    is_same = source is target
    call.record_change(target, b"lpush" if to_left else b"rpush", 0)
    call.record_change(
        list_at(call, 1) if is_same else source, b"lpop" if from_left else b"rpop", count
    )


@command(f"LMOVE source:key destination:key {_DIRECTIONS_SYNTAX}", "write denyoom", _MOVE_KEY_SPECS)
@since("6.2.0")
@in_core
def lmove(call: Call) -> None:
    """Moves an element from one end of a list to one end of another, and returns it."""
    from_left = _parse_is_left(call, 3)
    to_left = _parse_is_left(call, 4)
    if not _move_one_element(call, from_left, to_left):
        call.reply_null()


@command("RPOPLPUSH source:key destination:key", "write denyoom", _MOVE_KEY_SPECS)
@since("1.2.0", deprecated=("6.2.0", "`LMOVE` with the `RIGHT` and `LEFT` arguments"))
@in_core
def rpoplpush(call: Call) -> None:
    """Moves the last element of a list to the head of another one, and returns it."""
    if not _move_one_element(call, from_left=False, to_left=True):
        call.reply_null()


def _run_lmovem(call: Call, is_blocking: bool) -> bool:
    """Run LMOVEM or BLMOVEM. Return False if the source has too few elements."""
    options_index = 6 if is_blocking else 5  # The options follow the timeout.
    from_left = _parse_is_left(call, 3)
    to_left = _parse_is_left(call, 4)
    count = 1
    is_exact = False
    keeps_order = False
    if call.arg_count > options_index:
        is_exact = call.is_option(options_index, b"EXACTLY")
        if call.arg_count != options_index + 3 or not (
            is_exact or call.is_option(options_index, b"COUNT")
        ):
            raise SYNTAX_ERROR
        keeps_order = call.is_option(options_index + 2, b"BULK")
        if not keeps_order and not call.is_option(options_index + 2, b"OBO"):
            raise SYNTAX_ERROR
        count = call.non_negative_int_arg(options_index + 1)
        if count < 1:
            raise COUNT_NOT_POSITIVE
    if is_blocking:
        call.timeout_arg_ms(5)  # An invalid timeout must fail before anything is moved.
    source = list_at(call, 1)
    if not source.size or (is_exact and source.size < count):
        return False
    target = list_at(call, 2)
    count = min(count, source.size)
    first = 0 if from_left else source.size - count
    # Each push onto the head reverses the order, so BULK must push the last element first. OBO (one
    # by one) pushes the elements in the order in which they would be popped.
    last_goes_first: bool = to_left if keeps_order else not from_left
    _move_elements(source, target, first, count, last_goes_first, to_left)
    _reply_and_propagate_moved_elements(call, target, count, from_left, to_left)
    _record_move_changes(call, source, target, from_left, to_left, count)
    return True


def _move_elements(
    source: ListValue,
    target: ListValue,
    first: int,
    count: int,
    last_goes_first: bool,
    to_left: bool,
) -> None:
    """Push the `count` elements from index `first` onto the target, and then remove them."""
    # Pushing onto the head of the source list itself shifts the remaining indexes.
    shift_per_push = 1 if source is target and to_left else 0
    size_bytes = 0
    for index in range(first, first + count):
        size_bytes += slice_length(source.at(index))
    target.prepare_encoding(size_bytes, count)
    for pushed in range(count):
        index = first + count - 1 - pushed if last_goes_first else first + pushed
        target.push(source.at(index + pushed * shift_per_push), to_left)
    for _ in range(count):
        source.remove_at(first + count * shift_per_push)


def _reply_and_propagate_moved_elements(
    call: Call, target: ListValue, count: int, from_left: bool, to_left: bool
) -> None:
    """Reply with the target's `count` new elements, in their order in the target."""
    # Replicate the move as a pop and a push, which all versions support.
    call.propagate_as(b"LPOP" if from_left else b"RPOP", 2)
    call.propagate_arg(call.arg(1))
    call.propagate_integer(count)
    call.propagate_as(b"LPUSH" if to_left else b"RPUSH", count + 1)
    call.propagate_arg(call.arg(2))
    call.reply_array(count)
    first = 0 if to_left else target.size - count
    for number in range(count):
        call.reply_bulk(target.at(first + number))
        # LPUSH reverses the order of its arguments.
        call.propagate_arg(target.at(count - 1 - number if to_left else first + number))


@command(
    f"LMOVEM source:key destination:key {_DIRECTIONS_SYNTAX} {_MOVE_COUNT_SYNTAX}",
    "write denyoom",
    _MOVE_KEY_SPECS,
)
@since("8.10.0", "O(N) in the number of elements moved")
@in_core
def lmovem(call: Call) -> None:
    """Moves elements from one end of a list to one end of another, and returns them."""
    if _run_lmovem(call, is_blocking=False):
        return
    if call.arg_count > 5 and call.is_option(5, b"EXACTLY"):
        call.reply_null_array()
    else:
        call.reply_array(0)


# --- blocking -------------------------------------------------------------------------------------


def _pop_or_block(
    call: Call, first_key: int, end: int, timeout_index: int, count: int, at_head: bool
) -> None:
    timeout_ms = call.timeout_arg_ms(timeout_index)
    if not _pop_from_first_nonempty(call, first_key, end, count, at_head):
        call.block(first_key, end, timeout_ms, ListValue)


@command("BLPOP key... timeout", "write blocking", _BLOCKING_POP_KEY_SPECS)
@since("2.0.0", "O(N) in the number of keys")
@in_core
def blpop(call: Call) -> None:
    """Removes and returns the first element of the first non-empty list, or waits for one."""
    last = call.arg_count - 1
    _pop_or_block(call, first_key=1, end=last, timeout_index=last, count=_NO_COUNT, at_head=True)


@command("BRPOP key... timeout", "write blocking", _BLOCKING_POP_KEY_SPECS)
@since("2.0.0", "O(N) in the number of keys")
@in_core
def brpop(call: Call) -> None:
    """Removes and returns the last element of the first non-empty list, or waits for one."""
    last = call.arg_count - 1
    _pop_or_block(call, first_key=1, end=last, timeout_index=last, count=_NO_COUNT, at_head=False)


@command(
    "BLMPOP timeout numkeys key... where:oneof(LEFT|RIGHT) [COUNT count]",
    "write blocking",
    (keynum_spec(2, "RW", "ACCESS", "DELETE"),),
)
@since("7.0.0", "O(N+M) in the number of keys and of elements returned")
@in_core
def blmpop(call: Call) -> None:
    """Removes and returns elements from the first non-empty list, or waits for some."""
    _run_lmpop(call, is_blocking=True)


def _move_or_block(call: Call, from_left: bool, to_left: bool) -> None:
    """Run BLMOVE or BRPOPLPUSH, and propagate it without its timeout."""
    timeout_index = call.arg_count - 1
    timeout_ms = call.timeout_arg_ms(timeout_index)
    if _move_one_element(call, from_left, to_left):
        has_directions: bool = call.arg_count > 4
        call.propagate_as(b"LMOVE" if has_directions else b"RPOPLPUSH", timeout_index - 1)
        for index in range(1, timeout_index):
            call.propagate_arg(call.arg(index))
    elif call.client.may_block:
        call.block(1, 2, timeout_ms, ListValue)
    else:
        # Reply like the non-blocking variant, whose null differs from the timeout reply.
        call.reply_null()


@command(
    f"BLMOVE source:key destination:key {_DIRECTIONS_SYNTAX} timeout",
    "write denyoom blocking",
    _MOVE_KEY_SPECS,
)
@since("6.2.0")
@in_core
def blmove(call: Call) -> None:
    """Moves an element from one list to another and returns it, or waits for one."""
    _move_or_block(call, _parse_is_left(call, 3), _parse_is_left(call, 4))


@command("BRPOPLPUSH source:key destination:key timeout", "write denyoom blocking", _MOVE_KEY_SPECS)
@since("2.2.0", deprecated=("6.2.0", "`BLMOVE` with the `RIGHT` and `LEFT` arguments"))
@in_core
def brpoplpush(call: Call) -> None:
    """Moves the last element of a list to the head of another one, or waits for one."""
    _move_or_block(call, from_left=False, to_left=True)


@command(
    f"BLMOVEM source:key destination:key {_DIRECTIONS_SYNTAX} timeout {_MOVE_COUNT_SYNTAX}",
    "write denyoom blocking",
    _MOVE_KEY_SPECS,
)
@since("8.10.0", "O(N) in the number of elements moved")
@in_core
def blmovem(call: Call) -> None:
    """Moves elements from one list to another and returns them, or waits for them."""
    if not _run_lmovem(call, is_blocking=True):
        call.block(1, 2, call.timeout_arg_ms(5), ListValue)
