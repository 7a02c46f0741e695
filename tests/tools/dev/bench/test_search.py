"""Tests of the search for expensive requests: its generated rows, and what it publishes."""

import pytest

from clustrio.tools.dev.bench.results import Conditions, Sample, SectionResults
from clustrio.tools.dev.bench.search.conditions import combined_rows, condition_rows
from clustrio.tools.dev.bench.search.generator import NUMBER, PAYLOAD, Row, command_rows
from clustrio.tools.dev.bench.search.section import SEARCH, measure_row
from clustrio.tools.dev.bench.section import Chart, Table

from ....support.memory_node import Failure, MemoryNode
from ....support.servers import start_clustrio

pytestmark = pytest.mark.slow


def _succeeds(node: MemoryNode, row: Row) -> bool:
    node.call("FLUSHALL")
    for request in f"{row.setup}|{row.refill}|{row.requests}".replace(NUMBER, "0").split("|"):
        args = [node.call("DUMP", "template") if a == PAYLOAD else a for a in request.split(" ")]
        if isinstance(node.call(*args), Failure):
            return False
    return True


def test_every_data_command_has_a_valid_generated_request() -> None:
    node = MemoryNode()
    rows = {row.label: row for row in command_rows() if row.pipeline_depth > 1}
    assert rows["HEXPIRE"].requests == f"HEXPIRE key:{NUMBER}:0 100000 FIELDS 1 m1"
    # These need another eviction policy, or one of their options.
    invalid = {label for label, row in rows.items() if not _succeeds(node, row)}
    assert invalid == {"OBJECT FREQ", "XCFGSET"}


def test_row_names_are_unique_and_include_options() -> None:
    combined = [row for _, rows in combined_rows() for row in rows]
    names = [row.name for row in (*command_rows(), *condition_rows(), *combined)]
    assert len(set(names)) == len(names)
    assert {"Large data: BITOP XOR", "Large data: XPENDING start"} <= set(names)


def test_page_lists_every_row_above_three_with_highest_ratio_first() -> None:
    ratios = {"GET": 0.9, "LCS": 3.2, "SET": 3.0, "SORT": 9.0}
    cases = {f"Small: {name}": [Sample("clustrio", {"ratio": r})] for name, r in ratios.items()}
    cases["Small: UNKNOWN"] = [Sample("clustrio", {"cpu_us": 1.0})]
    table, chart = SEARCH.publish(SectionResults(Conditions("", "", "", 0, {}), cases))
    assert isinstance(table, Table)
    assert table.rows[1:] == [["Small", "4", "3.1", "`SORT` 9.0; `LCS` 3.2"]]
    assert isinstance(chart, Chart)
    assert ">above 8<" in chart.svg


@pytest.mark.nightly
@pytest.mark.posix
def test_row_is_only_measured_on_servers_that_accept_it() -> None:
    row = Row("Small", "INCR", "INCR key", refill="DEL key")
    with (
        start_clustrio() as ours,
        start_clustrio() as theirs,
        start_clustrio("--rename-command", "INCR", "") as without,
    ):
        own, other = measure_row({"clustrio": ours, "valkey": without, "redis": theirs}, row)
    assert (own.server, other.server) == ("clustrio", "redis")
    assert own.metrics["ratio"] == own.metrics["cpu_us"] / other.metrics["cpu_us"]
