"""Balance the primaries by slot count, key count, memory usage or load.

If the command is interrupted, run it again to carry out the rest of the plan.
"""

import argparse
from collections.abc import Mapping, Sequence
from typing import Final

from ....node.cluster_client.nodes import parse_info_fields
from ....slots.plan_rebalance import (
    DEFAULT_THRESHOLD_PERCENT,
    RebalancePlan,
    plan_rebalance,
    plan_rebalance_by_load,
)
from ..diagnosis import key_counts_by_slot
from ..failures import AdminError, UsageError
from ..move_plans import execute_moves, format_load, move_stats_json, planned_moves_json, show_moves
from ..moving import MoveStatistics, SlotMover
from ..options import (
    add_address_argument,
    add_confirmation_options,
    add_no_replica_option,
    add_slot_move_options,
    command_line_with_overrides,
    non_negative_float,
    open_cluster,
    parse_move_options,
)
from ..preconditions import require_safe_moves
from ..repairing import finish_interrupted_migrations
from ..screen import CommandOutput, CommandResult, Json, format_count
from ..topology import Cluster, Member, join_node_names, require_reachable

_METRIC_UNITS: Final = {
    "slots": "slots",
    "keys": "keys",
    "memory": "bytes",
    "ops": "CPU microseconds",
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_address_argument(parser)
    parser.add_argument(
        "--weight",
        "--cluster-weight",
        nargs="+",
        action="extend",
        default=[],
        metavar="NODE=WEIGHT",
        help="relative weight of a primary (default: 1); a weight of 0 drains it",
    )
    parser.add_argument(
        "--threshold",
        "--cluster-threshold",
        type=non_negative_float,
        default=DEFAULT_THRESHOLD_PERCENT,
        metavar="PERCENT",
        help="don't rebalance if the imbalance is below this percentage (default: %(default)g)",
    )
    parser.add_argument(
        "--use-empty-primaries",
        "--cluster-use-empty-masters",
        "--use-empty-masters",
        "--cluster-use-empty-primaries",
        action="store_true",
        dest="use_empty",
        help="also assign slots to primaries that have none",
    )
    parser.add_argument(
        "--by",
        choices=tuple(_METRIC_UNITS),
        default="slots",
        help="the metric to balance (default: slots)",
    )
    add_confirmation_options(parser)
    add_no_replica_option(parser)
    add_slot_move_options(parser)


def run(options: argparse.Namespace, screen: CommandOutput) -> CommandResult:
    # --weight consumes all following arguments, so treat any without "=" as addresses.
    args = [arg for arg in options.weight if "=" not in arg]
    options.address = [*options.address, *args]
    options.weight = [arg for arg in options.weight if "=" in arg]
    with open_cluster(options) as cluster:
        # Once slots have moved, a name such as key:KEY would mean another node, also in a hint.
        weights = _parse_weights(cluster, options.weight)
        options.weight = [f"{node_id}={weight:g}" for node_id, weight in weights.items()]
        require_reachable(cluster.active_primaries, "to rebalance")
        migration_options = parse_move_options(options)
        finisher = SlotMover(cluster, migration_options, screen)
        finished = finish_interrupted_migrations(
            cluster, finisher, screen, is_dry_run=options.dry_run
        )
        plan = _build_plan(cluster, options)
        require_safe_moves(cluster, plan.moves, options)
        for node_id, excess in plan.surplus_by_node.items():
            screen.print_result(
                f"{cluster.member_by_id(node_id).name}: {_describe_imbalance(excess, options.by)}"
            )
        show_moves(cluster, plan.moves, screen)
        fields: dict[str, Json] = {
            "dry_run": options.dry_run,
            "by": options.by,
            "finished_slots": [repair.slot for repair in finished],
            "excess": {
                cluster.member_by_id(key).name: value for key, value in plan.surplus_by_node.items()
            },
            "moves": planned_moves_json(cluster, plan.moves),
        }
        moved = MoveStatistics()
        skipped = _skipped_empty_primaries(cluster, options)
        if not plan.moves and skipped:
            screen.print_result("nothing to move between the primaries that own slots")
        elif not plan.moves:
            screen.print_result("already balanced: nothing to move", "green")
        elif not options.dry_run:
            screen.confirm(f"move {format_count(len(plan.moves), 'slot')}?", assume_yes=options.yes)
            moved = execute_moves(cluster, plan.moves, migration_options, screen, "rebalancing")
        if skipped:
            screen.print_result(
                f"primaries without slots were left out: {join_node_names(skipped)}", "yellow"
            )
            screen.print_result(
                "next: give them slots with: "
                f"{command_line_with_overrides(options, use_empty=True)}"
            )
        return CommandResult.ok({**fields, **move_stats_json(moved)})


def _describe_imbalance(excess: float, by: str) -> str:
    if not round(excess):
        return "exactly its share"
    amount = format_load(abs(excess), by)
    unit = _METRIC_UNITS[by].removesuffix("s") if amount == "1" else _METRIC_UNITS[by]
    return f"{amount} {unit} {'more' if excess > 0 else 'less'} than its share"


def _skipped_empty_primaries(cluster: Cluster, options: argparse.Namespace) -> list[Member]:
    """Return the primaries that would only receive slots with --use-empty-primaries."""
    weights = _parse_weights(cluster, options.weight)
    empty = [node for node in cluster.active_primaries if not node.nodes_line.slots]
    return [] if options.use_empty else [node for node in empty if weights.get(node.node_id, 1)]


def _build_plan(cluster: Cluster, options: argparse.Namespace) -> RebalancePlan:
    weights = _parse_weights(cluster, options.weight)
    primaries = cluster.primaries_for_planning()
    if options.by == "slots":
        return plan_rebalance(
            primaries,
            weights=weights,
            threshold_percent=options.threshold,
            use_empty_primaries=options.use_empty,
        )
    loads: dict[int, float] = {}
    for node in cluster.active_primaries:
        loads.update(_slot_loads(node, options.by))
    return plan_rebalance_by_load(
        primaries,
        loads,
        weights=weights,
        threshold_percent=options.threshold,
        use_empty_primaries=options.use_empty,
    )


def _parse_weights(cluster: Cluster, args: Sequence[str]) -> dict[str, float]:
    weights = {}
    for arg in args:
        name, _, text = arg.rpartition("=")
        try:
            weight = float(text)
        except ValueError:
            weight = -1.0
        if not 0 <= weight < float("inf"):
            raise UsageError(f"--weight {arg}: {text!r} is not a non-negative number")
        weights[cluster.find_primary(name).node_id] = weight
    return weights


def _slot_loads(node: Member, by: str) -> Mapping[int, float]:
    if by == "keys":
        return key_counts_by_slot(node, node.nodes_line.slots)
    if by == "ops":
        return _slot_stats(node, b"cpu-usec")
    return _memory_per_slot(node)


def _memory_per_slot(node: Member) -> Mapping[int, float]:
    """Return the memory usage per slot, estimated from key counts if the node doesn't track it."""
    if node.connection.supports_command("CLUSTER", "SLOT-STATS", "SLOTSRANGE", 0, 0):
        stats = _slot_stats(node, b"memory-bytes", is_needed=False)
        if stats:
            return stats
    keys = key_counts_by_slot(node, node.nodes_line.slots)
    fields = parse_info_fields(node.connection.call_str("INFO", "memory"))
    data_bytes = float(fields.get("used_memory_dataset") or fields.get("used_memory") or 0)
    per_key = data_bytes / (sum(keys.values()) or 1)
    return {slot: number * per_key for slot, number in keys.items()}


def _slot_stats(node: Member, name: bytes, *, is_needed: bool = True) -> Mapping[int, float]:
    args = ("CLUSTER", "SLOT-STATS", "SLOTSRANGE", 0, 16_383)
    loads: dict[int, float] = {}
    if node.connection.supports_command(*args[:3], 0, 0):
        for entry in node.connection.call_list(*args):
            if not (isinstance(entry, list) and len(entry) == 2):
                continue
            slot, stats = entry
            if not isinstance(stats, list):
                continue
            values = dict(zip(map(bytes_or_empty, stats[::2]), stats[1::2], strict=False))
            value = values.get(name)
            if isinstance(slot, int) and isinstance(value, int | float):
                loads[slot] = float(value)
    if not loads and is_needed and node.nodes_line.slots:
        raise AdminError(
            f"{node.name} does not collect per-slot load statistics",
            "set cluster-slot-stats-enabled yes on that node (Clustrio, Valkey 8), or use --by "
            "keys or --by memory",
        )
    return loads


def bytes_or_empty(value: object) -> bytes:
    return value if isinstance(value, bytes) else b""
