"""The `commands` section: CPU time per request and memory per key, compared with other servers."""

from collections.abc import Iterator, Mapping
from functools import partial
from statistics import median
from typing import Final

from attrs import evolve

from clustrio.tools.local.server_process import ServerProcess

from .charts import ratio_chart
from .comparison import chart_bar, comparison_rows, format_cost, ratio_to_best
from .features import FEATURE_BENCHMARKS, FeatureBenchmark
from .measure import CACHE_OPTIONS, QUICK_SCALE, pinned_servers, sample_alternately, sample_workload
from .memory import memory_cases, memory_chart_section, memory_table
from .results import Sample, SectionResults
from .scenarios import IO_THREADS_SCENARIOS, SCENARIOS, measure_scenario
from .section import BENCHMARK_PAGE, Case, Chart, Publication, Section, Sentence, Setup, Table
from .servers import CLUSTRIO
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
#: These take the place of a server's name in the samples of Clustrio's other configurations.
_PURE_CORE: Final = "clustrio-pure"
_IO_THREADS: Final = "clustrio-io-threads"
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
        yield from _configuration_cases(setup.servers[CLUSTRIO], scale, rounds)
    yield from memory_cases(setup)


def _sample_feature(
    servers: Mapping[str, ServerProcess], benchmark: FeatureBenchmark, scale: float, rounds: int
) -> list[Sample]:
    return sample_alternately(servers, lambda server: benchmark(server, scale), rounds)


def _configuration_cases(command: tuple[str, ...], scale: float, rounds: int) -> Iterator[Case]:
    """Compare Clustrio with itself: with the pure-Python core, and with I/O threads."""
    commands = {CLUSTRIO: command, _PURE_CORE: ("env", "CLUSTRIO_PURE=1", *command)}
    with pinned_servers(commands, CACHE_OPTIONS) as servers:
        for workload in _PURE_CORE_WORKLOADS:
            sample = partial(sample_workload, servers, workload, scale, rounds)
            yield Case(f"pure-Python core: {workload.name}", sample)
    # The other servers' I/O threads busy-wait, which takes minutes without spare CPUs.
    commands = {CLUSTRIO: command, _IO_THREADS: (*command, "--io-threads", "2")}
    for scenario in IO_THREADS_SCENARIOS:
        measure = partial(measure_scenario, scenario, scale)
        name = f"I/O threads: {scenario.workload.name}"
        yield Case(name, partial(sample_alternately, commands, measure, rounds))


def _split_by_pipelining(ratios: Mapping[str, float]) -> tuple[list[float], list[float]]:
    """Return the ratios of the workloads without pipelining, and of those with it."""
    return (
        [ratio for name, ratio in ratios.items() if not name.endswith(_PIPELINED_SUFFIX)],
        [ratio for name, ratio in ratios.items() if name.endswith(_PIPELINED_SUFFIX)],
    )


def _publish_comparison(results: SectionResults, ratios: Mapping[str, float]) -> Iterator[Table]:
    slower = [name for name, ratio in ratios.items() if ratio > _SLOWER_RATIO]
    cases = {name: name for name in (*_COMMON_CASES, *sorted(slower, key=ratios.__getitem__))}
    yield Table("commands", comparison_rows(results, "CPU time in µs", cases, "cpu_us"))
    rows = [["Workloads", "Count", "Ratio above 1", f"Ratio above {_SLOWER_RATIO}", "Median ratio"]]
    other, pipelined = _split_by_pipelining(ratios)
    for label, found in (("Pipelines of 16", pipelined), ("All others", other)):
        counts = (sum(ratio > limit for ratio in found) for limit in (1, _SLOWER_RATIO))
        rows.append([label, str(len(found)), *map(str, counts), f"{median(found):.2f}"])
    yield Table("commands-summary", rows)


def _pipelining_sentence(ratios: Mapping[str, float]) -> Sentence:
    _, pipelined = _split_by_pipelining(ratios)
    return Sentence(
        BENCHMARK_PAGE,
        f"In {{count}} of the {{total}} pipelined workloads, the ratio is at most {_SLOWER_RATIO}, "
        "and their median ratio is {median}.",
        {
            "count": str(sum(ratio <= _SLOWER_RATIO for ratio in pipelined)),
            "total": str(len(pipelined)),
            "median": f"{median(pipelined):.2f}",
        },
    )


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


def _io_threads_table(results: SectionResults) -> Table:
    rows = [["CPU time in µs", "Default", "`io-threads 2`", "Ratio"]]
    for name in (each.workload.name for each in IO_THREADS_SCENARIOS):
        for label, metric in (("main thread", "main_thread_us"), ("all threads", "cpu_us")):
            case = f"I/O threads: {name}"
            one, two = (results.median(case, each, metric) for each in (CLUSTRIO, _IO_THREADS))
            rows.append(
                [f"{name}, {label}", format_cost(one), format_cost(two), f"{two / one:.2f}"]
            )
    return Table("io-threads", rows)


def _chart(results: SectionResults) -> Chart:
    bars = [chart_bar(results, *each, "cpu_us") for each in _CHART_CASE_BY_LABEL.items()]
    parts = [("CPU time per request", "µs", bars), memory_chart_section(results)]
    legend = "The line is the best of Redis and Valkey. Shorter is better."
    svg = ratio_chart(parts, "CPU and memory", legend)
    return Chart("tools/dev/bench/chart.svg", svg, page="docs/pages/index.md")


def _publish(results: SectionResults) -> Iterator[Publication]:
    ratios = {name: ratio_to_best(results, name, "cpu_us") for name in COMPARED_CASES}
    yield from _publish_comparison(results, ratios)
    yield _pipelining_sentence(ratios)
    yield from _publish_pure_core(results)
    yield _io_threads_table(results)
    yield memory_table(results)
    yield _chart(results)


COMMANDS: Final = Section(
    "commands", "CPU time per request, and memory per key", 20, _cases, _publish
)
