"""A snapshot contains the data as of its start, whatever happens between its incremental steps."""

from collections.abc import Iterator
from pathlib import Path
from random import Random
from typing import Any, Final

import pytest

from clustrio.node.core import HashValue, StreamValue
from clustrio.node.data.digest import EMPTY_DIGEST, value_digest
from clustrio.node.data.keyspace import Keyspace
from clustrio.node.data.module_types import Value
from clustrio.node.dispatch.context import NodeContext
from clustrio.node.dispatch.session import ClientKind
from clustrio.node.extensions.declaring import preload_module
from clustrio.node.formats.aof_reader import AofReader
from clustrio.node.formats.rdb import (
    KeyspaceSink,
    RdbLayout,
    RdbMetadata,
    ReadOptions,
    SnapshotReader,
    encode_value,
)
from clustrio.node.formats.rewriting import CommandLayout
from clustrio.node.memory.eviction import Eviction
from clustrio.node.migration.atomic.imports import SlotImport
from clustrio.node.modules.time_series.series import Series
from clustrio.node.persistence.replay import CommandReplayer
from clustrio.slots.hashing import key_slot

from ..support.engines import REDIS_8_8
from ..support.generation.extremes import FAMILIES_WITH_TYPES, KEYS, RULES, draw_batches
from ..support.generation.requests import Command
from ..support.memory_node import MemoryNode, node_without_effect_recording
from ..support.rdb.datasets import encode_dataset_as_commands, encode_snapshot_chunks
from ..support.servers import client_of

pytestmark = pytest.mark.slow

_NATIVE_FAMILIES: Final = sorted({*RULES} - {*FAMILIES_WITH_TYPES, "search"})
_TAGS: Final = (b"x", b"y", b"z")
_PCALL_SCRIPT: Final = b"return redis.pcall(unpack(ARGV))"
_LIBRARY: Final = "#!lua name=lib\nredis.register_function('f', function() return %d end)"
_MAXMEMORY: Final = "8mb"
#: For each family, a request template that creates a value large enough to be saved in many chunks.
_LARGE_VALUE_REQUESTS: Final = {
    "list": ("RPUSH", "{}"),
    "set": ("SADD", "{}"),
    "hash": ("HSET", "{}", "v"),
    "sorted-set": ("ZADD", "1", "{}"),
}


