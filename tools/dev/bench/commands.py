"""The `commands` section: CPU time, throughput and memory per key, compared with other servers."""

from collections.abc import Iterator, Mapping
from functools import partial
from statistics import median
from typing import Final

from attrs import evolve

from clustrio.tools.dev.server_process import ServerProcess

from .charts import ratio_chart
from .comparison import chart_bar, comparison_rows, format_cost, ratio_to_best
from .features import FEATURE_BENCHMARKS, FeatureBenchmark
from .measure import CACHE_OPTIONS, QUICK_SCALE, pinned_servers, sample_alternately, sample_workload
from .memory import memory_cases, memory_chart_section, memory_table
from .results import Sample, SectionResults
from .scenarios import SCENARIOS, measure_scenario
from .section import (
    BENCHMARK_PAGE,
    GOALS_PAGE,
    Case,
    Chart,
    Publication,
    Section,
    Sentence,
    Setup,
    Table,
)
from .servers import ALL_SERVERS, CLUSTRIO
from .workloads import UNCOUNTED_WORKLOADS, WORKLOADS

#: Every workload with a higher ratio is published. Lower ones are within the measurement noise.
_SLOWER_RATIO: Final = 1.1
_PIPELINED_SUFFIX: Final = " -P 16"
#: The cases that compare Clustrio with the other servers.
COMPARED_CASES: Final = (
    *(each.name for each in (*WORKLOADS, *UNCOUNTED_WORKLOADS)),
    *FEATURE_BENCHMARKS,
    *(each.workload.name for each in SCENARIOS),
)
_SCRIPT_CASE: Final = "EVALSHA of a token bucket"
_WATCH_CASE: Final = "WATCH, MULTI, SET, EXEC"
#: The cases that are published whatever their results are.
_COMMON_CASES: Final = (
    "GET",
    "SET",
    "GET -P 16",
    "SET -P 16",
    "INCR -P 16",
    "HSET -P 16",
    "LPUSH -P 16",
    "SADD -P 16",
    "ZADD -P 16",
    "XADD -P 16",
    "SET that evicts, allkeys-lru -P 16",
    "SET with a replica and an AOF -P 16",
    "GET of 100 KB",
    "SET of 100 KB",
    _SCRIPT_CASE,
    "MULTI of 10 SET, EXEC",
    _WATCH_CASE,
    "PUBLISH to 50 subscribers",
    "Connect, PING, disconnect",
)
#: The chart should include workloads for which Clustrio is slower.
_CHART_CASE_BY_LABEL: Final = {
    "GET": "GET",
    "SET": "SET",
    "GET, pipelined": "GET -P 16",
    "SET, pipelined": "SET -P 16",
    "ZADD, pipelined": "ZADD -P 16",
    "a Lua script": _SCRIPT_CASE,
    "WATCH to EXEC": _WATCH_CASE,
}
_THROUGHPUT_CASES: Final = ("GET", "SET", "GET -P 16", "SET -P 16")
#: Takes the place of a server's name in the samples of Clustrio with the pure-Python core.
_PURE_CORE: Final = "clustrio-pure"
_PURE_CORE_WORKLOADS: Final = [
    evolve(each, requests=each.requests // 4)
    for each in WORKLOADS
    if each.name.removesuffix(_PIPELINED_SUFFIX) in ("GET", "SET", "HSET", "ZADD")
]


def _cases(setup: Setup) -> Iterator[Case]:
    scale, rounds = (QUICK_SCALE, 1) if setup.is_quick else (1.0, 3)
    with pinned_servers(setup.servers, CACHE_OPTIONS) as servers:
        for workload in (*WORKLOADS, *UNCOUNTED_WORKLOADS):
            yield Case(workload.name, partial(sample_workload, servers, workload, scale, rounds))
        for name, benchmark in FEATURE_BENCHMARKS.items():
            yield Case(name, partial(_sample_feature, servers, benchmark, scale, rounds))
    for scenario in SCENARIOS:
        measure = partial(measure_scenario, scenario, scale)
        yield Case(
            scenario.workload.name, partial(sample_alternately, setup.servers, measure, rounds)
        )
    if CLUSTRIO in setup.servers:
        yield from _pure_core_cases(setup.servers[CLUSTRIO], scale, rounds)
    yield from memory_cases(setup)


def _sample_feature(
    servers: Mapping[str, ServerProcess], benchmark: FeatureBenchmark, scale: float, rounds: int
) -> list[Sample]:
    return sample_alternately(servers, lambda server: benchmark(server, scale), rounds)


def _pure_core_cases(command: tuple[str, ...], scale: float, rounds: int) -> Iterator[Case]:
    commands = {CLUSTRIO: command, _PURE_CORE: ("env", "CLUSTRIO_PURE=1", *command)}
    with pinned_servers(commands, CACHE_OPTIONS) as servers:
        for workload in _PURE_CORE_WORKLOADS:
            sample = partial(sample_workload, servers, workload, scale, rounds)
            yield Case(f"pure-Python core: {workload.name}", sample)


def _split_by_pipelining(ratios: Mapping[str, float]) -> tuple[list[float], list[float]]:
    """Return the ratios of the workloads without pipelining, and of those with it."""
    return (
        [ratio for name, ratio in ratios.items() if not name.endswith(_PIPELINED_SUFFIX)],
        [ratio for name, ratio in ratios.items() if name.endswith(_PIPELINED_SUFFIX)],
    )


def _comparison_table(results: SectionResults, ratios: Mapping[str, float]) -> Table:
    slower = [name for name, ratio in ratios.items() if ratio > _SLOWER_RATIO]
    cases = {name: name for name in (*_COMMON_CASES, *sorted(slower, key=ratios.__getitem__))}
    return Table("commands", comparison_rows(results, "CPU time in µs", cases, "cpu_us"))


def _summary_sentences(ratios: Mapping[str, float]) -> Iterator[Sentence]:
    for kind, found in zip(("other", "pipelined"), _split_by_pipelining(ratios), strict=True):
        yield Sentence(
            BENCHMARK_PAGE,
            f"In {{count}} of the {{total}} {kind} workloads, the ratio is at most "
            f"{_SLOWER_RATIO}, and their median ratio is {{median}}.",
            {
                "count": str(sum(ratio <= _SLOWER_RATIO for ratio in found)),
                "total": str(len(found)),
                "median": f"{median(found):.2f}",
            },
        )


def _publish_throughput(results: SectionResults) -> Iterator[Publication]:
    def rate(case: str, server: str) -> str:
        return f"{round(results.median(case, server, 'requests_per_s'), -3):,.0f}"

    rows = [["Requests per second", *map(results.label, ALL_SERVERS)]]
    for case in _THROUGHPUT_CASES:
        rows.append([case, *(rate(case, server) for server in ALL_SERVERS)])
    yield Table("throughput", rows)
    yield Sentence(
        GOALS_PAGE,
        "{pipelined} `SET`s with pipelines of 16. **Only {alone} without",
        {"pipelined": rate("SET -P 16", CLUSTRIO), "alone": rate("SET", CLUSTRIO)},
    )
    # Each client has one request in flight at most, so the rate bounds the mean latency.
    (clients,) = (each.clients for each in WORKLOADS if each.name == "GET")
    mean_ms = 1000 * clients / results.median("GET", CLUSTRIO, "requests_per_s")
    yield Sentence(GOALS_PAGE, "the mean `GET` takes at most {time} ms", {"time": f"{mean_ms:.2f}"})


def _publish_pure_core(results: SectionResults) -> Iterator[Publication]:
    rows = [["CPU time in µs", "Compiled core", "Pure-Python core", "Ratio"]]
    ratios = {}
    for name in (each.name for each in _PURE_CORE_WORKLOADS):
        case = f"pure-Python core: {name}"
        compiled, pure = (results.median(case, each, "cpu_us") for each in (CLUSTRIO, _PURE_CORE))
        ratios[name] = pure / compiled
        rows.append([name, format_cost(compiled), format_cost(pure), f"{ratios[name]:.1f}"])
    yield Table("pure-core", rows)
    alone, pipelined = _split_by_pipelining(ratios)
    bounds = {"a": f"{min(alone):.1f}", "b": f"{max(alone):.1f}"}
    bounds |= {"c": f"{min(pipelined):.0f}", "d": f"{max(pipelined):.0f}"}
    template = "{a} to {b} times the CPU, or {c} to {d} times with pipelining"
    yield Sentence("docs/pages/install.md", template, bounds)


def _chart(results: SectionResults) -> Chart:
    bars = [chart_bar(results, *each, "cpu_us") for each in _CHART_CASE_BY_LABEL.items()]
    parts = [("CPU time per request", "µs", bars), memory_chart_section(results)]
    legend = "The line is the best of Redis and Valkey. Shorter is better."
    svg = ratio_chart(parts, "CPU and memory", legend)
    return Chart("tools/dev/bench/chart.svg", svg, page="docs/pages/index.md")


def _publish(results: SectionResults) -> Iterator[Publication]:
    ratios = {name: ratio_to_best(results, name, "cpu_us") for name in COMPARED_CASES}
    yield _comparison_table(results, ratios)
    yield from _summary_sentences(ratios)
    yield from _publish_throughput(results)
    yield from _publish_pure_core(results)
    yield memory_table(results)
    yield _chart(results)


COMMANDS: Final = Section(
    "commands", "CPU time per request, throughput, and memory per key", 20, _cases, _publish
)
