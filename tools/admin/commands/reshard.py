"""Move slots to a primary.

Specify how many slots to move (--slots), how many the target should end up with (--until), or which
slots to move (--slot-ranges).

  clustrio reshard --from 1 --to 2 --slots 100                   on the local cluster
  clustrio reshard 10.0.0.1:6379 --to 10.0.0.4:6379 --slots 100  on any other cluster

If the command is interrupted, run it again: it first finishes any partially migrated slots. With
--slot-ranges or --until, it then moves only the remaining slots. With --slots, it can't detect how
many slots an earlier run moved, so it prints a command with --slot-ranges to use instead.
"""

import argparse
import re
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from ....slots.hashing import SLOT_COUNT
from ....slots.plan_fix import FinishMigration, SlotRepair
from ....slots.plan_moves import SlotMove
from ....slots.plan_reshard import plan_reshard, plan_reshard_specific_slots
from ....slots.slotset import SlotSet
from ...discovery.node_names import NODE_FORMS
from ..failures import AdminError, UsageError, join_hint_lines
from ..move_plans import execute_moves, move_stats_json, planned_moves_json, show_moves
from ..moving import MoveStatistics, SlotMover
from ..options import (
    add_address_argument,
    add_confirmation_options,
    add_no_replica_option,
    add_slot_move_options,
    command_line_with_overrides,
    open_cluster,
    parse_move_options,
    positive_int,
)
from ..preconditions import require_safe_moves
from ..repairing import finish_interrupted_migrations
from ..screen import CommandOutput, CommandResult, Json, format_count
from ..topology import Cluster, Member, require_reachable


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_address_argument(parser)
    parser.add_argument(
        "--to", "--cluster-to", metavar="NODE", help=f"the target primary: {NODE_FORMS}"
    )
    parser.add_argument(
        "--from",
        "--cluster-from",
        dest="sources",
        metavar="NODE,...",
        help="the source primaries, or 'all' (the default)",
    )
    which = parser.add_mutually_exclusive_group()
    which.add_argument(
        "--slots", "--cluster-slots", type=_slot_count, metavar="N", help="number of slots to move"
    )
    which.add_argument(
        "--until", type=positive_int, metavar="N", help="move slots until the target has N"
    )
    which.add_argument("--slot-ranges", metavar="0-99,200", help="move these slots")
    add_confirmation_options(parser)
    add_no_replica_option(parser)
    add_slot_move_options(parser)


def _slot_count(text: str) -> int:
    if re.fullmatch(r"\d+([-,]\d+)+", text):
        raise argparse.ArgumentTypeError(f"{text!r} is not a count: use --slot-ranges {text}")
    return positive_int(text)


def run(options: argparse.Namespace, screen: CommandOutput) -> CommandResult:
    if (requested := options.slots or options.until or 0) > SLOT_COUNT:
        raise UsageError(f"a cluster has only {SLOT_COUNT} slots, not {requested}")
    with open_cluster(options) as cluster:
        _prompt_for_missing_options(cluster, options, screen)
        target = cluster.find(options.to)
        if not target.is_primary:
            raise AdminError(f"{target.name} is a replica", _primary_hint(cluster, options, target))
        require_reachable([target], "to receive slots")
        sources, requested_slots = _parse_selection(cluster, options, target)
        migration_options = parse_move_options(options)
        finisher = SlotMover(cluster, migration_options, screen)
        finished = finish_interrupted_migrations(
            cluster, finisher, screen, is_dry_run=options.dry_run
        )
        target = cluster.member_by_id(target.node_id)
        primaries = cluster.primaries_for_planning()
        if requested_slots is not None:
            moves = plan_reshard_specific_slots(primaries, target.node_id, requested_slots)
        else:
            count = _remaining_slot_count(options, target, finished)
            moves = plan_reshard(primaries, target.node_id, count, sources) if count > 0 else []
        require_safe_moves(cluster, moves, options)
        show_moves(cluster, moves, screen)
        fields: dict[str, Json] = {
            "dry_run": options.dry_run,
            "target": target.name,
            "finished_slots": [repair.slot for repair in finished],
            "moves": planned_moves_json(cluster, moves),
        }
        moved = MoveStatistics()
        if not moves:
            screen.print_result("nothing to move", "green")
        elif not options.dry_run:
            screen.confirm(
                f"move {format_count(len(moves), 'slot')} to {target.name}?", assume_yes=options.yes
            )
            with _with_resume_hint(options, moves, screen):
                moved = execute_moves(
                    cluster, moves, migration_options, screen, f"moving slots to {target.name}"
                )
        return CommandResult.ok({**fields, **move_stats_json(moved)})


