"""Tests for showing RESP2 and RESP3 replies as tables, and for replies that can't be shown that
way.
"""

import pytest

from clustrio.node.cluster_client.replies import ReplyReader
from clustrio.tools.cli.tables import Table, maybe_table

from ...support.memory_node import MemoryNode

_SETUP_COMMANDS = """
    FT.CREATE i SCHEMA text TEXT year NUMERIC
    HSET a text apple year 2020
    HSET b text apples year 2021 key mine
    TS.ADD t 1700000000123 1.5
    TS.ADD t 9000000000000000 2
"""
_SEARCH_COMMAND = "FT.SEARCH i * SORTBY year"


@pytest.fixture(autouse=True)
def _set_terminal_width(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "80")


@pytest.fixture(params=[2, 3])
def node(request: pytest.FixtureRequest) -> MemoryNode:
    node = MemoryNode()
    node.call("HELLO", request.param)
    for line in _SETUP_COMMANDS.strip().splitlines():
        node.call(*line.split())
    return node


def _reply_as_table(node: MemoryNode, line: str) -> Table | None:
    return maybe_table(line.encode().split(), ReplyReader(node.send_undecoded(line.split())).read())


def test_cli_table_for_ft_search_has_column_per_field(node: MemoryNode) -> None:
    assert _reply_as_table(node, f"{_SEARCH_COMMAND} RETURN 2 year key") == Table(
        ["key", "year", "key"], [["a", "2020", ""], ["b", "2021", "mine"]], "2 of 2 documents"
    )
    found = _reply_as_table(node, f"{_SEARCH_COMMAND} nocontent withscores LIMIT 1 1")
    assert found is not None
    assert (found.columns, found.rows[0][0]) == (["key", "score"], "b")
    assert found.footer == "1 of 2 documents"


def test_cli_table_for_ft_aggregate_has_row_per_group(node: MemoryNode) -> None:
    request = "FT.AGGREGATE i * GROUPBY 0 REDUCE TOLIST 1 @year AS l REDUCE COUNT 0 AS n"
    assert _reply_as_table(node, request) in [
        Table(["l", "n"], [[years, "2"]], "1 row") for years in ("2020, 2021", "2021, 2020")
    ]


def test_cli_table_for_vsim_shows_scores_and_attributes(node: MemoryNode) -> None:
    pytest.importorskip("numpy")
    node.call("VADD", "v", "VALUES", 2, 1, 0, "x", "NOQUANT", "SETATTR", "{}")
    node.call("VADD", "v", "VALUES", 2, 0, 1, "y", "NOQUANT")
    assert _reply_as_table(node, "VSIM v ELE x WITHSCORES WITHATTRIBS") == Table(
        ["element", "score", "attributes"], [["x", "1", "{}"], ["y", "0.5", ""]], "2 elements"
    )
    assert _reply_as_table(node, "VSIM v ELE x") is None


def test_cli_table_for_ts_range_shows_formatted_timestamps(node: MemoryNode) -> None:
    found = _reply_as_table(node, "TS.RANGE t - +")
    assert found is not None
    assert found.rows == [
        ["1700000000123", "2023-11-14 22:13:20.123", "1.5"],
        ["9000000000000000", "", "2"],
    ]


def test_cli_table_escapes_terminal_control_sequences(
    node: MemoryNode, capsys: pytest.CaptureFixture[str]
) -> None:
    node.call("HSET", "a", "[/red]", "\x1b[2J\né", "vector", b"\xff" * 512, "long", "x" * 9999)
    found = _reply_as_table(node, _SEARCH_COMMAND)
    assert found is not None
    found.show()
    shown = capsys.readouterr().out
    assert all(text in shown for text in ("[/red]", r"\x1b[2J\né", "(512 bytes)", "x…"))
    assert "\x1b" not in shown


@pytest.mark.parametrize(
    "line", ["FT.SEARCH none *", "FT.SEARCH i pear", "TS.RANGE t 0 1", "GET x"]
)
def test_cli_shows_no_table_for_errors_and_empty_results(node: MemoryNode, line: str) -> None:
    assert _reply_as_table(node, line) is None


def test_cli_shows_no_table_for_too_many_columns(node: MemoryNode) -> None:
    node.call("HSET", "a", *range(40))
    assert _reply_as_table(node, _SEARCH_COMMAND) is None


@pytest.mark.parametrize("name", [b"FT.SEARCH", b"FT.AGGREGATE", b"VSIM", b"TS.RANGE"])
@pytest.mark.parametrize(
    "wire",
    [b"+QUEUED\r\n", b"*0\r\n", b"*1\r\n*1\r\n:1\r\n", b"%0\r\n", b"*3\r\n*0\r\n:1\r\n_\r\n"],
)
def test_cli_shows_no_table_for_unexpected_reply_structure(name: bytes, wire: bytes) -> None:
    assert maybe_table([name, b"k", b"ELE", b"a", b"WITHSCORES"], ReplyReader(wire).read()) is None
