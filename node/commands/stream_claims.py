"""XCLAIM, XAUTOCLAIM and XNACK, which change the owner of pending entries.

Replicas never evaluate idle times. Instead, they receive one XCLAIM with FORCE per entry, which
carries its new owner, delivery time and delivery count.
"""

from typing import Final

from ..core import Consumer, ConsumerGroup, StreamValue
from ..dispatch.registry import DELETE_KEY_SPECS, UPDATE_KEY_SPECS, command_group, since
from ..dispatch.session import Session
from ..errors import COUNT_OPTION_NOT_POSITIVE, NOT_AN_INTEGER, CommandError, as_c_string
from ..resp.encoder import array, integer
from ..values.numbers import parse_integer
from ..values.streamids import (
    DELIVERY_COUNT_MAX,
    LARGEST_ID,
    XNACK_PLACEHOLDER_CONSUMER,
    StreamId,
    maybe_parse_id,
    parse_id,
    parse_range_start,
)
from .arguments import parse_options
from .stream_support import (
    build_createconsumer_command,
    build_xclaim_command,
    build_xgroup_setid_command,
    entry_reply,
    get_or_create_consumer,
    id_reply,
    require_group,
)

command = command_group("stream")

_XNACK_IDS_MAX: Final = 2**31 - 1

_AUTOCLAIM_COUNT_DEFAULT: Final = 100
_AUTOCLAIM_COUNT_MAX: Final = (2**63 - 1) // 16
#: XAUTOCLAIM examines at most COUNT times this many pending entries.
_AUTOCLAIM_SCAN_FACTOR: Final = 10


class _ClaimBatch:
    """A batch of changes to pending entries, and the commands that replicate them."""

    def __init__(
        self,
        session: Session,
        key: bytes,
        stream: StreamValue,
        group: ConsumerGroup,
        name: bytes | None,
    ) -> None:
        self._db = session.db
        self._key = key
        self._stream = stream
        self._group = group
        self._commands_to_propagate: list[list[bytes]] = []
        #: Whether replicas don't have the consumer yet. They create it implicitly when an entry is
        #: assigned to it.
        self._is_consumer_unreplicated = False
        #: Whether a consumer's entry has changed. Otherwise, as in Redis, a new last ID is a
        #: separate change.
        self._has_changed_owned_entry = False
        #: If no consumer name is given, the entries are released to the group.
        self.consumer: Consumer = group.xnack_placeholder
        if name is not None:
            self.consumer, self._is_consumer_unreplicated = get_or_create_consumer(
                session.db, key, stream, group, name
            )

    def _record_claim(
        self, entry_id: StreamId, owner: Consumer, delivery_time_ms: int, count: int
    ) -> None:
        effects = self._db.effects
        effects.dirty += 1
        self._has_changed_owned_entry |= owner is not self._group.xnack_placeholder
        if effects.has_consumers:
            claim = build_xclaim_command(
                *(self._key, self._group, entry_id),
                owner=owner.name,
                delivery_time_ms=delivery_time_ms,
                count=count,
            )
            self._commands_to_propagate.append(claim)
            if owner is self.consumer:
                self._is_consumer_unreplicated = False

    def drop_deleted_entry(self, entry_id: StreamId) -> None:
        """Remove a pending entry whose stream entry was deleted."""
        group = self._group
        group.select_pending(entry_id)
        self._record_claim(
            entry_id,
            group.current_entry_owner,
            group.current_delivered_at_ms,
            group.current_delivery_count,
        )
        self._stream.acknowledge(group, entry_id)

    def claim_entry(self, entry_id: StreamId, delivery_time_ms: int, count: int) -> None:
        """Assign an entry to the consumer, with the given delivery time and count."""
        self._stream.assign_pending(self._group, entry_id, self.consumer, delivery_time_ms, count)
        self.consumer.active_time_ms = self._db.clock.now_ms
        self._record_claim(entry_id, self.consumer, delivery_time_ms, count)

    def propagate_changes(self, *, last_id_changed: bool = False) -> None:
        """Propagate the changes. `last_id_changed` indicates that the group's last ID changed."""
        db = self._db
        commands = self._commands_to_propagate
        if last_id_changed and not self._has_changed_owned_entry:
            db.effects.dirty += 1
            commands.append(build_xgroup_setid_command(self._key, self._group))
        if self._is_consumer_unreplicated:
            commands.append(
                build_createconsumer_command(self._key, self._group, self.consumer.name)
            )
        if commands:
            db.record_modification(self._key)
        db.update_collection_size(self._key)
        db.effects.propagate_instead(db.index, *commands)