def _primary_hint(cluster: Cluster, options: argparse.Namespace, replica: Member) -> str:
    """Suggest the primary of `replica` as the target, or another one if that is a source."""
    sources = _source_ids(cluster, options) or []
    own = replica.nodes_line.primary_id or ""
    others = [node.node_id for node in cluster.primaries if node.node_id not in sources]
    if own not in sources:
        return f"specify its primary: {command_line_with_overrides(options, to=own[:8])}"
    if not others:
        return "specify a primary that isn't in --from, or add one with 'meet'"
    command = command_line_with_overrides(options, to=others[0][:8])
    return f"its primary is a source, so specify another one: {command}"


@contextmanager
def _with_resume_hint(
    options: argparse.Namespace, moves: Sequence[SlotMove], screen: CommandOutput
) -> Iterator[None]:
    """Tell the user how to resume, because repeating `--slots N` would move N more slots."""
    if options.slots is None:
        yield
        return
    ranges = SlotSet.of(move.slot for move in moves).text().replace(" ", ",")
    command = command_line_with_overrides(options, slots=None, sources=None, slot_ranges=ranges)
    resume = f"to move only the remaining slots, run: {command}"
    try:
        screen.print_progress(f"if this is interrupted, continue with: {command}")
        yield
    except KeyboardInterrupt:
        raise AdminError("interrupted", resume) from None
    except AdminError as failure:
        raise AdminError(failure.text, join_hint_lines(failure.hint, resume)) from None


def _source_ids(cluster: Cluster, options: argparse.Namespace) -> list[str] | None:
    if options.sources in (None, "all"):
        return None
    return [cluster.find_primary(name).node_id for name in options.sources.split(",") if name]


def _parse_selection(
    cluster: Cluster, options: argparse.Namespace, target: Member
) -> tuple[list[str] | None, SlotSet | None]:
    """Return the IDs of the sources and the slots to move. None allows any of them."""
    sources = _source_ids(cluster, options)
    if options.slot_ranges is None:
        return sources, None
    try:
        slots = SlotSet.of_text(options.slot_ranges.replace(",", " "))
    except ValueError as failure:
        raise UsageError(f"--slot-ranges: {failure}") from None
    for node in cluster.primaries:
        owned = slots & node.nodes_line.slots
        if owned and sources and node.node_id not in (*sources, target.node_id):
            raise AdminError(
                f"the slots {owned.text()} belong to {node.name}, which isn't in --from",
                "correct --slot-ranges, or omit --from",
            )
    return sources, slots


def _remaining_slot_count(
    options: argparse.Namespace, target: Member, finished: Sequence[SlotRepair]
) -> int:
    if options.until is not None:
        return int(options.until) - len(target.nodes_line.slots)
    return int(options.slots) - sum(
        isinstance(action, FinishMigration) and action.target_id == target.node_id
        for repair in finished
        for action in repair.actions
    )


def _prompt_for_missing_options(
    cluster: Cluster, options: argparse.Namespace, screen: CommandOutput
) -> None:
    """Prompt for missing options when running in a terminal, as redis-cli does."""
    has_slot_selection = not (options.slots is None and options.until is None)
    has_slot_selection = has_slot_selection or options.slot_ranges is not None
    if options.to and has_slot_selection:
        return
    if not sys.stdin.isatty() or screen.is_json:
        raise UsageError("--to, and one of --slots, --until and --slot-ranges, are required")
    for node in cluster.primaries:
        screen.print_progress(
            f"  {node.node_id[:8]} {node.name:<22} "
            f"{format_count(len(node.nodes_line.slots), 'slot')}"
        )
    if not has_slot_selection:
        options.slots = _prompt_for_slot_count("How many slots do you want to move? ")
    if not options.to:
        options.to = _prompt("Target primary (node ID or HOST:PORT)? ")
        options.sources = options.sources or _prompt(
            "Source primaries (comma-separated, or 'all')? "
        )


def _prompt(question: str) -> str:
    print(question, end="", file=sys.stderr, flush=True)
    answer = sys.stdin.readline().strip()
    if not answer:
        raise UsageError("no answer was given")
    return answer


def _prompt_for_slot_count(question: str) -> int:
    answer = _prompt(question)
    if not answer.isdecimal() or not int(answer):
        raise UsageError(f"{answer!r} is not a valid number of slots")
    return int(answer)
