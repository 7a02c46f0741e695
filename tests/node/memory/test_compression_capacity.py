"""No command reduces the capacity of a compressed node, unless it adds data.

The requests are generated from the command declarations, so new commands are covered automatically.
The node is small by default, so its dictionary and samples are scaled down too. Use
`--compressed-kilobytes 12288` for a node of a realistic size.
"""

from collections.abc import Callable, Iterator, Sequence
from hashlib import shake_128
from itertools import count
from json import dumps
from random import Random

import pytest
from attrs import evolve

from clustrio.node.core import IS_COMPILED
from clustrio.node.core.store.dictionaries import train
from clustrio.node.data import compression, dictionary_trials
from clustrio.node.dispatch.argument_syntax import Argument, ArgumentType

from ...support.generation.extremes import RULES
from ...support.generation.requests import ArgumentGenerator, Command, Rule
from ...support.generation.vocabulary import one_of_values
from ...support.memory_node import CommandArg, Failure, MemoryNode, as_bytes
from ...support.raw import encode_command
from .test_compression_limit import CompressionNode

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not IS_COMPILED, reason="too many commands for the pure-Python core"),
]

#: In a request, these stand for each existing key, and for a missing key that belongs to it.
_KEY_NUMBER_PLACEHOLDER = b"#####"
_EXISTING_KEY = b"{k}old" + _KEY_NUMBER_PLACEHOLDER
_MISSING_KEY = b"{k}new" + _KEY_NUMBER_PLACEHOLDER
#: The generated requests often name these members.
_MEMBERS = ("x", "y", "z", "a", "b", "1")
#: A request that makes a value larger by more than this adds data.
_GROWTH_MAX_BYTES = 4
_DRAWS = 40
_SCRIPT = """
for number = 0, ARGV[1] - 1 do
    local request = {}
    for index = 2, #ARGV do
        request[index - 1] = string.gsub(ARGV[index], '#####', string.format('%05d', number))
    end
    redis.pcall(unpack(request))
end
"""


def compressible_strings(number: int, how_many: int) -> list[str]:
    """Return strings of 60 bytes, of which only 12 differ between keys."""
    common = shake_128(b"common")
    own = shake_128(b"%d" % number)
    first, second = common.hexdigest(24 * how_many), own.hexdigest(6 * how_many)
    return [first[48 * n : 48 * n + 48] + second[12 * n : 12 * n + 12] for n in range(how_many)]


def hash_field_args(number: int) -> list[CommandArg]:
    names = [*_MEMBERS, *map(str, range(10, 40))]
    values = ["1", "2", *compressible_strings(number, 34)]
    return [each for pair in zip(names, values, strict=True) for each in pair]


def zadd_args(number: int) -> list[CommandArg]:
    # If all keys had the same scores and offsets, a dictionary would contain those, and any change
    # would make the values less compressible.
    random = Random(number)
    pairs = [(str(score), member) for score, member in enumerate(_MEMBERS)]
    pairs += [
        (str(random.randint(10, 99)), x[random.randrange(4) :])
        for x in compressible_strings(number, 30)
    ]
    return [each for pair in pairs for each in pair]


