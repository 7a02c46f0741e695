"""Tests of the benchmarks of commands: their measurements, and the tables that they publish."""

from collections.abc import Mapping

import pytest

from clustrio.node.platforms import children
from clustrio.tools.dev import REPOSITORY_ROOT
from clustrio.tools.dev.bench.commands import COMMANDS, COMPARED_CASES
from clustrio.tools.dev.bench.features import FEATURE_BENCHMARKS
from clustrio.tools.dev.bench.measure import pinned_servers, require_program, sample_workload
from clustrio.tools.dev.bench.results import Conditions, Sample, SectionResults
from clustrio.tools.dev.bench.section import BENCHMARK_PAGE, Table
from clustrio.tools.dev.bench.workloads import FillCommand, Workload
from clustrio.tools.dev.gen.benchmarks import updated_pages
from clustrio.tools.dev.server_process import CLUSTRIO_SERVER_COMMAND, ServerProcess, StartError

VERSIONS = {
    "system-redis": "Redis 7.0.15",
    "redis": "Redis 8.8.0",
    "valkey": "Valkey 9.1.0",
    "clustrio": "Clustrio 0.1.0",
}


def _samples(cost_by_server: Mapping[str, float]) -> list[Sample]:
    metrics = ("cpu_us", "requests_per_s", "bytes_per_element")
    return [Sample(name, dict.fromkeys(metrics, cost)) for name, cost in cost_by_server.items()]


class _CasesWithDefault(dict[str, list[Sample]]):
    """Cases in which all servers are equal, unless they are listed."""

    def __missing__(self, case: str) -> list[Sample]:
        return _samples(dict.fromkeys([*VERSIONS, "clustrio-pure"], 1.0))


RESULTS = SectionResults(
    Conditions("0123abcd", "2026-01-01", "a machine, Python 3.14.8", 0.0, VERSIONS),
    _CasesWithDefault(
        {
            "HGET -P 16": _samples({"redis": 4.0, "valkey": 2.0, "clustrio": 3.0}),
            "XACK -P 16": _samples({"redis": 1.0, "valkey": 2.0, "clustrio": 1.1}),
        }
    ),
)


def test_command_table_adds_every_workload_that_is_slower_than_best_server() -> None:
    tables = {each.name: each for each in COMMANDS.publish(RESULTS) if isinstance(each, Table)}
    rows = {label: cells for label, *cells in tables["commands"].rows}
    assert rows["HGET -P 16"] == ["-", "4.00", "2.00", "3.00", "1.50"]
    assert rows["GET"] == ["1.00"] * 5
    assert "XACK -P 16" not in rows


def test_pages_contain_every_table_and_sentence_of_command_benchmark() -> None:
    pages = updated_pages(REPOSITORY_ROOT, [COMMANDS], {"commands": RESULTS})
    total = sum(name.endswith("-P 16") for name in COMPARED_CASES)
    assert f"In {total - 1} of the {total} pipelined" in pages[REPOSITORY_ROOT / BENCHMARK_PAGE]


def test_benchmark_workload_names_are_unique() -> None:
    assert len(set(COMPARED_CASES)) == len(COMPARED_CASES)


@pytest.mark.nightly
@pytest.mark.redis_server
@pytest.mark.slow
def test_workload_alternates_between_servers_that_have_its_command() -> None:
    processors = children.pinnable_processors()
    commands = {
        "first": ("redis-server",),
        "without": ("redis-server", "--rename-command", "INCR", ""),
        "last": ("redis-server",),
    }
    # Unless the value is restored for each round, the second round overflows it.
    fill = FillCommand(("SET", "n", str(2**63 - 1500)), (), 1)
    workload = Workload("INCR", ("INCR", "n"), 1, 10, 1000, (), (fill,))
    with pinned_servers(commands, ()) as servers:
        samples = list(sample_workload(servers, workload, 1.0, rounds=2))
    assert [each.server for each in samples] == ["first", "last"] * 2
    assert all(
        each.metrics["cpu_us"] > 0 and each.metrics["requests_per_s"] > 0 for each in samples
    )
    assert children.pinnable_processors() == processors


@pytest.mark.nightly
@pytest.mark.redis_server
@pytest.mark.slow
@pytest.mark.parametrize("name", FEATURE_BENCHMARKS)
def test_script_transaction_and_pubsub_benchmarks_report_cpu_time(name: str) -> None:
    with ServerProcess(CLUSTRIO_SERVER_COMMAND) as server:
        assert FEATURE_BENCHMARKS[name](server, 0.002)["cpu_us"] > 0


def test_missing_benchmark_program_error_names_package_to_install() -> None:
    with pytest.raises(StartError, match=r"no missing on PATH .*apt-get install tools"):
        require_program("missing", "tools")
