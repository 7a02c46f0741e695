"""Invariants that values of all types must satisfy after random commands.

The arguments are either extreme, or come from tiny pools so that requests affect each other.
"""

import gc
import tracemalloc
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import pairwise, product
from pprint import pformat
from random import Random

import pytest

from clustrio.node.data.digest import data_digest
from clustrio.node.data.keyspace import Keyspace
from clustrio.node.data.module_types import Value
from clustrio.node.dispatch.session import ClientKind
from clustrio.node.formats.aof_reader import AofReader
from clustrio.node.formats.rdb import (
    KeyspaceSink,
    RdbMetadata,
    ReadOptions,
    SnapshotReader,
    decode_value_untrusted,
    encode_value,
)
from clustrio.node.persistence.replay import CommandReplayer

from ..support.generation.collisions import WRITES, WriteSequence, draw_forms
from ..support.generation.extremes import FAMILIES_WITH_TYPES, KEYS, RULES, draw_batches, draw_reads
from ..support.generation.requests import Command
from ..support.memory_node import START_MS, DecodedReply, Failure, MemoryNode
from ..support.rdb.datasets import encode_dataset_as_commands, encode_snapshot_chunks

pytestmark = pytest.mark.slow

#: The number of requests before the data is cleared.
_REQUESTS_PER_ROUND = 40
#: The families whose rare states take more requests to reach.
_SEQUENCES_PER_ROUND = {"bloom": 4, "stream": 4, "stream IDs": 20}
_CLOCK_LAG_MS = 1000
_KEYS_ONLY_METHOD = "DUMP and RESTORE"
#: Redis doesn't preserve these either, or its 7.0 format doesn't have them.
_UNSAVED_STREAM_FIELDS = (
    b"active-time",
    b"seen-time",
    b"radix-tree-keys",
    b"radix-tree-nodes",
    b"iids-duplicates",
)


@pytest.fixture
def rounds(request: pytest.FixtureRequest) -> int:
    requests: int = request.config.option.fuzz_inputs
    return requests // _REQUESTS_PER_ROUND


def _primary(maxmemory: str) -> MemoryNode:
    """A node that refuses huge values, and fails the test instead of an "internal error"."""
    node = MemoryNode(maxmemory=maxmemory, rdbcompression="no")
    node.session.may_block = False
    return node


class _ReplayingNode:
    """A node that replays commands like a replica, and asserts that none of them fails."""

    def __init__(self) -> None:
        self.node = MemoryNode()
        self.node.advance(-_CLOCK_LAG_MS)  # What it stores must not depend on its own clock.
        self.keyspace = self.node.machine.keyspace
        self.replay = self.node.machine.parts.construct(CommandReplayer, ClientKind.MASTER)

    def apply(self, *commands: Command) -> None:
        for command in commands:
            self.replay.apply(command)
            assert not self.replay.failed_count, self.node.log.lines
        self.node.take_batches()


def _take_propagated_commands(node: MemoryNode) -> list[Command]:
    return [
        args
        for batch in node.take_batches()
        for each in batch.commands
        for args in ([b"SELECT", b"%d" % each.database], [*each.args])
    ]


def _copy_by_each_method(
    keyspace: Keyspace, node: MemoryNode, other: _ReplayingNode
) -> Iterator[str]:
    """Copy the data to the other node with each method in turn, and yield the method's name."""
    other.apply([b"FLUSHALL"])
    for index in [each.index for each in keyspace.existing_databases() if each.key_count()]:
        node.call("SELECT", index)
        other.apply([b"SELECT", b"%d" % index])
        for key in node.call("KEYS", "*"):
            expire_at_ms = b"%d" % max(node.call("PEXPIRETIME", key), 0)
            other.apply([b"RESTORE", key, expire_at_ms, node.call("DUMP", key), b"ABSTTL"])
    node.call("SELECT", 0)
    yield _KEYS_ONLY_METHOD

    other.apply([b"FLUSHALL"])
    sink = KeyspaceSink(other.keyspace, now_ms=START_MS, drop_expired=False)
    reader = SnapshotReader(ReadOptions(), sink)
    other.node.machine.loading.begin(0, "a snapshot")
    reader.feed(b"".join(encode_snapshot_chunks(keyspace, RdbMetadata(), compress=False)))
    reader.finish()
    other.node.machine.loading.end()
    yield "a snapshot"

    other.apply([b"FLUSHALL"])
    log = AofReader(0)
    other.apply(*log.feed(b"".join(encode_dataset_as_commands(keyspace))))
    while commands := log.finish():
        other.apply(*commands)
    yield "a rewritten AOF"


