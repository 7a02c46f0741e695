"""XCLAIM, XAUTOCLAIM and XNACK, which change the owner of pending entries.

Replicas never evaluate idle times. Instead, they receive one XCLAIM with FORCE per entry, which
carries its new owner, delivery time and delivery count.

XNACK assigns an entry to the group's `xnack_placeholder`, a consumer that clients never see. The
*current pending entry* is the one that `group.select_pending` or `group.next_pending` has found
last. Its data is in the group's `current_*` attributes.
"""

from typing import Final

from ..core import Consumer, ConsumerGroup, StreamValue, in_core
from ..core.call.call import (
    INTEGER_MAXIMUM,
    Call,
    bytes_to_slice,
    is_integer,
    slice_to_bytes,
    slices_equal,
)
from ..core.types.stream_calls import (
    LARGEST_ID,
    consumer_at,
    is_stream_id,
    new_consumer,
    parse_range_start,
    parse_stream_id,
    propagate_stream_id,
    reply_entry,
    reply_id,
    stream_at,
)
from ..dispatch.registry import DELETE_KEY_SPECS, UPDATE_KEY_SPECS, command_group, since
from ..errors import COUNT_OPTION_NOT_POSITIVE, SYNTAX_ERROR, CommandError, as_c_string
from ..values.streamids import StreamId
from .stream_reading import increment_delivery_count
from .stream_support import (
    propagate_claim,
    propagate_group_position,
    propagate_new_consumer,
    require_group,
)

command = command_group("stream")

_XNACK_IDS_MAX: Final = 2**31 - 1

#: The value of `given_deliveries` without RETRYCOUNT. XCLAIM treats all negative counts like this.
_NO_RETRYCOUNT: Final = -1

#: What XCLAIM does with one of its IDs.
_SKIP: Final = 0
_DROP_DELETED_ENTRY: Final = 1
_CLAIM_PENDING_ENTRY: Final = 2
_FORCE_NEW_PENDING_ENTRY: Final = 3
_XCLAIM_FIRST_ID_INDEX: Final = 5

_AUTOCLAIM_COUNT_DEFAULT: Final = 100
_AUTOCLAIM_COUNT_MAX: Final = (2**63 - 1) // 16
#: XAUTOCLAIM examines at most COUNT times this many pending entries.
_AUTOCLAIM_SCAN_FACTOR: Final = 10


def _open_stream(call: Call) -> StreamValue:
    """Open the stream for writing, but count the lookup like a read, as Redis does."""
    call.count_hit_or_miss(1)
    return stream_at(call, 1)


def _parse_integer(call: Call, index: int, description: bytes) -> int:
    if not is_integer(call.arg(index)):
        raise CommandError(b"ERR Invalid " + description)
    return call.int_arg(index)


def _unrecognized_option(call: Call, name: bytes, index: int) -> Exception:
    option = as_c_string(slice_to_bytes(call.arg(index)))
    return CommandError(b"ERR Unrecognized %b option '%b'" % (name, option))


def _claiming_consumer(call: Call, stream: StreamValue, group: ConsumerGroup) -> Consumer:
    """Return the consumer in argument 3, creating it if necessary."""
    consumer = consumer_at(call, group, 3)
    if consumer is None:
        consumer = new_consumer(call, stream, group, 3)
        call.record_change_ignoring_watch(1, b"xgroup-createconsumer", 1)
    consumer.seen_time_ms = call.now_ms
    return consumer


def _claim_entry(
    call: Call,
    stream: StreamValue,
    group: ConsumerGroup,
    entry_id: StreamId,
    consumer: Consumer,
    delivery_time_ms: int,
    deliveries: int,
) -> None:
    """Assign an entry to a consumer, with the given delivery time and count."""
    stream.assign_pending(group, entry_id, consumer, delivery_time_ms, deliveries)
    consumer.active_time_ms = call.now_ms
    propagate_claim(call, 1, group, entry_id, consumer, delivery_time_ms, deliveries)
    call.record_change_ignoring_watch(1, b"", 1)


