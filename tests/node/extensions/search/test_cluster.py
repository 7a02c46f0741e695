"""Search across shards: each node holds some of the keys, and any node returns results for all
shards.
"""

import pytest

from clustrio.node.dispatch.context import NodeContext
from clustrio.node.modules.search import fanout
from clustrio.slots.slotset import SlotSet

from ....support.job_runners import InMemoryShard
from ....support.memory_node import CommandArg, Failure


@pytest.fixture
def shards() -> list[InMemoryShard]:
    shards: list[InMemoryShard] = []
    shards += [InMemoryShard(shards) for _ in range(3)]
    assert shards[0].call_and_wait("FT.CREATE", "i", "SCHEMA", "t", "TEXT", "n", "NUMERIC") == "OK"
    for number in range(30):
        shards[number % 3].call_and_wait("HSET", f"key:{number:02}", "t", "word", "n", number)
    return shards


def test_ft_search_on_any_node_merges_results_of_all_shards(shards: list[InMemoryShard]) -> None:
    for shard in shards:
        reply = shard.call_and_wait("FT.SEARCH", "i", "word", "SORTBY", "n", "DESC", "LIMIT", 1, 3)
        assert reply[0] == 30
        assert reply[1::2] == [b"key:28", b"key:27", b"key:26"]
        info = shard.call_and_wait("FT.INFO", "i")
        assert info[info.index("num_docs") + 1] == 30


def test_knn_search_returns_globally_nearest_across_shards() -> None:
    pytest.importorskip("numpy")
    shards: list[InMemoryShard] = []
    shards += [InMemoryShard(shards) for _ in range(2)]
    vector = "v VECTOR FLAT 6 TYPE FLOAT64 DIM 1 DISTANCE_METRIC L2"
    shards[0].call_and_wait("FT.CREATE", "i", "SCHEMA", *vector.split())
    for number, text in enumerate(("\0\0\0\0\0\0\0\0", "\0\0\0\0\0\0\xf0\x3f")):
        for key in range(3):
            shards[number].call_and_wait("HSET", f"{number}:{key}", "v", text.encode("latin-1"))
    query = ("*=>[KNN 4 @v $q]", "PARAMS", 2, "q", bytes(8), "NOCONTENT")
    for shard in shards:
        reply = shard.call_and_wait("FT.SEARCH", "i", *query)
        assert reply == [4, b"0:0", b"0:1", b"0:2", b"1:0"]


def test_normalized_scores_are_relative_to_best_score_of_all_shards(
    shards: list[InMemoryShard],
) -> None:
    shards[1].call_and_wait("HSET", "best", "t", "word word", "n", 99)

    def scores(scorer: str, *options: CommandArg) -> list[float]:
        args = ("word", "NOCONTENT", "WITHSCORES", "SCORER", scorer, *options)
        return [*map(float, shards[0].call_and_wait("FT.SEARCH", "i", *args)[2::2])]

    best = scores("BM25STD")[0]
    pages: list[tuple[CommandArg, ...]] = [(), ("LIMIT", 1, 20), ("SORTBY", "n", "LIMIT", 0, 2)]
    for options in pages:
        assert scores("BM25STD.NORM", *options) == [n / best for n in scores("BM25STD", *options)]
    steps = ("ADDSCORES", "SCORER", "BM25STD.NORM", "SORTBY", 2, "@__score", "DESC")
    _, first, second, *_ = shards[2].call_and_wait("FT.AGGREGATE", "i", "word", *steps)
    assert [float(first[1]), float(second[1])] == pytest.approx(scores("BM25STD.NORM")[:2])


def test_ft_search_error_names_unresponsive_shard(shards: list[InMemoryShard]) -> None:
    shards[2].is_down = True
    assert "from node 3" in shards[0].call_and_wait("FT.SEARCH", "i", "word")


def test_partial_search_results_include_warning_when_shard_is_down(
    shards: list[InMemoryShard],
) -> None:
    first = shards[0]
    first.call("CONFIG", "SET", "search-partial-results", "yes")
    client = first.connect()
    client.call("HELLO", 3)
    assert first.call_and_wait("FT.SEARCH", "i", "word", client=client)[b"warning"] == []
    shards[2].is_down = True
    assert first.call_and_wait("FT.SEARCH", "i", "word", "LIMIT", 0, 0) == [20]
    replies = [
        first.call_and_wait("FT.SEARCH", "i", "word", client=client),
        first.call_and_wait("FT.AGGREGATE", "i", "word", client=client),
        first.call_and_wait("FT.AGGREGATE", "i", "word", "WITHCURSOR", "COUNT", 5, client=client)[
            0
        ],
        first.call_and_wait("FT.PROFILE", "i", "SEARCH", "QUERY", "word", client=client)[
            b"Results"
        ],
    ]
    for reply in replies:
        assert reply[b"total_results"] == 20
        assert reply[b"warning"] == [b"Partial results: it does not answer (from node 3)"]
    for name in ("FT.INFO", "FT.DROPINDEX"):
        assert "from node 3" in first.call_and_wait(name, "i")
    # Only the nodes that answer can get a definition.
    shards[1].call_and_wait("FLUSHALL")
    assert first.call_and_wait("FT.SEARCH", "i", "word", "LIMIT", 0, 0) == [10]
    shards[0].is_down = True
    shards[1].is_down = True
    assert "from node 3" in first.call_and_wait("FT.SEARCH", "i", "word")