class _ClaimOptions:
    """The options after the IDs of XCLAIM."""

    def __init__(self, args: list[bytes], position: int, now_ms: int) -> None:
        self.delivery_time_ms = now_ms
        self.delivery_count = -1
        self.is_forced = False
        self.is_justid = False
        self.last_id = 0
        count = len(args)
        while position < count:
            keyword = args[position].upper()
            has_more = position + 1 < count
            if keyword == b"FORCE":
                self.is_forced = True
            elif keyword == b"JUSTID":
                self.is_justid = True
            elif keyword in (b"IDLE", b"TIME", b"RETRYCOUNT") and has_more:
                position += 1
                number = parse_integer(args[position])
                if number is None:
                    raise CommandError(b"ERR Invalid %b option argument for XCLAIM" % keyword)
                self._set_numeric_option(keyword, number, now_ms)
            elif keyword == b"LASTID" and has_more:
                position += 1
                self.last_id = parse_id(args[position])
            else:
                raise CommandError(
                    b"ERR Unrecognized XCLAIM option '%b'" % as_c_string(args[position])
                )
            position += 1

    def _set_numeric_option(self, keyword: bytes, number: int, now_ms: int) -> None:
        if keyword == b"RETRYCOUNT":
            self.delivery_count = number
            return
        delivery_time_ms = now_ms - number if keyword == b"IDLE" else number
        # The client's clock may be ahead of ours, so clamp the time instead of rejecting it.
        self.delivery_time_ms = delivery_time_ms if 0 <= delivery_time_ms <= now_ms else now_ms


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
def xclaim(session: Session, args: list[bytes]) -> bytes:
    """Assigns pending entries to another consumer."""
    key = args[1]
    stream, group = require_group(session.db, key, args[2])
    idle_min_ms = parse_integer(args[4])
    if idle_min_ms is None:
        raise CommandError(b"ERR Invalid min-idle-time argument for XCLAIM")
    ids: list[StreamId] = []
    for text in args[5:]:
        entry_id = maybe_parse_id(text)
        if entry_id is None:
            break
        ids.append(entry_id)
    now_ms = session.context.clock.now_ms
    options = _ClaimOptions(args, 5 + len(ids), now_ms)
    last_id_changed = options.last_id > group.last_id
    if last_id_changed:
        group.last_id = options.last_id
    # A primary replicates XNACK as this special form of XCLAIM.
    is_nack = (
        session.context.clock.is_replaying
        and args[3] == XNACK_PLACEHOLDER_CONSUMER
        and options.delivery_time_ms == 0
    )
    claims = _ClaimBatch(session, key, stream, group, None if is_nack else args[3])
    replies: list[bytes] = []
    for entry_id in ids:
        is_pending = group.select_pending(entry_id)
        entries = stream.range(entry_id, entry_id)
        if not entries:
            if is_pending:
                claims.drop_deleted_entry(entry_id)
            continue
        count = 1
        if is_pending:
            count = group.current_delivery_count
            if idle_min_ms > 0 and now_ms - group.current_delivered_at_ms < idle_min_ms:
                continue
        elif not options.is_forced:
            continue
        if options.delivery_count >= 0:
            count = options.delivery_count
        elif not options.is_justid:
            count = min(count + 1, DELIVERY_COUNT_MAX)
        claims.claim_entry(entry_id, options.delivery_time_ms, count)
        replies.append(id_reply(entry_id) if options.is_justid else entry_reply(entries[0]))
    claims.propagate_changes(last_id_changed=last_id_changed)
    return array(replies)


