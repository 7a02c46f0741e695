"""FT.AGGREGATE, with numbers that are easy to check."""

from datetime import UTC, datetime
from random import Random

import pytest

from clustrio.node.modules.search import cursors
from clustrio.node.modules.search.dates import DATE_FUNCTIONS, format_time

from ....support.memory_node import DecodedReply, Failure, MemoryNode

_EXPECTED_BY_REDUCER = {
    "COUNT 0": b"2",
    "COUNT_DISTINCT 1 @color": b"1",
    "SUM 1 @price": b"7",
    "MIN 1 @price": b"3",
    "MAX 1 @price": b"4",
    "AVG 1 @price": b"3.5",
    "STDDEV 1 price": b"0.707106781187",
    "QUANTILE 2 @price 0.5": b"3",
    "TOLIST 1 @name": [b"apple", b"cherry"],
    "FIRST_VALUE 4 @name BY @price DESC": b"cherry",
}


@pytest.fixture
def node() -> MemoryNode:
    node = MemoryNode()
    node.call("FT.CREATE", "i", "SCHEMA", "name", "TEXT", "color", "TAG", "price", "NUMERIC")
    for name, color, price in (("apple", "red", 3), ("lime", "green", 20), ("cherry", "red", 4)):
        node.call("HSET", name, "name", name, "color", color, "price", price)
    return node


def aggregate_rows(node: MemoryNode, args: str) -> list[dict[bytes, DecodedReply]]:
    reply = node.call("FT.AGGREGATE", "i", "*", *args.split())
    assert isinstance(reply, list), reply
    return [dict(zip(row[::2], row[1::2], strict=True)) for row in reply[1:]]


@pytest.mark.parametrize("reducer", _EXPECTED_BY_REDUCER)
def test_ft_aggregate_reducers_compute_expected_value_per_group(
    node: MemoryNode, reducer: str
) -> None:
    found = aggregate_rows(node, f"GROUPBY 1 @color REDUCE {reducer} AS x SORTBY 2 @color DESC")
    assert found[0] == {b"color": b"red", b"x": _EXPECTED_BY_REDUCER[reducer]}
    assert len(found) == 2


def test_sum_of_group_without_numbers_is_nan(node: MemoryNode) -> None:
    node.call("HSET", "plum", "color", "blue")
    found = aggregate_rows(node, "GROUPBY 1 @color REDUCE SUM 1 @price AS x SORTBY 2 @color ASC")
    assert found[0] == {b"color": b"blue", b"x": b"nan"}


def test_ft_aggregate_reducer_without_alias_gets_generated_name(node: MemoryNode) -> None:
    found = aggregate_rows(node, "GROUPBY 0 REDUCE QUANTILE 2 @price 0.5")
    assert found == [{b"__generated_aliasquantileprice,0.5": b"4"}]


def test_random_sample_reducer_returns_distinct_values_from_group(node: MemoryNode) -> None:
    (found,) = aggregate_rows(node, "GROUPBY 0 REDUCE RANDOM_SAMPLE 2 @name 2 AS x")
    assert len({*found[b"x"]}) == 2
    assert {*found[b"x"]} < {b"apple", b"lime", b"cherry"}


@pytest.mark.parametrize(
    ("expression", "expected"),
    [
        ("@price*2+1", b"7"),
        ("(1+@price)^2/8", b"2"),
        ("-@price%2", b"-1"),
        ("upper(@name)", b"APPLE"),
        ("substr(@name,1,2)", b"pp"),
        ("substr(@name,-2,-1)", b"le"),
        ("startswith(@name,'app')&&!(@price>3)", b"1"),
        ("@name=='lime'||@price<=2", b"0"),
        ("exists(@none)", b"0"),
        ("sqrt(0-1)", b"nan"),
        ("1/0", b"nan"),
        ("10^999", b"nan"),
        ("substr(@name,0,10^400)", b""),
        ("format('%s:%s%%',@name,@price)", b"apple:3%"),
        ("split('a,;b;c',',;')", [b"a", b"b", b"c"]),
        ("case(@price>2,'dear','cheap')", b"dear"),
        ("geodistance('13.361389,38.115556',15.087269,37.502669)", b"166274.26"),
        ("geodistance(@name,1,2)", b"nan"),
        ("timefmt(1709210096)", b"2024-02-29T12:34:56Z"),
        ("timefmt(10^300)", None),
        ("year(10^300)", b"nan"),
    ],
)
def test_ft_aggregate_apply_evaluates_expressions(
    node: MemoryNode, expression: str, expected: DecodedReply
) -> None:
    found = aggregate_rows(node, f"APPLY {expression} AS x SORTBY 2 @price ASC LIMIT 0 1")
    assert found[0][b"x"] == expected


def test_ft_aggregate_applies_pipeline_steps_in_order(node: MemoryNode) -> None:
    args = "LOAD 1 @name FILTER @price<10 APPLY @price*2 AS twice SORTBY 2 @twice DESC LIMIT 1 1"
    assert aggregate_rows(node, args) == [{b"name": b"apple", b"price": b"3", b"twice": b"6"}]
    assert {b"price": b"20", b"name": b"lime", b"color": b"green"} in aggregate_rows(node, "LOAD *")


