"""Every fault has the same effects on a `LocalCluster` as through `attach()`.

Each case runs on the same cluster twice. Its nodes never fail over by themselves, so what a client
sees doesn't depend on timing.
"""

from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from typing import Any, Final

import pytest

from clustrio.tools.common.wire import CallError, LocalConnection
from clustrio.tools.discovery.remote import RemoteCluster
from clustrio.tools.local.attached import AttachedCluster
from clustrio.tools.local.cluster import LocalCluster, network_of, with_internal_options
from clustrio.tools.local.fault_kinds import ATTACHED, faults_of
from clustrio.tools.local.faults import Fault
from clustrio.tools.local.internal_options import InternalOptions
from clustrio.tools.local.node import Node, internals_of
from clustrio.tools.up.control.port import ControlPort

pytestmark = pytest.mark.slow

type Clusters = tuple[LocalCluster, AttachedCluster]
#: The arguments of each kind of fault. Node 1 has the key "b", and node 3 is its replica.
ARGUMENTS: Final[dict[str, list[dict[str, Any]]]] = {
    "kill": [{"node": 1}],
    "stop": [{"node": 3}],
    "restart": [{"node": 3}],
    "pause": [{"node": 1}],
    "throttle": [{"node": 1, "ms": 1}],
    "disconnect": [{"node": 1}, {}],
    "isolate": [{"node": 1}, {"node": 3}, {"node": 1, "clients": True}],
    "partition": [{"a": 1, "b": [3, 4]}],
    "slow": [{"node": 1, "latency_ms": 1}],
    "fill_disk": [{"node": 1}],
    "inject_error": [{"reply": "OOM", "key": "b"}],
    "lose_reply": [{"key": b"b"}],
    "advance_clock": [{"duration": 7200}],
    "failover": [{"replica": 3}],
    "migrate": [{"slots": "b", "to": 2}],
}
#: The faults between nodes, which also work in a plain `clustrio up`.
BETWEEN_NODES: Final = [
    ("isolate", {"node": 1}),
    ("isolate", {"node": 3}),
    ("partition", {"a": 1, "b": 3}),
]
REQUESTS: Final = (("GET", "b"), ("SET", "b", "new"), ("SAVE",))


@contextmanager
def running_clusters(
    *, clients_bypass_relay: bool = False, join: bool = False
) -> Iterator[Clusters]:
    # A self-managing cluster waits for the node timeout before it replaces a node.
    timeout_ms = None if join else 600_000
    # By default, a node adjusts this directive by itself.
    options = {"repl-backlog-size": "1mb"}
    owner = with_internal_options(
        LocalCluster(
            2, 1, mode="processes", join=join, node_timeout_ms=timeout_ms, options=options
        ),
        InternalOptions(clients_bypass_relay=clients_bypass_relay, reports_gossip_events=True),
    )
    with (
        owner,
        ControlPort(owner) as port,
        AttachedCluster(RemoteCluster(port.address)) as attached,
    ):
        yield owner, attached


@pytest.fixture(scope="module")
def relayed() -> Iterator[Clusters]:
    with running_clusters() as clusters:
        yield clusters


@pytest.fixture(scope="module")
def plain() -> Iterator[Clusters]:
    with running_clusters(clients_bypass_relay=True) as clusters:
        yield clusters


def client_replies(owner: LocalCluster) -> list[object]:
    """Return what a client of node 1 gets."""
    node = owner.node(1)
    if node.is_paused or (0, -1) in network_of(owner).relay.network.cut_links:
        return ["no reply"]
    replies: list[object] = []
    for request in REQUESTS:
        try:
            with closing(LocalConnection(node.port, 30)) as connection:
                replies.append(connection.call(*request))
        except CallError as error:
            replies.append(str(error))
        except OSError:
            replies.append("no connection")
    return replies


def settings_of(node: Node) -> dict[object, object]:
    if not node.is_up:
        return {"state": internals_of(node).process_state}
    directives = node.call_list("CONFIG", "GET", "*")
    names = [str(each) for each in directives[::2]]
    return {"users": node.call("ACL", "LIST"), **dict(zip(names, directives[1::2], strict=True))}


def changes_since(earlier: list[dict[object, object]], owner: LocalCluster) -> dict[object, object]:
    return {
        (node.number, name): value
        for node in owner
        for name, value in settings_of(node).items()
        if value != earlier[node.index].get(name)
    }


def outcome(owner: LocalCluster, inject: Callable[[], object]) -> dict[str, object]:
    """Inject a fault into a fresh cluster, and describe its effects and those of undoing it."""
    primary = owner.node(1)
    primary.call("SET", "b", "old", "EX", 3600)
    primary.wait_for_replicas()
    settings = [settings_of(node) for node in owner]
    result = inject()
    effects: dict[str, object] = {
        "result": type(result),
        "network": network_of(owner).relay.network,
        "throttled": [node.number for node in owner if internals_of(node).throttle],
        "changed settings": changes_since(settings, owner),
        "replies": client_replies(owner),
    }
    if isinstance(result, Fault):
        result.undo()
        assert changes_since(settings, owner) == {}
        effects["network afterward"] = network_of(owner).relay.network
    return effects


def compare(clusters: Clusters, kind: str, arguments: dict[str, Any]) -> dict[str, object]:
    owner, attached = clusters
    outcomes = []
    for cluster in clusters:
        attached.reset()
        outcomes.append(outcome(owner, lambda: getattr(cluster, kind)(**arguments)))  # noqa: B023
    assert outcomes[0] == outcomes[1]
    return outcomes[0]


@pytest.mark.parametrize("kind", [kind for kind in faults_of(ATTACHED) if kind != "wipe"])
def test_fault_is_the_same_through_attach(relayed: Clusters, kind: str) -> None:
    for arguments in ARGUMENTS[kind]:
        compare(relayed, kind, arguments)


@pytest.mark.parametrize(("kind", "arguments"), BETWEEN_NODES, ids=str)
def test_fault_between_nodes_changes_no_settings_and_closes_no_links_in_a_plain_cluster(
    plain: Clusters, kind: str, arguments: dict[str, Any]
) -> None:
    owner, attached = plain
    assert compare(plain, kind, arguments)["changed settings"] == {}
    owner.node(1).call("CONFIG", "SET", "min-replicas-to-write", 1, "min-replicas-max-lag", 600)
    with getattr(attached, kind)(**arguments):
        # As in a real partition, the primary hasn't noticed that its replica is gone.
        assert client_replies(owner)[1] == b"OK"


def test_wipe_is_the_same_through_attach() -> None:
    with running_clusters(join=True) as clusters:
        for cluster in clusters:
            node = cluster.node("replica:1")
            old_id = node.node_id
            settings = settings_of(node)
            assert cluster.wipe(node) is node
            cluster.wait_for_shape(120)
            cluster.wait_for_ok()
            assert (node.node_id != old_id, settings_of(node)) == (True, settings)
