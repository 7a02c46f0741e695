"""Idempotent XADD: track the entries that producers have added, to ignore repeated requests.

A producer gives each entry a name (XADD with IDMP). If a reply is lost, the producer sends the same
request again and receives the ID of the existing entry.
"""

from collections.abc import Iterable, Iterator
from hashlib import blake2b
from itertools import islice
from typing import Any, Final

from .numbers import INTEGER_MAXIMUM
from .streamids import StreamId, split_stream_id

IDMP_DEFAULT_DURATION_S: Final = 100
IDMP_DURATION_MAX_S: Final = 86_400
IDMP_DEFAULT_MAXSIZE: Final = 100
IDMP_MAXSIZE_MAX: Final = 10_000
#: The number of streams and producers that are checked in one run.
_EXPIRY_CHECKS_PER_RUN: Final = 1000
#: The memory overhead of a producer and of a name, excluding the strings themselves.
_PRODUCER_OVERHEAD_BYTES: Final = 280
_IDEMPOTENT_ID_OVERHEAD_BYTES: Final = 130


class IdempotentProducers:
    """The most recent entries of each of a stream's producers, indexed by name."""

    __slots__ = (
        "__weakref__",
        "added_count",
        "duplicate_count",
        "entry_ids_by_producer",
        "ids_per_producer_max",
        "retention_s",
        "used_bytes",
    )

    def __init__(self, duration_s: int, names_max: int) -> None:
        #: How long names are kept, and the maximum number of names per producer.
        self.retention_s = duration_s
        self.ids_per_producer_max = names_max
        #: Producer -> name -> ID, the oldest first.
        self.entry_ids_by_producer: dict[bytes, dict[bytes, StreamId]] = {}
        #: The total number of names added, and of duplicate requests.
        self.added_count = 0
        self.duplicate_count = 0
        #: Expired names count toward `maxmemory` until another name is added to the stream.
        self.used_bytes = 0

    def maybe_find(self, producer: bytes, name: bytes, now_ms: int) -> StreamId | None:
        """Return the ID of the entry with this name, or None."""
        self.remove_expired(producer, now_ms)
        return self.entry_ids_by_producer.get(producer, {}).get(name)

    def remove_expired(self, producer: bytes, now_ms: int) -> None:
        """Remove a producer's expired names."""
        names = self.entry_ids_by_producer.get(producer)
        if names is None:
            return
        oldest_ms = now_ms - self.retention_s * 1000
        while (
            names and (first := next(iter(names))) and split_stream_id(names[first])[0] < oldest_ms
        ):
            self._remove_oldest(names)
        if not names:
            del self.entry_ids_by_producer[producer]
            self.used_bytes -= _PRODUCER_OVERHEAD_BYTES + len(producer)

    def _remove_oldest(self, names: dict[bytes, StreamId]) -> None:
        name = next(iter(names))
        del names[name]
        self.used_bytes -= _IDEMPOTENT_ID_OVERHEAD_BYTES + len(name)

    def store_ignoring_limits(self, producer: bytes, name: bytes, entry_id: StreamId) -> None:
        """Store a name, regardless of the limits."""
        if producer not in self.entry_ids_by_producer:
            self.entry_ids_by_producer[producer] = {}
            self.used_bytes += _PRODUCER_OVERHEAD_BYTES + len(producer)
        if name not in self.entry_ids_by_producer[producer]:
            self.used_bytes += _IDEMPOTENT_ID_OVERHEAD_BYTES + len(name)
        self.entry_ids_by_producer[producer][name] = entry_id

    def add(self, producer: bytes, name: bytes, entry_id: StreamId) -> None:
        """Record a new entry, dropping the oldest name if the producer has too many."""
        self.store_ignoring_limits(producer, name, entry_id)
        self.added_count = min(self.added_count + 1, INTEGER_MAXIMUM)
        if len(names := self.entry_ids_by_producer[producer]) > self.ids_per_producer_max:
            self._remove_oldest(names)

    def find_duplicate_entry_id(
        self, args: list[bytes], idmp_index: int, first: int, now_ms: int
    ) -> StreamId:
        """Return the existing ID for a repeated XADD, or 0. See `record_xadd` for the arguments."""
        known_id = self.maybe_find(
            args[idmp_index + 1], _idempotent_id_of(args, idmp_index, first), now_ms
        )
        if known_id is not None:
            self.duplicate_count = min(self.duplicate_count + 1, INTEGER_MAXIMUM)
        return known_id or 0

    def record_xadd(
        self, args: list[bytes], idmp_index: int, first: int, entry_id: StreamId
    ) -> bytes:
        """Record the entry that an XADD added, and return its name.

        `idmp_index` is the index of IDMP or IDMPAUTO, and `first` is the index of the first field.
        """
        name = _idempotent_id_of(args, idmp_index, first)
        self.add(args[idmp_index + 1], name, entry_id)
        return name

    def configure(self, duration_s: int | None, names_max: int | None) -> None:
        """Set the limits. Changing them discards all stored names."""
        limits = duration_s or self.retention_s, names_max or self.ids_per_producer_max
        if limits != (self.retention_s, self.ids_per_producer_max):
            self.retention_s, self.ids_per_producer_max = limits
            self.entry_ids_by_producer.clear()
            self.used_bytes = 0

    @property
    def idempotent_id_count(self) -> int:
        """The number of stored names."""
        return sum(map(len, self.entry_ids_by_producer.values()))

    def copy(self) -> IdempotentProducers:
        """Return an independent copy."""
        other = IdempotentProducers(self.retention_s, self.ids_per_producer_max)
        other.entry_ids_by_producer = {
            producer: dict(names) for producer, names in self.entry_ids_by_producer.items()
        }
        other.added_count = self.added_count
        other.duplicate_count = self.duplicate_count
        other.used_bytes = self.used_bytes
        return other


