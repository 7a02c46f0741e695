"""Estimate how many nodes a workload needs, and the load on each node.

Exit codes: 0 success, 1 the workload does not fit or the hit ratio can't be reached,
2 usage error.
"""

import argparse
import json
import math
import sys
import tomllib
from collections.abc import Callable, Sequence
from importlib import resources
from pathlib import Path
from typing import Any

import attrs

from ..admin.options import add_connection_options
from ..admin.screen import format_size
from ..common.argument_parsing import Parser
from . import hit_ratio
from .chart import draw_utilization_chart
from .model import (
    MAX_UTILIZATION,
    ZERO_OVERHEAD_COSTS,
    Costs,
    ExpectedLoad,
    NodeMachine,
    Sizing,
    compute_sizing,
)
from .units import format_duration, parse_bandwidth, parse_bytes, parse_count, parse_percentage


def _argparse_type(parse: Callable[[str], Any]) -> Callable[[str], Any]:
    def convert(text: str) -> Any:
        try:
            return parse(text)
        except ValueError as failure:
            raise argparse.ArgumentTypeError(str(failure)) from None

    return convert


def make_parser() -> argparse.ArgumentParser:
    parser = Parser(prog="clustrio capacity", description=__doc__)
    add = parser.add_argument
    size = parser.add_mutually_exclusive_group(required=True)
    size.add_argument(
        "--keys", type=_argparse_type(parse_count), metavar="N", help="number of keys, such as 100M"
    )
    size.add_argument(
        "--data",
        type=_argparse_type(parse_bytes),
        metavar="SIZE",
        help="total size of all values, such as 10TB",
    )
    size.add_argument(
        "--from", dest="address", nargs=1, metavar="CLUSTER",
        help="plot the hit ratio of a running server or cluster at different memory sizes",
    )  # fmt: skip
    add(
        "--hit-ratio",
        type=_argparse_type(parse_percentage),
        metavar="SHARE",
        help="with --from, the target hit ratio, such as 95%%",
    )
    add(
        "--value-size",
        type=_argparse_type(parse_bytes),
        default=1024,
        metavar="SIZE",
        help="value size (default: 1KB)",
    )
    add(
        "--key-size",
        type=_argparse_type(parse_bytes),
        default=30,
        metavar="SIZE",
        help="key size (default: 30B)",
    )
    add(
        "--expiring",
        type=_argparse_type(parse_percentage),
        default=1.0,
        metavar="SHARE",
        help="percentage of keys with a TTL (default: 100%%)",
    )
    add(
        "--reads", type=_argparse_type(parse_count), default=0, metavar="N", help="reads per second"
    )
    add(
        "--writes",
        type=_argparse_type(parse_count),
        default=0,
        metavar="N",
        help="writes per second",
    )
    _add_deployment_options(parser)
    add("--json", action="store_true", help="print the plan as JSON")
    add("--chart", type=Path, metavar="FILE", help="save a chart of the plan as SVG")
    add_connection_options(parser)
    return parser