#: For each kind of value: the command families for it, and the request that creates a value.
_VALUE_KINDS: dict[str, tuple[str, Callable[[int], Sequence[CommandArg]]]] = {
    "string": (
        "generic string bitmap",
        lambda n: ["SET", _EXISTING_KEY, "".join(compressible_strings(n, 34))],
    ),
    "long string": (
        "string bitmap",
        lambda n: ["SET", _EXISTING_KEY, "".join(compressible_strings(n, 280))],
    ),
    "hash": ("generic hash", lambda n: ["HSET", _EXISTING_KEY, *hash_field_args(n)]),
    "hash with TTLs": (
        "hash",
        lambda n: ["HSETEX", _EXISTING_KEY, "EX", 10**7, "FIELDS", 36, *hash_field_args(n)],
    ),
    "list": (
        "generic list",
        lambda n: ["RPUSH", _EXISTING_KEY, *_MEMBERS, *compressible_strings(n, 15), *_MEMBERS],
    ),
    "set": (
        "generic set",
        lambda n: ["SADD", _EXISTING_KEY, *_MEMBERS, *compressible_strings(n, 30)],
    ),
    "sorted set": ("generic sorted-set geo", lambda n: ["ZADD", _EXISTING_KEY, *zadd_args(n)]),
    "document": (
        "generic json",
        lambda n: [
            "JSON.SET",
            _EXISTING_KEY,
            "$",
            dumps({"a": [1, 2], "b": True, "c": compressible_strings(n, 34)}),
        ],
    ),
    "HyperLogLog": (
        "hyperloglog",
        lambda n: [
            "PFADD",
            _EXISTING_KEY,
            *_MEMBERS,
            *range(500),
            *(f"{n} {m}" for m in range(60)),
        ],
    ),
}


def encode_for_key(request: Sequence[CommandArg], number: int) -> bytes:
    return encode_command([*map(as_bytes, request)]).replace(
        _KEY_NUMBER_PLACEHOLDER, b"%05d" % number
    )


def encode_for_all_keys(request: Sequence[CommandArg], key_count: int) -> bytes:
    encoded = encode_command([*map(as_bytes, request)])
    return b"".join(
        encoded.replace(_KEY_NUMBER_PLACEHOLDER, b"%05d" % number) for number in range(key_count)
    )


def encode_as_pipeline(request: Command, key_count: int) -> bytes:
    return encode_for_all_keys(request, key_count)


def encode_as_transaction(request: Command, key_count: int) -> bytes:
    return b"MULTI\r\n" + encode_for_all_keys(request, key_count) + b"EXEC\r\n"


def encode_as_script(request: Command, key_count: int) -> bytes:
    return encode_command([b"EVAL", _SCRIPT.encode(), b"0", b"%d" % key_count, *request])


class RequestProbe(MemoryNode):
    """A node with one uncompressed value, on which requests are tried."""

    def __init__(self, kind: str) -> None:
        super().__init__(maxmemory="1mb", rdbcompression="no")
        self.set_effect_recording(False)
        self.session.may_block = False
        self._creation = _VALUE_KINDS[kind][1](0)
        self._reset()
        self._size_bytes = self._data_bytes()
        self._has_field_index = bool(self.machine.keyspace.field_ttl_index_bytes)

    def _reset(self) -> None:
        for database in self.machine.keyspace.existing_databases():
            if database.key_count():
                database.clear()
        self.machine.keyspace.measure_field_ttl_index()
        self.send_undecoded(self._creation)

    def _data_bytes(self) -> int:
        """Return the size of the values, regardless of how they are stored."""
        keyspace = self.machine.keyspace
        size_bytes = 0
        for database in keyspace.existing_databases():
            self.call("SELECT", database.index)
            size_bytes += sum(map(self._value_bytes, self.call("KEYS", "*")))
        self.call("SELECT", 0)
        return size_bytes

    def _value_bytes(self, key: bytes) -> int:
        # In the DUMP of a hash, the size of the field TTLs depends on the encoding.
        if self.call("TYPE", key) == "hash":
            return sum(len(each) + 1 for each in self.call("HKEYS", key) + self.call("HVALS", key))
        return len(self.call("DUMP", key))

    def rank(self, request: Command) -> int | None:
        """Return how well a request exercises its command, or None if it must not be used."""
        keyspace = self.machine.keyspace
        if request[0].upper() == b"SORT" and b"STORE" in map(bytes.upper, request):
            return None  # The result is new data, which may be too large to compress.
        if request[0].upper() == b"RESTORE" and b"REPLACE" in map(bytes.upper, request):
            return None  # The payload is new data, possibly of a type that isn't compressed.
        effects = keyspace.effects
        dirty = effects.dirty
        reply = self.call(*request)
        if effects.dirty == dirty:
            # A null reply may mean that the command would block.
            return None if reply is None else 0 if isinstance(reply, Failure) else 1
        growth_bytes = self._data_bytes() - self._size_bytes
        # Random bytes take more space than a longer, compressible string that they replace.
        random_bytes = sum(len(arg) for arg in request if not arg.isascii())
        # The first field TTL of a hash adds an entry to an index.
        has_new_index = keyspace.field_ttl_index_bytes and not self._has_field_index
        has_grown = max(growth_bytes, random_bytes) > _GROWTH_MAX_BYTES
        adds_data = has_grown or keyspace.key_count() > 1 or has_new_index
        self._reset()
        if adds_data:
            return None
        return 3 if growth_bytes > -self._size_bytes // 4 else 2

    def choose_request(self, rule: Rule, random: Random, draws: int) -> tuple[int, Command] | None:
        """Return the best of some requests: ideally, one that changes the value a little."""

        def vocabulary(argument: Argument) -> ArgumentGenerator:
            if argument.type is ArgumentType.KEY:
                return lambda random: [random.choice((_EXISTING_KEY, _EXISTING_KEY, _MISSING_KEY))]
            if argument.name in ("seconds", "milliseconds", "ttl"):
                return one_of_values("100000000")
            return rule.vocabulary(argument)

        best = None
        own_rule = evolve(rule, vocabulary=vocabulary)
        for _ in range(draws):
            request = own_rule.draw(random, (1, 2))
            rank = self.rank(request) if _EXISTING_KEY in request else None
            if rank is not None and (best is None or rank > best[0]):
                best = rank, request
            if rank == (1 if rule.weight == 1 else 3):  # Only reads have this weight.
                break
        return best