def _drop_deleted_entry(call: Call, stream: StreamValue, group: ConsumerGroup) -> None:
    """Remove the current pending entry, whose stream entry was deleted."""
    if group.current_entry_owner.is_xnack_placeholder:
        # As an XCLAIM, this would stand for XNACK, which keeps the entry.
        call.propagate_as(b"XACK", 3)
        call.propagate_arg(call.arg(1))
        call.propagate_arg(call.arg(2))
        propagate_stream_id(call, group.current_pending_id)
    else:
        propagate_claim(
            call,
            1,
            group,
            group.current_pending_id,
            group.current_entry_owner,
            group.current_delivered_at_ms,
            group.current_delivery_count,
        )
    stream.acknowledge(group, group.current_pending_id)
    call.record_change_ignoring_watch(1, b"", 1)


def _reply_claimed_entry(
    call: Call, stream: StreamValue, entry_id: StreamId, only_ids: bool
) -> None:
    if only_ids or not stream.has_entry(entry_id):
        reply_id(call, entry_id)
    else:
        reply_entry(call, stream, 2)


def _is_idle(call: Call, group: ConsumerGroup, idle_min_ms: int) -> bool:
    """Return whether the current pending entry was last delivered at least this long ago."""
    return idle_min_ms <= 0 or group.current_delivered_at_ms <= call.now_ms - idle_min_ms


def _end_of_ids(call: Call, index: int) -> int:
    while index < call.arg_count and is_stream_id(call.arg(index)):
        index += 1
    return index


def _is_replicated_xnack(call: Call, group: ConsumerGroup, time_ms: int) -> bool:
    """Return whether an XCLAIM stands for XNACK, which is a claim by the placeholder at time 0."""
    if time_ms or not slices_equal(call.arg(3), bytes_to_slice(group.xnack_placeholder.name)):
        return False
    return bool(call.client.context.clock.is_replaying)


@command(
    "XCLAIM key group consumer min-idle-time:string id... [IDLE ms] "
    "[TIME unix-time-milliseconds] [RETRYCOUNT count] [FORCE] [JUSTID] [LASTID lastid]",
    "write fast",
    UPDATE_KEY_SPECS,
)
@since(
    "5.0.0",
    "O(log N) for each entry, N being the number of pending ones",
    tips="nondeterministic_output",
)
@in_core
def xclaim(call: Call) -> None:
    """Assigns pending entries to another consumer."""
    stream = _open_stream(call)
    group = require_group(call, stream)
    idle_min_ms: int = _parse_integer(call, 4, b"min-idle-time argument for XCLAIM")
    ids_end: int = _end_of_ids(call, _XCLAIM_FIRST_ID_INDEX)
    time_ms: int = call.now_ms
    given_deliveries: int = _NO_RETRYCOUNT
    last_id: StreamId = 0
    is_forced: bool = False
    only_ids: bool = False
    index: int = ids_end
    while index < call.arg_count:
        has_more: bool = index + 1 < call.arg_count
        if call.is_option(index, b"FORCE"):
            is_forced = True
        elif call.is_option(index, b"JUSTID"):
            only_ids = True
        elif has_more and call.is_option(index, b"IDLE"):
            index += 1
            idle_ms: int = _parse_integer(call, index, b"IDLE option argument for XCLAIM")
            time_ms = call.now_ms - max(idle_ms, 0)
        elif has_more and call.is_option(index, b"TIME"):
            index += 1
            time_ms = _parse_integer(call, index, b"TIME option argument for XCLAIM")
        elif has_more and call.is_option(index, b"RETRYCOUNT"):
            index += 1
            given_deliveries = _parse_integer(call, index, b"RETRYCOUNT option argument for XCLAIM")
        elif has_more and call.is_option(index, b"LASTID"):
            index += 1
            last_id = parse_stream_id(call.arg(index))
        else:
            raise _unrecognized_option(call, b"XCLAIM", index)
        index += 1
    if not 0 <= time_ms <= call.now_ms:
        time_ms = call.now_ms  # The client's clock may be ahead of ours.
    _run_xclaim(
        call,
        stream,
        group,
        ids_end=ids_end,
        idle_min_ms=idle_min_ms,
        time_ms=time_ms,
        given_deliveries=given_deliveries,
        last_id=last_id,
        is_forced=is_forced,
        only_ids=only_ids,
    )