def _without_unsaved_fields(reply: DecodedReply) -> DecodedReply:
    if reply == START_MS:
        return START_MS - _CLOCK_LAG_MS  # As in Redis, a delivery time can't be in the future.
    if not isinstance(reply, list):
        return reply
    return [
        None if name in _UNSAVED_STREAM_FIELDS else _without_unsaved_fields(value)
        for name, value in pairwise([None, *reply])
    ]


def _state_of_keys(node: MemoryNode) -> str:
    """Return the digest of the data, and what it leaves out: TTLs, counters and consumer groups."""
    state = [data_digest(node.machine.keyspace)]
    for key in KEYS:
        state.append(node.call("PEXPIRETIME", key))
        if (type_name := node.call("TYPE", key)) == "stream":
            state.append(_without_unsaved_fields(node.call("XINFO", "STREAM", key, "FULL")))
        elif type_name == "hash":
            fields = sorted(node.call("HKEYS", key))
            state.append(node.call("HPEXPIRETIME", key, "FIELDS", len(fields), *fields))
    return pformat(state)


def _state_of_indexes(node: MemoryNode) -> list[DecodedReply]:
    state: list[DecodedReply] = []
    for index in sorted(node.call("FT._LIST")):
        info = node.call("FT.INFO", index)
        assert not isinstance(info, Failure), info
        _, *documents = node.call("FT.SEARCH", index, "*", "NOCONTENT")
        state += (index, info[info.index("attributes") + 1], sorted(documents))
    return state


@pytest.mark.parametrize("family", WRITES)
@pytest.mark.parametrize(
    "scale", [1, pytest.param(30, marks=[pytest.mark.nightly, pytest.mark.timeout(1800)])]
)
def test_states_that_colliding_writes_reach_can_be_loaded_and_replicated(
    family: str, seed: int, rounds: int, scale: int
) -> None:
    random = Random(seed)
    forms = draw_forms(family, random)
    node = _primary("300kb")
    replica = _ReplayingNode()
    other = _ReplayingNode()
    keyspace = node.machine.keyspace
    change_count = 0
    for _ in range(rounds * scale * _SEQUENCES_PER_ROUND.get(family, 1)):
        node.call("FLUSHALL")
        replica.apply(*_take_propagated_commands(node))
        _free_flushed_keys(node, replica.node, other.node)
        sequence = WriteSequence(forms, random)
        history: list[Command] = []
        for _ in range(_REQUESTS_PER_ROUND):
            request = sequence.draw()
            assert b"internal error" not in node.send_undecoded(request), (history, request)
            if propagated := _take_propagated_commands(node):
                sequence.record_change()
                history.append(request)
                with _reporting(history):
                    replica.apply(*propagated)
                    _assert_values_can_be_restored(node, replica.node)
        change_count += len(history)
        with _reporting(history):
            keys = _state_of_keys(node)
            indexes = _state_of_indexes(node)
            assert _state_of_keys(replica.node) == keys, "the replica differs"
            assert _state_of_indexes(replica.node) == indexes, "the replica differs"
            for method in _copy_by_each_method(keyspace, node, other):
                assert _state_of_keys(other.node) == keys, f"{method} differs"
                if method != _KEYS_ONLY_METHOD:
                    assert _state_of_indexes(other.node) == indexes, f"{method} differs"
    assert change_count, "no request has changed anything"


def _free_flushed_keys(*nodes: MemoryNode) -> None:
    """A server frees them in the background, but these nodes run no background work."""
    for node in nodes:
        node.session.context.lazy_free.step(lambda: False)


