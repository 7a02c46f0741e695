"""Differential tests of streams: the compiled core against the pure-Python core."""

from itertools import islice
from random import Random
from typing import Any

import pytest

from clustrio.node import core
from clustrio.node.core.types.streams import StreamValue
from clustrio.node.data.collection_limits import CollectionLimits
from clustrio.node.data.value_types import copy_value
from clustrio.node.values.streamids import LARGEST_ID, Fields, StreamId, stream_id

compiled: Any = pytest.importorskip(
    "clustrio.node.core.compiled", reason="there is no compiled core"
)
# The compiled collections only accept the CollectionLimits of the compiled core.
pytestmark = pytest.mark.skipif(not core.IS_COMPILED, reason="the pure-Python core was chosen")

_TEXTS = (
    b"",
    b"1",
    b"-5",
    b"007",
    b"9223372036854775807",
    b"x" * 70,
    b"\xff",
    b"text",
    b"y" * 5000,
)


def _random_fields(rng: Random) -> Fields:
    if rng.random() < 0.05:
        return tuple(rng.choices(_TEXTS, k=2 * rng.randrange(1, 4)))
    return (b"name", b"x" * rng.randrange(90), b"count", b"%d" % rng.randrange(-300, 1 << 40))


class StreamPair:
    """Calls the same methods on a compiled and a pure-Python stream, and compares the results."""

    def __init__(self, limits: CollectionLimits) -> None:
        self.both: tuple[Any, Any] = compiled.StreamValue(limits), StreamValue(limits)
        self.groups: list[tuple[Any, Any]] = []

    def call(self, name: str, *arguments: Any) -> Any:
        found, expected = (getattr(each, name)(*arguments) for each in self.both)
        assert found == expected, (name, arguments)
        return found

    def create_group(self, name: bytes, last_id: StreamId) -> None:
        found = tuple(each.create_group(name, last_id, -1) for each in self.both)
        if found[0] is None:
            assert found[1] is None
        else:
            self.groups.append(found)

    def run_random_group_operation(self, rng: Random, ids: list[StreamId]) -> None:
        pair = rng.choice(self.groups)
        name = rng.choice([b"ann", b"bob", b"cleo"])
        entry_id = rng.choice(ids)
        if rng.random() < 0.005:
            found = [
                each.delete_consumer(group, name)
                for each, group in zip(self.both, pair, strict=True)
            ]
        elif rng.random() < 0.3:
            found = [
                each.acknowledge(group, entry_id)
                for each, group in zip(self.both, pair, strict=True)
            ]
        else:
            when_ms = rng.randrange(100)
            count = rng.randrange(9)
            for each, group in zip(self.both, pair, strict=True):
                each.create_consumer(group, name, 7)
                owner = group.consumers[name] if count else group.xnack_placeholder
                each.assign_pending(group, entry_id, owner, when_ms, count)
            found = [0, 0]
        assert found[0] == found[1]

    def check(self) -> None:
        for name in (
            "size",
            "first_id",
            "last_id",
            "max_deleted_id",
            "entries_added",
            "last_entry_id",
            "highest_id",
            "listpacks",
        ):
            found, expected = (getattr(each, name) for each in self.both)
            assert (found() if callable(found) else found) == (
                expected() if callable(expected) else expected
            ), name
        found, expected = (_consumer_group_state(each) for each in self.both)
        assert found == expected


def _consumer_group_state(stream: Any) -> Any:
    return {
        group.name: (
            group.pending_count,
            _pending_entries(group, None),
            _idle_pending_ids(group),
            {
                each.name: (each.pending_count, _pending_entries(group, each))
                for each in group.consumers.values()
            },
        )
        for group in stream.groups.values()
    }


def _idle_pending_ids(group: Any) -> list[StreamId]:
    group.seek_idle(50)
    found = []
    while group.next_idle():
        found.append(group.current_pending_id)
    return found


def _pending_entries(group: Any, consumer: Any) -> list[Any]:
    found = []
    group.seek_pending(0, LARGEST_ID, consumer)
    while group.next_pending():
        owner = group.current_entry_owner.name
        found.append(
            (
                group.current_pending_id,
                owner,
                group.current_delivered_at_ms,
                group.current_delivery_count,
            )
        )
    return found


