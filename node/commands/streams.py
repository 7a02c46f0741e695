"""Commands that add, trim, delete and read stream entries.

XADD is propagated with the generated ID in place of `*`. Trimming is always propagated in an exact
form, with an approximate limit replaced by the resulting length or first ID. With ACKED, the result
depends on the consumer groups, so the individual deletions are propagated.
"""

from typing import Final

from ..core import StreamValue, in_core
from ..core.call.call import Call, slice_length
from ..core.types.stream_calls import (
    LARGEST_ID,
    StreamOptions,
    append_entry_from_args,
    find_idempotent_duplicate,
    has_auto_sequence,
    new_stream_options,
    parse_new_entry_id,
    parse_range_end,
    parse_range_start,
    parse_stream_id,
    propagate_stream_id,
    record_idempotency_id,
    reply_entry,
    reply_id,
    stream_at,
    stream_id,
)
from ..dispatch.registry import (
    DELETE_KEY_SPECS,
    KEY_METADATA_READ_SPECS,
    READ_KEY_SPECS,
    UPDATE_KEY_SPECS,
    command_group,
    since,
)
from ..errors import SYNTAX_ERROR, CommandError, wrong_arity
from ..values.streamids import StreamId

command = command_group("stream")

#: An ID that no entry has. At the end of a propagated XDEL, it means that the entries were trimmed,
#: which doesn't change `max-deleted-entry-id`.
_TRIMMED_MARKER: Final = b"0-00"

#: The maximum size of all fields and values of an entry.
_ENTRY_BYTES_MAX: Final = 1 << 30
#: The values of `trim_strategy`.
_NO_TRIMMING: Final = 0
_MAXLEN: Final = 1
_MINID: Final = 2
#: The values of `pending_reference_policy`. KEEPREF, the default, keeps trimmed entries in the
#: groups' pending lists, DELREF removes them, and ACKED only trims what no group still needs.
_NO_POLICY: Final = 0
_KEEPREF: Final = 1
_DELREF: Final = 2
_POLICY_ACKED: Final = 3
#: The value of `trim_limit` without LIMIT. `LIMIT 0` means unlimited.
_NO_LIMIT_OPTION: Final = -1
#: Limits on the number of nodes or entries that one approximate trim deletes.
_APPROX_TRIM_NODES_MAX: Final = 100
_APPROX_TRIM_ENTRIES_DEFAULT: Final = 10_000
_APPROX_TRIM_ENTRIES_MAX: Final = 1_000_000

REFERENCE_POLICY_SYNTAX: Final = "[condition:oneof(KEEPREF|DELREF|ACKED)]"
_TRIM_SYNTAX: Final = "trim:block(strategy:oneof(MAXLEN|MINID) [=|~] threshold [LIMIT count])"
_XADD_ARITY_ERROR: Final = wrong_arity("xadd")
_ID_IS_ZERO_ERROR: Final = CommandError(b"ERR The ID specified in XADD must be greater than 0-0")
_ID_TOO_SMALL: Final = CommandError(
    b"ERR The ID specified in XADD is equal or smaller than the target stream top item"
)
_STREAM_IDS_EXHAUSTED: Final = CommandError(
    b"ERR The stream has exhausted the last possible ID, unable to add more items"
)
_ENTRY_TOO_LARGE: Final = CommandError(b"ERR Elements are too large to be stored")
_MAXLEN_MINID_CONFLICT: Final = CommandError(
    b"ERR syntax error, MAXLEN and MINID options at the same time are not compatible"
)
_LIMIT_WITHOUT_TRIM_ERROR: Final = CommandError(
    b"ERR syntax error, LIMIT cannot be used without specifying a trimming strategy"
)
_LIMIT_WITH_EXACT_TRIM: Final = CommandError(
    b"ERR syntax error, LIMIT cannot be used without the special ~ option"
)
_TRIM_STRATEGY_MISSING: Final = CommandError(
    b"ERR syntax error, XTRIM must be called with a trimming strategy"
)
_LIMIT_NEGATIVE: Final = CommandError(b"ERR The LIMIT argument must be >= 0.")
_MAXLEN_NEGATIVE: Final = CommandError(b"ERR The MAXLEN argument must be >= 0.")
_IDMP_SPECIFIED_TWICE: Final = CommandError(
    b"ERR syntax error, IDMP/IDMPAUTO specified multiple times"
)
_IDMP_PRODUCER_EMPTY: Final = CommandError(
    b"ERR syntax error, IDMP requires a non-empty producer ID"
)
_IDMPAUTO_PRODUCER_EMPTY: Final = CommandError(
    b"ERR syntax error, IDMPAUTO requires a non-empty producer ID"
)
_IDEMPOTENT_ID_EMPTY: Final = CommandError(
    b"ERR syntax error, IDMP requires a non-empty idempotent ID"
)
_IDMP_WITH_EXPLICIT_ID: Final = CommandError(
    b"ERR syntax error, IDMP/IDMPAUTO can be used only with auto-generated IDs"
)