class _RandomWorkload:
    """A node, and random operations that change its data."""

    def __init__(self, random: Random, families: list[str]) -> None:
        self.random = random
        self._families = families
        self.node = MemoryNode(maxmemory=_MAXMEMORY, maxmemory_policy="allkeys-lru")
        self.keyspace = self.node.machine.keyspace
        self.machine = self.node.machine
        self.node.session.may_block = False
        self._stream = self.machine.parts.construct(CommandReplayer, ClientKind.MASTER)
        self._import: SlotImport | None = None
        self._chosen_families = families

    def fill(self) -> None:
        """Create values of a few families for later commands to work on."""
        random = self.random
        call = self.node.call
        self._chosen_families = random.sample(self._families, 3)
        self.node.set_effect_recording(random.random() < 0.3)
        call("SELECT", 0)
        if random.random() < 0.5:
            call("FLUSHALL")
        for _ in range(20):
            self._run_commands(8)
        for family in sorted({*self._chosen_families} & {*_LARGE_VALUE_REQUESTS}):
            name, *args = _LARGE_VALUE_REQUESTS[family]
            many = [arg.format(f"{n:060}") for n in range(700) for arg in args]
            key = b"{%b}%b:a" % (random.choice(_TAGS), family.encode())
            self.node.send(["DEL", key], [name, key, *many])
        call("MSET", *(arg for n in range(40) for arg in (f"{{x}}{n}", "s" * n * 5)))
        call("MSET", *(arg for n in range(20) for arg in (n, n)))
        if random.random() < 0.3:
            self._start_or_finish_import()

    def delete_extension_values(self) -> None:
        """Delete the values that Redis can't load, since an occasional command comes from any
        family.
        """
        for database in self.keyspace.existing_databases():
            for key, value, _ in [*database.items()]:
                if isinstance(value, Value):
                    database.remove_even_if_expired(key)

    def run_random_operation(self) -> None:
        """Run a few commands, or occasionally a rarer operation such as eviction."""
        rare = (
            self._expire,
            self._evict,
            self._run_database_operation,
            self._start_or_finish_import,
            self._export_slot,
        )
        if self.random.random() < 0.15:
            self.random.choice(rare)()
        else:
            self._run_commands(4)

    def _run_commands(self, count: int) -> None:
        random = self.random
        owner = random.choice(self._chosen_families)
        tag = random.choice(_TAGS)
        family = "generic" if random.random() < 0.1 else owner
        names = {key: b"{%b}%b:%b" % (tag, owner.encode(), key) for key in KEYS}
        for batch in draw_batches(family, random, count):
            self._run([[names.get(arg, arg) for arg in args] for args in batch[:6]])

    def _run(self, batch: list[Command]) -> None:
        way = self.random.random()
        if way < 0.1:
            batch = [[b"MULTI"], *batch, [b"EXEC"]]
        elif way < 0.2:
            batch = [[b"EVAL", _PCALL_SCRIPT, b"0", *args] for args in batch]
        self.node.take_batches()
        assert b"internal error" not in self.node.send_undecoded(*batch)
        self.node.session.may_block = False  # EXEC has allowed it again.

    def _expire(self) -> None:
        for key in self._some_keys():
            self.node.send(["PEXPIRE", key, self.random.randrange(1, 3000)])
        self.node.advance(1000)
        self.machine.tick(lambda: True)
        for chore in self.machine.chores:
            if chore.name != "snapshot":
                chore.step(bool)

    def _some_keys(self) -> list[bytes]:
        keys = sorted(key for key, _, _ in self.node.session.db.items())
        return self.random.sample(keys, min(len(keys), 5))

    def _evict(self) -> None:
        used_bytes = self.keyspace.budget.used_bytes
        self.node.call("CONFIG", "SET", "maxmemory", max(1, used_bytes * 9 // 10))
        self.node.send(["SET", "new", "1"], ["CONFIG", "SET", "maxmemory", _MAXMEMORY])

    def _run_database_operation(self) -> None:
        random = self.random
        command = random.choice(
            ("FLUSHALL", "FLUSHDB", "SWAPDB 0 1", "SWAPDB 1 2", "SELECT 1", "SELECT 0")
        )
        self.node.send(command.split())
        self.node.call("FUNCTION", "LOAD", "REPLACE", _LIBRARY % random.randrange(9))
        for key in self._some_keys():
            self._stream.apply([b"SET", key, b"from the primary"])

    def _export_slot(self) -> None:
        slots = [key_slot(self.random.choice(_TAGS))]
        for database in self.keyspace.existing_databases():
            self.machine.parts[NodeContext].lazy_free.enqueue_removed_keys(
                database.remove_keys_of_slots(slots)
            )

    def _start_or_finish_import(self) -> None:
        """Start importing a slot, or finish the current import."""
        if self._import is not None:
            self._import.close()
            self._import = None
            return
        # Use an empty slot, so that each key appears only once in the file.
        tag = b"{%d}" % self.random.getrandbits(30)
        while any(
            each.count_keys_in_slot(key_slot(tag)) for each in self.keyspace.existing_databases()
        ):
            tag = b"{%d}" % self.random.getrandbits(30)
        parts = self.machine.parts
        self._import = SlotImport(
            parts[NodeContext],
            parts[Eviction],
            self.machine.gate,
            self.node.session,
            [key_slot(tag)],
        )
        values = [self.node.session.db.get_even_if_expired(key) for key in self._some_keys()]
        for number, value in enumerate(values):
            self._import.store_chunk([b"%b%d" % (tag, number), b"0", encode_value(value)])
        self.keyspace.effects.deliver()


def _keyspace_contents(keyspace: Keyspace) -> dict[object, object]:
    """Return each key's digest, expiration time, field TTLs and stream groups."""

    def details(value: Any) -> object:
        if type(value) is HashValue:
            return {field: value.maybe_expiry_ms(field) for field in value}
        return encode_value(value) if type(value) is StreamValue else None

    found: dict[object, object] = {}
    for database in keyspace.existing_databases():
        for key, value, expire_at_ms in database.items():
            if isinstance(value, Series):
                # A time series stores its own key name, which is only updated some time after an
                # import.
                value.rename(key)
            digest = value_digest(EMPTY_DIGEST, value, False)
            found[database.index, key] = digest, expire_at_ms, details(value)
        for name, each in database.extension_metadata.items():
            found[database.index, name, "metadata"] = [*each.recreate_command]
    return found


def _load_contents(node: MemoryNode, file: bytes) -> dict[object, object]:
    node.send(["FLUSHALL"], ["FUNCTION", "FLUSH"])
    machine = node.machine
    if file.startswith(b"REDIS"):
        load = machine.functions.load_from_snapshot
        sink = KeyspaceSink(machine.keyspace, now_ms=0, drop_expired=False, load_function=load)
        reader = SnapshotReader(ReadOptions(), sink)
        reader.feed(file)
        reader.finish()
    else:
        replay = machine.parts.construct(CommandReplayer, ClientKind.MASTER)
        log = AofReader(0)
        commands = [*log.feed(file)]
        while more := log.finish():
            commands += more
        for command in commands:
            replay.apply(command)
    return {
        **_keyspace_contents(machine.keyspace),
        "functions": [*machine.functions.library_sources()],
    }


def _take_snapshots(seed: int, families: list[str], count: int) -> Iterator[tuple[bytes, bytes]]:
    """Yield each snapshot that was written while commands ran, with the atomic snapshot that it
    must equal.
    """
    # A snapshot takes more steps once some types are defined, which an earlier test may have done.
    for family in FAMILIES_WITH_TYPES:
        preload_module(family)
    random = Random(seed)
    workload = _RandomWorkload(random, families)
    snapshots = workload.machine.snapshots
    keyspace = workload.keyspace
    snapshots.set_spill_function(lambda block: lambda: block)
    while count:
        workload.fill()
        if families is _NATIVE_FAMILIES:
            workload.delete_extension_values()
        functions = workload.machine.functions.library_sources()
        if is_rdb := random.random() < 0.8 or families is _NATIVE_FAMILIES:
            atomic_chunks = encode_snapshot_chunks(keyspace, RdbMetadata(), functions=functions)
        else:
            atomic_chunks = encode_dataset_as_commands(keyspace, functions)
        expected = b"".join(atomic_chunks)
        chunks = list[bytes]()
        snapshot = snapshots.start_snapshot(
            RdbLayout(RdbMetadata(), functions=functions) if is_rdb else CommandLayout(functions),
            tuple,
            large_value_bytes=random.choice((0, 500, 20_000, 1 << 30)),
        )
        snapshot.chunk_bytes = random.choice((1, 1000))
        ends_early = random.random() < 0.2
        pace = random.choice((1, 5, 30))
        while not (snapshot.is_output_fully_taken or snapshot.is_aborted):
            workload.run_random_operation()
            for _ in range(random.randrange(2 * pace + len(chunks) // 10)):
                snapshot.step()
            chunks.append(snapshot.take_ready_bytes())
            if ends_early and random.random() < 0.1:
                snapshot.abort()
                workload.run_random_operation()
        assert snapshot.failure is None
        if snapshot.is_output_fully_taken:
            count -= 1
            yield b"".join(chunks), expected


@pytest.fixture
def count(request: pytest.FixtureRequest) -> int:
    snapshots: int = request.config.option.snapshots
    return snapshots


def test_incremental_snapshot_contains_data_as_of_its_start(seed: int, count: int) -> None:
    loader = node_without_effect_recording()
    for file, expected in _take_snapshots(seed, sorted(RULES), count):
        assert _load_contents(loader, file) == _load_contents(loader, expected)
        assert file[:9] == expected[:9] or not file.startswith(b"REDIS")


@pytest.mark.parametrize("family", RULES)
def test_no_command_modifies_key_before_running_snapshot_saves_it(
    family: str, seed: int, count: int
) -> None:
    """Start a new snapshot for each request. In the test above, most keys have already been saved
    because of an earlier request.
    """
    random = Random(seed)
    node = node_without_effect_recording(maxmemory="100kb")
    loader = node_without_effect_recording()
    node.session.may_block = False
    keyspace = node.machine.keyspace
    metadata = RdbMetadata()
    for _ in range(count // 10):
        node.call("FLUSHALL")
        for batch in draw_batches(family, random, 40):
            node.advance(1)
            expected = b"".join(encode_snapshot_chunks(keyspace, metadata, checksum=False))
            snapshot = node.machine.snapshots.start_snapshot(
                RdbLayout(metadata, checksum=False), tuple
            )
            node.send_undecoded(batch[0])
            node.machine.chores["snapshot"].step(bool)
            file = snapshot.take_batch(1 << 30)
            # The order of keys may differ, and a database may be selected again.
            assert file == expected or _load_contents(loader, file) == _load_contents(
                loader, expected
            ), batch[0]


@pytest.mark.redis_model
def test_redis_loads_incremental_snapshot_with_same_digest(seed: int, count: int) -> None:
    options = ("--enable-debug-command", "yes", "--loglevel", "verbose")
    with REDIS_8_8.start(*options) as server, client_of(server) as client:
        # The workload's clock is in the past, so Redis would expire hash fields at unpredictable
        # times.
        client.call("DEBUG", "SET-ACTIVE-EXPIRE", 0)
        path = Path(client.call("CONFIG", "GET", "dir").items[1].text.decode(), "dump.rdb")
        for file, expected in _take_snapshots(seed, _NATIVE_FAMILIES, count // 5):
            digests = []
            for each in (expected, file):
                path.write_bytes(each)
                assert client.call("DEBUG", "RELOAD", "NOSAVE").text == b"OK", server.log()[-500:]
                digests.append(client.call("DEBUG", "DIGEST").text)
            assert digests[0] == digests[1]
            assert digests[0].strip(b"0")
