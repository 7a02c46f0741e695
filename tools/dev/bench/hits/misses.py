"""The `eviction` section: the miss ratios of eviction policies on synthetic traces."""

from collections.abc import Iterator, Mapping, Sequence
from functools import lru_cache, partial
from itertools import product
from typing import Final

from clustrio.tools.observe.miss_ratio import parse_curve

from ...workloads.traces import SYNTHETIC_TRACES, Trace, miss_ratio_lower_bounds, synthetic_trace
from ..charts import ratio_chart
from ..results import Sample, SectionResults
from ..section import Case, Chart, Publication, Section, Sentence, Setup, Table
from ..servers import CLUSTRIO, REDIS, VALKEY
from .replay import Replayer

_GUIDE: Final = "docs/pages/cache/eviction.md"
#: The server and the policy of each column.
_OTHER_COLUMNS: Final = ((REDIS, "LRU"), (REDIS, "LFU"), (VALKEY, "LRU"))
_COLUMNS: Final = (*_OTHER_COLUMNS, (CLUSTRIO, "LRU"), (CLUSTRIO, "adaptive"))
#: The cache sizes, as percentages of a trace's data. Each is twice the previous one, so that the
#: miss-ratio curve of the middle size can be compared with the results of the other two.
SIZES_PERCENT: Final = (5, 10, 20)
#: The number of requests and the size of the values.
_TRACE_SHAPE: Final = (240_000, 1250)
_QUICK_TRACE_SHAPE: Final = (20_000, 10_000)


def case_name(trace_name: str, size_percent: float) -> str:
    """Return the name of the case for a trace and a cache size."""
    return f"{trace_name}, {size_percent:g}%"


def measure_misses(
    trace: Trace, size_percent: float, servers: Mapping[str, Sequence[str]]
) -> Iterator[Sample]:
    """Replay a trace with each server and policy, in a cache that holds this share of its data."""
    limit_bytes = int(size_percent / 100 * trace.footprint_bytes)
    (lower_bound,) = miss_ratio_lower_bounds(trace, [limit_bytes])
    for server, policy in _COLUMNS:
        if server not in servers:
            continue
        with Replayer(servers[server]) as replayer:
            stats = replayer.replay(trace, f"allkeys-{policy.lower()}", limit_bytes)
        ratios = {
            "lower_bound": lower_bound,
            policy: int(stats["keyspace_misses"]) / len(trace.requested_keys),
        }
        if policy == "LRU" and (curve := parse_curve(stats)):
            predicted = dict(curve.points)
            ratios |= {
                "recent": curve.current_miss_ratio,
                "predicted_at_half": predicted[0.5],
                "predicted_at_twice": predicted[2],
            }
        yield Sample(server, {f"{name}_percent": 100 * each for name, each in ratios.items()})


def miss_table(
    results: SectionResults, trace_names: Sequence[str], sizes_percent: Sequence[float]
) -> list[list[str]]:
    """Return the percentage of misses, with a row for each trace and size."""
    columns = [each for each in _COLUMNS if each[0] in results.conditions.versions]
    labels = (f"{results.label(server)}, {policy}" for server, policy in columns)
    rows = [["Trace", "Cache size", "Lower bound", *labels]]
    for name, size in product(trace_names, sizes_percent):
        misses = (
            results.median(case_name(name, size), server, f"{metric}_percent")
            for server, metric in ((CLUSTRIO, "lower_bound"), *columns)
        )
        rows.append([name, f"{size:g}%", *(f"{each:.1f}" for each in misses)])
    return rows


def _cases(setup: Setup) -> Iterator[Case]:
    generate = lru_cache(maxsize=1)(synthetic_trace)

    def measure(name: str, size_percent: float) -> Iterator[Sample]:
        trace = generate(name, *(_QUICK_TRACE_SHAPE if setup.is_quick else _TRACE_SHAPE))
        return measure_misses(trace, size_percent, setup.servers)

    for name, size in product(SYNTHETIC_TRACES, SIZES_PERCENT):
        yield Case(case_name(name, size), partial(measure, name, size))


def _publish(results: SectionResults) -> Iterator[Publication]:
    def percent(name: str, size: float, metric: str, server: str = CLUSTRIO) -> float:
        return results.median(case_name(name, size), server, f"{metric}_percent")

    yield Table("eviction", miss_table(results, [*SYNTHETIC_TRACES], SIZES_PERCENT), _GUIDE)
    worst = max(
        percent(name, size, "adaptive") / percent(name, size, "LRU")
        for name, size in product(SYNTHETIC_TRACES, SIZES_PERCENT)
    )
    yield Sentence(_GUIDE, "has {worst} times as many misses", {"worst": f"{worst:.3f}"})
    half, middle, twice = SIZES_PERCENT
    rows = [["Trace", "Half: predicted", "Half: actual", "Twice: predicted", "Twice: actual"]]
    for name in SYNTHETIC_TRACES:
        misses = (
            percent(name, middle, "predicted_at_half"),
            percent(name, half, "recent"),
            percent(name, middle, "predicted_at_twice"),
            percent(name, twice, "recent"),
        )
        rows.append([name, *(f"{each:.1f}" for each in misses)])
    yield Table("miss-ratio-curve", rows, _GUIDE)
    bars = [
        (
            name,
            round(min(percent(name, middle, policy, each) for each, policy in _OTHER_COLUMNS), 1),
            round(percent(name, middle, "adaptive"), 1),
        )
        for name in SYNTHETIC_TRACES
    ]
    legend = "The line is the best of the others' LRU and LFU. Shorter is better."
    svg = ratio_chart([("Misses with a tenth of the data", "%", bars)], "Misses", legend)
    yield Chart("docs/pages/cache/eviction.svg", svg, page="docs/pages/cache/eviction.md")


SECTION: Final = Section("eviction", "cache misses of the eviction policies", 8, _cases, _publish)
