"""The `compression` section: keys per MB with and without compression, and what it costs.

The first run builds the sample sets, which needs APT and pip.
"""

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from statistics import geometric_mean
from typing import Final

from attrs import evolve

from ...workloads.memory.trial import MB, BenchmarkScale, TrialServer, max_growth_bytes
from ..limit.cases import COMPARED_SERVERS
from ..measure import cache_directory
from ..results import Sample, SectionResults
from ..section import BENCHMARK_PAGE, Case, Publication, Section, Sentence, Setup, Table
from ..servers import CLUSTRIO, REDIS, VALKEY
from .fills import (
    KeySeries,
    latency_while_enabling_compression,
    latency_while_filling,
    measure_cpu_costs,
    measure_fill,
)
from .samples import SAMPLE_SETS, SampleSet, compressed_by_client, dictionary_overfit_share, load

_GUIDE: Final = "docs/pages/operate/compression.md"
_FILL_SCALE: Final = BenchmarkScale(maxmemory_bytes=150 * MB, seconds=0.75)
#: CPU time and latency are measured on smaller servers, which fill up sooner.
_CPU_SCALE: Final = BenchmarkScale(maxmemory_bytes=40 * MB)
_LATENCY_SCALE: Final = BenchmarkScale(maxmemory_bytes=100 * MB)
_QUICK_SCALE: Final = BenchmarkScale(maxmemory_bytes=16 * MB, seconds=0.1)
#: A few sampled keys may be evicted before they are read, but this share must have a value.
_VERIFIED_SHARE_MIN: Final = 0.9
_COMPRESSIBLE_SETS: Final = [each for each in SAMPLE_SETS if each.is_compressible]
_CPU_SETS: Final = [
    each
    for each in SAMPLE_SETS
    if each.name in ("sessions", "city-hashes", "packages", "package-documents", "html", "vectors")
]
_LATENCY_SETS: Final = [
    each for each in SAMPLE_SETS if each.name in ("sessions", "packages", "html")
]
_CPU_METRIC_LABELS: Final = {
    "hot_read_us": "Hot read",
    "cold_read_us": "Cold read",
    "write_us": "Write",
}
#: For each scenario, whether the node starts with compression, and the measurement.
_LATENCY_SCENARIOS: Final = {
    "Filling without compression": (False, latency_while_filling),
    "Filling with compression": (True, latency_while_filling),
    "Enabling compression": (False, latency_while_enabling_compression),
}


def _start(command: Sequence[str], scale: BenchmarkScale, *, compresses: bool) -> TrialServer:
    trial = TrialServer(command, scale)
    if compresses:
        trial.configure("value-compression", "yes")
    return trial


def _load_values(sample_set: SampleSet) -> list[bytes]:
    return load(cache_directory() / "capacity", sample_set)


def _fill_uncompressed(sample_set: SampleSet, setup: Setup) -> Iterator[Sample]:
    values = _load_values(sample_set)
    keys, value_bytes = KeySeries(sample_set, values), sum(map(len, values)) // len(values)
    scale = _QUICK_SCALE if setup.is_quick else _FILL_SCALE
    # The other servers are installed without their JSON modules.
    for server in (CLUSTRIO,) if sample_set.kind == "document" else COMPARED_SERVERS:
        if server in setup.servers:
            with TrialServer(setup.servers[server], scale) as trial:
                metrics = measure_fill(trial, keys)
            yield Sample(server, metrics | {"value_bytes": value_bytes})


def _fill_compressed(sample_set: SampleSet, setup: Setup) -> Iterator[Sample]:
    """Let Clustrio compress the values itself, and compress them in the client for the others."""
    values, scale = _load_values(sample_set), _QUICK_SCALE if setup.is_quick else _FILL_SCALE
    # Only strings can hold compressed bytes, so hashes and documents lose their type.
    compressed_keys = KeySeries(
        evolve(sample_set, kind="string"),
        compressed_by_client(values),
        has_ttl=sample_set.kind == "string",
    )
    for server in (REDIS, VALKEY):
        if server in setup.servers:
            with TrialServer(setup.servers[server], scale) as trial:
                metrics = measure_fill(trial, compressed_keys)
            yield Sample(server, metrics)
    if CLUSTRIO in setup.servers:
        with _start(setup.servers[CLUSTRIO], scale, compresses=True) as trial:
            metrics = measure_fill(trial, KeySeries(sample_set, values))
        yield Sample(CLUSTRIO, metrics | {"overfit_share": dictionary_overfit_share(values)})


