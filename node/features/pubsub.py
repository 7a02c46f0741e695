"""Pub/sub: a node's subscriptions to channels, patterns and shard channels.

This module maintains the subscriber lists and the `subscribed` state of sessions, and delivers
messages. A message is encoded once per protocol and appended to each subscriber's outbox, and each
subscriber is woken once. All lists preserve insertion order, so the output is deterministic.
"""

from collections.abc import Callable, Collection, Iterable
from typing import Final

from ...slots.hashing import key_slot
from ..core import Loop, deliver_to_subscribers, publish_message
from ..dispatch.acl.selectors import is_channel_allowed
from ..dispatch.acl.users import User
from ..dispatch.clients import Clients
from ..dispatch.context import NodeContext
from ..dispatch.registry import Command, Trait
from ..dispatch.session import ClientFeature, ClientKind, Session
from ..errors import CommandError
from ..resp.encoder import RESP2, bulk, integer, pack_bulk_array
from ..values.glob import compile_glob

#: Dicts serve as ordered sets, so subscribers get a message in the order of their subscriptions.
SubscriberSet = dict[Session, None]


class Subscriptions(ClientFeature):
    """The subscriptions of one session."""

    __slots__ = ("_pubsub", "channels", "patterns", "shard_channels")
    client_list_flags = "P"

    def __init__(self, pubsub: "PubSub") -> None:
        self._pubsub = pubsub
        self.channels: dict[bytes, None] = {}
        self.patterns: dict[bytes, None] = {}
        self.shard_channels: dict[bytes, None] = {}

    @property
    def registration_count(self) -> int:
        """The number of subscriptions."""
        return len(self.channels) + len(self.patterns) + len(self.shard_channels)

    def needs_gate(self, session: Session) -> bool:
        """Return True for RESP2, where the client would mistake most replies for messages."""
        return session.push_encoder is RESP2

    def check_command_allowed(self, session: Session, command: Command) -> None:
        """Reject commands that RESP2 doesn't allow while subscribed."""
        if session.encoder is RESP2 and Trait.ALLOWED_WHILE_SUBSCRIBED not in command.traits:
            raise CommandError(
                b"ERR Can't execute '%b': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / "
                b"RESET are allowed in this context" % command.full_name.encode(),
            )

    def is_allowed_for_user(self, user: User) -> bool:
        """Return whether the user may access all subscribed channels and patterns."""
        selectors = user.selectors
        if any(selector.has_all_channels for selector in selectors):
            return True
        granted = [pattern for selector in selectors for pattern in selector.channels]
        return all(
            is_channel_allowed(granted, channel, is_pattern=False)
            for channel in (*self.channels, *self.shard_channels)
        ) and all(pattern in granted for pattern in self.patterns)

    def on_stop(self, session: Session) -> None:
        """Remove all subscriptions without confirmations."""
        for table in self._pubsub.subscriber_tables:
            for name in table.get_subscribed_names(self):
                table.remove(session, name)
            table.get_subscribed_names(self).clear()
        session.is_subscribed = False
        if session.kind is ClientKind.PUBSUB:
            session.kind = ClientKind.NORMAL


class SubscriberTable:
    """The subscribers for one of the three types of subscriptions."""

    __slots__ = (
        "get_subscribed_names",
        "get_subscription_count",
        "subscribe_reply_type",
        "subscribers_by_name",
        "unsubscribe_reply_type",
    )

    def __init__(
        self,
        prefix: bytes,
        names_of: Callable[[Subscriptions], dict[bytes, None]],
        counts: Callable[[Subscriptions], int],
    ) -> None:
        self.subscribe_reply_type = prefix + b"subscribe"
        self.unsubscribe_reply_type = prefix + b"unsubscribe"
        self.subscribers_by_name: dict[bytes, SubscriberSet] = {}
        #: Returns the names that a session has subscribed to in this table.
        self.get_subscribed_names = names_of
        #: Returns the subscription count to report in this table's confirmations.
        self.get_subscription_count = counts

    def add(self, session: Session, name: bytes) -> None:
        """Subscribe `session` to `name`."""
        self.subscribers_by_name.setdefault(name, {})[session] = None

    def remove(self, session: Session, name: bytes) -> None:
        """Unsubscribe `session` from `name`."""
        listeners = self.subscribers_by_name[name]
        del listeners[session]
        if not listeners:
            del self.subscribers_by_name[name]


def _count_channels_and_patterns(subscriptions: Subscriptions) -> int:
    """Count channels and patterns together. Shard channels are counted separately."""
    return len(subscriptions.channels) + len(subscriptions.patterns)


