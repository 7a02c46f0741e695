"""The `throughput` section: the requests per second that one node serves with pipelining."""

from collections.abc import Callable, Iterator
from functools import partial
from statistics import median
from typing import Final

from .measure import CACHE_OPTIONS, QUICK_SCALE, pinned_servers, sample_workload
from .results import SectionResults
from .section import GOALS_PAGE, Case, Publication, Section, Sentence, Setup, Table
from .servers import ALL_SERVERS, CLUSTRIO
from .workloads import VALUE_BYTES, Workload

_GET_COMMAND: Final = ("GET", "key:__rand_int__")
_SET_COMMAND: Final = ("SET", "key:__rand_int__", "v" * VALUE_BYTES)
#: Each run takes about a second.
_REQUESTS_BY_PIPELINE_DEPTH: Final = {1: 80_000, 16: 800_000, 128: 1_280_000}
_WORKLOADS: Final = [
    Workload(f"{command[0]} -P {depth}", command, 50, depth, requests, setup_commands)
    for command, setup_commands in ((_GET_COMMAND, (_SET_COMMAND,)), (_SET_COMMAND, ()))
    for depth, requests in _REQUESTS_BY_PIPELINE_DEPTH.items()
]


def _cases(setup: Setup) -> Iterator[Case]:
    scale, rounds = (QUICK_SCALE, 1) if setup.is_quick else (1.0, 5)
    with pinned_servers(setup.servers, CACHE_OPTIONS) as servers:
        for workload in _WORKLOADS:
            yield Case(workload.name, partial(sample_workload, servers, workload, scale, rounds))


def _requests_per_second(results: SectionResults, case: str, server: str) -> str:
    return f"{round(results.median(case, server, 'requests_per_s'), -3):,.0f}"


def _cpu_utilization(results: SectionResults, case: str, server: str) -> str:
    rates, costs_us = (results.values(case, server, each) for each in ("requests_per_s", "cpu_us"))
    return f"{median(rate * cost / 1e6 for rate, cost in zip(rates, costs_us, strict=True)):.0%}"


def _table(
    name: str, results: SectionResults, format_cell: Callable[[SectionResults, str, str], str]
) -> Table:
    rows = [["Command", "Pipeline depth", *map(results.label, ALL_SERVERS)]]
    for each in _WORKLOADS:
        cells = (format_cell(results, each.name, server) for server in ALL_SERVERS)
        rows.append([each.command[0], str(each.pipeline), *cells])
    return Table(name, rows)


def _publish(results: SectionResults) -> Iterator[Publication]:
    yield _table("throughput", results, _requests_per_second)
    yield _table("throughput-cpu", results, _cpu_utilization)
    rates = {
        str(depth): _requests_per_second(results, f"SET -P {depth}", CLUSTRIO)
        for depth in _REQUESTS_BY_PIPELINE_DEPTH
    }
    template = "{128} `SET`s with pipelines of 128. **Only {16} with 16, and {1} without"
    yield Sentence(GOALS_PAGE, template, rates)


THROUGHPUT: Final = Section("throughput", "requests per second of one node", 3, _cases, _publish)