def _measure_cpu_costs(sample_set: SampleSet, setup: Setup) -> Iterator[Sample]:
    start = partial(_start, setup.servers[CLUSTRIO], _QUICK_SCALE if setup.is_quick else _CPU_SCALE)
    with start(compresses=False) as plain, start(compresses=True) as compressing:
        keys = KeySeries(sample_set, _load_values(sample_set))
        costs = measure_cpu_costs((plain, compressing), keys)
    metrics: dict[str, float] = {}
    for name, (plain_us, compressed_us) in costs.items():
        metrics |= {name: plain_us, f"compressed_{name}": compressed_us}
    yield Sample(CLUSTRIO, metrics)


def _measure_latency(scenario: str, sample_set: SampleSet, setup: Setup) -> Iterator[Sample]:
    compresses, measure = _LATENCY_SCENARIOS[scenario]
    scale = _QUICK_SCALE if setup.is_quick else _LATENCY_SCALE
    with _start(setup.servers[CLUSTRIO], scale, compresses=compresses) as trial:
        metrics = measure(trial, KeySeries(sample_set, _load_values(sample_set)))
    yield Sample(CLUSTRIO, metrics)


def _cases(setup: Setup) -> Iterator[Case]:
    def cases(
        kind: str,
        measure: Callable[[SampleSet, Setup], Iterator[Sample]],
        sample_sets: Sequence[SampleSet],
    ) -> Iterator[Case]:
        return (Case(f"{each.name}: {kind}", partial(measure, each, setup)) for each in sample_sets)

    yield from cases("uncompressed", _fill_uncompressed, SAMPLE_SETS)
    yield from cases("compressed", _fill_compressed, SAMPLE_SETS)
    if CLUSTRIO in setup.servers:
        yield from cases("CPU time", _measure_cpu_costs, _CPU_SETS)
        for scenario in _LATENCY_SCENARIOS:
            yield from cases(scenario, partial(_measure_latency, scenario), _LATENCY_SETS)


def _metric(results: SectionResults, sample_set: SampleSet, kind: str, metric: str) -> float:
    """Return one of Clustrio's metrics."""
    return results.median(f"{sample_set.name}: {kind}", CLUSTRIO, metric)


def _keys_per_mb(results: SectionResults, sample_set: SampleSet, server: str, kind: str) -> float:
    median = partial(results.median, f"{sample_set.name}: {kind}", server)
    return median("keys") / median("memory_mb")


def _gain(
    results: SectionResults, sample_set: SampleSet, server: str = CLUSTRIO, kind: str = "compressed"
) -> float:
    """Return the keys per MB, relative to Clustrio without compression."""
    baseline = _keys_per_mb(results, sample_set, CLUSTRIO, "uncompressed")
    return _keys_per_mb(results, sample_set, server, kind) / baseline


def _capacity_table(results: SectionResults) -> Table:
    columns = {"Clustrio with compression": (CLUSTRIO, "compressed")}
    for server in (REDIS, VALKEY):
        columns[results.label(server)] = (server, "uncompressed")
        columns[f"{results.label(server)}, client zstd"] = (server, "compressed")

    def cells(sample_sets: Sequence[SampleSet]) -> Iterator[str]:
        for server, kind in columns.values():
            gains = [
                _gain(results, each, server, kind)
                for each in sample_sets
                if results.values(f"{each.name}: {kind}", server, "keys")
            ]
            yield f"{geometric_mean(gains):.2f}" if gains else "-"

    rows = [["Values", "Mean size in bytes", "Keys per MB without compression", *columns]]
    for each in SAMPLE_SETS:
        size = _metric(results, each, "uncompressed", "value_bytes")
        density = _keys_per_mb(results, each, CLUSTRIO, "uncompressed")
        rows.append([each.description, f"{size:,.0f}", f"{density:,.0f}", *cells([each])])
        if each == _COMPRESSIBLE_SETS[-1]:
            rows.append(["Geometric mean of the sets above", "", "", *cells(_COMPRESSIBLE_SETS)])
    return Table("compression", rows)


