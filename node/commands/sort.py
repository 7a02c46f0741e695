"""SORT: sorts the elements of a list, set or sorted set, by value or by other keys.

* Elements with equal weights are ordered by value, except with ALPHA and a BY pattern, where they
  keep their original order. The order of a set or sorted set can differ between nodes, so in that
  case its elements are sorted first. This ensures that STORE produces the same result on every
  node.
* In a cluster, patterns can only refer to keys in the same slot as the key being sorted.
"""

from collections.abc import Sequence
from typing import Final

from ...slots.hashing import key_slot
from ...slots.keyspec import single_key_spec, unknown_key_spec, with_custom_finder
from ..core import in_core
from ..core.call.call import Call, parse_int_or_raise
from ..core.types.sorting import (
    SortRows,
    has_asterisk,
    lookup_by_pattern,
    new_list,
    parse_sort_weight,
    sort_rows_at,
    truncate_at_nul,
)
from ..dispatch.gate import Gate
from ..dispatch.registry import Command, command_group, since
from ..dispatch.session import Session
from ..errors import SYNTAX_ERROR, CommandError, as_c_string
from ..values.scanning import maybe_slot_of_pattern
from .arguments import parse_options

command = command_group("generic")

_ELEMENT_ITSELF_PATTERN: Final = b"#"
_WEIGHT_NOT_A_DOUBLE: Final = CommandError(b"ERR One or more scores can't be converted into double")
_SORT_SYNTAX: Final = (
    "key [BY by-pattern:pattern] [LIMIT offset count] [GET get-pattern:pattern]... "
    "[order:oneof(ASC|DESC)] [ALPHA]"
)
#: The number of arguments in each option, including its name.
_OPTION_ARG_COUNTS: Final = {b"LIMIT": 3, b"GET": 2, b"BY": 2}


def _destination_key_positions(args: Sequence[bytes]) -> Sequence[int]:
    """Return the position of the key after the last STORE option, if any."""
    found: list[int] = []
    position = 2
    while position < len(args):
        arg = args[position].upper()
        if arg == b"STORE" and position + 1 < len(args):
            found = [position + 1]
            position += 2
        else:
            position += _OPTION_ARG_COUNTS.get(arg, 1)
    return found


_SOURCE_KEY_SPEC: Final = single_key_spec(1, "RO", "ACCESS")
_PATTERN_KEY_SPEC: Final = unknown_key_spec(
    "RO", "ACCESS", notes="For BY and GET: the keys are only known while sorting."
)
_DESTINATION_KEY_SPEC: Final = with_custom_finder(
    unknown_key_spec("OW", "UPDATE", notes="For STORE, which may be anywhere in the command."),
    _destination_key_positions,
)


def _run_sort(call: Call, may_store: bool) -> None:
    """Parse the options and sort. Access to the patterns must already have been checked."""
    is_descending: bool = False
    is_alphabetic: bool = False
    # BY with a pattern without an asterisk disables sorting.
    is_unsorted: bool = False
    offset = 0
    limit = -1
    # The indexes of the arguments after BY and STORE, or 0 if absent. GET patterns are remembered.
    by = 0
    destination = 0
    index = 2
    while index < call.arg_count:
        remaining = call.arg_count - index - 1
        arg_count = 1
        if call.is_option(index, b"ASC") or call.is_option(index, b"DESC"):
            is_descending = call.is_option(index, b"DESC")
        elif call.is_option(index, b"ALPHA"):
            is_alphabetic = True
        elif call.is_option(index, b"LIMIT") and remaining > 1:
            offset = call.int_arg(index + 1)
            limit = call.int_arg(index + 2)
            arg_count = 3
        elif call.is_option(index, b"GET") and remaining:
            call.remember_arg(index + 1)
            arg_count = 2
        elif call.is_option(index, b"BY") and remaining:
            by = index + 1
            arg_count = 2
            is_unsorted = is_unsorted or not has_asterisk(call.arg(by))
        elif may_store and call.is_option(index, b"STORE") and remaining:
            destination = index + 1
            arg_count = 2
        else:
            raise SYNTAX_ERROR
        index += arg_count
    call.count_lookups_as_reads()
    rows = sort_rows_at(call, 1)
    start = min(max(offset, 0), rows.element_count)
    stop = rows.element_count if limit < 0 or limit > rows.element_count - start else start + limit
    if is_unsorted and rows.is_set and (destination or call.is_in_script()):
        # Sets have no order, but the result must be the same on all nodes.
        is_unsorted = False
        is_alphabetic = True
        by = 0
    if not is_unsorted:
        rows.load_range(0, rows.element_count)
        _sort_rows(call, rows, by, is_alphabetic, is_descending, destination > 0)
    else:
        if is_descending and not rows.is_set:
            rows.load_range(rows.element_count - stop, rows.element_count - start)
            rows.reverse()
        else:
            rows.load_range(start, stop)
        start, stop = 0, rows.loaded_count
    if destination:
        _store_sorted(call, rows, start, stop, destination)
    else:
        _reply_sorted(call, rows, start, stop)


