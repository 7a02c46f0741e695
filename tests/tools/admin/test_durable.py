"""Tests for how `check`, `top` and `clustrio status` describe durable shards."""

import json
import re
from collections.abc import Iterator

import pytest
from attrs import evolve

from clustrio.gossip.model.nodes_conf import decode_nodes_conf, encode_nodes_conf
from clustrio.node.durable.storage import ShardStorage
from clustrio.tools.admin.dashboard import Dashboard
from clustrio.tools.admin.durable import DurableShard, ObservedNode, durable_shards
from clustrio.tools.admin.screen import strip_colors
from clustrio.tools.discovery.state_files import RunningCluster
from clustrio.tools.local.cluster import LocalCluster, without_relay
from clustrio.tools.up.status import query_cluster_status

from ...support.admin_commands import call_once, run_admin
from ...support.waiting import wait_for
from .test_dashboard import row


def make_member(number: int, *, members: int = 3, witness: int = 0, **more: int) -> ObservedNode:
    """Return a node in node 1's shard. `more` holds extra INFO fields, such as its lease and
    offset.
    """
    common = {"durable": 1, "durable_term": 4, "durable_members": members, "durable_member": 1}
    info = {**common, "durable_witness": witness, **more} if more else {}
    fields = {name: str(value) for name, value in info.items()}
    return ObservedNode(f"n{number}", f"id{number}", "id1" if number > 1 else None, fields)


def make_primary(copies: int, **more: int) -> ObservedNode:
    lease = {"durable_lease_ms": 800, "durable_committed_offset": 1500}
    return make_member(1, **{"durable_in_sync_members": copies, **lease, **more})


def make_shard(*nodes: ObservedNode) -> DurableShard:
    (found,) = durable_shards(nodes)
    return found


@pytest.mark.parametrize(
    ("nodes", "text"),
    [
        (
            [
                make_member(3, slave_repl_offset=1500),
                make_primary(3),
                make_member(2, slave_repl_offset=1600),
            ],
            "n1 holds the lease, writes up to 1,500 are committed, and all 3 copies are in sync",
        ),
        (
            [
                make_primary(2),
                make_member(2, slave_repl_offset=1500),
                make_member(3, slave_repl_offset=90),
            ],
            "n1 holds the lease, writes up to 1,500 are committed, and 2 of 3 copies are in sync "
            "(n3 lags behind). One more failure would stop writes",
        ),
        (
            [make_primary(1, members=2, witness=1), make_member(2)],
            "n1 holds the lease, writes up to 1,500 are committed, and 1 of 2 copies is in sync "
            "(1 is unavailable). One more failure would stop writes",
        ),
        (
            [make_member(1), make_member(2), make_member(3, slave_repl_offset=1500)],
            "writes are refused: 2 of 3 copies are unavailable. "
            "No data is lost: restart the missing nodes",
        ),
        (
            [make_member(number, slave_repl_offset=1500) for number in (1, 2, 3)],
            "writes are refused until n1, n2 and n3 have elected a primary",
        ),
        (
            [make_primary(1, members=1)],
            "n1 holds the lease, writes up to 1,500 are committed, and it is the only copy. "
            "One more failure would stop writes",
        ),
    ],
)
def test_durable_shard_status_text_describes_each_state(
    nodes: list[ObservedNode], text: str
) -> None:
    assert make_shard(*nodes).text == text


def test_durable_pair_with_witness_is_not_reported_at_risk() -> None:
    pair = [
        make_primary(2, members=2, witness=1),
        make_member(2, members=2, witness=1, slave_repl_offset=9),
    ]
    assert not make_shard(*pair).is_at_risk
    assert durable_shards([ObservedNode("n1", "id1", None, {"role": "master"})]) == []
    assert (
        durable_shards([ObservedNode("spare", "id1", None, {"durable": "1"}, has_slots=False)])
        == []
    )


def test_durable_shard_lists_nonmember_replicas_unless_they_never_fail_over() -> None:
    copying = make_member(2, members=0, durable_member=0)
    plain = ObservedNode("n3", "id3", "id1", {"role": "slave"})
    assert make_shard(make_primary(1, members=1), copying, plain, make_member(4)).non_members == [
        "n2",
        "n3",
    ]
    assert not make_shard(
        make_primary(1, members=1), evolve(copying, has_no_failover_setting=True)
    ).non_members


def test_durable_shard_suggests_takeover_only_if_no_election_can_succeed() -> None:
    def crashed(number: int, term: int, offset: int, incomplete: int = 1) -> ObservedNode:
        position = {"durable_log_term": term, "durable_log_offset": offset}
        return make_member(number, durable_incomplete=incomplete, **position)

    first, second = crashed(1, 3, 900), crashed(2, 4, 700)
    assert make_shard(first, second, crashed(3, 4, 600)).takeover_candidate == "n2"
    assert make_shard(first, second, crashed(3, 4, 600, 0)).takeover_candidate == "n2"
    assert make_shard(first, second, make_member(3)).takeover_candidate is None
    assert (
        make_shard(first, crashed(2, 4, 700, 0), crashed(3, 4, 600, 0)).takeover_candidate is None
    )