def test_node_missing_index_definition_gets_it_from_other_shards(
    shards: list[InMemoryShard],
) -> None:
    shards[0].call_and_wait("FT.ALIASADD", "other", "i")
    shards[1].call_and_wait("FLUSHALL")
    shards[1].call_and_wait("HSET", "new", "t", "word")
    for shard in reversed(shards):
        assert shard.call_and_wait("FT.SEARCH", "other", "word", "LIMIT", 0, 0) == [21]
    assert shards[1].call_and_wait("FT.CREATE", "i", "SCHEMA", "t", "TEXT") == Failure(
        "Index already exists"
    )
    assert shards[1].call_and_wait("FT.DROPINDEX", "i") == "OK"
    assert shards[0].call_and_wait("FT._LIST") == []
    assert shards[2].call_and_wait("FT.SEARCH", "i", "word") == Failure("i: no such index")


def _drop_index_while_node_is_absent(shards: list[InMemoryShard]) -> None:
    """Drop the index without the last node, then move that node to the front of the list.

    The node is like a replica that was promoted before it received the change.
    """
    shards[0].call_and_wait("FT.ALIASADD", "other", "i")
    absent = shards.pop()
    assert shards[0].call_and_wait("FT.DROPINDEX", "i") == "OK"
    shards.insert(0, absent)


@pytest.mark.parametrize("name", ["i", "other"])
def test_node_that_missed_dropindex_does_not_resurrect_index(
    shards: list[InMemoryShard], name: str
) -> None:
    _drop_index_while_node_is_absent(shards)
    assert shards[0].call_and_wait("FT._LIST") == []
    assert shards[0].call_and_wait("FT.SEARCH", name, "word") == Failure(f"{name}: no such index")
    assert [each.call_and_wait("_FT.READ", "NAMES", "*") for each in shards] == [[]] * 3


@pytest.mark.parametrize("is_back", [False, True])
def test_recreated_index_replaces_old_one_on_node_that_missed_dropindex(
    shards: list[InMemoryShard], is_back: bool
) -> None:
    _drop_index_while_node_is_absent(shards)
    absent = [] if is_back else [shards.pop(0)]
    shards[1].advance(1)
    assert shards[1].call_and_wait("FT.CREATE", "i", "SCHEMA", "t", "TAG") == "OK"
    shards += absent
    assert shards[0].call_and_wait("FT.SEARCH", "i", "@t:{word}", "LIMIT", 0, 0) == [30]


def _run_while_node_is_absent(shards: list[InMemoryShard], *args: CommandArg) -> None:
    """Run a command that doesn't reach the last node."""
    absent = shards.pop()
    assert shards[0].call_and_wait(*args) == "OK"
    shards.append(absent)


def test_node_that_missed_ft_alter_gets_new_fields(shards: list[InMemoryShard]) -> None:
    for shard in shards:
        shard.call_and_wait("HSET", f"tagged:{shards.index(shard)}", "tag", "red", "size", 1)
    _run_while_node_is_absent(shards, "FT.ALTER", "i", "SCHEMA", "ADD", "tag", "TAG")
    assert shards[2].call_and_wait("FT.SEARCH", "i", "@tag:{red}", "LIMIT", 0, 0) == [3]
    _run_while_node_is_absent(shards, "FT.ALTER", "i", "SCHEMA", "ADD", "size", "NUMERIC")
    again = shards[2].call_and_wait("FT.ALTER", "i", "SCHEMA", "ADD", "size", "NUMERIC")
    assert again == Failure("Duplicate field in schema - size")
    # A search can deliver the new field before the FT.ALTER itself arrives.
    assert shards[2].call_and_wait("_FT.CHANGE", "ALTER", "i", "size", "NUMERIC") == 1
    assert shards[0].call_and_wait("FT.SEARCH", "i", "@size:[1 1]", "LIMIT", 0, 0) == [3]


