"""SORT and SORT_RO."""

import pytest

from clustrio.slots.hashing import key_slot

from ...support.memory_node import CommandArg, DecodedReply, Failure, MemoryNode

INVALID_SCORE_ERROR = Failure("ERR One or more scores can't be converted into double")


@pytest.fixture
def node() -> MemoryNode:
    node = MemoryNode()
    node.call("RPUSH", "list", 3, 10, 1, 2, 10)
    node.call("RPUSH", "words", "b", "C", "a", "ab")
    node.call("SADD", "set", 5, 4, 30)
    node.call("ZADD", "zset", 1, "z", 2, "y", 3, "x")
    for name, weight in (("1", "30"), ("2", "20"), ("3", "10")):
        node.call("SET", f"w_{name}", weight)
        node.call("HSET", f"h_{name}", "f", weight, "g", f"text{name}")
    node.take_effects()
    return node


@pytest.mark.parametrize(
    ("words", "reply"),
    [
        (["list", "BY", "nosort"], [b"3", b"10", b"1", b"2", b"10"]),
        (["list", "BY", "nosort", "DESC", "LIMIT", "1", "2"], [b"2", b"1"]),
        (["list", "BY", "nosort", "BY", "w_*"], [b"3", b"10", b"1", b"2", b"10"]),
        (["list", "BY", "w_*"], [b"10", b"10", b"3", b"2", b"1"]),
        (["list", "BY", "h_*->f", "DESC"], [b"1", b"2", b"3", b"10", b"10"]),
        (["list", "BY", "h_*->g", "ALPHA"], [b"10", b"10", b"1", b"2", b"3"]),
        (["list", "BY", "h_*->"], [b"1", b"10", b"10", b"2", b"3"]),
        (["zset", "BY", "nosort"], [b"z", b"y", b"x"]),
        (["zset", "BY", "nosort", "DESC", "LIMIT", "0", "2"], [b"x", b"y"]),
        (["list", "BY", "h_*->g"], INVALID_SCORE_ERROR),
        (["list", "BY", "w_*", "LIMIT", "0", "1", "GET", "#", "GET", "w_*"], [b"10", None]),
        (
            ["list", "LIMIT", "0", "2", "GET", "h_*->g", "GET", "h_*->x"],
            [b"text1", None, b"text2", None],
        ),
        (
            ["list", "LIMIT", "0", "1", "GET", "h_*", "GET", "w_*->f", "GET", "none"],
            [None, None, None],
        ),
    ],
)
def test_sort_and_sort_ro_apply_by_get_and_limit_options(
    node: MemoryNode, words: list[CommandArg], reply: DecodedReply
) -> None:
    assert node.call("SORT", *words) == reply
    assert node.call("SORT_RO", *words) == reply
    assert node.take_effects() == ([], [])


def test_sort_breaks_numeric_ties_lexicographically(node: MemoryNode) -> None:
    node.call("RPUSH", "equal", "2.0", "2", "02", "1")
    assert node.call("SORT", "equal") == [b"1", b"02", b"2", b"2.0"]
    assert node.call("SORT", "equal", "DESC") == [b"2.0", b"2", b"02", b"1"]


def test_sort_by_alpha_is_stable_for_equal_weights(node: MemoryNode) -> None:
    node.call("RPUSH", "few", "c", "1", "a", "b")
    assert node.call("SORT", "few", "BY", "w_*", "ALPHA") == [b"c", b"a", b"b", b"1"]
    assert node.call("SORT", "few", "BY", "w_*", "ALPHA", "DESC") == [b"1", b"c", b"a", b"b"]


