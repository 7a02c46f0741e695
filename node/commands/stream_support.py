"""Helpers for the stream commands: finding groups and recording changes.

WATCH and client-side caching ignore changes that only affect consumer groups, but these changes are
still counted and propagated. See `record_group_change`.
"""

from ..core import Consumer, ConsumerGroup, StreamValue
from ..core.call.call import Call, bytes_to_slice, slice_to_bytes
from ..core.types.stream_calls import group_at, propagate_stream_id
from ..data.database import Database
from ..errors import WRONG_TYPE, CommandError, as_c_string
from ..values.streamids import StreamId


def find_stream_and_group(
    db: Database, key: bytes, name: bytes
) -> tuple[StreamValue, ConsumerGroup] | None:
    """Return a stream and one of its groups, or None if either doesn't exist."""
    # Use `get`, not `get_for_write`, to count hits as Redis does.
    db.save_key_before_change(key)
    value = db.get(key)
    if value is None:
        return None
    if type(value) is not StreamValue:
        raise WRONG_TYPE
    group = value.groups.get(name)
    return None if group is None else (value, group)


def require_group(call: Call, stream: StreamValue) -> ConsumerGroup:
    """Return the group that follows the key in argument 1, or raise NOGROUP."""
    group = group_at(call, stream, 2)
    if group is None:
        raise CommandError(
            b"NOGROUP No such key '%b' or consumer group '%b'"
            % (as_c_string(slice_to_bytes(call.arg(1))), as_c_string(slice_to_bytes(call.arg(2))))
        )
    return group


def no_such_group_error(key: bytes, name: bytes) -> Exception:
    """Return the error for a group that is missing from an existing stream."""
    return CommandError(
        b"NOGROUP No such consumer group '%b' for key name '%b'"
        % (as_c_string(name), as_c_string(key))
    )


def touch_or_create_consumer(
    db: Database, key: bytes, stream: StreamValue, group: ConsumerGroup, name: bytes
) -> None:
    """Update a consumer's seen time. If it is missing, create it, and propagate that."""
    now_ms = db.clock.now_ms
    consumer = group.consumers.get(name)
    if consumer is not None:
        consumer.seen_time_ms = now_ms
        return
    stream.create_consumer(group, name, now_ms)
    record_group_change(db, key, b"xgroup-createconsumer")
    db.effects.propagate_instead(db.index, [b"XGROUP", b"CREATECONSUMER", key, group.name, name])


def record_group_change(db: Database, key: bytes, event: bytes = b"", count: int = 1) -> None:
    """Record changes to a stream's groups without treating its value as modified."""
    effects = db.effects
    effects.dirty += count
    if count:
        db.record_modification(key)
    db.update_collection_size(key)
    if event:
        effects.record_event(db.index, key, "t", event)


def propagate_claim(
    call: Call,
    key_index: int,
    group: ConsumerGroup,
    entry_id: StreamId,
    owner: Consumer,
    delivery_time_ms: int,
    deliveries: int,
) -> None:
    """Propagate an idempotent command that replicates a pending entry."""
    call.propagate_as(b"XCLAIM", 13)
    call.propagate_arg(call.arg(key_index))
    call.propagate_arg(bytes_to_slice(group.name))
    call.propagate_arg(bytes_to_slice(owner.name))
    call.propagate_integer(0)
    propagate_stream_id(call, entry_id)
    call.propagate_literal(b"TIME")
    call.propagate_integer(delivery_time_ms)
    call.propagate_literal(b"RETRYCOUNT")
    call.propagate_integer(deliveries)
    call.propagate_literal(b"FORCE")
    call.propagate_literal(b"JUSTID")
    call.propagate_literal(b"LASTID")
    propagate_stream_id(call, group.last_id)


def propagate_group_position(call: Call, key_index: int, group: ConsumerGroup) -> None:
    """Propagate a group's last ID and read counter."""
    call.propagate_as(b"XGROUP", 6)
    call.propagate_literal(b"SETID")
    call.propagate_arg(call.arg(key_index))
    call.propagate_arg(bytes_to_slice(group.name))
    propagate_stream_id(call, group.last_id)
    call.propagate_literal(b"ENTRIESREAD")
    call.propagate_integer(group.entries_read)


def propagate_new_consumer(call: Call, key_index: int, group_index: int) -> None:
    """Propagate the consumer whose name follows the group's in the request.

    Replicas only create a consumer implicitly when an entry is assigned to it.
    """
    call.propagate_as(b"XGROUP", 4)
    call.propagate_literal(b"CREATECONSUMER")
    call.propagate_arg(call.arg(key_index))
    call.propagate_arg(call.arg(group_index))
    call.propagate_arg(call.arg(group_index + 1))