def test_node_that_missed_index_alias_changes_catches_up(shards: list[InMemoryShard]) -> None:
    search = ("FT.SEARCH", "current", "*", "LIMIT", 0, 0)
    shards[0].call_and_wait("FT.CREATE", "j", "PREFIX", 1, "key:0", "SCHEMA", "t", "TEXT")
    shards[0].advance(10)  # The clocks don't decide what is newer.
    shards[0].call_and_wait("FT.ALIASADD", "current", "i")
    shards.append(shards.pop(0))
    shards[0].advance(1)  # All nodes draw the same numbers.
    _run_while_node_is_absent(shards, "FT.ALIASUPDATE", "current", "j")
    assert [each.call_and_wait(*search) for each in shards] == [[10]] * 3
    _run_while_node_is_absent(shards, "FT.ALIASDEL", "current")
    assert shards[2].call_and_wait(*search) == Failure("current: no such index")
    _run_while_node_is_absent(shards, "FT.ALIASADD", "current", "i")
    assert shards[2].call_and_wait("FT.ALIASADD", "current", "j") == Failure("Alias already exists")
    assert shards[2].call_and_wait(*search) == [30]


def test_dropped_index_tombstones_are_propagated_to_replicas(shards: list[InMemoryShard]) -> None:
    _drop_index_while_node_is_absent(shards)
    for index in (1, 2):
        successor = InMemoryShard(shards)
        successor.clock.is_replaying = True
        for each in shards[index].take_propagated():
            successor.call_and_wait(*each)
        successor.clock.is_replaying = False
        shards[index] = successor
    assert shards[1].call_and_wait("FT.SEARCH", "i", "word") == Failure("i: no such index")


def test_concurrently_created_indexes_with_same_name_converge_to_one(
    shards: list[InMemoryShard],
) -> None:
    shards[0].call_and_wait("_FT.CHANGE", "CREATE", "1", "j", "SCHEMA", "n", "NUMERIC")
    for shard in shards[1:]:
        shard.call_and_wait("_FT.CHANGE", "CREATE", "2", "j", "SCHEMA", "t", "TAG")
    assert shards[0].call_and_wait("FT.SEARCH", "j", "@t:{word}", "LIMIT", 0, 0) == [30]


def test_only_most_recent_dropped_index_ids_are_kept(
    shards: list[InMemoryShard], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fanout, "_TOMBSTONES_MAX", 2)
    for identity in "abcc":
        shards[0].call_and_wait("_FT.CHANGE", "DROP", identity, "j")
    assert shards[0].call_and_wait("_FT.READ", "DROPPED", *"abc") == [b"b", b"c"]


def test_ft_search_deduplicates_key_present_on_two_shards(shards: list[InMemoryShard]) -> None:
    shards[1].call_and_wait("HSET", "key:00", "t", "word", "n", 0)
    reply = shards[2].call_and_wait("FT.SEARCH", "i", "*", "NOCONTENT", "LIMIT", 0, 3)
    assert reply == [30, b"key:00", b"key:01", b"key:02"]
    count = ("GROUPBY", 0, "REDUCE", "COUNT", 0, "AS", "n")
    assert shards[2].call_and_wait("FT.AGGREGATE", "i", "word", *count) == [1, [b"n", b"30"]]


def test_ts_queryindex_deduplicates_key_present_on_two_shards(shards: list[InMemoryShard]) -> None:
    for shard in shards[:2]:
        shard.call("TS.CREATE", "series", "LABELS", "kind", "x")
    assert shards[2].call_and_wait("TS.QUERYINDEX", "kind=x") == [b"series"]


def test_ft_search_retries_when_replies_do_not_cover_all_slots(shards: list[InMemoryShard]) -> None:
    # Slot 7000 is reported twice, which must not make up for slot 0.
    first, second, *third = (
        SlotSet.of_text(text).mask for text in ("7000-16383", "6000-7000", "1-5999", "0-5999")
    )
    masks = iter([third[0]] * 12 + [third[1]] * 2)
    for shard, served in zip(shards, (lambda: first, lambda: second, masks.__next__), strict=True):
        shard.machine.parts[NodeContext].served_slots = served
    search = ("FT.SEARCH", "i", "word", "LIMIT", 0, 0)
    assert shards[0].call_and_wait(*search) == Failure(
        "TRYAGAIN no primary has answered for 1 of the slots"
    )
    assert shards[0].call_and_wait(*search) == [30]
    shards[2].machine.parts[NodeContext].served_slots = lambda: 0
    shards[0].call("CONFIG", "SET", "search-partial-results", "yes")
    shards[0].call("HELLO", 3)
    warning = b"Partial results: TRYAGAIN no primary has answered for 6000 of the slots"
    assert shards[0].call_and_wait(*search)[b"warning"] == [warning]