# --- the options of XADD and XTRIM -----------------------------------------------------------


def _parse_xadd_xtrim_options(call: Call, is_xadd: bool) -> StreamOptions:
    """Parse the options after the key. For XADD (`is_xadd`), stop at the entry ID."""
    options = new_stream_options()
    position = 2
    while position < call.arg_count and not (is_xadd and call.is_option(position, b"*")):
        has_more = position + 1 < call.arg_count
        if has_more and (call.is_option(position, b"MAXLEN") or call.is_option(position, b"MINID")):
            position = _parse_trim_threshold(call, options, position)
        elif has_more and call.is_option(position, b"LIMIT"):
            position += 1
            options.trim_limit = call.int_arg(position)
            if options.trim_limit < 0:
                raise _LIMIT_NEGATIVE
        elif (
            options.pending_reference_policy == _NO_POLICY
            and _parse_reference_policy(call, position) != _NO_POLICY
        ):
            options.pending_reference_policy = _parse_reference_policy(call, position)
        elif is_xadd and call.is_option(position, b"NOMKSTREAM"):
            options.may_create_stream = False
        elif is_xadd and _is_idmp_option(call, position):
            position = _parse_idmp_option(call, options, position)
        elif is_xadd:
            options.given_id = parse_new_entry_id(call.arg(position))
            break
        else:
            raise SYNTAX_ERROR
        position += 1
    options.id_index = position
    _validate_trim_options(options, is_xadd)
    return options


def _validate_trim_options(options: StreamOptions, is_xadd: bool) -> None:
    if options.trim_limit > 0 and options.trim_strategy == _NO_TRIMMING:
        raise _LIMIT_WITHOUT_TRIM_ERROR
    if not is_xadd and options.trim_strategy == _NO_TRIMMING:
        raise _TRIM_STRATEGY_MISSING
    if options.trim_limit != _NO_LIMIT_OPTION and not options.is_approximate:
        raise _LIMIT_WITH_EXACT_TRIM


def _parse_reference_policy(call: Call, position: int) -> int:
    if call.is_option(position, b"KEEPREF"):
        return _KEEPREF
    if call.is_option(position, b"DELREF"):
        return _DELREF
    return _POLICY_ACKED if call.is_option(position, b"ACKED") else _NO_POLICY


def _is_idmp_option(call: Call, position: int) -> bool:
    """Return whether `IDMP producer name` or `IDMPAUTO producer` starts at `position`."""
    remaining = call.arg_count - position
    return (remaining > 2 and call.is_option(position, b"IDMP")) or (
        remaining > 1 and call.is_option(position, b"IDMPAUTO")
    )


def _parse_idmp_option(call: Call, options: StreamOptions, position: int) -> int:
    """Parse an IDMP or IDMPAUTO option and return the position of its last argument."""
    if options.idmp_arg_index > 0:
        raise _IDMP_SPECIFIED_TWICE
    options.idmp_arg_index = position
    has_idempotent_id = call.is_option(position, b"IDMP")
    if slice_length(call.arg(position + 1)) == 0:
        if has_idempotent_id:
            raise _IDMP_PRODUCER_EMPTY
        raise _IDMPAUTO_PRODUCER_EMPTY
    if has_idempotent_id and slice_length(call.arg(position + 2)) == 0:
        raise _IDEMPOTENT_ID_EMPTY
    return position + 2 if has_idempotent_id else position + 1


def _parse_trim_threshold(call: Call, options: StreamOptions, position: int) -> int:
    """Parse `MAXLEN|MINID [=|~] threshold` and return the position of the threshold."""
    if options.trim_strategy != _NO_TRIMMING:
        raise _MAXLEN_MINID_CONFLICT
    options.trim_strategy = _MAXLEN if call.is_option(position, b"MAXLEN") else _MINID
    position += 1
    if position + 1 < call.arg_count and (
        call.is_option(position, b"~") or call.is_option(position, b"=")
    ):
        options.is_approximate = call.is_option(position, b"~")
        position += 1
    if options.trim_strategy == _MINID:
        options.trim_minid = parse_stream_id(call.arg(position))
        return position
    options.trim_maxlen = call.int_arg(position)
    if options.trim_maxlen < 0:
        raise _MAXLEN_NEGATIVE
    return position


