"""Tests for `clustrio cluster fix` on the states left by an interrupted migration or an operator's
mistake.
"""

from collections.abc import Callable, Iterator

import pytest

from clustrio.slots.address import Address
from clustrio.slots.slotset import SlotSet
from clustrio.tools.admin.connection import ConnectionOptions
from clustrio.tools.admin.stray_keys import find_stray_keys
from clustrio.tools.admin.topology import Cluster
from clustrio.tools.discovery.errors import LocalServerError
from clustrio.tools.local.cluster import LocalCluster
from clustrio.tools.local.node import Node, myself_of
from clustrio.tools.local.resharding import move_slots

from ...support.admin_commands import (
    CLUSTRIO_AND_MIXED_KINDS,
    assert_keys_intact,
    flush_cluster,
    new_cluster,
    run_admin,
    slot_of,
    write_keys,
)
from ...support.waiting import LONG_NODE_TIMEOUT_MS, wait_for

pytestmark = [pytest.mark.slow, pytest.mark.redis_server]

KEY = "key"
SLOT = slot_of(KEY)


@pytest.fixture(scope="module", params=CLUSTRIO_AND_MIXED_KINDS)
def shared_cluster(request: pytest.FixtureRequest) -> Iterator[LocalCluster]:
    """A shared cluster. Every test must leave it repaired."""
    with new_cluster(request.param) as cluster:
        yield cluster


@pytest.fixture
def cluster(shared_cluster: LocalCluster) -> LocalCluster:
    return flush_cluster(shared_cluster)


def _set_slot_state(node: Node, state: str, other: Node) -> None:
    node.call("CLUSTER", "SETSLOT", SLOT, state, other.node_id)


def open_slot_on_both_nodes(owner: Node, other: Node, third: Node) -> None:
    _set_slot_state(other, "IMPORTING", owner)
    _set_slot_state(owner, "MIGRATING", other)


def open_slot_and_migrate_one_key(owner: Node, other: Node, third: Node) -> None:
    open_slot_on_both_nodes(owner, other, third)
    owner.call("MIGRATE", "127.0.0.1", other.port, KEY, 0, 5000)


def mark_only_source_migrating(owner: Node, other: Node, third: Node) -> None:
    _set_slot_state(owner, "MIGRATING", other)


def close_half_moved_slot_on_target(owner: Node, other: Node, third: Node) -> None:
    open_slot_and_migrate_one_key(owner, other, third)
    other.call("CLUSTER", "SETSLOT", SLOT, "STABLE")


def mark_only_target_importing(owner: Node, other: Node, third: Node) -> None:
    _set_slot_state(other, "IMPORTING", owner)


def mark_two_targets_importing(owner: Node, other: Node, third: Node) -> None:
    open_slot_on_both_nodes(owner, other, third)
    _set_slot_state(third, "IMPORTING", owner)


def finish_migration_on_target_only(owner: Node, other: Node, third: Node) -> None:
    # Simulate a CLI that is killed after it has moved all keys and sent SETSLOT NODE to the target
    # only.
    open_slot_and_migrate_one_key(owner, other, third)
    for key in ("{key}2", "{key}3"):
        owner.call("MIGRATE", "127.0.0.1", other.port, key, 0, 5000)
    other.call("CLUSTER", "SETSLOT", SLOT, "NODE", other.node_id)


def unassign_slot_with_keys(owner: Node, other: Node, third: Node) -> None:
    for node in (owner, other, third):
        node.call("CLUSTER", "DELSLOTS", SLOT)


def unassign_slot_with_keys_on_two_nodes(owner: Node, other: Node, third: Node) -> None:
    leave_key_on_non_owner(owner, other, third)
    unassign_slot_with_keys(owner, other, third)


def leave_key_on_non_owner(owner: Node, other: Node, third: Node) -> None:
    open_slot_and_migrate_one_key(owner, other, third)
    for node in (owner, other):
        node.call("CLUSTER", "SETSLOT", SLOT, "STABLE")


def assign_slot_to_two_owners(owner: Node, other: Node, third: Node) -> None:
    # Give the real owner the higher epoch, because a node that loses a slot to a newer claim
    # deletes the slot's keys.
    owner.call("CLUSTER", "BUMPEPOCH")
    other.call("MULTI")
    for subcommand in ("DELSLOTS", "ADDSLOTS"):
        other.call("CLUSTER", subcommand, SLOT)
    other.call("EXEC")


@pytest.mark.ci_cases("clustrio-*")
@pytest.mark.parametrize(
    "damage",
    [
        open_slot_on_both_nodes,
        open_slot_and_migrate_one_key,
        mark_only_source_migrating,
        close_half_moved_slot_on_target,
        mark_only_target_importing,
        mark_two_targets_importing,
        finish_migration_on_target_only,
        unassign_slot_with_keys,
        unassign_slot_with_keys_on_two_nodes,
        leave_key_on_non_owner,
        assign_slot_to_two_owners,
    ],
)
def test_fix_repairs_each_inconsistent_slot_state_without_losing_keys(
    cluster: LocalCluster, damage: Callable[[Node, Node, Node], None]
) -> None:
    written = write_keys(cluster, 50)
    owner = cluster.primary_of(KEY)
    other, third = (node for node in cluster.nodes if node is not owner)
    for key in (KEY, "{key}2", "{key}3"):
        owner.call("SET", key, "value")
        written[key] = "value"
    damage(owner, other, third)
    run_admin("fix", third.address, "--yes").assert_exit_code()
    run_admin("check", other.address, "--search-multiple-owners").assert_exit_code()
    cluster.wait_for_ok()
    assert_keys_intact(cluster, written)
    again = run_admin("fix", third.address, "--yes", "--json").assert_exit_code().document
    assert again["repairs"] == []