class ProducerExpiryCycle:
    """Periodically removes expired names, even for producers that are no longer active."""

    def __init__(self, streams: Iterable[IdempotentProducers]) -> None:
        self._streams = streams
        self._unchecked_producers: Iterator[tuple[IdempotentProducers, bytes]] = iter(())

    def run(self, now_ms: int) -> None:
        """Check the next batch of producers."""
        batch = [*islice(self._unchecked_producers, _EXPIRY_CHECKS_PER_RUN)]
        for stream, producer in batch:
            stream.remove_expired(producer, now_ms)
        if len(batch) < _EXPIRY_CHECKS_PER_RUN:
            self._unchecked_producers = self._all_producers()

    def _all_producers(self) -> Iterator[tuple[IdempotentProducers, bytes]]:
        for stream in [*self._streams]:
            # Count a stream without producers as a step too. No real producer has an empty name.
            for producer in [*stream.entry_ids_by_producer] or [b""]:
                yield stream, producer


def _idempotent_id_of(args: list[bytes], idmp_index: int, first_field_index: int) -> bytes:
    """Return the name given with IDMP, or an order-independent hash of the fields."""
    if args[idmp_index].upper() == b"IDMP":
        return args[idmp_index + 2]
    pairs = sorted(zip(args[first_field_index::2], args[first_field_index + 1 :: 2], strict=True))
    fields = b"".join(b"%d:%b" % (len(arg), arg) for pair in pairs for arg in pair)
    return blake2b(fields, digest_size=16).digest()


def new_default_producers(limits: Any) -> IdempotentProducers:
    """Return empty `IdempotentProducers` with the node's `stream-idmp-*` settings."""
    return IdempotentProducers(limits.stream_idmp_duration, limits.stream_idmp_maxsize)


def producers_of(stream: Any) -> IdempotentProducers:
    """Return a stream's `IdempotentProducers`, creating it on first use."""
    producers: IdempotentProducers | None = stream.producers
    if producers is None:
        producers = new_default_producers(stream.limits)
        stream.set_idempotent_producers(producers)
    return producers
