"""XINFO and XPENDING."""

from collections.abc import Iterator
from typing import Final, TypeVar

from ...slots.keyspec import single_key_spec
from ..core import Consumer, ConsumerGroup, StreamValue
from ..core.call.call import parse_int_or_raise
from ..dispatch.registry import READ_KEY_SPECS, command, since
from ..dispatch.session import Session
from ..errors import NO_SUCH_KEY, SYNTAX_ERROR, subcommand_syntax_error
from ..resp.encoder import EMPTY_ARRAY, RawReply, Resp2, array, bulk, integer
from ..values.producers import IdempotentProducers, new_default_producers
from ..values.streamids import (
    CONSUMER_NEVER_ACTIVE_TIME,
    LARGEST_ID,
    UNKNOWN_ENTRY_COUNT,
    Entry,
    count_radix_tree_nodes,
    parse_range_end,
    parse_range_start,
)
from .container_commands import declare_container_command
from .stream_reading import entries_added_up_to, has_deleted_entries_after
from .stream_support import entries_reply, entry_reply, id_reply, no_such_group_error, require_group

#: The default number of entries in XINFO STREAM FULL.
_XINFO_FULL_COUNT_DEFAULT: Final = 10
_PENDING_SYNTAX: Final = "key group [[IDLE min-idle-time] start:string end:string count [consumer]]"

Member = TypeVar("Member")

declare_container_command(
    "XINFO",
    "Returns information about streams, consumer groups and consumers",
    "5.0.0",
    "5.0.0",
    group="stream",
)


def _get_stream_or_raise(session: Session, key: bytes) -> StreamValue:
    stream = session.db.get_typed(key, StreamValue)
    if stream is None:
        raise NO_SUCH_KEY
    return stream


# --- XINFO -----------------------------------------------------------------------------------


@command("XINFO STREAM key [FULL [COUNT count]]", "readonly", (single_key_spec(2, "RO", "ACCESS"),))
@since("5.0.0")
def xinfo_stream(session: Session, args: list[bytes]) -> bytes:
    """Returns information about a stream; FULL includes entries and groups."""
    stream = _get_stream_or_raise(session, args[2])
    count: int | None = None
    if len(args) > 3:
        count = _parse_xinfo_full_count(args)
    node_ids = stream.node_ids()
    report: dict[str, object] = {
        "length": stream.size,
        "radix-tree-keys": len(node_ids),
        "radix-tree-nodes": count_radix_tree_nodes(node_ids),
        "last-generated-id": RawReply(id_reply(stream.last_id)),
        "max-deleted-entry-id": RawReply(id_reply(stream.max_deleted_id)),
        "entries-added": stream.entries_added,
        "recorded-first-entry-id": RawReply(id_reply(stream.first_id)),
        **_idmp_info_fields(stream.producers or new_default_producers(stream.limits)),
    }
    if count is None:
        last_id = stream.last_entry_id()
        report |= {
            "groups": len(stream.groups),
            "first-entry": _first_entry_reply(stream.range(0, LARGEST_ID, 1)),
            "last-entry": _first_entry_reply(stream.range(last_id, last_id)),
        }
    else:
        report |= {
            "entries": RawReply(entries_reply(stream.range(0, LARGEST_ID, count))),
            "groups": [
                _group_details(stream, group, count) for group in _sorted_by_name(stream.groups)
            ],
        }
    return session.encoder.encode(report)


def _idmp_info_fields(producers: IdempotentProducers) -> dict[str, object]:
    return {
        "idmp-duration": producers.retention_s,
        "idmp-maxsize": producers.ids_per_producer_max,
        "pids-tracked": len(producers.entry_ids_by_producer),
        "iids-tracked": producers.idempotent_id_count,
        "iids-added": producers.added_count,
        "iids-duplicates": producers.duplicate_count,
    }


