"""Hash field expiration: HEXPIRE and related commands, as in Redis 7.4.

Expiration times are stored and propagated as Unix times in milliseconds, regardless of the unit in
the request. If the time is in the past, the field is deleted immediately and the deletion is
propagated. Replicas and nodes that are loading data keep the field until the deletion arrives in
the stream.

This module also implements HSETEX, HGETEX and HGETDEL from Redis 8.0.

A request lists its fields in the arguments `range(first, end)`. A command saves each field that it
changes with `call.remember_arg`, and the `_record_*` functions then report and propagate them all.
"""

from typing import Final

from ...slots.keyspec import single_key_spec
from ..core import HashValue, in_core
from ..core.call.call import Call
from ..core.types.hashes import (
    NO_FIELD,
    NO_TTL,
    hash_at,
    record_changed_field_names,
    schedule_field_expiry,
)
from ..dispatch.registry import (
    READ_DELETE_KEY_SPECS,
    READ_KEY_SPECS,
    UPDATE_KEY_SPECS,
    command_group,
    since,
)
from ..errors import SYNTAX_ERROR, CommandError
from .hash_arguments import (
    is_expiry_option,
    parse_expire_time,
    parse_expiry_option,
    parse_fields_end_index,
    parse_fields_start_index,
    parse_hexpire_fields_end_index,
)

command = command_group("hash")

_PER_FIELD_COMPLEXITY: Final = "O(N), N fields"
_FIELDS_SYNTAX: Final = "key FIELDS (numfields field...)"
_EXPIRE_SYNTAX: Final = "key {} [condition:oneof(NX|XX|GT|LT)] FIELDS (numfields field...)"

#: Conditions for replacing an expiration time. A field without a TTL counts as never expiring.
_NO_CONDITION: Final = 0
_NX: Final = 1
_XX: Final = 2
_GT: Final = 3
_LT: Final = 4

#: The replies for a field, besides `NO_FIELD` and `NO_TTL`.
_REPLY_CONDITION_NOT_MET: Final = 0
_REPLY_UPDATED: Final = 1
_REPLY_DELETED: Final = 2
#: The value of `first` until the parser has found the FIELDS keyword.
_FIELDS_NOT_FOUND: Final = 0

_HSETEX_EXPIRY_CONFLICT: Final = CommandError(
    b"ERR Only one of EX, PX, EXAT, PXAT or KEEPTTL arguments can be specified"
)
_FXX_FNX_CONFLICT: Final = CommandError(b"ERR Only one of FXX or FNX arguments can be specified")
_HGETEX_EXPIRY_CONFLICT: Final = CommandError(
    b"ERR Only one of EX, PX, EXAT, PXAT or PERSIST arguments can be specified"
)
_MULTIPLE_CONDITION_FLAGS: Final = CommandError(b"ERR Multiple condition flags specified")
_FIELDS_KEYWORD_REPEATED_ERROR: Final = CommandError(b"ERR FIELDS keyword specified multiple times")
_FIELDS_KEYWORD_MISSING_ERROR: Final = CommandError(b"ERR missing FIELDS argument")


# --- conditions ----------------------------------------------------------------------------------


def _parse_condition(call: Call, index: int) -> int:
    if call.is_option(index, b"NX"):
        return _NX
    if call.is_option(index, b"XX"):
        return _XX
    if call.is_option(index, b"GT"):
        return _GT
    return _LT if call.is_option(index, b"LT") else _NO_CONDITION


def _condition_allows(condition: int, old_ms: int, new_ms: int) -> bool:
    """Return whether `condition` allows replacing `old_ms` with `new_ms`."""
    if old_ms == NO_TTL:
        return condition != _XX and condition != _GT
    if condition == _NX or (condition == _GT and new_ms <= old_ms):
        return False
    return condition != _LT or new_ms < old_ms


# --- changes -------------------------------------------------------------------------------------


def _propagate_changed_fields(call: Call) -> None:
    for position in range(call.remembered_arg_count):
        call.propagate_arg(call.remembered_arg(position))


def _record_field_deletion(call: Call, fields: HashValue) -> None:
    """Record the deletion of the changed fields, if any, and propagate it as HDEL."""
    if not call.remembered_arg_count:
        return
    call.propagate_as(b"HDEL", 1 + call.remembered_arg_count)
    call.propagate_arg(call.arg(1))
    _propagate_changed_fields(call)
    call.record_change(fields, b"hdel", call.remembered_arg_count)
    record_changed_field_names(call)


