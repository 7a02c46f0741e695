"""Faults that also work if clients and replicas bypass the relay, as in a plain `clustrio up`."""

import threading
from collections.abc import Callable
from functools import partial
from typing import Final, cast

from ....node.http.conversation import HttpError
from ...local.cluster import LocalCluster, network_of, supervisor_of
from ...local.node import Node, internals_of

USE_RELAY_HINT: Final = "start the cluster with 'clustrio up --network-faults'"
#: How long a slow node runs between two pauses.
_THROTTLED_RUN_SLICE_S: Final = 0.005


class NodeThrottle:
    """Slows down a node by repeatedly pausing it.

    `LocalCluster.slow()` would delay neither replies nor replication, because the client ports of
    `clustrio up` bypass the relay by default.
    """

    def __init__(self, cluster: LocalCluster, node: Node, ms: int) -> None:
        self._should_stop = threading.Event()
        self._node = node
        internals_of(node).is_throttled = True
        self._thread = threading.Thread(
            target=self._run, args=(cluster, node, ms / 1000), name="clustrio-throttle", daemon=True
        )
        self._thread.start()

    def _run(self, cluster: LocalCluster, node: Node, pause_s: float) -> None:
        while not self._should_stop.is_set() and node.is_running:
            supervisor_of(cluster).engine.pause(node.index)
            try:
                self._should_stop.wait(pause_s)
            finally:
                supervisor_of(cluster).engine.resume(node.index)
            self._should_stop.wait(_THROTTLED_RUN_SLICE_S)

    def stop(self) -> None:
        self._should_stop.set()
        self._thread.join()
        internals_of(self._node).is_throttled = False


def check_can_isolate(cluster: LocalCluster, node: Node) -> None:
    """Raise an error unless `isolate()` and `block_replication()` can cut all of a node's links."""
    network_of(cluster).check_links(node, cluster.nodes)
    has_secret = _setting(node, "cluster-secret") or _setting(node, "cluster-secret-file")
    if has_secret and node.role == "replica" and not network_of(cluster).relays_clients:
        text = "with cluster-secret, an isolated replica would keep replicating"
        raise HttpError(409, text, USE_RELAY_HINT)


def _setting(node: Node, name: str) -> bytes:
    """Return the value of a directive, which is empty if the node doesn't have it."""
    return b"".join(cast("list[bytes]", node.call_list("CONFIG", "GET", name)[1:]))


def block_replication(node: Node) -> Callable[[], object]:
    """Cut a node's replication links to complete its isolation, and return the undo function.

    Replicas connect to the client port, which stays open, so the relay between the nodes can't cut
    these links. Instead, a replica gets a wrong password, and a primary refuses to sync.
    """
    if node.role == "replica":
        password = _setting(node, "masterauth")
        node.call("CONFIG", "SET", "masterauth", b"isolated-" + password)
        node.call("CLIENT", "KILL", "TYPE", "MASTER")
        return partial(node.call, "CONFIG", "SET", "masterauth", password)
    users = {b"default", _setting(node, "masteruser") or b"default"}
    for user in users:
        node.call("ACL", "SETUSER", user, "-psync", "-sync")
    node.call("CLIENT", "KILL", "TYPE", "REPLICA")

    def allow() -> None:
        for user in users:
            node.call("ACL", "SETUSER", user, "+psync", "+sync")
            if b"+@all +psync +sync" in node.call_list("ACL", "GETUSER", user):
                # Drop the redundant rules, or `cluster check` would report that the users differ.
                node.call("ACL", "SETUSER", user, "+@all")

    return allow