def _publish_capacity(results: SectionResults) -> Iterator[Publication]:
    yield _capacity_table(results)
    rows = [["Values", "Mean size in bytes", "Keys in the same memory"]]
    for each in sorted(SAMPLE_SETS, key=partial(_gain, results), reverse=True):
        size = _metric(results, each, "uncompressed", "value_bytes")
        rows.append([each.description, f"{size:,.0f}", f"{_gain(results, each):.2f} times"])
    yield Table("compression", rows, _GUIDE)
    limit = f"{_metric(results, SAMPLE_SETS[0], 'compressed', 'maxmemory_mb'):.0f}"
    for path in (BENCHMARK_PAGE, _GUIDE):
        yield Sentence(path, "with `maxmemory {limit}mb`, relative", {"limit": limit})
    overfit = max(_metric(results, each, "compressed", "overfit_share") for each in SAMPLE_SETS)
    yield Sentence(BENCHMARK_PAGE, "at most {share}% larger", {"share": f"{100 * overfit:.1f}"})


def _publish_costs(results: SectionResults) -> Iterator[Publication]:
    def cpu_ratio(sample_set: SampleSet, metric: str) -> float:
        cost_us = partial(_metric, results, sample_set, "CPU time")
        return cost_us(f"compressed_{metric}") / cost_us(metric)

    rows = [["Values"]]
    for label in _CPU_METRIC_LABELS.values():
        rows[0] += [f"{label} in µs", f"{label} ratio"]
    for each in _CPU_SETS:
        rows.append([each.description])
        for metric in _CPU_METRIC_LABELS:
            cost_us = _metric(results, each, "CPU time", f"compressed_{metric}")
            rows[-1] += [f"{cost_us:.1f}", f"{cpu_ratio(each, metric):.2f}"]
    yield Table("compression-cpu", rows)
    yield Sentence(
        _GUIDE,
        "hot reads needed up to {hot_read_us} times the CPU, cold reads up to {cold_read_us} "
        "times, and writes up to {write_us} times",
        {
            metric: f"{max(cpu_ratio(each, metric) for each in _CPU_SETS):.1f}"
            for metric in _CPU_METRIC_LABELS
        },
    )
    p99s_ms = {
        scenario: [_metric(results, each, scenario, "p99_ms") for each in _LATENCY_SETS]
        for scenario in _LATENCY_SCENARIOS
    }
    rows = [["99th percentile in ms", *(each.description for each in _LATENCY_SETS)]]
    rows += [[scenario, *(f"{ms:.1f}" for ms in found)] for scenario, found in p99s_ms.items()]
    yield Table("compression-latency", rows)
    off, on, _ = (f"{max(found):.1f}" for found in p99s_ms.values())
    yield Sentence(
        _GUIDE, "latency was up to {on} ms, compared with {off} ms", {"on": on, "off": off}
    )


def _publish(results: SectionResults) -> Iterator[Publication]:
    yield from _publish_capacity(results)
    yield from _publish_costs(results)


def _violations(results: SectionResults) -> Iterator[str]:
    for each in SAMPLE_SETS:
        for kind in ("uncompressed", "compressed"):
            metric = partial(_metric, results, each, kind)
            if wrong_count := metric("wrong_values"):
                yield f"{each.name}, {kind}: {wrong_count:.0f} values were read back wrong"
            verified, sampled = metric("verified_values"), metric("sampled_values")
            if verified < _VERIFIED_SHARE_MIN * sampled:
                yield f"{each.name}, {kind}: only {verified:.0f} of {sampled:.0f} keys had a value"
            bound_mb = max_growth_bytes(round(metric("maxmemory_mb") * MB)) / MB
            # The memory bound doesn't cover JSON documents.
            if each.kind != "document" and metric("peak_mb") > bound_mb:
                yield (
                    f"{each.name}, {kind}: the peak of {metric('peak_mb'):.0f} MB exceeds the "
                    f"bound of {bound_mb:.0f} MB"
                )


SECTION: Final = Section(
    "compression", "keys per MB with value-compression", 12, _cases, _publish, _violations
)
