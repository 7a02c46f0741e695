"""Check that both cores compress the same values, and that compression only affects memory
usage.
"""

import gc
import tracemalloc
from collections.abc import Iterator
from contextlib import contextmanager
from random import Random
from time import perf_counter_ns
from typing import Any

import pytest

from clustrio.node import core
from clustrio.node.core import plain
from clustrio.node.core.store import dictionaries
from clustrio.node.data.digest import data_digest
from clustrio.slots.hashing import key_slot

from ...support.compressing import force_compression, sample_dictionary, sample_text
from ...support.memory_node import MemoryNode, node_without_effect_recording

_UNLIMITED_BYTES = 1 << 62
needs_compiled = pytest.mark.skipif(not core.IS_COMPILED, reason="there is no compiled core")


@pytest.fixture(
    params=[
        "pure",
        pytest.param("compiled", marks=needs_compiled),
        pytest.param("compiled without C calls", marks=needs_compiled),
    ]
)
def core_module(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Any:
    """Return the module of the core under test."""
    if request.param == "compiled without C calls":
        monkeypatch.setattr(dictionaries, "zstd_library_path", lambda: "")
    return plain if request.param == "pure" else core


@pytest.fixture(autouse=True)
def _free_dictionaries() -> Iterator[None]:
    """Collect the test's stores, because a process can only have 256 dictionaries."""
    yield
    gc.collect(1)


def new_store(module: Any, seed: int = 0x9E3779B97F4A7C15) -> Any:
    store = module.Store(module.ClockBase(1000), module.EffectsBase(), module.MemoryBudget(), seed)
    store.codec = module.Codec(perf_counter_ns)
    assert store.codec.set_dictionary(sample_dictionary())
    return store


def fill_with_samples(store: Any, count: int, tag: bytes = b"") -> dict[bytes, bytes]:
    values = {b"%b%d" % (tag, number): sample_text(number) for number in range(count)}
    for key, value in values.items():
        store.set(key, value)
    return values


def run_compression_round(store: Any, retries: bool = False) -> int:
    """Compress a whole store, and return the number of steps."""
    position = 0
    steps = 1
    while position := store.compress_some(position, 2000, retries):
        steps += 1
    return steps


# --- stores ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("size", [64, 255, 256, 257, 1023, 1024, 16_384, 65_000])
def test_compressed_string_saves_memory_and_reads_back_unchanged(
    core_module: Any, size: int
) -> None:
    store = new_store(core_module)
    value = sample_text(1, 20_000)[:size]
    store.set(b"k", value)
    store.set_expiry(b"k", 5000)
    assert store.saved_bytes(b"k") >= size // 8
    assert store.codec.usage_stats() == (1, 1, store.saved_bytes(b"k"))
    assert (
        store.get(b"k") == store.lookup_no_touch(b"k") == store.get_even_if_expired(b"k") == value
    )
    assert [*store.items_of_slot(key_slot(b"k"))] == [(b"k", value, 5000)]
    assert store.entry_bytes(b"k") < size * 7 // 8 + 64
    assert store.remove_many([b"k"]) == []
    assert (store.codec.usage_stats(), store.used_bytes) == ((1, 0, 0), 0)


@pytest.mark.parametrize("value", [b"", b"a" * 63, b"a" * 65_001, Random(1).randbytes(500)])
def test_too_short_too_long_and_random_strings_stay_uncompressed(
    core_module: Any, value: bytes
) -> None:
    store = new_store(core_module)
    store.set(b"k", value)
    run_compression_round(store)
    assert (store.get(b"k"), store.saved_bytes(b"k")) == (value, 0)
    assert store.codec.compressions == (len(value) == 500)


def test_nothing_is_compressed_while_memory_is_plentiful(core_module: Any) -> None:
    store = new_store(core_module)
    store.codec.compress_above_used_bytes = _UNLIMITED_BYTES
    values = fill_with_samples(store, 50)
    fill_with_samples(store, 50)
    assert store.codec.compressions == 0
    assert store.codec.uncompressed_written_bytes == sum(map(len, values.values()))


@pytest.mark.parametrize("tag", [b"", b"{one slot}"])
def test_compression_round_changes_only_memory_usage(core_module: Any, tag: bytes) -> None:
    store = new_store(core_module)
    store.set_access_tracking(core.TRACK_LAST_ACCESS)
    store.codec.compress_above_used_bytes = _UNLIMITED_BYTES
    values = fill_with_samples(store, 200, tag)
    store.clock.now_ms += 7000
    store.begin_saving()
    store.mark_saved(tag + b"0")
    before = store.used_bytes
    assert run_compression_round(store) > 5
    assert store.codec.usage_stats()[1] == store.codec.compressions == 200
    assert store.budget.used_bytes == store.used_bytes < before * 0.7
    assert {key: store.get_even_if_expired(key) for key in values} == values
    assert {store.idle_s(key) for key in values} == {7}
    assert [key for key in values if not store.is_unsaved(key)] == [tag + b"0"]
    assert (store.hits, store.effects.dirty) == (0, 0)


def test_reads_store_hot_keys_decompressed_but_rarely_cold_keys(core_module: Any) -> None:
    store = new_store(core_module)
    store.codec.decompress_below_used_bytes = _UNLIMITED_BYTES
    values = fill_with_samples(store, 800)
    assert all(store.get(key) == value for key, value in values.items())
    assert 20 < store.codec.hot_decompressions < 80
    store.codec.decompressions = 0
    for _ in range(300):
        assert [store.get(b"%d" % number) for number in range(10)] == [*values.values()][:10]
    assert store.codec.decompressions < 500
    assert not any(store.saved_bytes(b"%d" % number) for number in range(10))


def test_frequently_overwritten_key_is_stored_uncompressed(core_module: Any) -> None:
    store = new_store(core_module)
    store.codec.decompress_below_used_bytes = _UNLIMITED_BYTES
    for number in range(1000):
        store.set(b"k", sample_text(number))
    assert store.codec.compressions < 200
    assert store.codec.uncompressed_written_bytes == len(store.get(b"k"))


@pytest.mark.parametrize("reason", ["no memory", "no-touch"])
def test_hot_key_stays_compressed_without_free_memory_or_with_no_touch(
    core_module: Any, reason: str
) -> None:
    store = new_store(core_module)
    store.set(b"k", sample_text(1))
    store.is_no_touch = reason == "no-touch"
    store.codec.decompress_below_used_bytes = (
        _UNLIMITED_BYTES if store.is_no_touch else store.used_bytes
    )
    for _ in range(300):
        store.get(b"k")
    assert store.saved_bytes(b"k") > 0


def test_compression_on_write_backs_off_after_incompressible_values(core_module: Any) -> None:
    store = new_store(core_module)
    rng = Random(1)
    for number in range(1000):
        store.set(b"random %d" % number, rng.randbytes(4096))
    assert store.codec.compressions < 64 + 1000 // 16 + 1
    run_compression_round(store)
    run_compression_round(store)
    assert store.codec.compressions == 1000
    fill_with_samples(store, 100)
    assert store.codec.set_dictionary(sample_dictionary(1))
    for number in range(1000):
        store.remove_even_if_expired(b"random %d" % number)
    run_compression_round(store, retries=True)
    assert store.codec.usage_stats()[:2] == (1, 100)


def test_compression_round_compresses_values_skipped_during_backoff(core_module: Any) -> None:
    store = new_store(core_module)
    rng = Random(1)
    for number in range(100):
        store.set(b"random %d" % number, rng.randbytes(50_000))
    values = fill_with_samples(store, 100)
    assert store.codec.usage_stats()[1] < 50
    assert store.codec.uncompressed_written_bytes > 50 * len(values[b"0"])
    run_compression_round(store)
    assert store.codec.usage_stats()[1] == 100


def test_compression_dictionary_is_freed_with_its_last_value(core_module: Any) -> None:
    store = new_store(core_module)
    values = fill_with_samples(store, 30)
    assert store.codec.set_dictionary(sample_dictionary(1))
    assert store.codec.usage_stats()[:2] == (2, 30)
    run_compression_round(store)
    assert store.codec.usage_stats()[:2] == (1, 30)
    assert store.codec.set_dictionary(None)
    assert {key: store.get(key) for key in values} == values
    removed = store.remove_keys_of_slots()
    assert store.codec.usage_stats()[:2] == (1, 30)
    assert removed.free(1000) == []
    assert store.codec.usage_stats() == (0, 0, 0)


@pytest.mark.parametrize("how", ["exchange", "adopt the table", "adopt the keys"])
def test_moved_compressed_values_outlive_source_store_and_codec(core_module: Any, how: str) -> None:
    source, target = new_store(core_module), new_store(core_module, 5 << 64)
    values = fill_with_samples(source, 30, b"{t}")
    target.codec = None
    if how == "exchange":
        target.swap_keys_with(source)
    else:
        if how == "adopt the keys":
            target.set(b"hashed with another secret", b"")
        target.adopt_slot(key_slot(b"t"), source)
    assert source.used_bytes == 0
    del source
    gc.collect(1)
    target.defrag_some(1 << 40, True)
    assert {key: target.get(key) for key in values} == values
    assert all(target.saved_bytes(key) > 0 for key in values)
    target.remove_keys_of_slots()
    assert target.used_bytes == 0


def test_sample_values_returns_compression_candidates_uncompressed(core_module: Any) -> None:
    store = new_store(core_module)
    assert store.sample_values(10) == []
    values = fill_with_samples(store, 5)
    store.set(b"short", b"x")
    assert set(store.sample_values(300)) == set(values.values())
    assert store.hits == 0


@needs_compiled
def test_compression_dictionary_count_is_limited_and_ids_are_reused() -> None:
    store = new_store(core)
    count = 0
    while store.codec.set_dictionary(sample_dictionary()):
        store.set(b"%d" % count, sample_text(count))
        count += 1
    assert store.codec.usage_stats()[:2] == (count, count)
    assert all(store.get(b"%d" % number) == sample_text(number) for number in range(count))
    store.remove_even_if_expired(b"0")
    assert store.codec.set_dictionary(sample_dictionary())
    store.remove_keys_of_slots()
    assert store.codec.usage_stats() == (1, 0, 0)


# --- commands -------------------------------------------------------------------------------------

_SAMPLE_STRINGS = [sample_text(number, 8) for number in range(12)]
_SETUP_REQUESTS_BY_TYPE: dict[str, list[list[Any]]] = {
    "string": [["SET", "k", sample_text(1)]],
    "edited": [["SET", "k", sample_text(1)], ["APPEND", "k", "x"]],
    "hash": [["HSET", "k", *_SAMPLE_STRINGS]],
    "list": [["RPUSH", "k", *_SAMPLE_STRINGS]],
    "set": [["SADD", "k", *_SAMPLE_STRINGS]],
    "zset": [["ZADD", "k", number, text] for number, text in enumerate(_SAMPLE_STRINGS)],
    "json": [["JSON.SET", "k", "$", b'{"text":"%b"}' % sample_text(1)]],
}


def compressing_node() -> tuple[MemoryNode, Any]:
    """Return a node that compresses new values and doesn't thaw them, and its first database."""
    node = node_without_effect_recording()
    codec = core.Codec(perf_counter_ns)
    assert codec.set_dictionary(sample_dictionary())
    node.machine.keyspace.use_codec(codec)
    return node, node.machine.keyspace.database(0)


def store_compressed(node: MemoryNode, database: Any, kind: str) -> None:
    node.send(*_SETUP_REQUESTS_BY_TYPE[kind])
    database.pack_value_inline(b"k")
    run_compression_round(database)
    assert database.saved_bytes(b"k") > 0


@pytest.mark.parametrize("kind", _SETUP_REQUESTS_BY_TYPE)
def test_compression_is_transparent_to_clients(kind: str) -> None:
    (node, database) = compressing_node()
    other = node_without_effect_recording()
    other.send(*_SETUP_REQUESTS_BY_TYPE[kind])
    store_compressed(node, database, kind)
    assert node.call("MEMORY", "USAGE", "k") == pytest.approx(database.used_bytes, abs=80)
    watcher = node.connect_resp3()
    watcher.send(["CLIENT", "TRACKING", "ON", "BCAST"], ["WATCH", "k"])
    node.advance(5000)
    assert database.codec.set_dictionary(sample_dictionary(1))
    run_compression_round(database)
    assert node.call("OBJECT", "IDLETIME", "k") == 5
    assert watcher.take_pushed() == []
    assert watcher.send(["MULTI"], ["EXEC"]) == ["OK", []]
    requests = [["TYPE", "k"], ["OBJECT", "ENCODING", "k"], ["STRLEN", "k"], ["COPY", "k", "copy"]]
    requests += [["RENAME", "copy", "new"], ["MOVE", "new", "1"], ["SWAPDB", "0", "1"]]
    # The order of a pure-Python set depends on its history.
    requests += [] if kind == "set" and not core.IS_COMPILED else [["DUMP", "new"]]
    assert node.send(*requests) == other.send(*requests)
    assert data_digest(node.machine.keyspace) == data_digest(other.machine.keyspace)


@pytest.mark.parametrize("kind", _SETUP_REQUESTS_BY_TYPE)
def test_compress_values_pytest_option_compresses_every_type(
    kind: str, pytestconfig: pytest.Config
) -> None:
    node = MemoryNode()
    node.send(*_SETUP_REQUESTS_BY_TYPE[kind], ["SET", "short", "1"])
    database = node.machine.keyspace.database(0)
    is_compressed = [database.saved_bytes(key) != 0 for key in (b"k", b"short")]
    assert is_compressed == [pytestconfig.option.compress_values] * 2


@needs_compiled
@pytest.mark.parametrize("kind", ["string", "edited", "hash"])
def test_key_metadata_commands_do_not_decompress_values(kind: str) -> None:
    node, database = compressing_node()
    store_compressed(node, database, kind)
    database.codec.decompressions = 0
    node.send(["STRLEN", "k"], ["TYPE", "k"], ["EXISTS", "k"], ["EXPIRE", "k", 9], ["TTL", "k"])
    node.send(["SCAN", 0, "TYPE", "hash"], ["DEL", "k"])
    assert database.codec.decompressions == 0


@needs_compiled
def test_modified_hash_stays_compressed_only_while_memory_is_tight() -> None:
    node, database = compressing_node()
    store_compressed(node, database, "hash")
    assert node.call("HDEL", "k", _SAMPLE_STRINGS[0]) == 1
    assert database.saved_bytes(b"k") > 0
    database.codec.decompress_below_used_bytes = _UNLIMITED_BYTES
    assert node.call("HDEL", "k", _SAMPLE_STRINGS[2]) == 1
    assert database.saved_bytes(b"k") == 0


def test_sort_leaves_a_sorted_set_compressed() -> None:
    node, database = compressing_node()
    store_compressed(node, database, "zset")
    assert node.call("SORT_RO", "k", "ALPHA") == sorted(_SAMPLE_STRINGS)
    assert database.saved_bytes(b"k") > 0


@contextmanager
def python_memory_below(limit_bytes: int) -> Iterator[None]:
    tracemalloc.start()
    try:
        yield
        assert tracemalloc.get_traced_memory()[1] < limit_bytes
    finally:
        tracemalloc.stop()


@pytest.mark.slow
@needs_compiled
def test_sort_by_limits_memory_used_for_decompressed_weights() -> None:
    node, database = compressing_node()
    order = Random(1).sample(range(700), 700)
    for rank, number in enumerate(order):
        database.set(b"w%d" % number, b"a" * 60_000 + b"%04d" % rank)
    node.call("RPUSH", "l", *range(700), "missing")
    expected = [b"missing", *(b"%d" % number for number in order)]
    with python_memory_below(20 << 20):
        assert node.call("SORT", "l", "BY", "w*", "ALPHA") == expected
        assert node.call("SORT", "l", "BY", "w*", "ALPHA", "DESC") == expected[::-1]


@needs_compiled
def test_nodes_share_no_buffers_while_zstd_releases_the_gil(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(dictionaries, "zstd_library_path", lambda: "")
    (node, database) = compressing_node()
    other = node_without_effect_recording()
    force_compression(database.codec)

    def let_the_other_node_run(dictionary: object, value: bytes) -> None:
        other.call("INCRBYFLOAT", "k", "7.25")

    monkeypatch.setattr(dictionaries.Dictionary, "compress", let_the_other_node_run)
    assert node.call("INCRBYFLOAT", "k", "1.75") == b"1.75"
    assert node.call("GET", "k") == b"1.75"
