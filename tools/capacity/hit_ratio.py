"""`clustrio capacity --from`: estimate the memory for a hit ratio from live miss-ratio curves."""

import argparse
import json
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Final

from ...node.cluster_client.nodes import parse_info_fields
from ..admin.connection import Connection
from ..admin.failures import AdminError, UsageError
from ..admin.options import parse_connection_options, seed_address
from ..admin.screen import format_size
from ..admin.topology import Cluster
from ..common.urls import AddressError
from ..observe.miss_ratio import MissRatioCurve, combine_curves, parse_curve

_BAR_WIDTH: Final = 40
_NO_CURVE_MESSAGE: Final = (
    "has no miss-ratio curve: Clustrio nodes provide one after sampling 1,000 reads, unless "
    "miss-ratio-curve is off"
)


def print_hit_ratio_report(options: argparse.Namespace) -> int:
    """Print the curve and the memory needed for `--hit-ratio`. Return the exit code."""
    try:
        curve = _fetch_curve(options)
    except (AdminError, UsageError, AddressError) as failure:
        print(f"clustrio capacity: {failure}", file=sys.stderr)
        return 1 if isinstance(failure, AdminError) else 2
    target_hit_ratio = options.hit_ratio
    multiple = None if target_hit_ratio is None else curve.memory_multiple_for(1 - target_hit_ratio)
    if options.json:
        document = {
            "memory_bytes": curve.memory_bytes,
            "hit_ratio": 1 - curve.current_miss_ratio,
            "curve": [
                {"memory_bytes": round(each * curve.memory_bytes), "hit_ratio": 1 - ratio}
                for each, ratio in curve.points
            ],
            "needed_bytes": None if multiple is None else round(multiple * curve.memory_bytes),
        }
        print(json.dumps(document, indent=1))
    else:
        print("\n".join(_bar_chart_lines(curve)))
        if target_hit_ratio is not None:
            print(f"\n{describe_required_memory(curve, target_hit_ratio)}")
    return int(target_hit_ratio is not None and multiple is None)


def _fetch_curve(options: argparse.Namespace) -> MissRatioCurve:
    address = seed_address(options)
    access = parse_connection_options(options)
    with ExitStack() as stack:
        connections = [stack.enter_context(Connection(address, access))]
        if "cluster_enabled:1" in connections[0].call_str("INFO", "cluster"):
            cluster = stack.enter_context(Cluster(address, access))
            connections = [node.connection for node in cluster.primaries if node.nodes_line.slots]
        curves = []
        for connection in connections:
            curves.append(parse_curve(parse_info_fields(connection.call_str("INFO", "stats"))))
            if curves[-1] is None:
                raise AdminError(f"{connection.address} {_NO_CURVE_MESSAGE}", "try again later")
    if (curve := combine_curves(filter(None, curves))) is None:
        raise AdminError("no primary owns any slots", "see 'clustrio cluster check'")
    return curve


def _bar_chart_lines(curve: MissRatioCurve) -> Iterator[str]:
    yield f"{'memory':>9}  {'hits':>6}  misses"
    max_ratio = max(ratio for _, ratio in curve.points) or 1
    for multiple, ratio in curve.points:
        bar = "█" * round(_BAR_WIDTH * ratio / max_ratio)
        now = "  <- now" if multiple == 1 else ""
        size = format_size(multiple * curve.memory_bytes)
        yield f"{size:>9}  {1 - ratio:>6.1%}  {bar} {ratio:.1%}{now}"


def describe_required_memory(curve: MissRatioCurve, hit_ratio: float) -> str:
    """Describe the memory that a hit ratio requires, without extrapolating beyond the curve."""
    goal = f"A hit ratio of {100 * hit_ratio:g}%"
    multiple = curve.memory_multiple_for(1 - hit_ratio)
    if multiple is not None:
        size = format_size(multiple * curve.memory_bytes)
        amount = f"{size} or less" if multiple == curve.points[0][0] else f"about {size}"
        return (
            f"{goal} requires {amount} across all primaries: "
            f"{multiple:.2g} times the current memory."
        )
    (_, before), (largest, floor) = curve.points[-2:]
    size = format_size(largest * curve.memory_bytes)
    # If the last doubling of memory barely narrowed the gap, another won't close it.
    if before - floor < (floor - (1 - hit_ratio)) / 4:
        return (
            f"Memory is not the cause: even with {size}, {floor:.1%} of the reads would miss. "
            "These keys are new, have expired, were deleted, or are never stored."
        )
    return f"{goal} requires more than {size}, where the curve ends at {1 - floor:.1%}."