def _run_xclaim(
    call: Call,
    stream: StreamValue,
    group: ConsumerGroup,
    ids_end: int,
    idle_min_ms: int,
    time_ms: int,
    given_deliveries: int,
    last_id: StreamId,
    is_forced: bool,
    only_ids: bool,
) -> None:
    advances_group: bool = last_id > group.last_id
    if advances_group:
        group.last_id = last_id
    consumer = group.xnack_placeholder
    is_new_consumer: bool = False
    if not _is_replicated_xnack(call, group, time_ms):
        is_new_consumer = consumer_at(call, group, 3) is None
        consumer = _claiming_consumer(call, stream, group)
    reply_start: int = call.reply_position()
    claimed_count: int = 0
    has_changed_consumer_entry: bool = False
    for index in range(_XCLAIM_FIRST_ID_INDEX, ids_end):
        entry_id: StreamId = parse_stream_id(call.arg(index))
        action = _choose_action(call, stream, group, entry_id, consumer, idle_min_ms, is_forced)
        if action == _DROP_DELETED_ENTRY:
            if not group.current_entry_owner.is_xnack_placeholder:
                has_changed_consumer_entry = True
            _drop_deleted_entry(call, stream, group)
        elif action != _SKIP:
            old_deliveries = group.current_delivery_count if action == _CLAIM_PENDING_ENTRY else 1
            deliveries = _deliveries_after_claim(old_deliveries, given_deliveries, only_ids)
            _reply_claimed_entry(call, stream, entry_id, only_ids)
            _claim_entry(call, stream, group, entry_id, consumer, time_ms, deliveries)
            if not consumer.is_xnack_placeholder:
                has_changed_consumer_entry = True
            claimed_count += 1
    call.wrap_replies_in_array(reply_start, claimed_count)
    # The XCLAIM that replicates a consumer's entry also carries the group's last ID and creates the
    # consumer. Without one, each of these changes needs its own command.
    if advances_group and not has_changed_consumer_entry:
        propagate_group_position(call, 1, group)
        call.record_change_ignoring_watch(1, b"", 1)
    if is_new_consumer and not claimed_count:
        propagate_new_consumer(call, 1, 2)


def _choose_action(
    call: Call,
    stream: StreamValue,
    group: ConsumerGroup,
    entry_id: StreamId,
    consumer: Consumer,
    idle_min_ms: int,
    is_forced: bool,
) -> int:
    """Return what XCLAIM does with an ID. If the ID is pending, it becomes the current entry."""
    is_pending: bool = group.select_pending(entry_id)
    exists: bool = stream.has_entry(entry_id)
    if not is_pending:
        return _FORCE_NEW_PENDING_ENTRY if is_forced and exists else _SKIP
    # Unlike XCLAIM, XNACK keeps a pending entry whose stream entry was deleted.
    if not exists and not consumer.is_xnack_placeholder:
        return _DROP_DELETED_ENTRY
    return _CLAIM_PENDING_ENTRY if _is_idle(call, group, idle_min_ms) else _SKIP


def _deliveries_after_claim(old_deliveries: int, given_deliveries: int, only_ids: bool) -> int:
    """Return an entry's new delivery count. A claim with JUSTID doesn't count as a delivery."""
    if given_deliveries >= 0:
        return given_deliveries
    return old_deliveries if only_ids else increment_delivery_count(old_deliveries)