class FilledNode(CompressionNode):
    """A cache that is 65% full of compressed values of one kind."""

    def __init__(self, kind: str, limit_bytes: int) -> None:
        super().__init__("allkeys-lru", maxmemory=limit_bytes)
        self.limit_bytes = limit_bytes
        self._creations = list[bytes]()
        for number in count():
            self._creations.append(encode_for_key(_VALUE_KINDS[kind][1](number), number))
            self.run(self._creations[-1])
            assert self.budget.evicted_count == 0
            if self.used_bytes > 0.65 * limit_bytes:
                self._compress_all()
                if (
                    self.codec.current_dictionary is not None
                    and self.used_bytes > 0.645 * limit_bytes
                ):
                    break
        self.key_count = len(self._creations)

    @property
    def used_bytes(self) -> int:
        return int(self.budget.used_bytes + self.compression.used_bytes)

    def _compress_all(self) -> None:
        self.finish_background_work()
        self.session.db.compress_some(0, 1 << 62, False)
        self.codec.uncompressed_written_bytes = 0

    def run(self, data: bytes) -> None:
        """Send requests. The background work only runs while they have to wait."""
        self.machine.process_input(self.session, data)
        self.peak_bytes = max(self.peak_bytes, self.used_bytes)
        for _ in range(100_000):
            if self.session.current_wait is None:
                return
            self.finish_jobs()
            self.machine.chores.run_next()
            for session in self.machine.clients.pop_sessions_to_process():
                self.machine.run_backlog(session)
        raise AssertionError("the requests wait forever")

    def capacity_problems(self, data: bytes) -> Iterator[str]:
        """Run requests, yield the ways in which they have reduced the capacity, and undo them."""
        keyspace = self.machine.keyspace
        before_bytes = self.used_bytes
        self.peak_bytes = 0
        dirty = keyspace.effects.dirty
        index_bytes = keyspace.field_ttl_index_bytes
        self.run(data)
        self.finish_background_work()
        # Shortening a field's TTL adds an entry to an index, with or without compression.
        before_bytes += max(0, keyspace.field_ttl_index_bytes - index_bytes)
        if self.budget.evicted_count:
            yield f"evicted {self.budget.evicted_count} of {self.key_count} keys"
        if self.peak_bytes > 1.15 * self.limit_bytes:
            yield f"peaked at {self.peak_bytes / self.limit_bytes:.0%} of maxmemory"
        if self.used_bytes > 1.1 * before_bytes:
            yield f"settled at {self.used_bytes / before_bytes:.0%} of the previous usage"
        if keyspace.effects.dirty != dirty or self.budget.evicted_count:
            for database in keyspace.existing_databases():
                database.clear()
            keyspace.measure_field_ttl_index()
            if self.budget.evicted_count:
                self.budget.evicted_count = 0
                self.finish_background_work()
            self.run(b"".join(self._creations))
        self._compress_all()