@pytest.mark.parametrize(
    ("words", "error"),
    [
        ("WITHSCHEMA", "ERR the option WITHSCHEMA is not supported by Clustrio"),
        ("LIMIT 5 0", "The `offset` of the LIMIT must be 0"),
        ("APPLY format('%d',1) AS x", "Unknown format specifier"),
        ("APPLY timefmt(1,'%Q') AS x", "ERR a code in the format of timefmt is not supported"),
        ("APPLY @a+ AS x", "Syntax error at offset 3 near ''"),
        ("APPLY parsetime(@a) AS x", "ERR the function 'parsetime' is not supported"),
        ("GROUPBY 0 REDUCE HLL 1 @a", "ERR the option REDUCE HLL is not supported by Clustrio"),
        (f"APPLY {'(' * 5000} AS x", "ERR the expression is nested too deeply"),
        (f"APPLY {'1+' * 5000}1 AS x", "ERR the expression has too many operators"),
        ("GROUPBY 0 REDUCE TOLIST 1 @name AS x APPLY upper(@x) AS y", "ERR a list cannot be used"),
    ],
)
def test_ft_aggregate_invalid_request_returns_specific_error(
    node: MemoryNode, words: str, error: str
) -> None:
    reply = node.call("FT.AGGREGATE", "i", "*", *words.split())
    assert isinstance(reply, Failure)
    assert reply.startswith(error)


def test_groupby_on_list_value_puts_row_in_several_groups(node: MemoryNode) -> None:
    node.call("HSET", "lime", "color", "green,red")
    found = aggregate_rows(node, "APPLY split(@color) AS each GROUPBY 1 @each REDUCE COUNT 0 AS n")
    assert found == [{b"each": b"red", b"n": b"3"}, {b"each": b"green", b"n": b"1"}]


def test_ft_aggregate_addscores_returns_score_field(node: MemoryNode) -> None:
    reply = node.call("FT.AGGREGATE", "i", "lime=>{$weight: 3}", "ADDSCORES", "SCORER", "DISMAX")
    assert reply == [1, [b"__score", b"3"]]


def test_ft_aggregate_date_functions_match_python_datetime(seed: int) -> None:
    random = Random(seed)
    template = "%F %T %j %a %B %y"
    for _ in range(500):
        seconds = random.randrange(5_000_000_000)
        time = datetime.fromtimestamp(seconds, UTC)
        assert format_time(seconds, template.encode()) == time.strftime(template).encode()
        first = time.replace(day=1, hour=0, minute=0, second=0).timestamp()
        names = ("year", "monthofyear", "dayofmonth", "dayofweek", "month")
        found = [DATE_FUNCTIONS[name](seconds) for name in names]
        assert found == [time.year, time.month - 1, time.day, time.isoweekday() % 7, first]


# --- cursors -------------------------------------------------------------------------------------


def open_cursor(node: MemoryNode, *options: str | int) -> int:
    reply = node.call(
        "FT.AGGREGATE", "i", "*", "LOAD", 1, "__key", "WITHCURSOR", "COUNT", 1, *options
    )
    assert reply[0] == [1, [b"__key", b"apple"]]
    cursor_id: int = reply[1]
    return cursor_id


def test_ft_cursor_returns_rows_as_of_its_creation(node: MemoryNode) -> None:
    cursor_id = open_cursor(node)
    node.call("DEL", "lime")
    assert node.call("FT.CURSOR", "READ", "i", cursor_id) == [[1, [b"__key", b"lime"]], cursor_id]
    assert node.call("FT.CURSOR", "READ", "i", cursor_id, "COUNT", 9) == [
        [1, [b"__key", b"cherry"]],
        0,
    ]
    assert node.call("FT.CURSOR", "READ", "i", cursor_id).startswith("Cursor not found")


@pytest.mark.parametrize("end", ["FT.CURSOR DEL i {}", "FT.DROPINDEX i", "FLUSHALL"])
def test_ft_cursor_is_removed_by_del_dropindex_or_flushall(node: MemoryNode, end: str) -> None:
    cursor_id = open_cursor(node)
    assert node.call(*end.format(cursor_id).split()) == "OK"
    assert node.call("FT.CURSOR", "DEL", "i", cursor_id) == Failure("Cursor does not exist")


def test_idle_ft_cursors_expire_and_no_longer_count_toward_limit(node: MemoryNode) -> None:
    cursor_ids = [open_cursor(node, "MAXIDLE", 100) for _ in range(128)]
    reply = node.call("FT.AGGREGATE", "i", "*", "WITHCURSOR", "COUNT", 1)
    assert reply.startswith("Too many cursors")
    for _ in range(2):
        node.advance(60)
        assert node.call("FT.CURSOR", "READ", "i", cursor_ids[0])[0][0] == 1
    assert node.call("FT.CURSOR", "READ", "i", cursor_ids[1]).startswith("Cursor not found")
    open_cursor(node)


def test_ft_cursor_is_rejected_when_total_cursor_memory_exceeds_limit(
    node: MemoryNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cursors, "_TOTAL_CURSOR_BYTES_MAX", 15_000)
    node.call("HSET", "lime", "long", "x" * 10_000)
    args = ("FT.AGGREGATE", "i", "*", "LOAD", "*", "WITHCURSOR", "COUNT", 1)
    assert isinstance(node.call(*args), list)
    assert node.call(*args).startswith("ERR the rows of all cursors would take more")


def test_ft_cursor_read_requires_acl_key_permission(node: MemoryNode) -> None:
    cursor_id = open_cursor(node)
    node.call("ACL", "SETUSER", "default", "resetkeys", "~a*")
    assert node.call("FT.CURSOR", "READ", "i", cursor_id).startswith("NOPERM")