@command(
    "XAUTOCLAIM key group consumer min-idle-time:string start:string [COUNT count] [JUSTID]",
    "write fast",
    DELETE_KEY_SPECS,
)
@since("6.2.0", "O(1) if COUNT is small", tips="nondeterministic_output")
@in_core
def xautoclaim(call: Call) -> None:
    """Assigns idle pending entries to a consumer."""
    idle_min_ms: int = _parse_integer(call, 4, b"min-idle-time argument for XAUTOCLAIM")
    start: StreamId = parse_range_start(call.arg(5))
    limit: int = _AUTOCLAIM_COUNT_DEFAULT
    only_ids: bool = False
    index: int = 6
    while index < call.arg_count:
        if call.is_option(index, b"JUSTID"):
            only_ids = True
        elif call.is_option(index, b"COUNT") and index + 1 < call.arg_count:
            index += 1
            limit = call.non_negative_int_arg(index)
            if not 1 <= limit <= _AUTOCLAIM_COUNT_MAX:
                raise COUNT_OPTION_NOT_POSITIVE
        else:
            raise SYNTAX_ERROR
        index += 1
    stream = _open_stream(call)
    group = require_group(call, stream)
    is_new_consumer: bool = consumer_at(call, group, 3) is None
    consumer = _claiming_consumer(call, stream, group)
    claimed: list[StreamId] = []
    deleted: list[StreamId] = []
    attempts: int = limit * _AUTOCLAIM_SCAN_FACTOR
    group.seek_pending(start, LARGEST_ID)
    while attempts and len(claimed) + len(deleted) < limit and group.next_pending():
        attempts -= 1
        entry_id: StreamId = group.current_pending_id
        old_deliveries: int = group.current_delivery_count
        if not stream.has_entry(entry_id):
            _drop_deleted_entry(call, stream, group)
            deleted.append(entry_id)
        elif _is_idle(call, group, idle_min_ms):
            deliveries = _deliveries_after_claim(old_deliveries, _NO_RETRYCOUNT, only_ids)
            _claim_entry(call, stream, group, entry_id, consumer, call.now_ms, deliveries)
            claimed.append(entry_id)
    if is_new_consumer and not claimed:
        propagate_new_consumer(call, 1, 2)
    call.reply_array(3)
    reply_id(call, group.current_pending_id if group.next_pending() else 0)
    call.reply_array(len(claimed))
    for entry_id in claimed:
        _reply_claimed_entry(call, stream, entry_id, only_ids)
    call.reply_array(len(deleted))
    for entry_id in deleted:
        reply_id(call, entry_id)


@command(
    "XNACK key group mode:oneof(SILENT|FAIL|FATAL) ids:block(IDS numids:integer id...) "
    "[RETRYCOUNT count] [FORCE]",
    "write fast",
    UPDATE_KEY_SPECS,
)
@since("8.8.0", "O(1) for each entry")
@in_core
def xnack(call: Call) -> None:
    """Releases pending entries so that other consumers can claim them immediately."""
    stream = _open_stream(call)
    group = require_group(call, stream)
    is_silent: bool = call.is_option(3, b"SILENT")
    if not (is_silent or call.is_option(3, b"FAIL") or call.is_option(3, b"FATAL")):
        raise CommandError(b"ERR mode must be SILENT, FAIL, or FATAL")
    # The highest delivery count marks entries that no consumer can process.
    given_deliveries: int = INTEGER_MAXIMUM if call.is_option(3, b"FATAL") else _NO_RETRYCOUNT
    is_forced: bool = False
    first: int = 0
    id_count: int = 0
    index: int = 4
    while index < call.arg_count:
        has_more: bool = index + 1 < call.arg_count
        if call.is_option(index, b"FORCE"):
            is_forced = True
        elif has_more and call.is_option(index, b"RETRYCOUNT"):
            index += 1
            given_deliveries = call.int_arg(index)
            if given_deliveries < 0:
                raise CommandError(b"ERR Invalid RETRYCOUNT value, must be >= 0")
        elif has_more and call.is_option(index, b"IDS"):
            first = index + 2
            id_count = call.non_negative_int_arg(index + 1)
            if not 0 < id_count <= _XNACK_IDS_MAX:
                raise CommandError(b"ERR numids must be a positive integer")
            if id_count > call.arg_count - first:
                raise CommandError(b"ERR number of IDs doesn't match numids")
            index += 1 + id_count
        else:
            raise _unrecognized_option(call, b"XNACK", index)
        index += 1
    if not id_count:
        raise CommandError(b"ERR syntax error, expected IDS keyword")
    for index in range(first, first + id_count):
        parse_stream_id(call.arg(index))
    count: int = 0
    for index in range(first, first + id_count):
        entry_id: StreamId = parse_stream_id(call.arg(index))
        deliveries: int = 0
        if group.select_pending(entry_id):
            deliveries = group.current_delivery_count
            if is_silent:
                # With SILENT, the delivery doesn't count.
                deliveries -= 1
            deliveries = max(deliveries, 0)
        elif not (is_forced and stream.has_entry(entry_id)):
            continue
        if given_deliveries >= 0:
            deliveries = given_deliveries
        _claim_entry(call, stream, group, entry_id, group.xnack_placeholder, 0, deliveries)
        count += 1
    call.reply_integer(count)
