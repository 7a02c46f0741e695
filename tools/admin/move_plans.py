"""Display and execute slot migration plans for `reshard`, `rebalance` and `del-node`.

These commands finish any partially migrated slots before planning new moves, show the plan before
asking for confirmation, and exit once all nodes agree on the new owners.
"""

from collections.abc import Sequence

from ...slots.plan_moves import SlotMove
from ...slots.slotset import SlotSet
from .moving import MoveOptions, MoveStatistics, SlotMover
from .screen import CommandOutput, Json, format_count, format_size
from .slot_announcements import make_owner_reannouncer
from .topology import Cluster
from .waiting import wait_for_agreement


def slots_by_node_pair(moves: Sequence[SlotMove]) -> dict[tuple[str, str], SlotSet]:
    """Group the slots to move by (source ID, target ID)."""
    slots: dict[tuple[str, str], list[int]] = {}
    for move in moves:
        slots.setdefault((move.source_id, move.target_id), []).append(move.slot)
    return {pair: SlotSet.of(each) for pair, each in slots.items()}


def show_moves(cluster: Cluster, moves: Sequence[SlotMove], screen: CommandOutput) -> None:
    """Print one line for each pair of source and target, and warn of unprotected targets."""
    for (source_id, target_id), slots in slots_by_node_pair(moves).items():
        source, target = cluster.member_by_id(source_id), cluster.member_by_id(target_id)
        screen.print_result(
            f"{source.name} -> {target.name}: {format_count(len(slots), 'slot')} ({slots.text()})"
        )
    # A cluster without any replicas is presumably meant to be that way.
    if any(cluster.replicas_of(node) for node in cluster.primaries if node.nodes_line.slots):
        for target in map(cluster.member_by_id, dict.fromkeys(move.target_id for move in moves)):
            if not cluster.replicas_of(target):
                screen.warn(
                    f"{target.name} has no replica, unlike other shards, so its slots can't fail "
                    f"over; add one with: {cluster.add_node_command_line(target)}"
                )


def planned_moves_json(cluster: Cluster, moves: Sequence[SlotMove]) -> list[Json]:
    return [
        {
            "source": cluster.member_by_id(source_id).name,
            "source_id": source_id,
            "target": cluster.member_by_id(target_id).name,
            "target_id": target_id,
            "count": len(slots),
            "slots": slots.text(),
        }
        for (source_id, target_id), slots in slots_by_node_pair(moves).items()
    ]


def execute_moves(
    cluster: Cluster,
    moves: Sequence[SlotMove],
    options: MoveOptions,
    screen: CommandOutput,
    label: str,
) -> MoveStatistics:
    """Move the slots, and wait until all nodes agree on the new owners."""
    stats = SlotMover(cluster, options, screen).execute(moves, label)
    wait_for_agreement(
        cluster, options.timeout_s, screen, make_owner_reannouncer(cluster, moves, screen)
    )
    method_text = (
        "atomically"
        if stats.atomic_slot_count == stats.moved_slot_count
        else f"with {stats.moved_key_count:,} keys"
    )
    per_second = stats.moved_slot_count / stats.seconds if stats.seconds else 0.0
    slots = format_count(stats.moved_slot_count, "slot")
    text = f"{slots} moved {method_text} in {stats.seconds:.1f} s"
    screen.print_result(f"{text}, {per_second:,.0f} slots/s", "green")
    return stats


def move_stats_json(stats: MoveStatistics) -> dict[str, Json]:
    return {
        "slots_moved": stats.moved_slot_count,
        "slots_moved_atomically": stats.atomic_slot_count,
        "keys_moved": stats.moved_key_count,
        "seconds": round(stats.seconds, 3),
    }


def format_load(load: float, by: str) -> str:
    """Format a load as a size if `by` is "memory", or as a plain number otherwise."""
    return format_size(load) if by == "memory" else f"{load:,.0f}"