# --- trimming --------------------------------------------------------------------------------


def _trim(call: Call, stream: StreamValue, options: StreamOptions) -> int:
    """Trim the stream and return the number of deleted entries."""
    if options.pending_reference_policy == _POLICY_ACKED:
        return _trim_acknowledged(call, stream, options)
    limit = max(options.trim_limit, 0)
    if options.trim_limit == _NO_LIMIT_OPTION and options.is_approximate:
        entries = stream.limits.stream_node_max_entries
        limit = _APPROX_TRIM_ENTRIES_DEFAULT
        if entries > 0:
            limit = min(entries * _APPROX_TRIM_NODES_MAX, _APPROX_TRIM_ENTRIES_MAX)
    first_id = stream.first_id
    if options.trim_strategy == _MAXLEN:
        count = stream.trim_to_length(options.trim_maxlen, options.is_approximate, limit)
    else:
        count = stream.trim_below(options.trim_minid, options.is_approximate, limit)
    if count > 0 and options.pending_reference_policy == _DELREF:
        stream.remove_pending_in_range(
            first_id, stream.first_id - 1 if stream.size > 0 else stream.last_id
        )
    return count


def _trim_acknowledged(call: Call, stream: StreamValue, options: StreamOptions) -> int:
    """Delete the oldest entries that all groups have acknowledged.

    This always trims exactly, which is also valid for `~`.
    """
    max_deletions = stream.size
    if options.trim_strategy == _MAXLEN:
        max_deletions = max(stream.size - options.trim_maxlen, 0)
    if options.trim_limit > 0:
        max_deletions = min(max_deletions, options.trim_limit)
    count = 0
    next_id = stream.first_id
    max_deleted_id: StreamId = stream.max_deleted_id
    while count < max_deletions:
        stream.seek(next_id, LARGEST_ID, is_reversed=False)
        if not stream.next_entry() or (
            options.trim_strategy == _MINID and stream.current_entry_id >= options.trim_minid
        ):
            break
        entry_id = stream.current_entry_id
        if not stream.is_entry_needed_by_group(entry_id):
            stream.delete(entry_id)
            _propagate_deletion(call, entry_id)
            count += 1
        if entry_id == LARGEST_ID:
            break
        next_id = entry_id + 1
    # Every group has read these entries, so their deletion must not make any lag unknown.
    stream.max_deleted_id = max_deleted_id
    return count


def _propagate_deletion(call: Call, entry_id: StreamId) -> None:
    """Propagate the trimming of one entry in a form that older versions of Redis accept."""
    call.propagate_as(b"XDEL", 3)
    call.propagate_arg(call.arg(1))
    propagate_stream_id(call, entry_id)
    call.propagate_literal(_TRIMMED_MARKER)


def _propagate_exact_trim_args(call: Call, stream: StreamValue, options: StreamOptions) -> None:
    """Propagate the key and the exact trimming options that reproduce the result.

    `_exact_trim_arg_count` returns the number of arguments added.
    """
    call.propagate_arg(call.arg(1))
    if options.trim_strategy == _MAXLEN:
        call.propagate_literal(b"MAXLEN")
        call.propagate_literal(b"=")
        call.propagate_integer(stream.size)
    else:
        call.propagate_literal(b"MINID")
        call.propagate_literal(b"=")
        propagate_stream_id(call, stream.first_id if stream.size > 0 else LARGEST_ID)
    if options.pending_reference_policy == _DELREF:
        call.propagate_literal(b"DELREF")


def _exact_trim_arg_count(options: StreamOptions) -> int:
    return 5 if options.pending_reference_policy == _DELREF else 4


@command(f"XTRIM key {_TRIM_SYNTAX} {REFERENCE_POLICY_SYNTAX}", "write", DELETE_KEY_SPECS, arity=-4)
@since(
    "5.0.0",
    "O(N) in the number of entries that are trimmed; cheap for whole nodes",
    tips="nondeterministic_output",
)
@in_core
def xtrim(call: Call) -> None:
    """Deletes the oldest entries of a stream; returns the number of entries deleted."""
    options = _parse_xadd_xtrim_options(call, is_xadd=False)
    stream = stream_at(call, 1)
    trimmed = _trim(call, stream, options)
    call.reply_integer(trimmed)
    if trimmed == 0:
        return
    if options.is_approximate and options.pending_reference_policy != _POLICY_ACKED:
        call.propagate_as(b"XTRIM", _exact_trim_arg_count(options))
        _propagate_exact_trim_args(call, stream, options)
    call.record_change(stream, b"xtrim", trimmed)