def _parse_xinfo_full_count(args: list[bytes]) -> int:
    """Parse the maximum length of the lists in a FULL reply, where 0 means no limit."""
    options = [arg.upper() for arg in args[3:5]]
    if len(args) not in (4, 6) or options not in ([b"FULL"], [b"FULL", b"COUNT"]):
        raise subcommand_syntax_error("XINFO", args[1])
    if len(args) == 4:
        return _XINFO_FULL_COUNT_DEFAULT
    count = parse_int_or_raise(args[5])
    return count if count >= 0 else _XINFO_FULL_COUNT_DEFAULT


def group_lag(stream: StreamValue, group: ConsumerGroup) -> int | None:
    """Return the number of entries that a group hasn't read yet, or None if unknown."""
    if stream.size == 0:
        return 0
    if group.last_id < stream.first_id and stream.max_deleted_id < stream.first_id:
        # The group hasn't read any of the remaining entries, regardless of its counter.
        return stream.size
    entries_read = group.entries_read
    if entries_read == UNKNOWN_ENTRY_COUNT or has_deleted_entries_after(stream, group.last_id):
        entries_read = entries_added_up_to(stream, group.last_id)
    return None if entries_read == UNKNOWN_ENTRY_COUNT else stream.entries_added - entries_read


def _sorted_by_name(members: dict[bytes, Member]) -> list[Member]:
    """Return groups or consumers sorted by name."""
    return [members[name] for name in sorted(members)]


def _none_if_unknown(number: int) -> int | None:
    return None if number == UNKNOWN_ENTRY_COUNT else number


def _first_entry_reply(entries: list[Entry]) -> RawReply | None:
    return RawReply(entry_reply(entries[0])) if entries else None


def _group_details(stream: StreamValue, group: ConsumerGroup, count: int) -> dict[str, object]:
    pending = [
        [entry_id, _pending_entry_owner_name(group), *delivery]
        for entry_id, *delivery in _pending_entries(group, None, count)
    ]
    return {
        "name": group.name,
        "last-delivered-id": RawReply(id_reply(group.last_id)),
        "entries-read": _none_if_unknown(group.entries_read),
        "lag": group_lag(stream, group),
        "pel-count": group.pending_count,
        "nacked-count": group.xnack_placeholder.pending_count,
        "pending": pending,
        "consumers": [
            _consumer_details(group, one, count) for one in _sorted_by_name(group.consumers)
        ],
    }


def _consumer_details(group: ConsumerGroup, consumer: Consumer, count: int) -> dict[str, object]:
    return {
        "name": consumer.name,
        "seen-time": consumer.seen_time_ms,
        "active-time": consumer.active_time_ms,
        "pel-count": consumer.pending_count,
        "pending": list(_pending_entries(group, consumer, count)),
    }


def _pending_entries(
    group: ConsumerGroup, consumer: Consumer | None, count: int
) -> Iterator[list[object]]:
    """Yield the ID, delivery time and delivery count of up to `count` pending entries.

    A count of 0 means no limit.
    """
    group.seek_pending(0, LARGEST_ID, consumer)
    while group.next_pending():
        yield [
            RawReply(id_reply(group.current_pending_id)),
            group.current_delivered_at_ms,
            group.current_delivery_count,
        ]
        count -= 1
        if not count:
            break


def _pending_entry_owner_name(group: ConsumerGroup) -> bytes:
    """Return the name of the current pending entry's owner, or b"" if it has none."""
    return b"" if group.current_entry_owner.is_xnack_placeholder else group.current_entry_owner.name


@command("XINFO GROUPS key", "readonly", (single_key_spec(2, "RO", "ACCESS"),))
@since("5.0.0")
def xinfo_groups(session: Session, args: list[bytes]) -> bytes:
    """Lists the consumer groups of a stream."""
    stream = _get_stream_or_raise(session, args[2])
    groups = [
        {
            "name": group.name,
            "consumers": len(group.consumers),
            "pending": group.pending_count,
            "last-delivered-id": RawReply(id_reply(group.last_id)),
            "entries-read": _none_if_unknown(group.entries_read),
            "lag": group_lag(stream, group),
        }
        for group in _sorted_by_name(stream.groups)
    ]
    return session.encoder.encode(groups)