def _next_id(rng: Random, last: StreamId) -> StreamId:
    choices = (1, 1, 1, 300, 1 << 64, stream_id(70_000, 0) - 5, 1 << 100)
    return last + rng.choice(choices if rng.random() < 0.01 else choices[:-1])


@pytest.mark.parametrize(("node_entries", "node_bytes"), [(4, 0), (100, 4096), (0, 300)])
def test_compiled_stream_matches_pure_stream_on_random_operations(
    seed: int, node_entries: int, node_bytes: int
) -> None:
    rng = Random(f"{seed} {node_entries}")
    limits = CollectionLimits(
        stream_node_max_entries=node_entries, stream_node_max_bytes=node_bytes
    )
    streams = StreamPair(limits)
    last = 0
    ids = [0]
    for turn in range(3000):
        action = rng.randrange(100)
        if action < 50:
            last = _next_id(rng, last)
            ids.append(last)
            streams.call("append", last, _random_fields(rng))
        elif action < 60:
            streams.call("delete", rng.choice(ids))
        elif action < 62:
            longest = max(streams.both[1].size - rng.randrange(60), 0)
            streams.call("trim_to_length", longest, rng.random() < 0.5, rng.choice([0, 0, 20]))
        elif action < 64:
            lowest = ids[-min(rng.randrange(1, 400), len(ids))]
            streams.call("trim_below", lowest, rng.random() < 0.5, rng.choice([0, 0, 20]))
        elif action < 66:
            # The next entries get lower IDs than the deleted ones, as they can after XSETID.
            for entry_id in ids[-rng.randrange(1, 6) :]:
                streams.call("delete", entry_id)
            last = streams.call("last_entry_id")
            streams.call("drop_deleted_above", last)
        elif action < 80:
            low, high = sorted(rng.choices([0, *ids[-300:], LARGEST_ID], k=2))
            streams.call("range", low, high, rng.randrange(5))
            for each in streams.both:
                each.seek(low, high, True)
            for _ in range(5):
                if streams.call("next_entry"):
                    assert streams.both[0].current_entry_id == streams.both[1].current_entry_id
            streams.call("has_entry", low)
        elif action < 82:
            streams.create_group(rng.choice([b"g", b"h"]), 0)
        elif streams.groups:
            streams.run_random_group_operation(rng, ids[-1000:])
        if not turn % 500:
            streams.check()
            assert list(streams.both[0]) == list(streams.both[1])
    streams.check()
    (chosen,) = [each for each in streams.both if type(each) is core.StreamValue]
    copied = copy_value(chosen)
    assert copied.listpacks() == streams.both[1].listpacks()
    assert _consumer_group_state(copied) == _consumer_group_state(streams.both[1])


@pytest.mark.slow
def test_both_cores_reject_same_corrupt_stream_listpacks(seed: int) -> None:
    rng = Random(f"{seed} damage")
    accepted = 0
    for _ in range(800):
        limits = CollectionLimits()
        source = StreamValue(limits)
        last = 0
        for _ in range(rng.randrange(1, 6)):
            last = _next_id(rng, last)
            source.append(last, _random_fields(rng))
        source.delete(source.first_id)
        for first_id, listpack in source.listpacks():
            corrupt = bytearray(listpack)
            for _ in range(rng.randrange(3)):
                corrupt[rng.randrange(len(corrupt))] = rng.choice([0, 1, 2, 3, 0x80, 0xF4, 0xFF])
            streams = StreamPair(limits)
            accepted += streams.call("add_listpack", first_id, bytes(corrupt))
            assert list(streams.both[0]) == list(streams.both[1])
    assert 0 < accepted < 800


def test_stream_iteration_stops_after_largest_possible_id() -> None:
    """DEBUG DIGEST iterates over a stream in this way."""
    stream = core.StreamValue()
    stream.append(LARGEST_ID, (b"a", b"1"))
    assert len([*islice(stream, 2)]) == 1