@pytest.mark.ci_cases("clustrio-*")
@pytest.mark.parametrize("permission", ["+@all", "-multi"])
def test_check_finds_keys_that_an_abandoned_migration_has_left(
    cluster: LocalCluster, permission: str
) -> None:
    owner = cluster.primary_of(KEY)
    other, third = (node for node in cluster.nodes if node is not owner)
    write_keys(cluster, 50)
    owner.call("SET", KEY, "value")
    leave_key_on_non_owner(owner, other, third)
    other.call("ACL", "SETUSER", "default", permission)
    problems = run_admin("check", third.address, "--json").document["problems"]
    other.call("ACL", "SETUSER", "default", "+@all")
    shown = run_admin("check", third.address).out
    run_admin("fix", third.address, "--yes").assert_exit_code()
    found = [(each["nodes"], each["slots"]) for each in problems if each["kind"] == "stray-keys"]
    assert found == [([other.address], str(SLOT))]
    assert "next: repair it with: clustrio cluster fix" in shown


@pytest.mark.ci_cases("clustrio-*")
@pytest.mark.parametrize(
    "migrate", [open_slot_and_migrate_one_key, finish_migration_on_target_only]
)
def test_keys_that_move_during_a_check_are_not_stray(
    cluster: LocalCluster, migrate: Callable[[Node, Node, Node], None]
) -> None:
    owner = cluster.primary_of(KEY)
    other, third = (node for node in cluster.nodes if node is not owner)
    owner.call("SET", KEY, "value")
    with Cluster(Address(third.host, third.port), ConnectionOptions()) as outdated_view:
        migrate(owner, other, third)
        problems = find_stray_keys(outdated_view, [])
    run_admin("fix", third.address, "--yes").assert_exit_code()
    assert problems == []


def test_keys_that_a_source_is_still_deleting_are_not_stray() -> None:
    with new_cluster("clustrio", node_timeout_ms=LONG_NODE_TIMEOUT_MS) as cluster:
        source, target = cluster.primary_of(KEY), cluster.node(1)
        source.call("SET", KEY, "value")
        source.call("CLIENT", "PAUSE", LONG_NODE_TIMEOUT_MS, "WRITE")  # This delays the deletion.
        _set_slot_state(target, "IMPORTING", source)
        _set_slot_state(target, "NODE", target)
        wait_for(lambda: source.cluster_info()["cluster_slot_migration_active_trim_running"] == "1")
        with Cluster(Address(source.host, source.port), ConnectionOptions()) as view:
            assert find_stray_keys(view, []) == []


def test_check_only_warns_if_the_user_may_not_count_keys(cluster: LocalCluster) -> None:
    for node in cluster.nodes:
        node.call("ACL", "SETUSER", "default", "-cluster|countkeysinslot")
    result = run_admin("check", cluster.nodes[0].address)
    for node in cluster.nodes:
        node.call("ACL", "SETUSER", "default", "+@all")
    assert "warning: stray-keys" in result.assert_exit_code().out


def test_half_moved_slot_stays_open_on_target_if_source_refuses_to_resume(
    cluster: LocalCluster,
) -> None:
    """Otherwise, both nodes would redirect requests for the keys that have already moved."""
    owner = cluster.primary_of(KEY)
    other, third = (node for node in cluster.nodes if node is not owner)
    owner.call("SET", KEY, "value")
    open_slot_and_migrate_one_key(owner, other, third)
    owner.call("ACL", "SETUSER", "default", "-cluster|setslot")
    try:
        run_admin("fix", third.address, "--yes").assert_exit_code(1)
        assert SLOT in myself_of(other).importing
        with pytest.raises(LocalServerError, match="NOPERM"):
            move_slots(owner, other, SlotSet.of([SLOT]), "keys")
        assert SLOT in myself_of(other).importing
    finally:
        owner.call("ACL", "SETUSER", "default", "+@all")
        run_admin("fix", third.address, "--yes").assert_exit_code()
    assert_keys_intact(cluster, {KEY: "value"})


def test_fix_dry_run_lists_repairs_without_applying_them(cluster: LocalCluster) -> None:
    owner = cluster.primary_of(KEY)
    other = next(node for node in cluster.nodes if node is not owner)
    mark_only_source_migrating(owner, other, other)
    plan = run_admin("fix", owner.address, "--dry-run", "--json").assert_exit_code().document
    assert plan["repairs"] == [
        {"slot": SLOT, "case": "open-only-migrating", "owner": owner.node_id}
    ]
    found = run_admin("check", owner.address, "--json").assert_exit_code(1).document
    assert [problem["kind"] for problem in found["problems"]] == ["open"]
    unconfirmed = run_admin("fix", owner.address).assert_exit_code(1)
    assert "add --yes" in unconfirmed.err
    run_admin("fix", owner.address, "--yes").assert_exit_code()


def test_fix_and_reshard_refuse_to_run_with_unreachable_primary() -> None:
    with new_cluster("redis") as cluster:
        address = cluster.nodes[0].address
        second = cluster.nodes[1].address
        cluster.kill(3)
        found = run_admin("check", address, "--json").assert_exit_code(1).document
        assert "unreachable" in [problem["kind"] for problem in found["problems"]]
        cluster.nodes[0].call("CLUSTER", "SETSLOT", 1, "MIGRATING", cluster.nodes[1].node_id)
        refused = run_admin("fix", address, "--yes").assert_exit_code(1)
        assert "cannot be reached" in refused.err
        assert "--fix-with-unreachable-primaries" in refused.err
        moved = run_admin(
            "reshard", address, "--to", second, "--slots", 1, "--yes"
        ).assert_exit_code(1)
        assert cluster.nodes[2].address in moved.err