def _add_deployment_options(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("--replicas", type=int, default=1, metavar="N", help="replicas per primary (default: 1)")
    add(
        "--memory",
        type=_argparse_type(parse_bytes),
        default="64GB",
        metavar="SIZE",
        help="memory per machine (default: 64GB)",
    )
    add(
        "--usable-memory", type=_argparse_type(parse_percentage), default="90%", metavar="SHARE",
        help="percentage of --memory available for data; the rest is reserved for the system, "
        "and maxmemory auto uses at most 85%% (default: 90%%)",
    )  # fmt: skip
    add(
        "--network",
        type=_argparse_type(parse_bandwidth),
        default="10Gbit",
        metavar="SPEED",
        help="network bandwidth per machine (default: 10Gbit)",
    )
    add(
        "--no-overhead", action="store_true",
        help="count only the values and ignore all overhead, like a back-of-the-envelope estimate",
    )  # fmt: skip


def main(arguments: Sequence[str]) -> int:
    try:
        options = make_parser().parse_args(arguments)
    except SystemExit as exit_request:
        return int(exit_request.code or 0)
    if options.address is not None:
        return hit_ratio.print_hit_ratio_report(options)
    if options.hit_ratio is not None:
        print("clustrio capacity: --hit-ratio requires --from HOST:PORT", file=sys.stderr)
        return 2
    costs = ZERO_OVERHEAD_COSTS if options.no_overhead else measured_costs()
    workload = ExpectedLoad(
        key_count=options.keys or -(-options.data // options.value_size),
        key_name_bytes=0 if options.no_overhead else options.key_size,
        value_bytes=options.value_size,
        expiring_share=options.expiring,
        reads_per_s=options.reads,
        writes_per_s=options.writes,
    )
    machine = NodeMachine(options.memory, options.usable_memory, options.network)
    try:
        plan = compute_sizing(workload, machine, options.replicas, costs)
    except ValueError as failure:
        print(f"clustrio capacity: {failure}", file=sys.stderr)
        return 1
    if options.json:
        # With --no-overhead, the transfer rates are unlimited, but JSON has no infinity.
        measured = {
            name: None if cost == math.inf else cost for name, cost in attrs.asdict(costs).items()
        }
        document = {"nodes": plan.nodes, **attrs.asdict(plan), "measured": measured}
        print(json.dumps(document, indent=1, default=str))
    else:
        print("\n".join(format_plan(plan, costs)))
    if options.chart is not None:
        options.chart.write_text(draw_utilization_chart(plan), encoding="utf-8")
    return 0


def measured_costs() -> Costs:
    """Return the costs most recently recorded by `tools/dev/capacity_costs.py`."""
    path = resources.files(__package__).joinpath("measured.toml")
    return Costs(**tomllib.loads(path.read_text(encoding="utf-8")))


def format_plan(plan: Sizing, costs: Costs) -> list[str]:
    needed = ", ".join(f"{name} {count:,}" for name, count in plan.primaries_needed.items())
    count = plan.nodes_per_machine
    sharing = f"up to {count} nodes each, with a core per node" if count > 1 else "one node each"
    rows = [
        ("machines", f"{plan.machines:,}",
         f"{sharing}; {count * plan.memory_utilization:.0%} of the memory"),
        ("nodes", f"{plan.nodes:,}", f"{plan.primaries:,} primaries, {plan.replicas:,} replicas"),
        ("decided by", plan.bottleneck, f"primaries needed for {needed}"),
        ("data per node", format_size(plan.data_bytes_per_node),
         f"{plan.bytes_per_key:,.0f} bytes per key"),
        ("slots per node", f"{plan.slots_per_node:,.0f}", ""),
    ]  # fmt: skip
    if plan.cpu_utilization:
        text = f"of one core; more than {MAX_UTILIZATION:.0%} increases latency"
        rows.append(("processor", f"{plan.cpu_utilization:.0%}", text))
    if plan.network_bytes_per_s:
        rows.append(("network", f"{format_size(plan.network_bytes_per_s)}/s", "per primary"))
    if costs is not ZERO_OVERHEAD_COSTS:
        rows += [
            ("disk per node", format_size(plan.disk_bytes_per_node),
             "to rewrite the AOF when the memory is full"),
            ("lost machine", format_duration(plan.full_sync_s),
             "to sync a new replica; the existing replica takes over immediately"),
            ("one more node", format_duration(plan.rebalance_s), "to move its share of the slots"),
        ]  # fmt: skip
    width = max(len(value) for _, value, _ in rows)
    lines = [f"{name:<14}  {value:<{width}}  {text}".rstrip() for name, value, text in rows]
    if costs is not ZERO_OVERHEAD_COSTS:
        lines += ["", f"Measured with Clustrio {costs.version} on {costs.machine}."]
    return lines