def _record_new_expiry(
    call: Call, fields: HashValue, expire_at_ms: int, is_due_sooner: bool
) -> None:
    """Record and propagate the new expiration time of the changed fields, if any.

    `is_due_sooner` means that a field had an earlier time, so the hash is already scheduled.
    """
    if not call.remembered_arg_count:
        return
    # The conditions have already been checked, so only replicate the result.
    call.propagate_as(b"HPEXPIREAT", 4 + call.remembered_arg_count)
    call.propagate_arg(call.arg(1))
    call.propagate_integer(expire_at_ms)
    call.propagate_literal(b"FIELDS")
    call.propagate_integer(call.remembered_arg_count)
    _propagate_changed_fields(call)
    is_earliest = not is_due_sooner and fields.is_earliest_expiry(expire_at_ms)
    call.record_change(fields, b"hexpire", call.remembered_arg_count)
    record_changed_field_names(call)
    if is_earliest:
        schedule_field_expiry(call, expire_at_ms)


def _record_ttl_removal(call: Call, fields: HashValue) -> None:
    """Record that the changed fields, if any, have lost their TTL, and propagate HPERSIST."""
    if not call.remembered_arg_count:
        return
    call.propagate_as(b"HPERSIST", 3 + call.remembered_arg_count)
    call.propagate_arg(call.arg(1))
    call.propagate_literal(b"FIELDS")
    call.propagate_integer(call.remembered_arg_count)
    _propagate_changed_fields(call)
    call.record_change(fields, b"hpersist", call.remembered_arg_count)
    record_changed_field_names(call)


def _is_already_expired(call: Call, expire_at_ms: int) -> bool:
    """Return whether fields with this expiration time must be deleted immediately."""
    return expire_at_ms <= call.now_ms and call.deletes_on_past_expiry()


# --- setting TTLs ---------------------------------------------------------------------------------


def _run_hexpire(call: Call, unit_ms: int, is_relative: bool) -> None:
    fields = hash_at(call, 1)
    expire_at_ms = parse_expire_time(call, 2, unit_ms, is_relative)
    condition = _NO_CONDITION
    first = _FIELDS_NOT_FOUND
    end = 0
    has_conflict = False
    index = 3
    # The condition may also follow the fields, and may be repeated.
    while index < call.arg_count:
        if call.is_option(index, b"FIELDS"):
            if first != _FIELDS_NOT_FOUND:
                raise _FIELDS_KEYWORD_REPEATED_ERROR
            first = index + 2
            end = parse_hexpire_fields_end_index(call, index)
            index = end
            continue
        parsed_condition = _parse_condition(call, index)
        if not parsed_condition:
            call.raise_with_arg(b"ERR unknown argument: ", index)
        if condition and parsed_condition != condition:
            has_conflict = True
        condition = parsed_condition
        index += 1
    if first == _FIELDS_NOT_FOUND:
        raise _FIELDS_KEYWORD_MISSING_ERROR
    if has_conflict:
        raise _MULTIPLE_CONDITION_FLAGS
    _expire_fields(call, fields, first, end, condition, expire_at_ms)


def _expire_fields(
    call: Call, fields: HashValue, first: int, end: int, condition: int, expire_at_ms: int
) -> None:
    is_expired = _is_already_expired(call, expire_at_ms)
    is_due_sooner = False
    call.reply_array(end - first)
    for index in range(first, end):
        old_ms = fields.field_expiry(call.arg(index))
        if old_ms == NO_FIELD:
            call.reply_integer(NO_FIELD)
            continue
        if not _condition_allows(condition, old_ms, expire_at_ms):
            call.reply_integer(_REPLY_CONDITION_NOT_MET)
            continue
        call.remember_arg(index)
        if is_expired:
            fields.remove_field(call.arg(index))
            call.reply_integer(_REPLY_DELETED)
        else:
            if old_ms != NO_TTL and old_ms < expire_at_ms:
                is_due_sooner = True
            fields.set_field_expiry(call.arg(index), expire_at_ms)
            call.reply_integer(_REPLY_UPDATED)
    if is_expired:
        _record_field_deletion(call, fields)
    else:
        _record_new_expiry(call, fields, expire_at_ms, is_due_sooner)


@command(f"HEXPIRE {_EXPIRE_SYNTAX.format('seconds')}", "write fast", UPDATE_KEY_SPECS)
@since("7.4.0", _PER_FIELD_COMPLEXITY)
@in_core
def hexpire(call: Call) -> None:
    """Sets the time until fields expire, in seconds."""
    _run_hexpire(call, unit_ms=1000, is_relative=True)