@command(
    "XAUTOCLAIM key group consumer min-idle-time:string start:string [COUNT count] [JUSTID]",
    "write fast",
    DELETE_KEY_SPECS,
)
@since("6.2.0", "O(1) if COUNT is small", tips="nondeterministic_output")
def xautoclaim(session: Session, args: list[bytes]) -> bytes:
    """Assigns idle pending entries to a consumer."""
    idle_min_ms = parse_integer(args[4])
    if idle_min_ms is None:
        raise CommandError(b"ERR Invalid min-idle-time argument for XAUTOCLAIM")
    start = parse_range_start(args[5])
    count = _AUTOCLAIM_COUNT_DEFAULT
    only_ids = False
    for option, option_args in parse_options(args, 6, COUNT=1, JUSTID=0):
        if option == "JUSTID":
            only_ids = True
            continue
        count = parse_integer(option_args[0]) or 0
        if not 1 <= count <= _AUTOCLAIM_COUNT_MAX:
            raise COUNT_OPTION_NOT_POSITIVE
    key = args[1]
    stream, group = require_group(session.db, key, args[2])
    claims = _ClaimBatch(session, key, stream, group, args[3])
    now_ms = session.context.clock.now_ms
    replies: list[bytes] = []
    deleted: list[bytes] = []
    group.seek_pending(start, LARGEST_ID)
    for _ in range(count * _AUTOCLAIM_SCAN_FACTOR):
        if len(replies) + len(deleted) == count or not group.next_pending():
            break
        entry_id, deliveries = group.current_pending_id, group.current_delivery_count
        entries = stream.range(entry_id, entry_id)
        if not entries:
            claims.drop_deleted_entry(entry_id)
            deleted.append(id_reply(entry_id))
            continue
        if idle_min_ms > 0 and now_ms - group.current_delivered_at_ms < idle_min_ms:
            continue
        if only_ids:
            replies.append(id_reply(entry_id))
        else:
            deliveries = min(deliveries + 1, DELIVERY_COUNT_MAX)
            replies.append(entry_reply(entries[0]))
        claims.claim_entry(entry_id, now_ms, deliveries)
    cursor = group.current_pending_id if group.next_pending() else 0
    claims.propagate_changes()
    return array([id_reply(cursor), array(replies), array(deleted)])


# --- XNACK ----------------------------------------------------------------------------------------


def _parse_xnack_args(args: list[bytes]) -> tuple[list[StreamId], int | None, bool]:
    """Parse `IDS numids id ... [RETRYCOUNT count] [FORCE]`, in any order."""
    texts: list[bytes] = []
    delivery_count: int | None = None
    is_forced = False
    position = 4
    while position < len(args):
        keyword = args[position].upper()
        position += 1
        if keyword == b"FORCE":
            is_forced = True
            continue
        if keyword not in (b"IDS", b"RETRYCOUNT") or position == len(args):
            option = as_c_string(args[position - 1])
            raise CommandError(b"ERR Unrecognized XNACK option '%b'" % option)
        number = parse_integer(args[position])
        position += 1
        if keyword == b"RETRYCOUNT":
            if number is None:
                raise NOT_AN_INTEGER
            if number < 0:
                raise CommandError(b"ERR Invalid RETRYCOUNT value, must be >= 0")
            delivery_count = number
        elif number is None or not 0 < number <= _XNACK_IDS_MAX:
            raise CommandError(b"ERR numids must be a positive integer")
        elif number > len(args) - position:
            raise CommandError(b"ERR number of IDs doesn't match numids")
        else:
            texts = args[position : position + number]
            position += number
    if not texts:
        raise CommandError(b"ERR syntax error, expected IDS keyword")
    return [parse_id(text) for text in texts], delivery_count, is_forced


@command(
    "XNACK key group mode:oneof(SILENT|FAIL|FATAL) ids:block(IDS numids:integer id...) "
    "[RETRYCOUNT count] [FORCE]",
    "write fast",
    UPDATE_KEY_SPECS,
)
@since("8.8.0", "O(1) for each entry")
def xnack(session: Session, args: list[bytes]) -> bytes:
    """Releases pending entries so that other consumers can claim them immediately."""
    stream, group = require_group(session.db, args[1], args[2])
    mode = args[3].upper()
    if mode not in (b"SILENT", b"FAIL", b"FATAL"):
        raise CommandError(b"ERR mode must be SILENT, FAIL, or FATAL")
    ids, delivery_count, is_forced = _parse_xnack_args(args)
    claims = _ClaimBatch(session, args[1], stream, group, None)
    released_count = 0
    for entry_id in ids:
        count = 0
        if group.select_pending(entry_id):
            # With SILENT, the delivery doesn't count.
            count = max(group.current_delivery_count - (mode == b"SILENT"), 0)
        elif not (is_forced and stream.has_entry(entry_id)):
            continue
        if delivery_count is not None:
            count = delivery_count
        elif mode == b"FATAL":
            count = DELIVERY_COUNT_MAX
        claims.claim_entry(entry_id, 0, count)
        released_count += 1
    claims.propagate_changes()
    return integer(released_count)