class PubSub:
    """The subscriptions and messages of one node."""

    def __init__(self, context: NodeContext, clients: Clients, loop: Loop) -> None:
        self._loop = loop
        self.channels = SubscriberTable(
            b"", lambda subscriptions: subscriptions.channels, _count_channels_and_patterns
        )
        self.patterns = SubscriberTable(
            b"p", lambda subscriptions: subscriptions.patterns, _count_channels_and_patterns
        )
        self.shard_channels = SubscriberTable(
            b"s",
            lambda subscriptions: subscriptions.shard_channels,
            lambda subscriptions: len(subscriptions.shard_channels),
        )
        self.subscriber_tables: Final = (self.channels, self.patterns, self.shard_channels)
        self._matchers: dict[bytes, Callable[[bytes], bool]] = {}
        shared = self._core_subscriptions = context.subscriptions
        shared.by_channel = self.channels.subscribers_by_name
        shared.by_pattern = self.patterns.subscribers_by_name
        shared.by_shard_channel = self.shard_channels.subscribers_by_name
        shared.deliver_to_pattern_subscribers = self._deliver_to_pattern_subscribers
        shared.forward_to_cluster = None
        shared.clients_with_output, shared.resp2_encoder = clients.sessions_to_process, RESP2

    def set_cluster_publisher(self, publish_to_cluster: Callable[[bytes, bytes], None]) -> None:
        """Forward published messages to the other nodes of a cluster."""

        def pass_on(channel: bytes, message: bytes) -> None:
            self._loop.has_called_python = True
            publish_to_cluster(channel, message)

        self._core_subscriptions.forward_to_cluster = pass_on

    # --- subscribing -------------------------------------------------------------------------

    def subscribe(self, session: Session, table: SubscriberTable, names: Iterable[bytes]) -> bytes:
        """Subscribe a session and return one confirmation per name."""
        subscriptions = session.feature_state(Subscriptions)
        if subscriptions is None:
            subscriptions = Subscriptions(self)
            session.start_feature(subscriptions)
            session.is_subscribed = True
            if session.kind is ClientKind.NORMAL:
                session.kind = ClientKind.PUBSUB
        subscribed = table.get_subscribed_names(subscriptions)
        confirmations: list[bytes] = []
        for name in names:
            if name not in subscribed:
                subscribed[name] = None
                table.add(session, name)
                if table is self.patterns and name not in self._matchers:
                    self._matchers[name] = compile_glob(name)
            confirmations.append(
                _encode_subscription_reply(
                    session,
                    table.subscribe_reply_type,
                    name,
                    table.get_subscription_count(subscriptions),
                )
            )
        return b"".join(confirmations)

    def unsubscribe(
        self, session: Session, table: SubscriberTable, names: Collection[bytes]
    ) -> bytes:
        """Unsubscribe a session from these names, or from all if none are given."""
        subscriptions = session.feature_state(Subscriptions) or Subscriptions(self)
        subscribed = table.get_subscribed_names(subscriptions)
        reply_type = table.unsubscribe_reply_type
        confirmations: list[bytes] = []
        for name in names or list(subscribed):
            if name in subscribed:
                self._remove_subscription(session, table, subscribed, name)
            confirmations.append(
                _encode_subscription_reply(
                    session, reply_type, name, table.get_subscription_count(subscriptions)
                )
            )
        if not confirmations:
            confirmations.append(
                _encode_subscription_reply(
                    session, reply_type, None, table.get_subscription_count(subscriptions)
                )
            )
        self._leave_pubsub_mode_if_empty(session, subscriptions)
        return b"".join(confirmations)

    def _remove_subscription(
        self, session: Session, table: SubscriberTable, subscribed: dict[bytes, None], name: bytes
    ) -> None:
        del subscribed[name]
        table.remove(session, name)

    def _leave_pubsub_mode_if_empty(self, session: Session, subscriptions: Subscriptions) -> None:
        """Turn a session back into a normal client if it has no subscriptions left."""
        if not subscriptions.registration_count:
            session.stop_feature(Subscriptions)

    def on_slots_lost(self, slots: Collection[int]) -> None:
        """Unsubscribe clients from shard channels in slots that have moved to another shard."""
        table = self.shard_channels
        for name in [name for name in table.subscribers_by_name if key_slot(name) in slots]:
            for session in list(table.subscribers_by_name[name]):
                subscriptions = session.feature_state(Subscriptions)
                assert subscriptions is not None
                self._remove_subscription(session, table, subscriptions.shard_channels, name)
                session.push(
                    _encode_subscription_reply(
                        session,
                        table.unsubscribe_reply_type,
                        name,
                        table.get_subscription_count(subscriptions),
                    )
                )
                self._leave_pubsub_mode_if_empty(session, subscriptions)

    # --- publishing --------------------------------------------------------------------------

    def publish(self, channel: bytes, message: bytes) -> int:
        """Send a message to the subscribers on this node, and return how many there are."""
        return publish_message(self._core_subscriptions, channel, message)

    def _deliver_to_pattern_subscribers(self, channel: bytes, message: bytes) -> int:
        count = 0
        matchers = self._matchers
        for pattern, listeners in self.patterns.subscribers_by_name.items():
            if matchers[pattern](channel):
                packed = pack_bulk_array((b"pmessage", pattern, channel, message))
                count += deliver_to_subscribers(self._core_subscriptions, listeners, packed)
        if len(matchers) > 2 * len(self.patterns.subscribers_by_name) + 16:
            self._matchers = {name: matchers[name] for name in self.patterns.subscribers_by_name}
        return count

    def publish_shard(self, channel: bytes, message: bytes) -> int:
        """Like `publish`, for a shard channel."""
        listeners = self.shard_channels.subscribers_by_name.get(channel)
        if listeners is None:
            return 0
        return deliver_to_subscribers(
            self._core_subscriptions, listeners, pack_bulk_array((b"smessage", channel, message))
        )

    def deliver_from_cluster(self, channel: bytes, message: bytes, is_sharded: bool) -> None:
        """Send a message that another node of the cluster has forwarded."""
        if is_sharded:
            self.publish_shard(channel, message)
        else:
            self.publish(channel, message)


def _encode_subscription_reply(
    session: Session, reply_type: bytes, name: bytes | None, count: int
) -> bytes:
    encoder = session.encoder
    shown = encoder.null if name is None else bulk(name)
    return b"".join((encoder.push_header(3), bulk(reply_type), shown, integer(count)))
