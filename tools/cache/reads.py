"""The state and the result of one read of a cached function."""

from typing import Any

from attrs import field, frozen

from .entries import Entry, EntryKind
from .tracking import KeyWatch


@frozen
class ReadState:
    """The state of one read: whether it may be cached locally, and the watches set up before it."""

    may_cache_locally: bool
    key_watches: list[KeyWatch] = field(factory=list)


@frozen
class LookupResult:
    """A value and a description of where it came from."""

    value: object
    origin_description: str
    #: Whether the value was already in the cache.
    is_hit: bool = False


def record_in_span(span: Any, found: LookupResult) -> LookupResult:
    """Record the outcome of a call in an OpenTelemetry span."""
    span.set_attributes({"cache.hit": found.is_hit, "cache.source": found.origin_description})
    return found


def describe_hit(state: str, entry: Entry, refresh: str) -> str:
    """Return the description of a hit, as shown by `explain`."""
    absent = "absent, " if entry.kind is EntryKind.ABSENT else ""
    age = f"{entry.age_ms / 1000:.0f} s old"
    return f"{absent}{state}, {age}{', ' if refresh else ''}{refresh}"
