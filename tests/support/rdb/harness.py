"""Helpers for the RDB tests: conversion to built-in types, hand-built snapshots and random
values.
"""

from math import inf
from random import Random
from typing import Any, Final

from clustrio.node.core import HashValue, ListValue, SetValue, StreamValue, ZSetValue, checksum
from clustrio.node.data.clock import Clock
from clustrio.node.data.keyspace import Keyspace
from clustrio.node.formats.rdb import KeyspaceSink, ReadOptions, SnapshotReader, SnapshotSink
from clustrio.node.formats.rdb.lengths import encode_string
from clustrio.node.formats.rdb.metadata import METADATA_AUX_FIELD
from clustrio.node.values.streamids import LARGEST_ID, StreamId, split_stream_id, stream_id


def to_builtin(value: Any) -> Any:
    """Convert a value to built-in types that compare by content."""
    if isinstance(value, bytes | bytearray):
        return bytes(value)
    if isinstance(value, SetValue):
        return set(value)
    if isinstance(value, StreamValue):
        return [(split_stream_id(entry_id), fields) for entry_id, fields in value]
    if isinstance(value, ListValue):
        return list(value)
    assert isinstance(value, ZSetValue | HashValue)
    return dict(value.items())


def to_builtin_with_metadata(value: Any) -> Any:
    """Convert a value to built-in types, including a hash's field TTLs and a stream's counters and
    groups.
    """
    if isinstance(value, HashValue):
        return to_builtin(value), {field: value.maybe_expiry_ms(field) for field in value}
    if isinstance(value, StreamValue):
        groups = []
        for name, group in sorted(value.groups.items()):
            pending = []
            group.seek_pending(0, LARGEST_ID)
            while group.next_pending():
                owner = group.current_entry_owner.name
                times = (group.current_delivered_at_ms, group.current_delivery_count)
                pending.append((split_stream_id(group.current_pending_id), owner, *times))
            seen = {each.name: each.seen_time_ms for each in group.consumers.values()}
            groups.append((name, group.last_id, group.entries_read, pending, sorted(seen.items())))
        counters = (value.size, value.first_id, value.last_id, value.max_deleted_id)
        return to_builtin(value), counters, value.entries_added, groups
    return to_builtin(value)


def build_dump_payload(type_number: int, body: bytes, version: int = 10) -> bytes:
    """Build a DUMP payload from a type number and a body, adding the RDB version and the
    checksum.
    """
    data = bytes((type_number,)) + body + version.to_bytes(2, "little")
    return data + checksum(data).to_bytes(8, "little")


def build_snapshot(*parts: bytes, version: bytes = b"0010", with_checksum: bool = True) -> bytes:
    """Build a snapshot by adding the header, the EOF opcode and the checksum to `parts`."""
    data = b"REDIS" + version + b"".join(parts) + b"\xff"
    return data + (checksum(data).to_bytes(8, "little") if with_checksum else bytes(8))


def metadata_field(*command: bytes) -> bytes:
    """Return the AUX field that stores a command as metadata of database 0."""
    value = b"".join(encode_string(arg, False) for arg in (b"0", command[0], *command))
    return b"\xfa" + encode_string(METADATA_AUX_FIELD, False) + encode_string(value, False)


def new_keyspace(clustered: bool = False) -> Keyspace:
    """Return an empty keyspace."""
    return Keyspace(16, clustered, Clock(1000), Random(1))


class FunctionRecordingSink(KeyspaceSink):
    """A keyspace sink that also records the function libraries it loads."""

    def __init__(self, keyspace: Keyspace) -> None:
        super().__init__(
            keyspace, now_ms=1000, drop_expired=True, load_function=self._record_function
        )
        self.keyspace = keyspace
        self.functions: list[bytes] = []

    def _record_function(self, code: bytes) -> None:
        self.functions.append(code)


def load_snapshot(data: bytes, chunk_bytes: int = 1 << 20, **options: Any) -> FunctionRecordingSink:
    """Load a snapshot into a new keyspace, which is available as the `keyspace` of the returned
    sink.
    """
    keyspace = new_keyspace()
    sink = FunctionRecordingSink(keyspace)
    read_snapshot_in_chunks(data, sink, chunk_bytes, **options)
    return sink


def read_snapshot_in_chunks(
    data: bytes, sink: SnapshotSink, chunk_bytes: int = 1 << 20, **options: Any
) -> None:
    """Feed a snapshot to a reader in chunks, and check that the reader consumes all of it."""
    reader = SnapshotReader(ReadOptions(**options), sink)
    for start in range(0, len(data), chunk_bytes):
        reader.feed(data[start : start + chunk_bytes])
    reader.finish()
    assert reader.trailing_data == b""
    assert reader.consumed_bytes == len(data)


# --- random values -------------------------------------------------------------------------------

_BOUNDARY_INTEGERS: Final = (
    0,
    12,
    13,
    63,
    64,
    127,
    128,
    4095,
    4096,
    32767,
    32768,
    8388607,
    8388608,
)
_LARGE_BOUNDARY_INTEGERS: Final = (2**31 - 1, 2**31, 2**63 - 1)


