"""Helpers for the stream commands: encoding replies, finding groups, recording changes.

WATCH and client-side caching ignore changes that only affect consumer groups, but these changes are
still counted and propagated. See `record_group_change`.
"""

from ..core import Consumer, ConsumerGroup, StreamValue
from ..data.database import Database
from ..errors import WRONG_TYPE, CommandError, as_c_string
from ..resp.encoder import bulk, pack_bulk_array
from ..values.streamids import Entry, StreamId, format_stream_id

# --- replies --------------------------------------------------------------------------------------


def id_reply(entry_id: StreamId) -> bytes:
    return bulk(format_stream_id(entry_id))


def entry_reply(entry: Entry) -> bytes:
    """Encode an entry as an array of its ID and its field-value array."""
    return b"*2\r\n%b%b" % (id_reply(entry[0]), pack_bulk_array(entry[1]))


def entries_reply(entries: list[Entry]) -> bytes:
    return b"*%d\r\n%b" % (len(entries), b"".join(map(entry_reply, entries)))


# --- groups ----------------------------------------------------------------------------------


def find_stream_and_group(
    db: Database, key: bytes, name: bytes, *, only_reads: bool = False
) -> tuple[StreamValue, ConsumerGroup] | None:
    """Return a stream and one of its groups, or None if either doesn't exist."""
    if not only_reads:
        # Use `get`, not `get_for_write`, to count hits as Redis does.
        db.save_key_before_change(key)
    value = db.get(key)
    if value is None:
        return None
    if type(value) is not StreamValue:
        raise WRONG_TYPE
    group = value.groups.get(name)
    return None if group is None else (value, group)


def require_group(
    db: Database, key: bytes, name: bytes, *, only_reads: bool = False
) -> tuple[StreamValue, ConsumerGroup]:
    """Return a stream and one of its groups, or raise NOGROUP if either doesn't exist."""
    found = find_stream_and_group(db, key, name, only_reads=only_reads)
    if found is None:
        raise CommandError(
            b"NOGROUP No such key '%b' or consumer group '%b'"
            % (as_c_string(key), as_c_string(name))
        )
    return found


def no_such_group_error(key: bytes, name: bytes) -> CommandError:
    """Return the error for a group that is missing from an existing stream."""
    return CommandError(
        b"NOGROUP No such consumer group '%b' for key name '%b'"
        % (as_c_string(name), as_c_string(key))
    )


def get_or_create_consumer(
    db: Database, key: bytes, stream: StreamValue, group: ConsumerGroup, name: bytes
) -> tuple[Consumer, bool]:
    """Get or create a consumer, update its seen time, and return (consumer, created)."""
    now_ms = db.clock.now_ms
    consumer = group.consumers.get(name)
    if consumer is not None:
        consumer.seen_time_ms = now_ms
        return consumer, False
    created = stream.create_consumer(group, name, now_ms)
    assert created is not None
    record_group_change(db, key, b"xgroup-createconsumer")
    return created, True


def record_group_change(db: Database, key: bytes, event: bytes = b"", count: int = 1) -> None:
    """Record changes to a stream's groups without treating its value as modified."""
    effects = db.effects
    effects.dirty += count
    if count:
        db.record_modification(key)
    db.update_collection_size(key)
    if event:
        effects.record_event(db.index, key, "t", event)


def build_xclaim_command(
    key: bytes,
    group: ConsumerGroup,
    entry_id: StreamId,
    *,
    owner: bytes,
    delivery_time_ms: int,
    count: int,
) -> list[bytes]:
    """Return an idempotent command that replicates a pending entry."""
    return [
        *(b"XCLAIM", key, group.name, owner, b"0", format_stream_id(entry_id)),
        *(b"TIME", b"%d" % delivery_time_ms, b"RETRYCOUNT", b"%d" % count),
        *(b"FORCE", b"JUSTID", b"LASTID", format_stream_id(group.last_id)),
    ]


def build_xgroup_setid_command(key: bytes, group: ConsumerGroup) -> list[bytes]:
    """Return the command that replicates a group's last ID."""
    return [
        *(b"XGROUP", b"SETID", key, group.name, format_stream_id(group.last_id)),
        *(b"ENTRIESREAD", b"%d" % group.entries_read),
    ]


def build_createconsumer_command(key: bytes, group: ConsumerGroup, name: bytes) -> list[bytes]:
    """Return the command that replicates a consumer with no pending entries."""
    return [b"XGROUP", b"CREATECONSUMER", key, group.name, name]
