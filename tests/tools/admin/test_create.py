"""Tests for `clustrio cluster create` on Redis and Clustrio nodes: dry runs, errors and
resuming.
"""

from contextlib import ExitStack
from pathlib import Path

import pytest

from clustrio.gossip.protocol.messages import MessageType
from clustrio.tools.dev.bootstrap import wait_until_ready
from clustrio.tools.local.cluster import LocalCluster, without_relay
from clustrio.tools.local.node import Node, reports_ok

from ...support.admin_commands import CLUSTER_KINDS, run_admin, unconfigured_nodes
from ...support.servers import start_clustrio

pytestmark = [pytest.mark.slow, pytest.mark.redis_server]


@pytest.mark.ci_cases("clustrio")
@pytest.mark.parametrize("kind", CLUSTER_KINDS)
def test_create_forms_cluster_with_replicas_and_rejects_second_run(kind: str) -> None:
    with unconfigured_nodes(kind, 6) as nodes:
        addresses = [node.address for node in nodes]
        plan = (
            run_admin("create", *addresses, "--replicas", 1, "--dry-run", "--json")
            .assert_exit_code()
            .document
        )
        assert plan["created"] is False
        assert nodes[0].cluster_info()["cluster_known_nodes"] == "1"
        created = run_admin(
            "create", *addresses, "--cluster-replicas", 1, "--cluster-yes", "--json"
        )
        document = created.assert_exit_code().document
        assert document["primaries"] == plan["primaries"]
        assert [row["slots"] for row in document["primaries"]] == [
            "0-5460",
            "5461-10922",
            "10923-16383",
        ]
        assert len(document["replicas"]) == 3
        assert document["ok"] is True
        checked = run_admin("check", addresses[4]).assert_exit_code()
        assert checked.out.startswith("the cluster serves all 16,384 slots\n3 primaries and 3 repl")
        again = run_admin("create", *addresses, "--replicas", 1, "--yes").assert_exit_code(1)
        assert "already belongs to a cluster" in again.err
        assert f"cluster del-node {addresses[0]}" in again.err


def test_create_with_one_primary_warns_of_no_automatic_failover() -> None:
    with unconfigured_nodes("redis", 1) as (node,):
        created = run_admin("create", node.address, "--yes").assert_exit_code()
        assert "with 1 primary there is no automatic failover" in created.out
        assert reports_ok(node)


def test_create_omits_failover_warning_for_durable_shard_of_three_nodes() -> None:
    options = {"cluster-durable": "yes", "appendonly": "yes"}
    with without_relay(LocalCluster(1, 2, formed=False, options=options)) as cluster:
        addresses = [node.address for node in cluster.nodes]
        three = run_admin("create", *addresses, "--replicas", 2, "--dry-run").assert_exit_code()
        assert "no automatic failover" not in three.out
        two = run_admin("create", *addresses[:2], "--replicas", 1, "--dry-run").assert_exit_code()
        assert "no automatic failover" in two.out


def test_create_and_add_node_place_replica_in_different_zone_than_primary() -> None:
    with unconfigured_nodes("clustrio", 5) as nodes:
        for node, zone in zip(nodes, "aabba", strict=True):
            node.call("CONFIG", "SET", "availability-zone", zone)
        a, a2, b, b2, new = (node.address for node in nodes)
        plan = (
            run_admin("create", a, a2, b, b2, "--replicas", 1, "--dry-run", "--json")
            .assert_exit_code()
            .document
        )
        assert {row["primary"]: row["address"] for row in plan["replicas"]} == {a: b2, b: a2}
        run_admin("create", a, b, "--yes").assert_exit_code()
        joined = (
            run_admin("add-node", new, a, "--replica", "--dry-run", "--json")
            .assert_exit_code()
            .document
        )
        assert joined["primary"] == b


def test_create_resumes_after_interrupted_run() -> None:
    with unconfigured_nodes("redis", 4) as nodes:
        addresses = [node.address for node in nodes]
        # Simulate a run that was killed while the nodes were meeting.
        nodes[0].call("CLUSTER", "ADDSLOTSRANGE", 0, 8191)
        nodes[0].call("CLUSTER", "SET-CONFIG-EPOCH", 1)
        nodes[1].call("CLUSTER", "MEET", "127.0.0.1", nodes[0].port)
        run_admin("create", *addresses, "--replicas", 1, "--yes").assert_exit_code()
        run_admin("check", addresses[3]).assert_exit_code()