@command(f"HPEXPIRE {_EXPIRE_SYNTAX.format('milliseconds')}", "write fast", UPDATE_KEY_SPECS)
@since("7.4.0", _PER_FIELD_COMPLEXITY)
@in_core
def hpexpire(call: Call) -> None:
    """Sets the time until fields expire, in milliseconds."""
    _run_hexpire(call, unit_ms=1, is_relative=True)


@command(f"HEXPIREAT {_EXPIRE_SYNTAX.format('unix-time-seconds')}", "write fast", UPDATE_KEY_SPECS)
@since("7.4.0", _PER_FIELD_COMPLEXITY)
@in_core
def hexpireat(call: Call) -> None:
    """Sets the expiry time of fields, as Unix time in seconds."""
    _run_hexpire(call, unit_ms=1000, is_relative=False)


@command(
    f"HPEXPIREAT {_EXPIRE_SYNTAX.format('unix-time-milliseconds')}",
    "write fast",
    UPDATE_KEY_SPECS,
)
@since("7.4.0", _PER_FIELD_COMPLEXITY)
@in_core
def hpexpireat(call: Call) -> None:
    """Sets the expiry time of fields, as Unix time in milliseconds."""
    _run_hexpire(call, unit_ms=1, is_relative=False)


# --- reading TTLs --------------------------------------------------------------------------------