def _assert_values_can_be_restored(*nodes: MemoryNode) -> None:
    """Encoding a t-digest merges its buffered values, so this has to happen on all nodes."""
    for node, key in product(nodes, KEYS):
        if (value := node.machine.keyspace.database(0).get_even_if_expired(key)) is not None:
            decode_value_untrusted(encode_value(value, compress=False))


@contextmanager
def _reporting(history: list[Command]) -> Iterator[None]:
    try:
        yield
    except Exception as failure:
        failure.add_note("after: " + " | ".join(repr(b" ".join(args)[:200]) for args in history))
        raise


def _keys_with_extension_type(node: MemoryNode) -> list[bytes]:
    """The keys whose type is that of an extension."""
    database = node.machine.keyspace.database(0)
    return [key for key in KEYS if isinstance(database.get_even_if_expired(key), Value)]


def _format_batch(batch: list[Command]) -> str:
    return " | ".join(repr(b" ".join(args)[:150]) for args in batch[:2]) + f" ({len(batch)})"


@pytest.mark.parametrize("family", RULES)
def test_values_are_identical_after_replication_dump_rdb_and_aof_rewrite(
    family: str, seed: int, rounds: int
) -> None:
    """This also fails if a command modifies a value but propagates nothing (`unchanged`).

    Computing a digest merges a t-digest's buffered values, so both nodes compute one after each
    request.
    """
    random = Random(seed)
    node = _primary("300kb")
    replica = _ReplayingNode()
    other = _ReplayingNode()
    keyspace = node.machine.keyspace
    has_own_type = False
    for _ in range(rounds // (2 if family in FAMILIES_WITH_TYPES else 8)):
        node.call("FLUSHALL")
        for batch in draw_batches(family, random, _REQUESTS_PER_ROUND):
            print(_format_batch(batch))
            assert b"internal error" not in node.send_undecoded(*batch)
            replica.apply(*_take_propagated_commands(node))
            assert data_digest(replica.keyspace) == data_digest(keyspace), "the replica differs"
        for method in _copy_by_each_method(keyspace, node, other):
            assert data_digest(other.keyspace) == data_digest(keyspace), f"{method} differs"
        has_own_type |= bool(_keys_with_extension_type(node))
    assert has_own_type or family not in FAMILIES_WITH_TYPES, "no request has created a value"


def _memory_usage(node: MemoryNode) -> tuple[int, int]:
    """The bytes that are allocated, and those that count for `maxmemory`."""
    node.tick()
    gc.collect()
    return tracemalloc.get_traced_memory()[0], node.machine.keyspace.budget.used_bytes


@pytest.fixture
def _traced() -> Iterator[None]:
    gc.freeze()  # Otherwise, each collection visits all objects of the process.
    tracemalloc.start()
    yield
    tracemalloc.stop()
    gc.unfreeze()


@pytest.mark.ci_cases("json", "bloom")
@pytest.mark.usefixtures("_traced")
@pytest.mark.parametrize("family", FAMILIES_WITH_TYPES)
def test_accounted_memory_of_extension_value_matches_allocation(
    family: str, seed: int, rounds: int
) -> None:
    """Deleting a key frees about as much memory as was counted for it."""
    random = Random(seed)
    node = _primary("2mb")
    measured = 0
    node.set_effect_recording(False)
    for number in range(rounds):
        node.call("DEL", *KEYS)
        for batch in draw_batches(family, random, _REQUESTS_PER_ROUND):
            node.send_undecoded(*batch)
            if number % 5 and _keys_with_extension_type(node):
                break  # A new value shows what its objects cost.
        node.send_undecoded(*draw_reads(family, random, 5))
        # A copy in another database would keep the value's strings alive.
        for database in node.machine.keyspace.existing_databases()[1:]:
            database.clear()
        for key in _keys_with_extension_type(node):
            if family == "tdigest":
                # A read can shrink a digest, but only a write updates its count.
                node.send_undecoded([b"TDIGEST.ADD", key, b"0"])
            before = _memory_usage(node)
            node.send_undecoded([b"DEL", key])
            after = _memory_usage(node)
            freed = before[0] - after[0]
            counted = before[1] - after[1]
            assert freed < 1.15 * counted + 100
            # Python shares all one-byte strings, which the accounting ignores.
            assert counted < 4 * freed + 1000
            measured += 1
    assert measured