def train_dictionary_for(kind: str) -> bytes | None:
    """Train a dictionary in advance, because a small node takes too few samples for one."""
    node = MemoryNode()
    for number in range(100):
        node.machine.process_input(
            node.session, encode_for_key(_VALUE_KINDS[kind][1](number), number)
        )
    for key in node.call("KEYS", "*"):
        node.session.db.pack_value_inline(key)
    return train(node.session.db.sample_values(100))


def rules_for(kind: str) -> Iterator[tuple[Rule, bool]]:
    """Yield the commands to run on a kind of value, and whether they are meant for it.

    The commands for types that are never compressed are spread over all kinds. They fail, but may
    have opened the value by then.
    """
    yield from ((rule, True) for family in _VALUE_KINDS[kind][0].split() for rule in RULES[family])
    known = {name for names, _ in _VALUE_KINDS.values() for name in names.split()}
    others = [rule for family in sorted({*RULES} - known) for rule in RULES[family]]
    yield from ((rule, False) for rule in others[[*_VALUE_KINDS].index(kind) :: len(_VALUE_KINDS)])


@pytest.fixture
def node(kind: str, pytestconfig: pytest.Config, monkeypatch: pytest.MonkeyPatch) -> FilledNode:
    least_kilobytes = 640 if kind == "long string" else 0
    limit_bytes = max(pytestconfig.option.compressed_kilobytes, least_kilobytes) * 1024
    for module, name in (
        (compression, "DICTIONARY_MEMORY_BYTES"),
        (dictionary_trials, "_SAMPLE_MIN_BYTES"),
    ):
        monkeypatch.setattr(module, name, min(getattr(module, name), limit_bytes // 12))
    content = train_dictionary_for(kind)
    monkeypatch.setattr(dictionary_trials, "train", lambda samples: content)
    return FilledNode(kind, limit_bytes)


@pytest.mark.ci_cases("string", "hash")
@pytest.mark.parametrize("kind", _VALUE_KINDS)
def test_command_adding_no_data_keeps_compressed_node_capacity(
    node: FilledNode, kind: str, seed: int
) -> None:
    probe = RequestProbe(kind)
    problems = []
    edit_count = 0
    assert node.used_bytes + node.codec.usage_stats()[2] > 1.3 * node.limit_bytes, (
        "too little is saved"
    )
    for rule, is_for_this_kind in rules_for(kind):
        found = probe.choose_request(
            rule, Random(f"{seed} {rule.full_name}"), _DRAWS if is_for_this_kind else 4
        )
        if found is None:
            continue
        rank, request = found
        edit_count += rank == 3
        for send in (encode_as_pipeline, encode_as_transaction, encode_as_script):
            description = f"{b' '.join(request)[:100]!r} {send.__name__}"
            data = send(request, node.key_count)
            problems += [f"{description}: {each}" for each in node.capacity_problems(data)]
    assert not problems, "\n".join(problems)
    assert edit_count, "no request has modified a value"


@pytest.mark.parametrize("kind", ["sorted set"])
@pytest.mark.parametrize("send", [encode_as_pipeline, encode_as_transaction])
def test_writers_resume_without_tick_when_packing_frees_too_little_memory(
    node: FilledNode, send: Callable[[Command, int], bytes]
) -> None:
    node.run(send([b"SORT", _EXISTING_KEY, b"ALPHA", b"STORE", _EXISTING_KEY], node.key_count))
    node.run(encode_for_all_keys(["SET", _MISSING_KEY, "x"], node.key_count))
    assert node.budget.evicted_count