def _reply_field_ttls(call: Call, base_ms: int, unit_ms: int) -> None:
    """Reply with the fields' expiration times, relative to `base_ms` and rounded up."""
    fields = hash_at(call, 1)
    first = parse_fields_start_index(call)
    call.reply_array(call.arg_count - first)
    for index in range(first, call.arg_count):
        expire_at_ms = fields.field_expiry(call.arg(index))
        if expire_at_ms < 0:  # NO_FIELD or NO_TTL, which are also the replies.
            call.reply_integer(expire_at_ms)
        else:
            call.reply_integer((expire_at_ms - base_ms + unit_ms - 1) // unit_ms)


@command(f"HTTL {_FIELDS_SYNTAX}", "readonly fast", READ_KEY_SPECS)
@since("7.4.0", _PER_FIELD_COMPLEXITY, tips="nondeterministic_output")
@in_core
def httl(call: Call) -> None:
    """Returns the TTLs of fields in seconds; -1 if there is no TTL, -2 if missing."""
    _reply_field_ttls(call, call.now_ms, 1000)


@command(f"HPTTL {_FIELDS_SYNTAX}", "readonly fast", READ_KEY_SPECS)
@since("7.4.0", _PER_FIELD_COMPLEXITY, tips="nondeterministic_output")
@in_core
def hpttl(call: Call) -> None:
    """Returns the TTLs of fields in milliseconds; -1 if there is no TTL, -2 if missing."""
    _reply_field_ttls(call, call.now_ms, 1)


@command(f"HEXPIRETIME {_FIELDS_SYNTAX}", "readonly fast", READ_KEY_SPECS)
@since("7.4.0", _PER_FIELD_COMPLEXITY)
@in_core
def hexpiretime(call: Call) -> None:
    """Returns when fields expire, in Unix seconds; -1 if never, -2 if missing."""
    _reply_field_ttls(call, 0, 1000)


@command(f"HPEXPIRETIME {_FIELDS_SYNTAX}", "readonly fast", READ_KEY_SPECS)
@since("7.4.0", _PER_FIELD_COMPLEXITY)
@in_core
def hpexpiretime(call: Call) -> None:
    """Returns when fields expire, in Unix milliseconds; -1 if never, -2 if missing."""
    _reply_field_ttls(call, 0, 1)


def _persist_field(call: Call, fields: HashValue, index: int) -> int:
    """Remove a field's TTL and return the HPERSIST result code for it."""
    expire_at_ms = fields.field_expiry(call.arg(index))
    if expire_at_ms < 0:  # NO_FIELD or NO_TTL.
        return expire_at_ms
    fields.set_field_expiry(call.arg(index), NO_TTL)
    call.remember_arg(index)
    return _REPLY_UPDATED


@command(f"HPERSIST {_FIELDS_SYNTAX}", "write fast", UPDATE_KEY_SPECS)
@since("7.4.0", _PER_FIELD_COMPLEXITY)
@in_core
def hpersist(call: Call) -> None:
    """Removes the expiry times of fields."""
    fields = hash_at(call, 1)
    first = parse_fields_start_index(call)
    call.reply_array(call.arg_count - first)
    for index in range(first, call.arg_count):
        call.reply_integer(_persist_field(call, fields, index))
    if call.remembered_arg_count:
        call.record_change(fields, b"hpersist", 1)
        record_changed_field_names(call)


# --- values and TTLs -----------------------------------------------------------------------------


def _reply_field_value(call: Call, fields: HashValue, index: int) -> bool:
    """Reply with a field's value or null, and return whether the field exists."""
    text = fields.read_field(call.arg(index))
    if fields.was_field_missing:
        call.reply_null()
        return False
    call.reply_bulk(text)
    return True


def _get_and_delete_fields(call: Call, fields: HashValue, first: int, end: int) -> None:
    for index in range(first, end):
        if _reply_field_value(call, fields, index):
            fields.remove_field(call.arg(index))
            call.remember_arg(index)
    _record_field_deletion(call, fields)


def _get_and_persist_fields(call: Call, fields: HashValue, first: int, end: int) -> None:
    for index in range(first, end):
        if _reply_field_value(call, fields, index):
            _persist_field(call, fields, index)
    _record_ttl_removal(call, fields)


def _get_and_expire_fields(
    call: Call, fields: HashValue, first: int, end: int, expire_at_ms: int
) -> None:
    for index in range(first, end):
        if _reply_field_value(call, fields, index):
            fields.set_field_expiry(call.arg(index), expire_at_ms)
            call.remember_arg(index)
    _record_new_expiry(call, fields, expire_at_ms, is_due_sooner=False)


@command(f"HGETDEL {_FIELDS_SYNTAX}", "write fast", READ_DELETE_KEY_SPECS)
@since("8.0.0", _PER_FIELD_COMPLEXITY)
@in_core
def hgetdel(call: Call) -> None:
    """Returns the values of fields, and deletes them."""
    fields = hash_at(call, 1)
    first = parse_fields_start_index(call)
    call.reply_array(call.arg_count - first)
    _get_and_delete_fields(call, fields, first, call.arg_count)


@command(
    "HGETEX key [expiration:oneof(EX seconds|PX milliseconds|EXAT unix-time-seconds|"
    "PXAT unix-time-milliseconds|PERSIST)] FIELDS (numfields field...)",
    "write fast",
    (
        single_key_spec(
            1, "RW", "ACCESS", "UPDATE", notes="RW and UPDATE because it changes the TTL"
        ),
    ),
)
@since("8.0.0", _PER_FIELD_COMPLEXITY)
@in_core
def hgetex(call: Call) -> None:
    """Returns the values of fields, and changes their expiry times."""
    fields = hash_at(call, 1)
    expire_at_ms = NO_TTL
    persists = False
    first = _FIELDS_NOT_FOUND
    end = 0
    index = 2
    while index < call.arg_count:
        if call.is_option(index, b"FIELDS"):
            if first != _FIELDS_NOT_FOUND:
                raise _FIELDS_KEYWORD_REPEATED_ERROR
            first = index + 2
            end = parse_fields_end_index(call, index, 1)
            index = end
            continue
        if not is_expiry_option(call, index) and not call.is_option(index, b"PERSIST"):
            call.raise_with_arg(b"ERR unknown argument: ", index)
        if persists or expire_at_ms != NO_TTL:
            raise _HGETEX_EXPIRY_CONFLICT
        if call.is_option(index, b"PERSIST"):
            persists = True
        else:
            expire_at_ms = parse_expiry_option(call, index)
            index += 1
        index += 1
    if first == _FIELDS_NOT_FOUND:
        raise _FIELDS_KEYWORD_MISSING_ERROR
    call.reply_array(end - first)
    if persists:
        _get_and_persist_fields(call, fields, first, end)
    elif expire_at_ms == NO_TTL:
        for index in range(first, end):
            _reply_field_value(call, fields, index)
    elif _is_already_expired(call, expire_at_ms):
        _get_and_delete_fields(call, fields, first, end)
    else:
        _get_and_expire_fields(call, fields, first, end, expire_at_ms)


def _all_fields_meet_nx_or_xx(
    call: Call, fields: HashValue, first: int, end: int, condition: int
) -> bool:
    """Return whether all fields exist (XX) or none of them does (NX)."""
    if condition:
        for index in range(first, end, 2):
            fields.read_field(call.arg(index))
            if fields.was_field_missing == (condition == _XX):
                return False
    return True


@command(
    "HSETEX key [key-condition:oneof(NX|XX)] [condition:oneof(FNX|FXX)] "
    "[expiration:oneof(EX seconds|PX milliseconds|"
    "EXAT unix-time-seconds|PXAT unix-time-milliseconds|KEEPTTL)] "
    "FIELDS (numfields (field value)...)",
    "write denyoom fast",
    UPDATE_KEY_SPECS,
)
@since("8.0.0", _PER_FIELD_COMPLEXITY)
@in_core
def hsetex(call: Call) -> None:
    """Atomically sets fields and their expiry time."""
    expire_at_ms = NO_TTL
    keep_ttl = False
    key_condition = _NO_CONDITION
    condition = _NO_CONDITION
    first = _FIELDS_NOT_FOUND
    end = 0
    index = 2
    while index < call.arg_count:
        if call.is_option(index, b"FIELDS"):
            if first != _FIELDS_NOT_FOUND:
                raise _FIELDS_KEYWORD_REPEATED_ERROR
            first = index + 2
            end = parse_fields_end_index(call, index, 2)
            index = end
            continue
        is_expiry = is_expiry_option(call, index)
        parsed_condition = _parse_condition(call, index)
        if is_expiry or call.is_option(index, b"KEEPTTL"):
            if keep_ttl or expire_at_ms != NO_TTL:
                raise _HSETEX_EXPIRY_CONFLICT
            if is_expiry:
                expire_at_ms = parse_expiry_option(call, index)
                index += 1
            else:
                keep_ttl = True
        elif call.is_option(index, b"FNX") or call.is_option(index, b"FXX"):
            if condition:
                raise _FXX_FNX_CONFLICT
            condition = _NX if call.is_option(index, b"FNX") else _XX
        elif parsed_condition in (_NX, _XX):
            if key_condition and key_condition != parsed_condition:
                raise SYNTAX_ERROR
            key_condition = parsed_condition
        else:
            call.raise_with_arg(b"ERR unknown argument: ", index)
        index += 1
    if first == _FIELDS_NOT_FOUND:
        raise _FIELDS_KEYWORD_MISSING_ERROR
    fields = hash_at(call, 1)
    is_refused = key_condition != _NO_CONDITION and call.is_key_missing == (key_condition == _XX)
    if is_refused or not _all_fields_meet_nx_or_xx(call, fields, first, end, condition):
        call.reply_integer(0)
        return
    call.reply_integer(1)
    if expire_at_ms == NO_TTL:
        _set_fields(call, fields, first, end, keep_ttl)
        call.record_change(fields, b"hset", call.remembered_arg_count)
        record_changed_field_names(call)
    elif _is_already_expired(call, expire_at_ms):
        _set_and_delete_fields(call, fields, first, end)
    else:
        _set_and_expire_fields(call, fields, first, end, expire_at_ms)


def _set_fields(call: Call, fields: HashValue, first: int, end: int, keep_ttl: bool) -> None:
    for index in range(first, end, 2):
        fields.set_field(call.arg(index), call.arg(index + 1), keep_ttl)
        call.remember_arg(index)


def _record_hset_event(call: Call, fields: HashValue) -> HashValue:
    """Report the first of two events, and return the hash, which has to be opened again.

    The changes are counted with the second event.
    """
    call.record_change(fields, b"hset", 0)
    record_changed_field_names(call)
    return hash_at(call, 1)


def _set_and_delete_fields(call: Call, fields: HashValue, first: int, end: int) -> None:
    """Set fields that have already expired. Subscribers receive both `hset` and `hdel`."""
    _set_fields(call, fields, first, end, keep_ttl=False)
    fields = _record_hset_event(call, fields)
    for index in range(first, end, 2):
        fields.remove_field(call.arg(index))
    _record_field_deletion(call, fields)


def _set_and_expire_fields(
    call: Call, fields: HashValue, first: int, end: int, expire_at_ms: int
) -> None:
    for index in range(first, end, 2):
        fields.set_field(call.arg(index), call.arg(index + 1), keeps_ttl=False)
        fields.set_field_expiry(call.arg(index), expire_at_ms)
        call.remember_arg(index)
    fields = _record_hset_event(call, fields)
    keyword_index = first - 2  # FIELDS numfields
    call.propagate_as(b"HSETEX", 3 + end - keyword_index)
    call.propagate_arg(call.arg(1))
    call.propagate_literal(b"PXAT")
    call.propagate_integer(expire_at_ms)
    for index in range(keyword_index, end):
        call.propagate_arg(call.arg(index))
    call.record_change(fields, b"hexpire", call.remembered_arg_count)
    record_changed_field_names(call)
    schedule_field_expiry(call, expire_at_ms)
