"""The state and the result of one read of a cached function."""

from collections.abc import Mapping
from typing import Any, Final

import msgspec
from attrs import field, frozen

from ....node.cluster_client.channel import Reply
from ..connections.tracking import KeyWatch
from ..storage.entries import ABSENT, FAILED_LOADS_MAX, Entry, EntryKind
from .values import Codec

#: What `usable_value` returns instead of a value, since a value can be None.
UNUSABLE: Final = object()


@frozen
class ReadState:
    """The state of one read: whether it may be cached locally, and the watches set up before it."""

    may_cache_locally: bool
    key_watches: list[KeyWatch] = field(factory=list)


class LookupResult(msgspec.Struct, frozen=True):
    """A value and a description of where it came from."""

    value: object
    origin_description: str
    #: Whether the value was already in the cache.
    is_hit: bool = False


@frozen
class Miss:
    """The outcome of a read after which the caller must load the value, or wait for it."""

    #: What the key held instead of a usable value.
    entry: Entry | None = None
    #: Whether the entry has a stale value, which other callers receive during the load.
    is_refresh: bool = False
    is_cache_unavailable: bool = False
    #: The number of loads in a row that have ended without a value.
    failed_loads: int = 0

    @property
    def is_failing(self) -> bool:
        """Whether so many loads have failed that the key's callers don't wait for each other."""
        return self.failed_loads >= FAILED_LOADS_MAX

    @property
    def is_loading(self) -> bool:
        """Whether another caller was loading the value."""
        return self.entry is not None and self.entry.kind is EntryKind.LOADING


def usable_value(entry: Entry, tag_generations: Mapping[str, Reply], codec: Codec) -> object:
    """Return the value that an entry holds, or `UNUSABLE`. This decides whether a read is a hit.

    The value may be stale. `tag_generations` must have been read after the entry.
    """
    if not entry.has_value:
        return UNUSABLE
    for tag, generation in entry.body.tags.items():
        if tag_generations.get(tag) != generation:
            return UNUSABLE
    try:
        return ABSENT if entry.kind is EntryKind.ABSENT else codec.decode(entry.body.payload)
    except msgspec.DecodeError, RecursionError:
        # The value was stored by another program, or by a version that used a different type.
        return UNUSABLE


def record_in_span(span: Any, found: LookupResult) -> LookupResult:
    """Record the outcome of a call in an OpenTelemetry span."""
    span.set_attributes({"cache.hit": found.is_hit, "cache.source": found.origin_description})
    return found


def describe_hit(state: str, entry: Entry, refresh: str) -> str:
    """Return the description of a hit, as shown by `explain`."""
    absent = "absent, " if entry.kind is EntryKind.ABSENT else ""
    age_s = (entry.age_ms + 500) // 1000
    return f"{absent}{state}, {age_s} s old{', ' if refresh else ''}{refresh}"
