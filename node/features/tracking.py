"""CLIENT TRACKING: sends invalidation messages to clients that cache values.

By default, the node remembers which client read which key, and notifies it once when the key
changes (`ClientTracking.readers_by_key`). In broadcasting mode, a client is notified of all keys
with its prefixes, and nothing is remembered for it. As in Redis, keys are not distinguished by
database. Invalidations caused by a client's own command follow the reply.

Reads are recorded after a command has run, for the keys of read-only commands. Clients are stored
by ID, so disconnected ones need no cleanup. While no client uses tracking, this module neither
consumes effects nor sees any command.

The table counts toward `maxmemory`, and may use a tenth of it. When the table is full, its oldest
keys are invalidated early, which only costs the clients a cache miss.
"""

from collections import OrderedDict
from collections.abc import Sequence
from math import inf
from typing import Final

from ..data.effects import OPT_IN_EVENT_CLASSES, ConsumerInterest, EffectBatch
from ..dispatch.clients import Clients
from ..dispatch.context import NodeContext
from ..dispatch.gate import Gate
from ..dispatch.registry import Command, Trait
from ..dispatch.session import ClientFeature, Session
from ..resp.encoder import RESP3, bulk, bulk_array, integer
from ..values.memory import DICT_ENTRY_BYTES, bytes_object_size
from .pubsub import Subscriptions

_INVALIDATION_CHANNEL: Final = b"__redis__:invalidate"
#: The maximum number of keys evicted from the table after one command, in addition to two for each
#: key that the command has read.
_TABLE_EVICTIONS_PER_COMMAND: Final = 100
#: The table may use maxmemory / _TABLE_MAXMEMORY_DIVISOR or _TABLE_MIN_BYTES, whichever is larger.
_TABLE_MAXMEMORY_DIVISOR: Final = 10
_TABLE_MIN_BYTES: Final = 1 << 20
#: The memory of a table entry, without its key and readers: a node in the table and an empty dict.
_TABLE_ENTRY_OVERHEAD_BYTES: Final = 320


class TrackingState(ClientFeature):
    """The tracking options of one session."""

    def __init__(self, tracking: ClientTracking) -> None:
        self._client_tracking = tracking
        #: The ID of the session that gets the messages instead; 0 if there is none.
        self.redirect_id = 0
        #: Whether the redirection target has disconnected.
        self.is_redirect_broken = False
        self.is_broadcast = False
        self.is_opt_in = False
        self.is_opt_out = False
        #: NOLOOP: no messages about changes by the session itself.
        self.is_noloop = False
        self.prefixes: list[bytes] = []
        #: Whether CLIENT CACHING applies to the next command.
        self.is_client_caching_pending = False

    @property
    def registration_count(self) -> int:
        """The number of prefixes."""
        return len(self.prefixes)

    @property
    def client_list_flags(self) -> str:
        """`t` for tracking, `R` for a broken redirection, `B` for broadcasting mode."""
        flags = "t"
        if self.is_redirect_broken:
            flags += "R"
        if self.is_broadcast:
            flags += "B"
        return flags

    def needs_gate(self, session: Session) -> bool:
        """Return whether CLIENT CACHING is pending, which only the gate resets."""
        return self.is_client_caching_pending

    def on_request_rejected(self) -> None:
        """End the effect of CLIENT CACHING."""
        self.is_client_caching_pending = False

    def on_stop(self, session: Session) -> None:
        """Stop tracking."""
        session.tracks_reads = False
        session.tracks_own_writes = False
        self._client_tracking.remove_session(session)


