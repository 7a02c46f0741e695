"""Compares Clustrio with the best of the other servers, on a metric for which less is better."""

from collections.abc import Mapping

from .charts import Bar
from .results import SectionResults
from .servers import ALL_SERVERS, CLUSTRIO


def _medians(results: SectionResults, case: str, metric: str) -> dict[str, float]:
    return {
        server: results.median(case, server, metric)
        for server in ALL_SERVERS
        if results.values(case, server, metric)
    }


def _best_other_and_own(results: SectionResults, case: str, metric: str) -> tuple[float, float]:
    medians = _medians(results, case, metric)
    own = medians.pop(CLUSTRIO)
    return min(medians.values()), own


def ratio_to_best(results: SectionResults, case: str, metric: str) -> float:
    """Return Clustrio's median divided by the lowest other median, rounded as it is published."""
    other, own = _best_other_and_own(results, case, metric)
    return round(own / other, 2)


def format_cost(cost: float) -> str:
    """Format a CPU time or a size with three digits, including trailing zeros."""
    if cost < 10:
        return f"{cost:,.2f}"
    if cost < 100:
        return f"{cost:,.1f}"
    return f"{cost:,.0f}"


def comparison_rows(
    results: SectionResults, heading: str, case_by_label: Mapping[str, str], metric: str
) -> list[list[str]]:
    """Return a table with a row for each case, a column for each server, and the ratio."""
    rows = [[heading, *map(results.label, ALL_SERVERS), "Ratio"]]
    for label, case in case_by_label.items():
        medians = _medians(results, case, metric)
        cells = [format_cost(medians[each]) if each in medians else "-" for each in ALL_SERVERS]
        rows.append([label, *cells, f"{ratio_to_best(results, case, metric):.2f}"])
    return rows


def chart_bar(results: SectionResults, label: str, case: str, metric: str) -> Bar:
    """Return the bar for a case, with three significant digits."""
    other, own = (float(f"{each:.3g}") for each in _best_other_and_own(results, case, metric))
    return label, other, own