def test_create_names_the_nodes_that_have_not_joined_when_it_times_out() -> None:
    with unconfigured_nodes("clustrio", 4) as nodes:
        for node in nodes[2:]:
            node.call("DEBUG", "DROP-CLUSTER-PACKET-FILTER", int(MessageType.PONG))
        result = run_admin("create", *(node.address for node in nodes), "--yes", "--timeout", 2)
        names = result.assert_exit_code(1).err.partition(f"joined {nodes[0].address}: ")[2]
        assert f"{nodes[2].address}, {nodes[3].address}" in names


def test_create_rejects_nonempty_or_unreachable_node() -> None:
    with unconfigured_nodes("redis", 3) as nodes:
        _assert_create_rejects_node_with_keys(nodes)
        addresses = [node.address for node in nodes[1:]]
        absent = run_admin("create", *addresses, "127.0.0.1:1", "--yes").assert_exit_code(1)
        assert "127.0.0.1:1 does not answer: Connection refused" in absent.err
        assert nodes[1].cluster_info()["cluster_known_nodes"] == "1"


def _assert_create_rejects_node_with_keys(nodes: list[Node]) -> None:
    nodes[0].call("CLUSTER", "ADDSLOTSRANGE", 0, 16383)
    wait_until_ready(nodes[:1])
    nodes[0].call("SET", "key", "value")
    nodes[0].call("CLUSTER", "DELSLOTSRANGE", 0, 16383)
    refused = run_admin("create", *(node.address for node in nodes), "--yes").assert_exit_code(1)
    assert "is not empty: it holds 1 keys" in refused.err
    assert "next: use another node" in refused.err


@pytest.mark.parametrize(
    ("words", "text"),
    [
        (("127.0.0.1:7000", "127.0.0.1:7000"), "given twice"),
        (("nonsense",), "'nonsense' is not an address"),
        (("127.0.0.1:99999",), "is not an address"),
        ((), "required"),
        (("127.0.0.1:7000", "--replicas", "-1"), "is not a non-negative integer"),
    ],
)
def test_create_with_invalid_arguments_exits_with_code_2(words: tuple[str, ...], text: str) -> None:
    assert text in run_admin("create", *words).assert_exit_code(2).err


def test_create_reports_too_few_nodes_before_connecting() -> None:
    refused = run_admin("create", "127.0.0.1:1", "--replicas", 1, "--json").assert_exit_code(1)
    assert "not enough" in str(refused.document["error"])


def test_nodes_that_could_not_log_in_to_their_primary_are_refused_unchanged(tmp_path: Path) -> None:
    secret = tmp_path / "secret"
    secret.write_text("s" * 32)
    login = ("--pass", "secret", "--yes", "--timeout", 30)
    with ExitStack() as stack:

        def start(*options: str) -> str:
            server = start_clustrio("--cluster-enabled", "yes", "--requirepass", "secret", *options)
            return f"127.0.0.1:{stack.enter_context(server).port}"

        first, second = start(), start()
        refused = run_admin("create", first, second, "--replicas", 1, *login).assert_exit_code(1)
        assert "neither cluster-secret nor masterauth" in refused.err
        # This also shows that no slots were assigned.
        run_admin("create", first, *login).assert_exit_code()
        refused = run_admin("meet", first, second, "--replica", *login).assert_exit_code(1)
        assert "neither cluster-secret nor masterauth" in refused.err
        assert "joins" not in refused.out
        run_admin("meet", first, second, *login).assert_exit_code()
        refused = run_admin("replicate", first, second, first, *login).assert_exit_code(1)
        assert "neither cluster-secret nor masterauth" in refused.err

        with_file = [start("--cluster-secret-file", str(secret)) for _ in range(2)]
        run_admin("create", *with_file, "--replicas", 1, *login).assert_exit_code()
        assert "credentials" not in run_admin("check", with_file[0], "--pass", "secret").out