def test_top_shows_in_sync_count_and_missing_lease_of_durable_shards() -> None:
    healthy = make_shard(make_primary(3))
    leaderless = make_shard(make_member(2, slave_repl_offset=9))
    board = Dashboard()
    board.update(
        [
            {**row(1), "durable": healthy.as_json()},
            {**row(2), "durable": leaderless.as_json()},
            row(3),
        ]
    )
    lines = [strip_colors(line) for line in board.render_lines(160, 24)]
    assert "copies" in lines[0]
    assert "3/3" in lines[1]
    assert "no lease" in lines[2]
    assert lines[4] == leaderless.text


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    """One durable shard of three nodes."""
    options = {"cluster-durable": "yes", "appendonly": "yes"}
    with without_relay(LocalCluster(1, 2, options=options)) as cluster:
        yield cluster


@pytest.mark.slow
def test_check_fails_while_durable_replica_waits_for_full_sync() -> None:
    options = {"cluster-durable": "yes", "appendonly": "yes"}
    with without_relay(LocalCluster(1, 0, mode="processes", options=options)) as cluster:
        (first,) = cluster.nodes
        first.call("SET", "key", "value")
        # No full sync can start while this snapshot is being written.
        first.call("CONFIG", "SET", "rdb-key-save-delay", 600_000_000)
        first.call("BGSAVE")
        replica = cluster.add_node()
        replica.call("CLUSTER", "REPLICATE", first.node_id)
        wait_for(lambda: first.info("stats")["sync_full"] != "0")
        expected_text = f"not-a-member: {replica.address}"
        wait_for(lambda: expected_text in run_admin("check", first.address).assert_exit_code(1).out)

        def ages_s() -> list[int]:
            links = first.call("CLIENT", "LIST", "TYPE", "replica")
            return [int(age) for age in re.findall(r" age=(\d+)", str(links))]

        wait_for(lambda: max(ages_s(), default=0) > 1 + 2 * cluster.node_timeout_ms / 1000)


@pytest.mark.slow
def test_check_hint_recovers_durable_shard_after_power_failure_of_all_nodes() -> None:
    options = {"cluster-durable": "yes", "appendonly": "yes"}
    with without_relay(LocalCluster(1, 2, mode="processes", options=options)) as cluster:
        first = cluster.nodes[0]
        first.call("SET", "key", "value")
        for node in cluster.nodes:
            node.kill()
        for node in cluster.nodes:
            path = node.directory / "nodes.conf"
            stored = decode_nodes_conf(path.read_bytes())
            storage = ShardStorage(variables := dict(stored.extra_vars), "an-earlier-boot")
            assert storage.hard_state is not None
            storage.store_hard_state(storage.hard_state, storage.shard_id, is_synced=False)
            path.write_bytes(encode_nodes_conf(evolve(stored, extra_vars=tuple(variables.items()))))
            node.restart()
        wait_for(lambda: "TAKEOVER" in run_admin("check", first.address).assert_exit_code(1).out)
        advice = re.search(
            r"clustrio cli -h \S+ -p (\d+) (.+)", run_admin("check", first.address).out
        )
        assert advice is not None
        call_once(int(advice[1]), *advice[2].split())
        wait_for(lambda: run_admin("check", first.address).code == 0)
        assert call_once(int(advice[1]), "GET", "key") == b"value"


@pytest.mark.slow
def test_check_and_status_explain_why_durable_shard_refuses_writes(cluster: LocalCluster) -> None:
    first, *others = cluster.nodes
    wait_for(lambda: "all 3 copies are in sync" in run_admin("check", first.address).out)
    shown = run_admin("top", first.address, "--json", "--count", 1).out
    rows = json.loads(shown.splitlines()[0])["nodes"]
    (top,) = (each for each in rows if each["slots"])
    assert (top["durable"]["lease_holder"], top["durable"]["members"]) == (first.address, 3)
    for node in others:
        node.kill()
    expected_text = "writes are refused: 2 of 3 copies are unavailable"
    wait_for(lambda: expected_text in run_admin("check", first.address).out)
    shown = run_admin("check", first.address).assert_exit_code(1).out
    assert "--takeover" not in shown
    wait_for(lambda: first.info("replication")["role"] == "slave")
    assert "down" in run_admin("nodes", first.address).assert_exit_code(1).out
    assert (
        expected_text
        in run_admin("check", first.address, "--search-multiple-owners").assert_exit_code(1).out
    )
    assert "next: restart the missing nodes" in shown
    state = RunningCluster("default", 0, "", [node.port for node in cluster.nodes], 1)
    (found,) = query_cluster_status(state).durable_shards
    assert found.text.startswith(expected_text)
