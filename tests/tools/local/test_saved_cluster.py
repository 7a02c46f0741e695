"""A local cluster with a persistent directory resumes in the state in which it was stopped."""

from pathlib import Path

import pytest

from clustrio.slots.hashing import key_slot
from clustrio.tools.local.cluster import LocalCluster
from clustrio.tools.local.errors import LocalServerError
from clustrio.tools.local.saved_cluster import (
    ClusterShape,
    load_saved_shape,
    replace_ports,
    save_shape,
)
from clustrio.tools.local.shape import Ports

#: The timeout is long, because restarting all nodes concurrently may overload the machine.
NODE_TIMEOUT_MS = 3000


@pytest.mark.ci_cases("processes-None")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("mode", "server"),
    [
        ("threads", None),
        ("processes", None),
        pytest.param("processes", "redis-server", marks=pytest.mark.redis_server),
    ],
)
def test_saved_cluster_resumes_with_same_state_after_failover_and_reshard(
    mode: str, server: str | None, tmp_path: Path
) -> None:
    def cluster(primaries: int | None = None) -> LocalCluster:
        return LocalCluster(
            primaries, mode=mode, server=server, directory=tmp_path, node_timeout_ms=NODE_TIMEOUT_MS
        )

    with cluster(3) as first:
        client = first.client()
        client.set("a", "old")
        client.set("b", "moved")
        first.primary_of("a").wait_for_replicas()
        lost = first.kill(first.primary_of("a")).node
        first.wait_for_failover(lost)
        client.set("a", "new")
        other = next(node for node in first if node.is_up and node.role == "primary")
        other = other if other is not first.primary_of("b") else first.primary_of("a")
        first.migrate(key_slot(b"b"), other)
    with cluster() as second:
        assert second.primaries == 3
        assert second.client().get("a") == b"new"
        assert second.client().get("b") == b"moved"
        assert second.primary_of("b").node_id == other.node_id
        assert second.nodes[lost.index].role == "replica"


def create_node_directories(path: Path, count: int) -> Path:
    """Create `count` node directories, each with an empty nodes.conf, and return their parent."""
    for number in range(1, count + 1):
        (path / f"node-{number}").mkdir()
        (path / f"node-{number}" / "nodes.conf").touch()
    return path


def test_saved_cluster_shape_is_read_from_its_directory(tmp_path: Path) -> None:
    assert load_saved_shape(tmp_path, 5, 2) is None
    (tmp_path / "node-modules").mkdir()
    assert load_saved_shape(tmp_path, None, None) is None
    create_node_directories(tmp_path, 4)
    save_shape(tmp_path, ClusterShape(2, 1))
    for requested in [(None, None), (2, None), (None, 1), (2, 1)]:
        assert load_saved_shape(tmp_path, *requested) == ClusterShape(2, 1)


@pytest.mark.parametrize(("primaries", "replicas"), [(3, None), (None, 0), (4, 0)])
def test_saved_cluster_rejects_different_primary_or_replica_count(
    primaries: int | None, replicas: int | None, tmp_path: Path
) -> None:
    save_shape(create_node_directories(tmp_path, 4), ClusterShape(2, 1))
    with pytest.raises(LocalServerError, match=r"2 primaries with 1 replica each, .*--fresh"):
        load_saved_shape(tmp_path, primaries, replicas)


def test_saved_cluster_with_missing_nodes_conf_is_rejected(tmp_path: Path) -> None:
    save_shape(create_node_directories(tmp_path, 4), ClusterShape(2, 1))
    (tmp_path / "node-2" / "nodes.conf").unlink()
    with pytest.raises(LocalServerError, match=r"only 3 of its 4 node-\*/nodes\.conf files"):
        load_saved_shape(tmp_path, None, None)


def test_saved_cluster_without_recorded_shape_requires_explicit_node_counts(tmp_path: Path) -> None:
    create_node_directories(tmp_path, 4)
    with pytest.raises(LocalServerError, match="contains 4 nodes"):
        load_saved_shape(tmp_path, None, None)
    assert load_saved_shape(tmp_path, 2, 1) == ClusterShape(2, 1)


def test_rewriting_ports_in_nodes_conf_changes_nothing_else() -> None:
    a, b, c = ("abc"[index] * 40 for index in range(3))
    text = (
        f"{a} 127.0.0.1:1@10001,host,shard-id={b} myself,master - 0 0 1 connected 0-5 [7->-{b}]\n"
        f"{b} 127.0.0.1:2@10002 slave {a} 0 0 1 connected\n"
        f"{c} 10.0.0.1:3@10003 master - 0 0 2 connected 6-9\n"
        f"vars shard-id:{a} {b}\nvars currentEpoch 2 lastVoteEpoch 0\n"
    )
    moved = replace_ports(text.encode(), {a: Ports(9, 9, 71, 72), b: Ports(9, 9, 81, 82)}).decode()
    assert moved == text.replace("127.0.0.1:1@10001,", "127.0.0.1:71@72,").replace(
        "127.0.0.1:2@10002 ", "127.0.0.1:81@82 "
    )


@pytest.mark.slow
def test_saved_cluster_resumes_with_node_that_was_added_later(tmp_path: Path) -> None:
    def cluster() -> LocalCluster:
        return LocalCluster(3, 0, directory=tmp_path, node_timeout_ms=NODE_TIMEOUT_MS)

    with cluster() as first:
        first.migrate(key_slot(b"a"), first.add_node())
        first.client().set("a", "1")
    with cluster() as second:
        assert [node.index for node in second] == [0, 1, 2, 3]
        assert second.primary_of("a").index == 3
        assert second.client().get("a") == b"1"