@command("XINFO CONSUMERS key group", "readonly", (single_key_spec(2, "RO", "ACCESS"),))
@since("5.0.0", tips="nondeterministic_output")
def xinfo_consumers(session: Session, args: list[bytes]) -> bytes:
    """Lists the consumers of a group."""
    stream = _get_stream_or_raise(session, args[2])
    group = stream.groups.get(args[3])
    if group is None:
        raise no_such_group_error(args[2], args[3])
    now_ms = session.context.clock.now_ms
    consumers = [
        {
            "name": consumer.name,
            "pending": consumer.pending_count,
            "idle": max(now_ms - consumer.seen_time_ms, 0),
            "inactive": CONSUMER_NEVER_ACTIVE_TIME
            if consumer.active_time_ms == CONSUMER_NEVER_ACTIVE_TIME
            else now_ms - consumer.active_time_ms,
        }
        for consumer in _sorted_by_name(group.consumers)
    ]
    return session.encoder.encode(consumers)


# --- XPENDING --------------------------------------------------------------------------------


@command(f"XPENDING {_PENDING_SYNTAX}", "readonly", READ_KEY_SPECS, group="stream")
@since(
    "5.0.0",
    "O(N) in the number of entries returned; without a range, of consumers",
    tips="nondeterministic_output",
)
def xpending(session: Session, args: list[bytes]) -> bytes:
    """Returns the pending entries of a group, as a summary or one by one."""
    if len(args) == 3:
        _, group = require_group(session.db, args[1], args[2], only_reads=True)
        return _pending_summary(session.encoder, group)
    if not 6 <= len(args) <= 9:
        raise SYNTAX_ERROR
    position = 3
    idle_min_ms = 0
    if args[3].upper() == b"IDLE":
        idle_min_ms = parse_int_or_raise(args[4])
        if len(args) < 8:
            raise SYNTAX_ERROR
        position = 5
    count = parse_int_or_raise(args[position + 2])
    start = parse_range_start(args[position])
    end = parse_range_end(args[position + 1])
    _, group = require_group(session.db, args[1], args[2], only_reads=True)
    consumer: Consumer | None = None
    if position + 3 < len(args):
        consumer = group.consumers.get(args[position + 3])
        if consumer is None:
            return EMPTY_ARRAY
    if count <= 0:
        return EMPTY_ARRAY
    now_ms = session.context.clock.now_ms
    replies: list[bytes] = []
    group.seek_pending(start, end, consumer)
    while len(replies) < count and group.next_pending():
        idle_ms = now_ms - group.current_delivered_at_ms
        if idle_min_ms and idle_ms < idle_min_ms:
            continue
        shown_ms = -1 if group.current_entry_owner.is_xnack_placeholder else max(idle_ms, 0)
        numbers = integer(shown_ms) + integer(group.current_delivery_count)
        replies.append(
            b"*4\r\n"
            + id_reply(group.current_pending_id)
            + bulk(_pending_entry_owner_name(group))
            + numbers
        )
    return array(replies)


def _pending_summary(encoder: Resp2, group: ConsumerGroup) -> bytes:
    if not group.pending_count:
        return array([integer(0), encoder.null, encoder.null, encoder.null_array])
    consumers = [
        b"*2\r\n" + bulk(consumer.name) + bulk(b"%d" % consumer.pending_count)
        for consumer in _sorted_by_name(group.consumers)
        if consumer.pending_count
    ]
    group.seek_pending(0, LARGEST_ID)
    group.next_pending()
    edges = [id_reply(group.current_pending_id), id_reply(group.last_pending_id())]
    return array([integer(group.pending_count), *edges, array(consumers)])