def _sort_rows(
    call: Call,
    rows: SortRows,
    by: int,
    is_alphabetic: bool,
    is_descending: bool,
    compares_bytewise: bool,
) -> None:
    if by and is_alphabetic and not rows.is_list:
        rows.sort(is_descending)
    for index in range(rows.loaded_count):
        element = rows.element_at(index)
        text = element
        is_missing: bool = False
        if by:
            text = lookup_by_pattern(call, call.arg(by), element)
            is_missing = call.is_key_missing
        if is_alphabetic:
            # As in Redis, compare bytewise when storing the result, and otherwise as C strings,
            # like a locale-aware comparison.
            if not compares_bytewise:
                text = truncate_at_nul(text)
            rows.set_weight(index, 0.0 if is_missing else 1.0, text)
        elif not is_missing:
            weight = parse_sort_weight(text)
            if weight != weight:
                raise _WEIGHT_NOT_A_DOUBLE
            rows.set_weight(index, weight, element)
    rows.sort(is_descending)


def _reply_sorted(call: Call, rows: SortRows, start: int, stop: int) -> None:
    call.reply_array((stop - start) * max(call.remembered_arg_count, 1))
    for index in range(start, stop):
        if not call.remembered_arg_count:
            call.reply_bulk(rows.element_at(index))
        for number in range(call.remembered_arg_count):
            text = lookup_by_pattern(call, call.remembered_arg(number), rows.element_at(index))
            if call.is_key_missing:
                call.reply_null()
            else:
                call.reply_bulk(text)


def _store_sorted(call: Call, rows: SortRows, start: int, stop: int, destination: int) -> None:
    result = new_list(call)
    for index in range(start, stop):
        if not call.remembered_arg_count:
            result.push(rows.element_at(index), at_head=False)
        for number in range(call.remembered_arg_count):
            result.push(
                lookup_by_pattern(call, call.remembered_arg(number), rows.element_at(index)),
                at_head=False,
            )
    result.prepare_encoding(0, 0)
    call.reply_integer(result.size)
    if result.size:
        call.store_collection(destination, result, "l", b"sortstore", result.size)
    else:
        call.delete(destination, b"del")


@in_core
def _sort_in_core(call: Call) -> None:
    _run_sort(call, may_store=True)


@in_core
def _sort_ro_in_core(call: Call) -> None:
    _run_sort(call, may_store=False)


# --- commands -------------------------------------------------------------------------------------


@command(
    f"SORT {_SORT_SYNTAX} [STORE destination:key]",
    "write denyoom touches_arbitrary_keys",
    (_SOURCE_KEY_SPEC, _PATTERN_KEY_SPEC, _DESTINATION_KEY_SPEC),
    categories="set sortedset list dangerous",
    bare=True,
    fast_path=_sort_in_core,
)
@since("1.0.0", "O(N+M*log(M)) for N elements of which M are returned")
def sort(session: Session, args: list[bytes], gate: Gate) -> bytes:
    """Sorts the elements of a list, a set or a sorted set; returns or stores the result."""
    _check_by_and_get_patterns(session, args, gate.commands_by_original_name[b"SORT"])
    return _sort_in_core(session, args)


@command(
    f"SORT_RO {_SORT_SYNTAX}",
    "readonly touches_arbitrary_keys",
    (_SOURCE_KEY_SPEC, _PATTERN_KEY_SPEC),
    categories="set sortedset list dangerous",
    bare=True,
    fast_path=_sort_ro_in_core,
)
@since("7.0.0", "O(N+M*log(M)) for N elements of which M are returned")
def sort_ro(session: Session, args: list[bytes], gate: Gate) -> bytes:
    """Sorts the elements of a list, a set or a sorted set; stores nothing."""
    _check_by_and_get_patterns(session, args, gate.commands_by_original_name[b"SORT_RO"])
    return _sort_ro_in_core(session, args)


def _check_by_and_get_patterns(session: Session, args: list[bytes], sort_command: Command) -> None:
    """Reject patterns that could refer to other slots or to keys the client can't read.

    The core skips this check, so it only runs SORT directly outside cluster mode, for clients that
    may read all keys.
    """
    is_clustered = session.context.config.cluster_enabled
    if session.acl_user.is_unrestricted and not is_clustered:
        return
    for option, option_args in parse_options(
        args, 2, ASC=0, DESC=0, ALPHA=0, LIMIT=2, STORE=1, BY=1, GET=1
    ):
        if option == "LIMIT":
            for arg in option_args:
                parse_int_or_raise(arg)
        if option != "GET" and (option != "BY" or b"*" not in as_c_string(option_args[0])):
            continue
        if (
            is_clustered
            and option_args[0] != _ELEMENT_ITSELF_PATTERN
            and maybe_slot_of_pattern(option_args[0]) != key_slot(args[1])
        ):
            raise CommandError(
                b"ERR %b option of SORT denied in Cluster mode when keys formed by the pattern may "
                b"be in different slots." % option.encode()
            )
        if not session.acl_user.may_read_undeclared_keys(sort_command, args, session.db.index):
            raise CommandError(
                b"ERR %b option of SORT denied due to insufficient ACL permissions."
                % option.encode()
            )
