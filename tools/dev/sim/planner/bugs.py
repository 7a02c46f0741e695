"""Known bugs that the simulator must detect (see `BUG_SEARCHES`)."""

from collections.abc import Callable, Iterator
from itertools import permutations
from typing import Any, Final, NamedTuple

from attrs import evolve

from .....gossip.planner import consent, core, discovery
from .....node.replication import readiness, replica
from .....slots.address import Address
from .....slots.planner import durable, layout, non_durable, placement, rules
from .....slots.planner.shape import NodeAvailability, Plan, Shape
from ..common.bug_injection import Bug, PatchFunction, always_false, always_true, do_nothing


def _return_empty_list(*arguments: object) -> list[object]:
    return []


def form_cluster_by_majority(replace: PatchFunction) -> None:
    """Let a mere majority of the unconfigured nodes form a cluster."""
    maybe_obstacle = discovery.Discovery._check_can_create_cluster

    def accept_majority(discovery: discovery.Discovery, *addresses: list[Address]) -> Plan | None:
        settings = discovery.settings
        discovery.settings = evolve(
            settings, initial_shape=Shape(settings.initial_shape.node_count // 2 + 1, 0)
        )
        try:
            return maybe_obstacle(discovery, *addresses)
        finally:
            discovery.settings = settings

    replace(maybe_obstacle, accept_majority, only_in=discovery.Discovery)


def form_cluster_despite_silent_addresses(replace: PatchFunction) -> None:
    """Form a cluster even though some addresses of the DNS name haven't responded."""
    replace(discovery.unanswered_addresses, _return_empty_list)


def act_without_consent(replace: PatchFunction) -> None:
    """Act on the node's own view without the consent of its peers."""
    replace(consent.has_consent, always_true)


def consent_to_two_steps(replace: PatchFunction) -> None:
    """Consent to a step while an earlier consent to another step is still valid."""
    replace(consent.is_promised_to_other_actor, always_false)


def ignore_cluster_id(replace: PatchFunction) -> None:
    """Meet every node that the DNS name resolves to, regardless of its cluster ID."""
    replace(
        discovery.is_from_own_cluster, lambda answer, *_: answer.identity.declaration is not None
    )


def shape_from_dns(replace: PatchFunction) -> None:
    """Reduce the number of shards to match the number of addresses in DNS."""
    tick = core.Planner.tick

    def derive(planner: core.Planner, now: int) -> None:
        tick(planner, now)
        shape = planner.declaration and planner.declaration.shape
        count = len(planner.discovery._resolved_addresses)
        if shape and 0 < count // shape.nodes_per_shard < shape.shards:
            planner.set_shape(shape._replace(shards=count // shape.nodes_per_shard))

    replace(tick, derive, only_in=core.Planner)


def shape_from_command_line(replace: PatchFunction) -> None:
    """Restore the cluster's original shape whenever a node restarts."""
    initialize = core.Planner.__init__

    def start(planner: core.Planner, *arguments: Any) -> None:
        initialize(planner, *arguments)
        saved, shape = planner.declaration, planner.discovery.settings.initial_shape
        if saved is not None and saved.shape != shape:
            planner.declaration = saved._replace(version=saved.version + 1, shape=shape)

    replace(initialize, start, only_in=core.Planner)


def forget_node_immediately(replace: PatchFunction) -> None:
    """Treat a node as permanently gone as soon as it stops responding."""
    replace(
        layout.is_overdue_for_replacement,
        lambda node, has_majority: layout.is_unresponsive(node) and has_majority,
    )


def leave_before_in_sync(replace: PatchFunction) -> None:
    """Let a replica leave while its replacement is still syncing."""
    replace(
        rules.is_surplus_node,
        lambda all_, shard, _: len(shard.members) > all_.shape.nodes_per_shard,
    )


def move_to_shard_without_replicas(replace: PatchFunction) -> None:
    """Move slots to a new shard before it has all its nodes."""
    replace(rules.plan_for_incomplete_shards, do_nothing)


def reassign_slots_despite_aof(replace: PatchFunction) -> None:
    """Reassign an unresponsive shard's slots even though its nodes have an AOF."""
    replace(layout.may_return_with_data, always_false)


def reassign_slots_while_primary_down(replace: PatchFunction) -> None:
    """Reassign a shard's slots while its former primary is down."""
    replace(non_durable.silent_nodes_that_may_have_data, _return_empty_list)


def sync_from_unknown_node(replace: PatchFunction) -> None:
    """Let a replica sync from whichever node has its primary's address."""
    replace(replica.is_expected_primary, always_true)


def take_over_without_proof(replace: PatchFunction) -> None:
    """Treat prolonged silence as proof that a node has been replaced."""
    replace(
        layout.is_name_taken_by_live_node,
        lambda node, _: node.availability >= NodeAvailability.LONG_UNRESPONSIVE,
    )


def reassign_slots_in_minority(replace: PatchFunction) -> None:
    """Let nodes in a long-lasting minority partition continue without the others."""
    replace(
        layout.is_overdue_for_replacement,
        lambda node, _: node.availability is NodeAvailability.DUE_FOR_REPLACEMENT,
    )


def treat_durable_as_ordinary(replace: PatchFunction) -> None:
    """Treat a durable shard like a non-durable one."""
    replace(durable.plan_succession, non_durable.plan_succession)


def leave_without_release(replace: PatchFunction) -> None:
    """Let a member leave its durable shard without being released first."""
    replace(durable.needs_release_by_primary, always_false)


def swap_member_without_spare(replace: PatchFunction) -> None:
    """Move one of a shard's two members to another shard without a spare to stand in."""
    replace(placement.has_redundancy_without_replica, always_true)


def keep_badly_placed_witness(replace: PatchFunction) -> None:
    """Leave a witness on a spare node or in the same zone as a member."""
    replace(durable.plan_witness_appointments, _return_empty_list)


def ready_during_full_sync(replace: PatchFunction) -> None:
    """Report a replica as ready during its initial sync because it's healthy."""
    behind = readiness.link_not_ready_reason
    replace(behind, lambda state: None if state is replica.LinkState.SYNC else behind(state))


def hand_over_to_stopping(replace: PatchFunction) -> None:
    """Hand over to an up-to-date replica without waiting for its response."""
    successors = readiness.eligible_successors
    replace(successors, lambda replicas, offset: successors(replicas, offset - 1))


def swap_without_gain(replace: PatchFunction) -> None:
    """Swap replicas between shards even if that doesn't improve their placement."""

    def exchanges(found: layout.Layout) -> Iterator[tuple[object, ...]]:
        replicas = [
            (s, node)
            for s in found.shards_to_keep
            for node in s.non_spare_members
            if not node.is_primary
        ]
        for (home, node), (shard, other) in permutations(replicas, 2):
            if (
                home.placement_penalty(node)
                and shard is not home
                and other.self_report.location != node.self_report.location
            ):
                yield home, node, shard, other

    replace(placement._beneficial_replica_swaps, exchanges)


def undo_manual_slot_moves(replace: PatchFunction) -> None:
    """Immediately move back slots that an operator has moved."""
    replace(core.Planner.on_manual_change, do_nothing, only_in=core.Planner)


def empty_node_waits_for_consent(replace: PatchFunction) -> None:
    """Make an empty node wait for consent from nodes that compute a different plan."""
    replace(consent.may_proceed_without_consent, always_false)


def ignore_primaries_per_zone(replace: PatchFunction) -> None:
    """Don't spread the primaries, and therefore the votes, across zones."""
    replace(placement.plan_primary_spread, _return_empty_list)


class BugSearch(NamedTuple):
    """The checkers and options needed to detect a bug."""

    checker_names: str
    option_overrides: dict[str, object]
    #: The seed at which tests start searching, to save time.
    first_seed: int = 0


def _make_bug_search(
    checkers: str, faults: str, first_seed: int = 0, **overrides: object
) -> BugSearch:
    return BugSearch(
        checkers, {"faults": tuple(faults.split()), "is_durable": False, **overrides}, first_seed
    )


#: Each bug is detected by at least one of the seeds 0 to 199.
BUG_SEARCHES: Final[dict[Callable[[PatchFunction], None], BugSearch]] = {
    form_cluster_by_majority: _make_bug_search(
        "one", "restart-all", 1, dns_lists_down_nodes=False, spare_count=0
    ),
    form_cluster_despite_silent_addresses: _make_bug_search(
        "one", "restart-all", 1, dns_lists_down_nodes=True, spare_count=2
    ),
    act_without_consent: _make_bug_search("turns", ""),
    # With high latency, the acting node misses that the shape has changed again.
    consent_to_two_steps: _make_bug_search(
        "turns",
        "shape",
        6,
        shape=Shape(3, 1),
        spare_count=2,
        fault_count=20,
        fault_intervals_ms=(300, 500, 700),
        round_ms=100,
        message_delay_ms=600,
        late_tick_percent=0,
        full_sync_ms=0,
    ),
    ignore_cluster_id: _make_bug_search("one", "foreign-node"),
    shape_from_dns: _make_bug_search("still", "dns", 13, dns_lists_down_nodes=True),
    shape_from_command_line: _make_bug_search("still", "shape restart", 13, fault_count=5),
    forget_node_immediately: _make_bug_search("still", "restart", 6),
    leave_before_in_sync: _make_bug_search("kept", "shape", full_sync_ms=8_000),
    move_to_shard_without_replicas: _make_bug_search("kept", "shape", 27),
    reassign_slots_despite_aof: _make_bug_search(
        "kept", "restart outage", 21, shape=Shape(3, 0), has_aof=True, spare_count=2
    ),
    reassign_slots_while_primary_down: _make_bug_search(
        "kept", "wipe-successor", 8, shape=Shape(3, 1), fault_count=1
    ),
    sync_from_unknown_node: _make_bug_search("kept", "foreign-node", 6),
    take_over_without_proof: _make_bug_search("owners still", "partition outage", 3),
    reassign_slots_in_minority: _make_bug_search(
        "owners", "partition outage", 23, shape=Shape(3, 0), has_aof=False, spare_count=4
    ),
    treat_durable_as_ordinary: _make_bug_search("owners", "wipe", is_durable=True, has_aof=True),
    leave_without_release: _make_bug_search("members", "shape", 1, is_durable=True, has_aof=True),
    swap_member_without_spare: _make_bug_search(
        "members", "shape", 9, is_durable=True, has_aof=True
    ),
    keep_badly_placed_witness: _make_bug_search("members", "", is_durable=True, has_aof=True),
    ready_during_full_sync: _make_bug_search(
        "ready", "rolling-restart", 2, full_sync_ms=15_000, shape=Shape(2, 1)
    ),
    hand_over_to_stopping: _make_bug_search("ready", "stop", shape=Shape(3, 2)),
    swap_without_gain: _make_bug_search("ends", "", 4, zone_count=2),
    undo_manual_slot_moves: _make_bug_search("still", "manual-move"),
    empty_node_waits_for_consent: _make_bug_search("ends", "mixed-versions"),
    ignore_primaries_per_zone: _make_bug_search("spread", "restart", zone_count=3),
}
BUGS: Final[dict[str, Bug]] = {bug.__name__: bug for bug in BUG_SEARCHES}