# --- adding ----------------------------------------------------------------------------------


@command(
    f"XADD key [NOMKSTREAM] {REFERENCE_POLICY_SYNTAX} "
    f"[idmp:block(IDMPAUTO pid:string|IDMP (pid:string iid:string))] [{_TRIM_SYNTAX}] "
    "id-selector:oneof(*|id) data:block(field value)...",
    "write denyoom fast",
    UPDATE_KEY_SPECS,
)
@since(
    "5.0.0",
    "O(1), and O(N) in the number of entries that are trimmed",
    tips="nondeterministic_output",
)
@in_core
def xadd(call: Call) -> None:
    """Appends an entry to a stream; returns its ID."""
    options = _parse_xadd_xtrim_options(call, is_xadd=True)
    position = options.id_index
    if call.arg_count - position < 3 or (call.arg_count - position) % 2 == 0:
        raise _XADD_ARITY_ERROR
    is_automatic = call.is_option(position, b"*")
    if options.given_id == 0 and not is_automatic and not has_auto_sequence(call.arg(position)):
        raise _ID_IS_ZERO_ERROR
    stream = stream_at(call, 1)
    if call.is_key_missing and not options.may_create_stream:
        call.reply_null()
        return
    if options.idmp_arg_index > 0:
        # A replicated command has an explicit ID, because the primary already generated it.
        if not is_automatic and not call.is_replayed():
            raise _IDMP_WITH_EXPLICIT_ID
        known_id = find_idempotent_duplicate(call, stream, options.idmp_arg_index, position + 1)
        if known_id > 0:
            reply_id(call, known_id)
            return
    entry_id = _choose_entry_id(call, stream, options.given_id, position)
    size = 0
    for index in range(position + 1, call.arg_count):
        size += slice_length(call.arg(index))
    if size > _ENTRY_BYTES_MAX:
        raise _ENTRY_TOO_LARGE
    append_entry_from_args(call, stream, entry_id, position + 1)
    _trim_and_propagate_xadd(call, stream, options, entry_id)
    reply_id(call, entry_id)


def _choose_entry_id(
    call: Call, stream: StreamValue, given_id: StreamId, position: int
) -> StreamId:
    """Choose the ID of a new entry, which must be greater than all previous IDs."""
    last_id = stream.last_id
    if last_id == LARGEST_ID:
        raise _STREAM_IDS_EXHAUSTED
    if call.is_option(position, b"*"):
        return max(stream_id(call.now_ms, 0), last_id + 1)
    # `milliseconds-*` continues the last ID's millisecond, unless its sequence numbers are used up.
    if (
        has_auto_sequence(call.arg(position))
        and given_id <= last_id < given_id + stream_id(1, 0) - 1
    ):
        return last_id + 1
    if given_id <= last_id:
        raise _ID_TOO_SMALL
    return given_id


def _trim_and_propagate_xadd(
    call: Call, stream: StreamValue, options: StreamOptions, entry_id: StreamId
) -> None:
    """Trim after an addition, and propagate both."""
    has_trimming: bool = options.trim_strategy != _NO_TRIMMING
    if options.pending_reference_policy == _POLICY_ACKED:
        # Trimming propagates its own XDELs. They may include the new entry, so they come last.
        _propagate_xadd_without_options(call, options, entry_id)
        trimmed = _trim(call, stream, options) if has_trimming else 0
    elif options.is_approximate:
        trimmed = _trim(call, stream, options)
        _propagate_xadd_with_exact_trim(call, stream, options, entry_id)
    else:
        trimmed = _trim(call, stream, options) if has_trimming else 0
        _propagate_xadd_without_idmp(call, options, entry_id)
    if options.idmp_arg_index > 0 and stream.has_entry(entry_id):
        # Propagate this as a separate command, so that servers without XIDMPRECORD still get the
        # entry.
        record_idempotency_id(call, stream, options.idmp_arg_index, options.id_index + 1, entry_id)
    call.record_change(stream, b"xadd", 1)
    if trimmed > 0:
        call.record_change_ignoring_watch(1, b"xtrim", 0)


def _propagate_xadd_without_options(call: Call, options: StreamOptions, entry_id: StreamId) -> None:
    call.propagate_as(b"XADD", 1 + call.arg_count - options.id_index)
    call.propagate_arg(call.arg(1))
    _propagate_id_and_fields(call, options, entry_id)


