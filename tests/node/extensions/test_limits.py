"""The types of the built-in modules at numeric limits and at the memory limit.

`fuzz/test_values.py` searches for more such cases, in all types.
"""

import tracemalloc
from struct import pack

import pytest

from clustrio.node.data.module_types import Value, decode_module_id
from clustrio.node.formats.rdb.errors import UnsupportedModuleValueError
from clustrio.node.formats.rdb.modules import build_value_from_parts

from ...support.memory_node import Failure, MemoryNode

_CREATE_SKETCH_COMMANDS = (
    "BF.RESERVE k 0.01 10000",
    "CF.RESERVE k 20000",
    "CMS.INITBYDIM k 2000 5",
    "TOPK.RESERVE k 1000",
    "TDIGEST.CREATE k",
)


def _send_commands(node: MemoryNode, lines: str) -> list[object]:
    return node.send(*(line.split() for line in lines.split("|")))


@pytest.mark.parametrize(
    "lines",
    [
        "CF.INSERT k ITEMS" + " a" * 200,
        "TDIGEST.CREATE k COMPRESSION 1|TDIGEST.ADD k" + " 1e308 -1e308" * 20 + "|TDIGEST.RANK k 0",
        "TDIGEST.CREATE k" + "".join(f"|TDIGEST.ADD k {n}|TDIGEST.MERGE k 1 k" for n in range(60)),
        "TDIGEST.CREATE k COMPRESSION 1|TDIGEST.CREATE l"
        + "|TDIGEST.ADD l 0.01 2 0.5 0.1|TDIGEST.MERGE k 3 k l l" * 60,
        "TS.ADD k 10 1|TS.ADD k 100 1|TS.ALTER k RETENTION 5|TS.DEL k 0 20",
    ],
    ids=["layers", "means", "weights", "centroids", "retention"],
)
def test_extreme_module_value_is_identical_after_replication_and_restore(lines: str) -> None:
    node = MemoryNode(enable_debug_command="yes")
    replica = MemoryNode(enable_debug_command="yes")
    _send_commands(node, lines)
    digest = node.call("DEBUG", "DIGEST-VALUE", "k")
    replica.send(*node.take_propagated())
    assert replica.call("DEBUG", "DIGEST-VALUE", "k") == digest
    assert replica.call("RESTORE", "k", 0, node.call("DUMP", "k"), "REPLACE") == "OK"
    assert replica.call("DEBUG", "DIGEST-VALUE", "k") == digest


@pytest.mark.parametrize(
    ("line", "error"),
    [
        ("BF.RESERVE k 5e-324 8", "ERR could not create filter"),
        ("CMS.INITBYPROB k 5e-324 0.1", "CMS: invalid init arguments"),
        ("CMS.INITBYDIM k 4294967296 100", "OOM "),
    ],
)
def test_sketch_with_impossible_parameters_is_not_created(line: str, error: str) -> None:
    node = MemoryNode()
    assert node.call(*line.split()).startswith(error)
    assert node.call("EXISTS", "k") == 0


def test_bloom_filter_stops_expanding_before_error_rate_underflows() -> None:
    node = MemoryNode()
    node.call("BF.RESERVE", "k", "1e-320", 1, "EXPANSION", 1)
    *added, last = node.call("BF.MADD", "k", *range(50))
    assert last == Failure("ERR problem inserting into filter")
    assert node.call("BF.CARD", "k") == len(added) > 5


def test_cuckoo_filter_item_count_never_goes_negative() -> None:
    node = MemoryNode()
    node.call("CF.ADD", "full", "a")
    node.call("CF.LOADCHUNK", "k", 1, pack("<QQQQHHH", 0, 512, 0, 1, 2, 20, 1))
    node.call("CF.LOADCHUNK", "k", *node.call("CF.SCANDUMP", "full", 1))
    assert node.call("CF.DEL", "k", "a") == 1
    assert node.call("RESTORE", "copy", 0, node.call("DUMP", "k")) == "OK"


@pytest.mark.parametrize(
    "line",
    [
        *_CREATE_SKETCH_COMMANDS,
        "ARSET k 1 a",
        "JSON.SET k $ 1",
        "TS.ADD k 1 1",
        "VADD k VALUES 1 1 a",
    ],
)
def test_loading_module_value_rejects_saved_field_of_wrong_type(line: str) -> None:
    node = MemoryNode()
    node.call(*line.split())
    value = node.machine.keyspace.database(0).get_even_if_expired(b"k")
    assert isinstance(value, Value)
    parts = [bytes(each) if isinstance(each, bytearray) else each for each in value.save()]
    build_value_from_parts(*decode_module_id(value.module_id), parts)
    for index, part in enumerate(parts[:20]):
        other = float(part) if isinstance(part, int) else 1
        with pytest.raises(UnsupportedModuleValueError):
            build_value_from_parts(
                *decode_module_id(value.module_id), [*parts[:index], other, *parts[index + 1 :]]
            )


# --- memory --------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("policy", "options", "has_room"),
    [
        ("allkeys-lru", (), True),
        ("volatile-lru", ("EX", 100), True),
        ("volatile-lru", (), False),
        ("noeviction", ("EX", 100), False),
    ],
)
def test_creating_sketch_at_maxmemory_evicts_keys_if_policy_allows(
    policy: str, options: tuple[str, ...], has_room: bool
) -> None:
    node = MemoryNode(maxmemory=300_000, maxmemory_policy=policy)
    budget = node.machine.keyspace.budget
    for number, line in enumerate(_CREATE_SKETCH_COMMANDS):
        while budget.used_bytes < budget.limit_bytes - 3000:
            node.call("SET", f"key:{node.call('INCR', 'n')}", bytes(2000), *options)
        reply = node.call(*line.replace(" k", f" k{number}").split())
        assert reply == "OK" if has_room else reply.startswith("OOM ")
        node.tick()
        assert budget.used_bytes <= budget.limit_bytes
    count = node.call("DBSIZE")
    assert node.call("CMS.INITBYDIM", "huge", 100_000, 1).startswith("OOM ")
    assert node.call("DBSIZE") == count


def test_topk_reserve_allocates_no_objects_for_empty_entries() -> None:
    node = MemoryNode()
    node.call("TOPK.RESERVE", "imported", 1)
    tracemalloc.start()
    node.call("TOPK.RESERVE", "k", 100_000)
    _, peak_bytes = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak_bytes < 1_000_000


@pytest.mark.slow
def test_parsed_json_cache_is_counted_and_limited_to_eighth_of_maxmemory() -> None:
    limit_bytes = 24_000_000
    text = "[" + ",".join(['{"a":[1.5,"text"]}'] * 3700) + "]"
    node = MemoryNode(maxmemory=limit_bytes)
    node.send(*(("JSON.SET", key, "$", text) for key in range(5)))
    budget = node.machine.keyspace.budget
    before = budget.used_bytes
    tracemalloc.start()
    node.send(*(("JSON.GET", key, "$[0]") for key in range(5)))
    kept_bytes, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    node.tick()
    assert len(text) < kept_bytes <= budget.used_bytes - before <= limit_bytes / 8
    node.call("FLUSHALL")
    node.tick()  # This frees the documents, and the next tick measures what is left.
    node.tick()
    assert budget.used_bytes < before