def random_byte_string(random: Random, longest: int = 80) -> bytes:
    """Return a random string: an integer near an encoding boundary, a repeated pattern or noise.
    Some strings are long.
    """
    chance = random.randrange(10)
    if chance < 3:
        number = random.choice(_BOUNDARY_INTEGERS + _LARGE_BOUNDARY_INTEGERS) + random.randint(
            -1, 1
        )
        return b"%d" % max(min(random.choice((number, -number)), 2**63 - 1), -(2**63))
    if chance == 3:
        return random.choice((b"", b"-0", b"007", b"+1", b"9223372036854775808", b"{tag}"))
    if chance == 4:
        return random.choice((b"ab", b"x", b"pattern ")) * random.randint(1, 400)
    size = random.choice((1, 5, 20, 62, 63, 64, longest, random.randrange(longest + 1)))
    return random.randbytes(size)


def random_value(random: Random) -> Any:
    """Return a random value of any type and encoding."""
    return random.choice(
        (_random_string, _random_list, _random_set, _random_zset, _random_hash, _random_stream)
    )(random)


def _random_count(random: Random) -> int:
    return random.choice((1, 2, 5, 20, random.randint(1, 300)))


def _random_string(random: Random) -> bytes | bytearray:
    text = random_byte_string(random, random.choice((80, 5000, 40_000)))
    return bytearray(text) if random.randrange(5) == 0 else text


def _random_list(random: Random) -> ListValue:
    value = ListValue([random_byte_string(random) for _ in range(_random_count(random))])
    if random.randrange(5) == 0:
        value.extend([random.randbytes(random.choice((4095, 4096, 16_370, 20_000)))])
    return value


def _random_set(random: Random) -> SetValue:
    value = SetValue()
    only_integers = random.randrange(2)
    bits = random.choice((8, 16, 32, 62))
    for _ in range(_random_count(random)):
        number = random.randint(-(1 << bits), 1 << bits)
        value.put(b"%d" % number if only_integers else random_byte_string(random))
    return value


def _random_zset(random: Random) -> ZSetValue:
    scores = {}
    for _ in range(_random_count(random)):
        scores[random_byte_string(random)] = random.choice(
            (
                0.0,
                -0.0,
                1.5,
                inf,
                -inf,
                1e300,
                5e-324,
                random.random(),
                float(random.randint(-(2**53), 2**53)),
                float(random.randrange(100)),
            )
        )
    return ZSetValue(scores)


def _random_hash(random: Random) -> HashValue:
    value = HashValue()
    for _ in range(_random_count(random)):
        value.put(random_byte_string(random), random_byte_string(random))
    if random.randrange(3) == 0:
        for field in list(value):
            if random.randrange(2):
                value.expire_field_at(field, random.randint(2000, 2**45))
    return value


def _random_stream(random: Random) -> StreamValue:
    value = StreamValue()
    milliseconds, sequence = random.choice(((0, 1), (5, 5), (2**63 + 9, 3), (1_700_000_000_000, 0)))
    names = [b"name", b"number"]
    for _ in range(_random_count(random)):
        if random.randrange(3):
            sequence += random.choice((1, 1, 1000, 2**40))
        else:
            milliseconds += random.choice((1, 20, 10**6, 2**33))
            sequence = random.randrange(3)
        if random.randrange(6) == 0:
            names = [random_byte_string(random) for _ in range(random.randint(1, 5))]
        fields = [text for name in names for text in (name, random_byte_string(random))]
        value.append(stream_id(milliseconds, sequence), tuple(fields))
    ids = [entry_id for entry_id, _ in value]
    for entry_id in random.sample(ids, len(ids) // random.choice((1, 2, 10, 1000))):
        value.delete(entry_id)
    for number in range(random.randrange(3)):
        _add_group(random, value, b"group%d" % number, ids)
    return value


def _add_group(random: Random, stream: StreamValue, name: bytes, ids: list[StreamId]) -> None:
    group = stream.create_group(name, random.choice(ids), random.choice((-1, 0, 7)))
    assert group is not None
    for number in range(random.randrange(4)):
        consumer = stream.create_consumer(group, b"consumer%d" % number, random.randrange(2**42))
        assert consumer is not None
        for entry_id in random.sample(ids, len(ids) // 3):
            if not group.select_pending(entry_id):
                stream.assign_pending(group, entry_id, consumer, random.randrange(2**42), 3)


def mutate_payload(payload: bytes, random: Random) -> bytes:
    """Return the payload with random corruption before its footer."""
    broken = bytearray(payload[:-10])
    for _ in range(random.randint(1, 4)):
        offset = random.randrange(len(broken)) if broken else 0
        chance = random.randrange(6)
        if chance == 0:
            del broken[offset : offset + random.randint(1, 8)]
        elif chance == 1:
            broken[offset:offset] = random.randbytes(random.randint(1, 8))
        elif chance == 2:
            broken[offset : offset + 1] = random.choice(
                (b"\x81" + b"\xff" * 8, b"\x80\x7f\xff\xff\xff")
            )
        elif chance == 3:
            broken[offset : offset + 4] = b"\xff\xff\xff\xff"
        elif broken:
            broken[offset % len(broken)] = random.randrange(256)
    return bytes(broken) + payload[-10:]
