"""Known mistakes, each of which the simulator must find (see `HUNTS`)."""

from collections.abc import Callable
from typing import Final, NamedTuple

from .....gossip.planner import consent, core, search
from .....gossip.planner.host import Settings
from .....gossip.planner.messages import Declaration
from .....slots import layout, plan_durable, plan_places, plan_shape, steps
from .....slots.shape import Presence, Shape
from ..planting import Bug, Replace, no, nothing, yes


def _none(*arguments: object) -> list[object]:
    return []


def found_by_majority(replace: Replace) -> None:
    """A majority of blank nodes founds a cluster."""
    replace(search.needed_to_found, lambda settings: settings.shape.size // 2 + 1)


def found_without_silent_addresses(replace: Replace) -> None:
    """Enough blank nodes found a cluster, though the name has further addresses."""
    replace(search.unanswered, _none)


def act_without_consent(replace: Replace) -> None:
    """A node trusts its own view."""
    replace(consent.has_consent, yes)


def ignore_cluster_id(replace: Replace) -> None:
    """A node meets all that the name leads to."""
    replace(search.is_ours, lambda answer, *_: answer.identity.declaration is not None)


def shape_from_command_line(replace: Replace) -> None:
    """A node that restarts brings back the shape with which the cluster began."""

    def at_start(saved: Declaration | None, settings: Settings) -> Declaration | None:
        if saved is None or saved.shape == settings.shape:
            return saved
        return saved._replace(version=saved.version + 1, shape=settings.shape)

    replace(core.declaration_at_start, at_start)


def forget_at_once(replace: Replace) -> None:
    """A node is gone as soon as it is silent."""
    replace(layout.is_overdue, lambda node, has_majority: layout.is_silent(node) and has_majority)


def leave_before_whole(replace: Replace) -> None:
    """A replica leaves while its successor is still copying."""
    replace(plan_shape.is_surplus, lambda all_, shard, _: len(shard.members) > all_.shape.copies)


def move_to_shard_without_replicas(replace: Replace) -> None:
    """Slots move to a new shard before it has all its nodes."""
    replace(plan_shape.maybe_lack, nothing)


def give_up_by_time_with_aof(replace: Replace) -> None:
    """A shard is given up because it is silent, although its nodes have an AOF."""
    replace(plan_shape.may_return_with_data, no)


def give_up_beside_silent_node(replace: Replace) -> None:
    """A shard is given up while its former primary is down."""
    replace(plan_shape.possible_holders, _none)


def take_over_without_proof(replace: Replace) -> None:
    """Silence is taken for proof."""
    replace(layout.is_replaced, lambda node, _: node.presence >= Presence.LONG_SILENT)


def give_up_in_minority(replace: Replace) -> None:
    """Nodes that are cut off for long enough go on without the others."""
    replace(layout.is_overdue, lambda node, _: node.presence is Presence.OVERDUE)


def take_over_durable(replace: Replace) -> None:
    """A durable shard is treated as any other."""
    replace(plan_shape.elects_by_itself, no)


def leave_without_release(replace: Replace) -> None:
    """A member leaves its durable shard as any replica does."""
    replace(steps.needs_release, no)


def swap_with_one_disk(replace: Replace) -> None:
    """One of two members changes shards, and no spare stands in."""
    replace(plan_durable.can_spare, yes)


def keep_any_witness(replace: Replace) -> None:
    """A witness stays on a spare, or in the zone of a member."""
    replace(plan_durable.appoint, _none)


def swap_without_gain(replace: Replace) -> None:
    """Replicas change shards although that makes nothing better."""
    replace(plan_places.is_gain, lambda before, after: after <= before)


def fight_the_person(replace: Replace) -> None:
    """Slots that a person has moved are moved back at once."""
    replace(plan_shape.at_work, _none)


def ask_before_filling(replace: Replace) -> None:
    """An empty node waits for the consent of nodes that plan differently."""
    replace(core.needs_no_consent, no)


def ignore_primaries_per_zone(replace: Replace) -> None:
    """The votes stay where they happen to be."""
    replace(plan_places.spread_primaries, _none)


class Hunt(NamedTuple):
    """How to find a bug: by which checkers, and with which settings."""

    checkers: str
    fixed: dict[str, object]
    #: Where tests begin their search, to save time.
    first_seed: int = 0


def _hunt(checkers: str, faults: str, first_seed: int = 0, **fixed: object) -> Hunt:
    return Hunt(
        checkers, {"faults": tuple(faults.split()), "is_durable": False, **fixed}, first_seed
    )


#: Each of them succeeds within 200 seeds.
HUNTS: Final[dict[Callable[[Replace], None], Hunt]] = {
    found_by_majority: _hunt("one", "all", 36, lists_all=False, spare_count=0),
    found_without_silent_addresses: _hunt("one", "all", 30, lists_all=True, spare_count=2),
    act_without_consent: _hunt(
        "kept still ends",
        "shape partition wipe",
        56,
        late_percent=20,
        fault_count=3,
        has_aof=True,
        copy_ms=500,
        lists_all=True,
    ),
    ignore_cluster_id: _hunt("one", "stranger"),
    shape_from_command_line: _hunt("still", "shape restart", 36, fault_count=5),
    forget_at_once: _hunt("still", "restart"),
    leave_before_whole: _hunt("kept", "shape", copy_ms=8_000),
    move_to_shard_without_replicas: _hunt("kept", "shape", 17),
    give_up_by_time_with_aof: _hunt(
        "kept", "restart outage", 8, shape=Shape(3, 0), has_aof=True, spare_count=2
    ),
    give_up_beside_silent_node: _hunt("kept", "successor", 8, shape=Shape(3, 1), fault_count=1),
    take_over_without_proof: _hunt("owners still", "partition outage", 8),
    give_up_in_minority: _hunt(
        "owners", "partition outage", 14, shape=Shape(3, 0), has_aof=False, spare_count=4
    ),
    take_over_durable: _hunt("owners", "wipe", is_durable=True, has_aof=True),
    leave_without_release: _hunt("members", "shape", is_durable=True, has_aof=True),
    swap_with_one_disk: _hunt("members", "shape", 65, is_durable=True, has_aof=True),
    keep_any_witness: _hunt("members", "", is_durable=True, has_aof=True),
    swap_without_gain: _hunt("ends", "", 4, zone_count=2),
    fight_the_person: _hunt("still", "person", 1),
    ask_before_filling: _hunt("ends", "version"),
    ignore_primaries_per_zone: _hunt("spread", "restart", zone_count=3),
}
BUGS: Final[dict[str, Bug]] = {bug.__name__: bug for bug in HUNTS}