class ClientTracking:
    """Client tracking on one node."""

    def __init__(self, context: NodeContext, clients: Clients, gate: Gate) -> None:
        self._context = context
        self._clients = clients
        self._gate = gate
        #: key -> the IDs of the sessions that have read it; the oldest entry is evicted first.
        self.readers_by_key: OrderedDict[bytes, dict[int, None]] = OrderedDict()
        context.keyspace.effects.watch_tracked_keys(self.readers_by_key)
        gate.on_tracked_read = self._track_read_keys
        self.key_reader_pair_count = 0
        #: prefix -> the sessions that have subscribed to it in broadcasting mode.
        self.sessions_by_prefix: dict[bytes, dict[Session, None]] = {}
        self._sessions: dict[Session, TrackingState] = {}
        context.config.on_change("tracking-table-max-keys", self.enforce_table_limit)
        context.config.on_change("maxmemory", self._update_limits)
        self._update_limits()

    @property
    def wanted_effects(self) -> ConsumerInterest:
        """The effects to consume: those of the keys in the table, and of the prefixes."""
        return ConsumerInterest(
            wants_only_watched_keys=True, event_prefixes=(*self.sessions_by_prefix,)
        )

    # --- clients -----------------------------------------------------------------------------

    def enable(
        self,
        session: Session,
        *,
        redirect_id: int = 0,
        is_broadcast: bool = False,
        is_opt_in: bool = False,
        is_opt_out: bool = False,
        is_noloop: bool = False,
        prefixes: list[bytes] | None = None,
    ) -> None:
        """Enable tracking for a session, or change its options; prefixes are added."""
        tracker = self._sessions.get(session)
        if tracker is None:
            tracker = TrackingState(self)
            self._sessions[session] = tracker
            if len(self._sessions) == 1:
                self._gate.set_client_tracking_listeners(self.after_command, self._on_key_modified)
        tracker.redirect_id = redirect_id
        tracker.is_broadcast = is_broadcast
        tracker.is_opt_in = is_opt_in
        tracker.is_opt_out = is_opt_out
        tracker.is_noloop = is_noloop
        session.tracks_own_writes = is_noloop
        session.tracks_reads = not (is_opt_in or is_broadcast)
        tracker.is_redirect_broken = False
        if is_broadcast:
            for prefix in prefixes or [b""]:
                if prefix not in tracker.prefixes:
                    tracker.prefixes.append(prefix)
                self.sessions_by_prefix.setdefault(prefix, {})[session] = None
        self._context.keyspace.effects.add_consumer(self)
        session.start_feature(tracker)

    def remove_session(self, session: Session) -> None:
        """Remove a session that has disconnected or disabled tracking."""
        tracker = self._sessions.pop(session)
        for prefix in tracker.prefixes:
            listeners = self.sessions_by_prefix[prefix]
            listeners.pop(session, None)
            if not listeners:
                del self.sessions_by_prefix[prefix]
        effects = self._context.keyspace.effects
        if self._sessions:
            effects.add_consumer(self)
        elif self._gate.after_each_command is not None:
            self._gate.set_client_tracking_listeners(None, None)
            effects.remove_consumer(self)
            self._clear_table()

    def _clear_table(self) -> None:
        self.readers_by_key.clear()
        self.key_reader_pair_count = 0
        self._clients.tracking_table_bytes = 0

    # --- reads -------------------------------------------------------------------------------

    def after_command(self, session: Session, command: Command, args: list[bytes]) -> None:
        """Called after each command: record the keys that it has read."""
        tracker = self._sessions.get(session)
        if tracker is None:
            return
        # The reads of a script are recorded for each of its commands.
        if command.is_read and not command.runs_script:
            if tracker.is_opt_in:
                should_track = tracker.is_client_caching_pending
            elif tracker.is_opt_out:
                should_track = not tracker.is_client_caching_pending
            else:
                should_track = not tracker.is_broadcast
            if should_track and command.key_finder is not None:
                self._track_read_keys(session.id, command.key_finder(args))
        if (
            tracker.is_client_caching_pending
            and session.multi_queue is None
            and not self._context.keyspace.effects.nesting_depth
            and Trait.KEEPS_CLIENT_CACHING not in command.traits
        ):
            tracker.is_client_caching_pending = False
            session.reevaluate_gating()

    def _track_read_keys(self, session_id: int, keys: Sequence[bytes]) -> None:
        table = self.readers_by_key
        clients = self._clients
        for key in keys:
            readers = table.get(key)
            if readers is None:
                readers = {}
                table[key] = readers
                clients.tracking_table_bytes += _entry_bytes(key, 0)
            if session_id not in readers:
                readers[session_id] = None
                self.key_reader_pair_count += 1
                clients.tracking_table_bytes += DICT_ENTRY_BYTES
        if len(table) > self._keys_max or clients.tracking_table_bytes > self._bytes_max:
            self._evict_oldest_entries(_TABLE_EVICTIONS_PER_COMMAND + 2 * len(keys))

    def _update_limits(self) -> None:
        config = self._context.config
        self._keys_max = config.tracking_table_max_keys or inf
        share_bytes = max(config.maxmemory // _TABLE_MAXMEMORY_DIVISOR, _TABLE_MIN_BYTES)
        self._bytes_max = share_bytes if config.maxmemory else inf

    def enforce_table_limit(self) -> None:
        """Invalidate some of the oldest keys if the table is too large."""
        self._update_limits()
        self._evict_oldest_entries(_TABLE_EVICTIONS_PER_COMMAND)
        if (
            len(self.readers_by_key) > self._keys_max
            or self._clients.tracking_table_bytes > self._bytes_max
        ):
            self._context.timers.request_checks()

    def _evict_oldest_entries(self, most: int) -> None:
        keys_max = self._keys_max
        bytes_max = self._bytes_max
        for _ in range(most):
            if (
                len(self.readers_by_key) <= keys_max
                and self._clients.tracking_table_bytes <= bytes_max
            ):
                return
            self._invalidate(next(iter(self.readers_by_key)), None)

    # --- changes -----------------------------------------------------------------------------

    def _on_key_modified(self, key: bytes) -> None:
        """Invalidate a changed key. A later read in the same transaction tracks it again."""
        if key in self.readers_by_key:
            self._invalidate(key, self._gate.running_session)

    def on_effects(self, batch: EffectBatch) -> None:
        """Notify the sessions in broadcasting mode, and all sessions after a flush."""
        if self.sessions_by_prefix and batch.touched_keys:
            self._broadcast(batch, self._gate.running_session)
        if batch.flushed_databases and not any(
            command.args[0].upper() == b"SWAPDB" for command in batch.commands
        ):
            self._clear_table()
            for session in list(self._sessions):
                # Encode null in the tracking session's protocol, not the redirection target's.
                self._send_invalidation(session, session.push_encoder.null)

    def _invalidate(self, key: bytes, running: Session | None) -> None:
        readers = self.readers_by_key.pop(key)
        self.key_reader_pair_count -= len(readers)
        self._clients.tracking_table_bytes -= _entry_bytes(key, len(readers))
        sessions = self._clients.sessions
        keys = bulk_array([key])
        for session_id in readers:
            session = sessions.get(session_id)
            tracker = self._sessions.get(session) if session is not None else None
            if session is None or tracker is None or tracker.is_broadcast:
                continue
            if not (tracker.is_noloop and session is running):
                self._send_invalidation(session, keys)

    def _broadcast(self, batch: EffectBatch, running: Session | None) -> None:
        """Send one message per prefix, with all keys in order."""
        last_kind = {
            event.key: event.event_class
            for event in batch.events
            if event.event_class not in OPT_IN_EVENT_CLASSES
        }
        databases: dict[bytes, list[int]] = {}
        for database, key in batch.touched_keys:
            databases.setdefault(key, []).append(database)
        touched = sorted(databases)
        for prefix, listeners in sorted(self.sessions_by_prefix.items(), key=_prefix_of):
            keys = [key for key in touched if key.startswith(prefix)]
            if not keys:
                continue
            message = bulk_array(keys)
            for session in list(listeners):
                user = session.acl_user
                is_noloop = session is running and self._sessions[session].is_noloop
                if user.is_unrestricted and not is_noloop:
                    self._send_invalidation(session, message)
                    continue
                # Clients only get the names of keys that they may read.
                reported_keys = [
                    key
                    for key in keys
                    if any(user.may_read_key(key, database) for database in databases[key])
                ]
                if is_noloop:
                    # NOLOOP doesn't apply to expired and evicted keys.
                    reported_keys = [
                        key for key in reported_keys if last_kind.get(key) in ("x", "e")
                    ]
                if reported_keys:
                    self._send_invalidation(session, bulk_array(reported_keys))

    def _send_invalidation(self, session: Session, keys: bytes) -> None:
        """Send encoded keys to a session, or to its redirection target."""
        tracker = self._sessions[session]
        target = session
        if tracker.redirect_id:
            found = self._clients.sessions.get(tracker.redirect_id)
            if found is None:
                tracker.is_redirect_broken = True
                if session.push_encoder is RESP3:
                    session.push(
                        b">2\r\n" + bulk(b"tracking-redir-broken") + integer(tracker.redirect_id)
                    )
                return
            target = found
        if target.push_encoder is RESP3:
            target.push(b">2\r\n$10\r\ninvalidate\r\n" + keys)
        elif target is not session and Subscriptions in target.features:
            target.push(b"*3\r\n$7\r\nmessage\r\n" + bulk(_INVALIDATION_CHANNEL) + keys)


def _entry_bytes(key: bytes, reader_count: int) -> int:
    return (
        _TABLE_ENTRY_OVERHEAD_BYTES + bytes_object_size(len(key)) + reader_count * DICT_ENTRY_BYTES
    )


def _prefix_of(entry: tuple[bytes, dict[Session, None]]) -> bytes:
    return entry[0]
