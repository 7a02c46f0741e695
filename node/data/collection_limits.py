"""The size limits at which a collection changes from a compact to a regular encoding.

Clients can see the name of the encoding, so each value tracks the one that Redis would report. All
values of a node share one `CollectionLimits`, so CONFIG SET takes effect for all of them at once.
"""

from typing import Final
from weakref import WeakSet

from ..core import EncodingLimits
from ..values.producers import IDMP_DEFAULT_DURATION_S, IDMP_DEFAULT_MAXSIZE, IdempotentProducers


class CollectionLimits(EncodingLimits):
    """A node's limits. See `EncodingLimits` for the fields and their defaults."""

    __slots__ = ("stream_idmp_duration", "stream_idmp_maxsize", "stream_producers")

    def __init__(self, **limits: int) -> None:
        super().__init__()
        #: The idempotent producer state of each of the node's streams.
        self.stream_producers: WeakSet[IdempotentProducers] = WeakSet()
        self.stream_idmp_duration = IDMP_DEFAULT_DURATION_S
        self.stream_idmp_maxsize = IDMP_DEFAULT_MAXSIZE
        for name, value in limits.items():
            setattr(self, name, value)

    def register_stream_producers(self, producers: IdempotentProducers) -> None:
        """Track the producers of a stream for as long as it exists."""
        self.stream_producers.add(producers)


#: For values that don't belong to a node.
DEFAULT_COLLECTION_LIMITS: Final = CollectionLimits()