def _propagate_xadd_with_exact_trim(
    call: Call, stream: StreamValue, options: StreamOptions, entry_id: StreamId
) -> None:
    call.propagate_as(b"XADD", _exact_trim_arg_count(options) + call.arg_count - options.id_index)
    _propagate_exact_trim_args(call, stream, options)
    _propagate_id_and_fields(call, options, entry_id)


def _propagate_xadd_without_idmp(call: Call, options: StreamOptions, entry_id: StreamId) -> None:
    """Propagate XADD with all of its options except IDMP and IDMPAUTO."""
    idmp_start = options.idmp_arg_index
    idmp_arg_count = 0
    if idmp_start > 0:
        idmp_arg_count = 3 if call.is_option(idmp_start, b"IDMP") else 2
    call.propagate_as(b"XADD", call.arg_count - 1 - idmp_arg_count)
    for index in range(1, options.id_index):
        if not idmp_start <= index < idmp_start + idmp_arg_count:
            call.propagate_arg(call.arg(index))
    _propagate_id_and_fields(call, options, entry_id)


def _propagate_id_and_fields(call: Call, options: StreamOptions, entry_id: StreamId) -> None:
    propagate_stream_id(call, entry_id)
    for index in range(options.id_index + 1, call.arg_count):
        call.propagate_arg(call.arg(index))


# --- deleting --------------------------------------------------------------------------------


@command("XDEL key id...", "write fast", DELETE_KEY_SPECS)
@since("5.0.0", "O(1) for each entry")
@in_core
def xdel(call: Call) -> None:
    """Deletes entries by ID; returns the number of entries deleted."""
    stream = stream_at(call, 1)
    if call.is_key_missing:
        call.reply_integer(0)
        return
    for index in range(2, call.arg_count):
        parse_stream_id(call.arg(index))
    deleted = 0
    max_deleted_id: StreamId = stream.max_deleted_id
    for index in range(2, call.arg_count):
        if stream.delete(parse_stream_id(call.arg(index))):
            deleted += 1
    call.reply_integer(deleted)
    if deleted == 0:
        return
    if call.is_option(call.arg_count - 1, _TRIMMED_MARKER):
        if call.client.context.clock.is_replaying:
            stream.max_deleted_id = max_deleted_id
        else:
            _propagate_without_trimmed_marker(call)
    call.record_change(stream, b"xdel", deleted)


def _propagate_without_trimmed_marker(call: Call) -> None:
    """Propagate a client's XDEL whose last ID happens to be spelled like the marker."""
    call.propagate_as(b"XDEL", call.arg_count - 1)
    for index in range(1, call.arg_count - 1):
        call.propagate_arg(call.arg(index))
    call.propagate_literal(b"0-0")


# --- reading ---------------------------------------------------------------------------------


@command("XLEN key", "readonly fast", KEY_METADATA_READ_SPECS)
@since("5.0.0")
@in_core
def xlen(call: Call) -> None:
    """Returns the number of entries in a stream."""
    call.reply_integer(stream_at(call, 1).size)


@command("XRANGE key start:string end:string [COUNT count]", "readonly", READ_KEY_SPECS)
@since("5.0.0", "O(N) in the number of entries returned")
@in_core
def xrange(call: Call) -> None:
    """Returns the entries in a range of IDs."""
    _reply_range(
        call, parse_range_start(call.arg(2)), parse_range_end(call.arg(3)), is_reversed=False
    )


@command("XREVRANGE key end:string start:string [COUNT count]", "readonly", READ_KEY_SPECS)
@since("5.0.0", "O(N) in the number of entries returned")
@in_core
def xrevrange(call: Call) -> None:
    """Returns the entries in a range of IDs, in reverse order."""
    _reply_range(
        call, parse_range_start(call.arg(3)), parse_range_end(call.arg(2)), is_reversed=True
    )


def _reply_range(call: Call, start: StreamId, end: StreamId, is_reversed: bool) -> None:
    limit = -1
    for position in range(4, call.arg_count, 2):
        if position + 1 == call.arg_count or not call.is_option(position, b"COUNT"):
            raise SYNTAX_ERROR
        limit = max(call.int_arg(position + 1), 0)
    stream = stream_at(call, 1)
    if call.is_key_missing:
        call.reply_array(0)
        return
    if limit == 0:
        call.reply_null_array()
        return
    reply_start = call.reply_position()
    count = 0
    stream.seek(start, end, is_reversed)
    while count != limit and stream.next_entry():
        reply_entry(call, stream, 2)
        count += 1
    call.wrap_replies_in_array(reply_start, count)
