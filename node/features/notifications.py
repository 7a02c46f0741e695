r"""Keyspace notifications: publishes events about keys.

`notify-keyspace-events` selects the classes of events, and the channels to publish them on:

    K  __keyspace@<database>__:<key>                  the event
    E  __keyevent@<database>__:<event>                the key
    S  __subkeyspace@<database>__:<key>               <event>|<fields>
    T  __subkeyevent@<database>__:<event>             <length of the key>:<key>|<fields>
    I  __subkeyspaceitem@<database>__:<key>\n<field>  the event
    V  __subkeyspaceevent@<database>__:<event>|<key>  the fields

The last four exist only for events about hash fields, which are listed as `2:f1,3:abc`. If the
directive is empty, this module doesn't consume effects, so none are recorded for it.

Usually, only subscribers of this node get the events. With `cluster-share-keyspace-events`, a
primary also publishes them to all other nodes, so one connection to any node gets the events of the
whole cluster. Replicas then publish nothing: their subscribers get the primary's events.
"""

from collections.abc import Callable, Iterator
from typing import Final

from ..data.effects import OPT_IN_EVENT_CLASSES, ConsumerInterest, EffectBatch, KeyEvent
from ..dispatch.context import NodeContext
from .pubsub import PubSub

_HASH_FIELD_CHANNEL_FLAGS: Final = frozenset("STIV")
_CHANNEL_FLAGS: Final = _HASH_FIELD_CHANNEL_FLAGS | {"K", "E"}


class KeyspaceNotifications:
    """The notifications of one node."""

    def __init__(self, context: NodeContext, pubsub: PubSub) -> None:
        self._context = context
        self._pubsub = pubsub
        self._event_classes: frozenset[str] = frozenset()
        self._channel_flags: frozenset[str] = frozenset()
        self.wanted_effects = ConsumerInterest()
        #: Publishes a message on all other nodes; None without a cluster.
        self._publish_to_cluster: Callable[[bytes, bytes], None] | None = None
        context.config.on_change("notify-keyspace-events", self._on_config_change)
        self._on_config_change()

    def _on_config_change(self) -> None:
        """Apply the directive."""
        flags = self._context.config.notify_keyspace_events
        self._channel_flags = flags & _CHANNEL_FLAGS
        self._event_classes = flags - _CHANNEL_FLAGS
        removal_classes = self._event_classes & {"x", "e"}
        self.wanted_effects = ConsumerInterest(
            wants_opt_in_events=not self._event_classes.isdisjoint(OPT_IN_EVENT_CLASSES),
            wants_hash_fields="h" in flags and not flags.isdisjoint(_HASH_FIELD_CHANNEL_FLAGS),
            # Only key misses are events of reads, and only removals happen without a write.
            wants_only_watched_keys="m" not in flags,
            event_prefixes=(b"",) if self._event_classes - removal_classes else (),
            removal_classes="".join(removal_classes),
        )
        effects = self._context.keyspace.effects
        if self._event_classes and self._channel_flags:
            effects.add_consumer(self)
        else:
            effects.remove_consumer(self)

    def set_cluster_publisher(self, publish_to_cluster: Callable[[bytes, bytes], None]) -> None:
        """Set the callback that publishes events to the other nodes of the cluster."""
        self._publish_to_cluster = publish_to_cluster

    def _publish(self, channel: bytes, message: bytes) -> None:
        self._pubsub.publish(channel, message)
        if (
            self._publish_to_cluster is not None
            and self._context.config.cluster_share_keyspace_events
        ):
            self._publish_to_cluster(channel, message)

    def on_effects(self, batch: EffectBatch) -> None:
        """Publish the events of one command."""
        pubsub = self._pubsub
        if self._context.config.cluster_share_keyspace_events:
            if self._context.keyspace.database(0).is_replica:
                return
        elif not (pubsub.channels.subscribers_by_name or pubsub.patterns.subscribers_by_name):
            return
        events = batch.events
        keyspace = self._context.keyspace
        if keyspace.hidden_slots:
            events = tuple(each for each in events if not keyspace.database(0).is_hidden(each.key))
        for event in events:
            if event.event_class in self._event_classes:
                for channel, message in _channel_messages_for_event(event, self._channel_flags):
                    self._publish(channel, message)


def _channel_messages_for_event(
    event: KeyEvent, channels: frozenset[str]
) -> Iterator[tuple[bytes, bytes]]:
    """Yield the (channel, message) pairs for an event, in the same order as Redis."""
    _, name, key, database, fields = event
    if "K" in channels:
        yield b"__keyspace@%d__:%b" % (database, key), name
    if "E" in channels:
        yield b"__keyevent@%d__:%b" % (database, name), key
    if not fields:
        return
    listed = b",".join([b"%d:%b" % (len(field), field) for field in fields])
    if "S" in channels:
        yield b"__subkeyspace@%d__:%b" % (database, key), b"%b|%b" % (name, listed)
    if "T" in channels:
        message = b"%d:%b|%b" % (len(key), key, listed)
        yield b"__subkeyevent@%d__:%b" % (database, name), message
    if "I" in channels and b"\n" not in key:
        for field in fields:
            yield b"__subkeyspaceitem@%d__:%b\n%b" % (database, key, field), name
    if "V" in channels:
        yield b"__subkeyspaceevent@%d__:%b|%b" % (database, name, key), listed