def test_sort_store_overwrites_destination_or_deletes_it_if_empty(node: MemoryNode) -> None:
    node.call("SET", "to", "v", "EX", 100)
    node.take_effects()
    assert node.call("SORT", "list", "GET", "#", "GET", "w_*", "LIMIT", 2, 2, "STORE", "to") == 4
    assert node.take_effects() == (
        [[b"SORT", b"list", *b"GET # GET w_* LIMIT 2 2 STORE to".split()]],
        [("l", b"sortstore", b"to")],
    )
    assert node.call("LRANGE", "to", 0, -1) == [b"3", b"10", b"10", b""]
    assert node.call("TTL", "to") == -1
    assert node.call("SORT", "missing", "STORE", "to") == 0
    assert node.take_effects() == ([[b"SORT", b"missing", b"STORE", b"to"]], [("g", b"del", b"to")])
    assert node.call("SORT", "missing", "STORE", "to") == 0
    assert node.take_effects() == ([], [])


def test_sort_store_can_overwrite_its_source_key(node: MemoryNode) -> None:
    assert node.call("SORT", "list", "STORE", "list") == 5
    assert node.call("LRANGE", "list", 0, -1) == [b"1", b"2", b"3", b"10", b"10"]
    assert node.call("OBJECT", "ENCODING", "list") == b"listpack"


def test_failed_sort_store_does_not_create_destination(node: MemoryNode) -> None:
    assert node.call("SORT", "words", "STORE", "to") == INVALID_SCORE_ERROR
    assert node.call("EXISTS", "to") == 0
    assert node.take_effects() == ([], [])


def test_sort_by_nosort_stores_set_in_deterministic_order(node: MemoryNode) -> None:
    assert node.call("SORT", "set", "BY", "nosort", "STORE", "to") == 3
    assert node.call("LRANGE", "to", 0, -1) == [b"30", b"4", b"5"]
    # Small sets of integers also have a defined order.
    assert node.call("SORT", "set", "BY", "nosort", "LIMIT", 1, 2) == [b"5", b"30"]


def test_sort_store_tie_order_is_independent_of_set_insertion_order() -> None:
    orders = []
    for members in ("abcdefgh", "hgfedcba"):
        node = MemoryNode()
        node.call("SADD", "set", *members)
        node.call("SORT", "set", "BY", "none_*", "ALPHA", "STORE", "to")
        orders.append(node.call("LRANGE", "to", 0, -1))
    assert orders[0] == orders[1]


def test_sort_get_returns_nil_for_expired_keys_and_fields(node: MemoryNode) -> None:
    node.call("PEXPIRE", "w_1", 10)
    node.call("HPEXPIRE", "h_1", 10, "FIELDS", 1, "f")
    node.advance(11)
    node.call("RPUSH", "one", "1")
    assert node.call("SORT", "one", "GET", "w_*", "GET", "h_*->f") == [None, None]


def test_sort_accepts_inf_and_hex_but_rejects_invalid_numbers(node: MemoryNode) -> None:
    node.call("RPUSH", "odd", "inf", "-inf", "0x10", "5")
    assert node.call("SORT", "odd") == [b"-inf", b"5", b"0x10", b"inf"]
    for bad in ("1e400", "nan", "5 ", " 5", "", "1e-400"):
        node.call("DEL", "odd")
        node.call("RPUSH", "odd", bad)
        assert node.call("SORT", "odd") == INVALID_SCORE_ERROR


def test_sort_patterns_in_cluster_mode_must_map_to_slot_of_sorted_key() -> None:
    node = MemoryNode(cluster_enabled="yes")
    node.call("RPUSH", "{t}list", 2, 1)
    node.call("MSET", "{t}w_1", "a", "{t}w_2", "b")
    assert key_slot(b"{t}list") != key_slot(b"w")
    where = "denied in Cluster mode when keys formed by the pattern may be in different slots."
    for pattern in ("w_*", "*{t}", "{u}w_*", "{*t}"):
        by, get = (node.call("SORT", "{t}list", option, pattern) for option in ("BY", "GET"))
        assert by == Failure(f"ERR BY option of SORT {where}")
        assert get == Failure(f"ERR GET option of SORT {where}")
    assert node.call("SORT", "{t}list", "BY", "{t}w_*", "ALPHA", "GET", "#", "GET", "{t}w_*") == [
        b"1",
        b"a",
        b"2",
        b"b",
    ]
    assert node.call("SORT", "{t}list", "BY", "nosort") == [b"2", b"1"]
