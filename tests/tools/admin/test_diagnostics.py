"""Tests that `check` reports root causes and fixes."""

import shlex
from collections.abc import Iterator

import pytest

from clustrio.slots.address import Address
from clustrio.tools.admin import advice
from clustrio.tools.admin.connection import ConnectionOptions
from clustrio.tools.admin.topology import Cluster
from clustrio.tools.local.cluster import LocalCluster, without_relay

from ...support.admin_commands import run_admin, unconfigured_nodes

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    """A cluster whose first primary was killed and replaced by its replica."""
    with without_relay(LocalCluster(3, 1, node_timeout_ms=2000)) as cluster:
        cluster.wait_for_failover(cluster.kill(1), 120)
        yield cluster


def test_check_reports_dead_primary_as_single_problem(cluster: LocalCluster) -> None:
    lost, successor, alive = (cluster.nodes[number].address for number in (0, 3, 1))
    found = run_admin("check", alive, "--json").assert_exit_code(1).document["problems"]
    assert [(problem["kind"], problem["nodes"]) for problem in found] == [("unreachable", [lost])]
    assert f"primaries left without a replica: {successor}" in found[0]["text"]
    shown = run_admin("check", alive).assert_exit_code(1).out
    assert shown.startswith("the cluster serves all 16,384 slots\n3 primaries and 2 replicas")
    assert f"next: start {lost} again" in shown


def test_cluster_info_falls_back_to_next_address_if_first_is_down(cluster: LocalCluster) -> None:
    lost = cluster.nodes[0].address
    alive = cluster.nodes[1].address
    assert alive in run_admin("info", lost, alive).assert_exit_code(1).out


def test_replaced_dead_primary_blocks_neither_rebalance_nor_fix(cluster: LocalCluster) -> None:
    seed = cluster.node(2).address
    run_admin("rebalance", seed, "--use-empty-primaries", "--dry-run").assert_exit_code()
    cluster.open_slot(0, to=2)
    assert "1 slot repaired" in run_admin("fix", seed, "--yes").out


def test_check_reports_that_too_many_shards_suspend_fast_failover(
    cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def warnings() -> str:
        with Cluster(Address(node.host, node.port), ConnectionOptions()) as found:
            return " ".join(each.text for each in advice.settings_warnings(found))

    node = cluster.node(2)
    monkeypatch.setattr(advice, "FEW_VOTERS_MAX", 2)
    assert "fast failover" not in warnings()
    node.call("CONFIG", "SET", "cluster-fast-failover", "auto")
    try:
        assert "fast failover is off, because there are 3 shards and the limit is 2" in warnings()
    finally:
        node.call("CONFIG", "SET", "cluster-fast-failover", "no")


def test_check_advises_on_settings_that_delay_or_prevent_failover(cluster: LocalCluster) -> None:
    nodes = [node for number, node in enumerate(cluster.nodes) if number]
    seed_address = nodes[0].address
    for node in nodes:
        # On a busy machine, LocalCluster may have chosen a longer timeout.
        node.call("CONFIG", "SET", "cluster-node-timeout", 5000)
    assert run_admin("check", seed_address, "--json").assert_exit_code(1).document["warnings"] == []
    nodes[0].call("CONFIG", "SET", "cluster-node-timeout", 7000)
    (found,) = run_admin("check", seed_address, "--json").assert_exit_code(1).document["warnings"]
    assert (found["kind"], found["nodes"]) == ("slow-failover", [seed_address])
    nodes[0].call("CONFIG", "SET", "cluster-node-timeout", 15_000)
    for node in nodes:
        node.call("CONFIG", "SET", "cluster-replica-no-failover", "yes")
    shown = run_admin("check", seed_address).assert_exit_code(1).out
    assert "keys are unavailable for 15 s or longer, because cluster-node-timeout" in shown
    assert f"clustrio cluster set-timeout {seed_address} 5000" in shown
    assert shown.count("can fail over automatically: cluster-replica-no-failover is yes") == 2


def test_check_suggests_takeover_only_if_automatic_failover_is_impossible() -> None:
    # Rule out elections from the start, so that the nodes keep their roles even on a busy machine.
    options = {"cluster-fast-failover": "no"}
    with without_relay(LocalCluster(3, 1, node_timeout_ms=600_000, options=options)) as cluster:
        first, second, third, *_ = cluster.nodes
        first.kill()
        shown = run_admin("check", third.address).assert_exit_code(1).out
        assert "next: wait for the automatic failover" in shown
        assert "--takeover" not in shown
        second.kill()
        shown = run_admin("check", third.address).assert_exit_code(1).out
        assert "--takeover" in shown, shown
        assert "no-majority" in shown
        assert "has taken over" not in shown


def test_nodes_counts_a_slot_once_while_a_replaced_primary_still_claims_it() -> None:
    with LocalCluster(3, 1, node_timeout_ms=60_000) as cluster:
        cluster.isolate(1)
        cluster.failover(4, "TAKEOVER")
        shown = run_admin("nodes", cluster.node(4).address).out
    assert shown.startswith("the cluster serves all 16,384 slots\n")


_PASSWORD = "ACL SETUSER default >secret"


@pytest.mark.parametrize(
    ("server", "commands", "is_reported"),
    [
        ("clustrio", [], False),
        ("clustrio", ["CONFIG SET requirepass secret"], True),
        ("clustrio", ["ACL SETUSER default off"], True),
        ("clustrio", ["ACL SETUSER default -@admin"], True),
        ("clustrio", ["CONFIG SET masterauth secret", _PASSWORD], False),
        ("clustrio", [f"CONFIG SET cluster-secret {'s' * 32}", _PASSWORD], False),
        # In this round of a rotation, the node doesn't use the secret yet.
        ("clustrio", [f"""CONFIG SET cluster-secret '"" {"s" * 32}'""", _PASSWORD], True),
        pytest.param("redis", [], False, marks=pytest.mark.redis_server),
        pytest.param("redis", [_PASSWORD], True, marks=pytest.mark.redis_server),
    ],
)
@pytest.mark.ci_cases("clustrio-commands[124]-*")
def test_check_warns_about_a_node_without_credentials_for_replication(
    server: str, commands: list[str], is_reported: bool
) -> None:
    with unconfigured_nodes(server, 1) as (node,):
        node.call("ACL", "SETUSER", "admin", "on", ">secret", "~*", "+@all")
        node.call("AUTH", "admin", "secret")
        for command in commands:
            node.call(*shlex.split(command))
        result = run_admin("check", node.address, "--user", "admin", "--pass", "secret", "--json")
    found = [each["nodes"] for each in result.document["warnings"] if each["kind"] == "credentials"]
    assert found == [[node.address]] * is_reported
