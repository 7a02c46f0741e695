"""With a full disk, each kind of node rejects writes or exits, and recovers when space is freed."""

import gc
from collections.abc import Iterator
from itertools import count

import pytest

from clustrio.node.platforms import children
from clustrio.tools.common.wire import CallError
from clustrio.tools.local.cluster import LocalCluster
from clustrio.tools.local.errors import NodeDownError, NodeStartError, NotSupportedError
from clustrio.tools.local.node import Node, internals_of

from ...support.admin_commands import run_admin
from ...support.waiting import LONG_NODE_TIMEOUT_MS
from .clusters import CLUSTER_KINDS, new_cluster

pytestmark = pytest.mark.slow


@pytest.fixture(params=CLUSTER_KINDS, scope="module")
def shared(request: pytest.FixtureRequest) -> Iterator[LocalCluster]:
    with new_cluster(request.param, node_timeout_ms=LONG_NODE_TIMEOUT_MS) as cluster:
        yield cluster


@pytest.fixture
def cluster(shared: LocalCluster) -> LocalCluster:
    shared.reset()
    if internals_of(shared.nodes[0]).plan.server_command and not children.CAN_BLOCK_FILE_WRITES:
        with pytest.raises(NotSupportedError, match="external server requires Linux"):
            shared.fill_disk(1)
        pytest.skip("only Linux can fill the disk of an external server")
    return shared


def key_owned_by(node: Node, cluster: LocalCluster) -> str:
    return next(key for key in map(str, count()) if cluster.primary_of(key) is node)


def has_persistence_fields(node: Node, **expected: str) -> bool:
    fields = node.info("persistence")
    return all(fields[name] == value for name, value in expected.items())


def problems_of(node: Node) -> list[tuple[str, list[str]]]:
    """Return the kind and the nodes of each problem that `clustrio cluster check` reports."""
    problems = run_admin("check", node.address, "--json").assert_exit_code(1).document["problems"]
    return [(each["kind"], each["nodes"]) for each in problems]


def write_error(node: Node, key: str) -> str:
    """Try a write, and return its error message, or an empty string if it succeeds."""
    try:
        node.call("SET", key, "value")
    except CallError as failure:
        return str(failure)
    return ""


@pytest.mark.ci_cases("processes")
def test_bgsave_on_full_disk_rejects_writes_until_save_succeeds(
    cluster: LocalCluster,
) -> None:
    node = cluster.nodes[0]
    key = key_owned_by(node, cluster)
    node.call("CONFIG", "SET", "save", "3600 1")
    cluster.fill_disk(node)
    assert write_error(node, key) == ""
    node.call("BGSAVE")
    cluster.wait_for(lambda: has_persistence_fields(node, rdb_last_bgsave_status="err"))
    assert write_error(node, key).startswith("MISCONF")
    assert node.call("GET", key) == b"value"
    assert problems_of(node) == [("disk", [node.address])]
    assert not write_error(cluster.nodes[1], key_owned_by(cluster.nodes[1], cluster)), (
        "its disk is its own"
    )
    cluster.free_disk(node)
    node.call("BGSAVE")
    cluster.wait_for(lambda: has_persistence_fields(node, rdb_last_bgsave_status="ok"))
    assert write_error(node, key) == ""


@pytest.mark.ci_cases("processes")
def test_aof_on_full_disk_rejects_writes_until_space_is_freed(cluster: LocalCluster) -> None:
    node = cluster.nodes[0]
    key = key_owned_by(node, cluster)
    node.call("CONFIG", "SET", "appendonly", "yes")
    idle = {"aof_rewrite_in_progress": "0", "aof_rewrite_scheduled": "0"}
    cluster.wait_for(lambda: has_persistence_fields(node, aof_enabled="1", **idle))
    cluster.fill_disk(node)
    cluster.wait_for(lambda: write_error(node, key).startswith("MISCONF Errors writing to the AOF"))
    assert has_persistence_fields(node, aof_last_write_status="err")
    cluster.free_disk()
    cluster.wait_for(lambda: not write_error(node, key))
    assert has_persistence_fields(node, aof_last_write_status="ok")


@pytest.mark.ci_cases("processes")
def test_node_exits_if_it_cannot_save_new_epoch_on_full_disk(cluster: LocalCluster) -> None:
    node = cluster.fill_disk(1).node
    with pytest.raises(CallError, match="error saving the cluster node config"):
        node.call("CLUSTER", "SAVECONFIG")
    assert node.call("PING") == b"PONG"
    with pytest.raises((CallError, OSError)):
        node.call("CLUSTER", "BUMPEPOCH")
    cluster.wait_for(lambda: not node.is_running, "node 1 ends")
    assert [each.index for each in cluster.nodes if each.is_running] == [1, 2, 3, 4, 5]


@pytest.mark.ci_cases("processes")
def test_node_with_appendfsync_always_exits_on_full_disk_without_replying(
    cluster: LocalCluster,
) -> None:
    node = cluster.nodes[0]
    key = key_owned_by(node, cluster)
    node.call("CONFIG", "SET", "appendfsync", "always")
    node.call("CONFIG", "SET", "appendonly", "yes")
    idle = {"aof_rewrite_in_progress": "0", "aof_rewrite_scheduled": "0"}
    cluster.wait_for(lambda: has_persistence_fields(node, aof_enabled="1", **idle))
    cluster.fill_disk(node)
    with pytest.raises(OSError, match=r"closed|reset"):
        node.call("SET", key, "value")
    cluster.wait_for(lambda: not node.is_running, "node 1 ends")


@pytest.mark.ci_cases("processes")
def test_full_disk_fault_persists_across_node_restart(cluster: LocalCluster) -> None:
    node = cluster.kill(6)
    cluster.fill_disk(node)
    # Clustrio writes nodes.conf at startup and exits. Redis starts, but then fails to save.
    with pytest.raises((NodeStartError, CallError, NodeDownError, OSError)):
        cluster.restart(node).call("CLUSTER", "SAVECONFIG")
    cluster.free_disk()
    cluster.restart(node)
    cluster.wait_for_ok()


def test_the_disk_of_a_paused_node_can_be_filled() -> None:
    with LocalCluster(1, 0, mode="processes") as cluster:
        node = cluster.resume(cluster.fill_disk(cluster.pause(1)))
        with pytest.raises(CallError):
            node.call("SAVE")


def test_threaded_node_exiting_on_full_disk_leaks_no_tasks() -> None:
    def give_up() -> None:
        options = {"appendonly": "yes", "appendfsync": "always"}
        with LocalCluster(3, 0, mode="threads", options=options) as cluster:
            node = cluster.primary_of("key")
            cluster.fill_disk(node)
            with pytest.raises(OSError, match=r"closed|reset"):
                node.call("SET", "key", "value")
            cluster.wait_for(lambda: not node.is_running, "the node ends")

    give_up()
    # Abandoned tasks emit warnings when they are garbage collected, and warnings are errors.
    gc.collect()
