"""A self-managed local cluster, as seen through its control port and the other tools."""

import shutil
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Any

import pytest

from clustrio.slots.address import Address
from clustrio.tools.admin.connection import ConnectionOptions
from clustrio.tools.browse.view import DataView
from clustrio.tools.discovery.remote import RemoteCluster
from clustrio.tools.local.cluster import LocalCluster, with_internal_options
from clustrio.tools.local.errors import LocalServerError
from clustrio.tools.local.internal_options import InternalOptions
from clustrio.tools.local.node import myself_of
from clustrio.tools.observe.sentences import describe_event
from clustrio.tools.up.control.port import ControlPort

from ....support.admin_commands import run_admin
from ....support.waiting import wait_for

pytestmark = pytest.mark.slow

KEYS = {f"key:{number}": b"%d" % number for number in range(50)}


@contextmanager
def filled_cluster() -> Iterator[LocalCluster]:
    with with_internal_options(
        LocalCluster(mode="processes", join=True),
        InternalOptions(clients_bypass_relay=True, reports_gossip_events=True),
    ) as cluster:
        client = cluster.client()
        for key, value in KEYS.items():
            client.set(key, value)
        yield cluster


@pytest.fixture(scope="module")
def local() -> Iterator[LocalCluster]:
    with filled_cluster() as cluster:
        yield cluster


@pytest.fixture(scope="module")
def remote(local: LocalCluster) -> Iterator[RemoteCluster]:
    with ControlPort(local) as control:
        yield RemoteCluster(control.address)


def has_all_keys(local: LocalCluster) -> bool:
    client = local.client()
    return {key: client.get(key) for key in KEYS} == KEYS


def test_wiped_node_rejoins_self_managed_cluster_with_new_id(
    local: LocalCluster, remote: RemoteCluster
) -> None:
    node = local.replicas_of(local.primary_of("key:0"))[0]
    old_id = node.node_id
    messages = []
    for event in remote.events(remote.node_action("wipe", node.number) - 1, 120, is_quiet=True):
        messages.append(describe_event(event))
        if "the cluster is healthy" in messages[-1]:
            break
    for phrase in ("was wiped", "with no data", "forgets the former", "starts a full sync from"):
        assert any(phrase in text and f"node {node.number}" in text for text in messages), messages
    local.wait_for_shape(120)
    assert myself_of(node).node_id == node.node_id != old_id
    assert node.call_int("DBSIZE") > 0


def test_set_aside_keys_are_reported_by_check_and_can_be_restored(local: LocalCluster) -> None:
    primary = local.primary_of("key:0")
    node = local.replicas_of(primary)[0]
    wait_for(lambda: node.call_int("DBSIZE") == primary.call_int("DBSIZE"))
    node.call("SAVE")
    node.kill()
    snapshot = node.directory / "dump.rdb"
    snapshot.write_bytes(snapshot.read_bytes()[:-4])
    node.restart()
    local.wait_for_shape(120)
    (path,) = node.directory.glob("set-aside/*.rdb")
    wait_for(lambda: "in its set-aside directory" in run_admin("check", primary.address).out)
    assert "FILE --skip-existing" in run_admin("check", primary.address).out
    assert path.name.endswith(f"Z-{primary.call_int('DBSIZE')}-keys.rdb")
    updated = next(key for key in KEYS if key != "key:0" and local.primary_of(key) is primary)
    local.client().set(updated, "newer")
    local.client().delete("key:0")
    run_admin("restore", primary.address, str(path), "--skip-existing", "--yes").assert_exit_code()
    assert local.client().set(updated, KEYS[updated], get=True) == b"newer"
    assert has_all_keys(local)
    # The corrupt file has been kept too.
    shutil.rmtree(path.parent)
    wait_for(lambda: "set-aside" not in run_admin("check", primary.address).out)


@pytest.mark.nightly
def test_top_check_and_web_ui_report_why_planner_is_waiting(
    local: LocalCluster, remote: RemoteCluster
) -> None:
    first, last = local.node(1), local.node(6)
    remote.node_action("kill", 6)
    reason = "waiting for node-6 to come up"
    wait_for(lambda: f"1 replica each; waiting: {reason}" in run_admin("top", first.address).out)
    assert "zone-b" in run_admin("top", first.address).out
    assert f"plan: waiting: {reason}" in run_admin("check", first.address).assert_exit_code(1).out
    with closing(
        DataView([Address(first.host, first.port)], ConnectionOptions(timeout_s=60))
    ) as view:
        plan: Any = view.activity.current_activity()["plan"]
    assert (plan["reason"], sorted(plan["zones"])) == (reason, ["zone-a", "zone-b", "zone-c"])
    wait_for(lambda: "waiting for node 6 to come up" in str(remote.describe()["plan"]))
    remote.node_action("heal", last.number)
    local.wait_for_shape(120)


@pytest.mark.nightly
def test_local_cluster_starts_and_stops_nodes_when_shape_changes() -> None:
    with filled_cluster() as local, ControlPort(local) as control:
        remote = RemoteCluster(control.address)
        with pytest.raises(LocalServerError, match="requires 200 nodes"):
            remote.send_action("/shape", shards=100, replicas=1)
        remote.send_action("/shape", shards=5, replicas=0)
        wait_for(lambda: len(remote.addresses) == len(local.nodes) == 5)
        # Any client may set the shape.
        local.node(2).call("CLUSTER", "SHAPE", 6, 0)
        wait_for(lambda: len(remote.addresses) == 6)
        local.wait_for_shape(120)
        assert all(myself_of(node).slots for node in local)
        assert has_all_keys(local)
