"""A node dies, and another one gets its address."""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from clustrio.tools.dev.bootstrap import form_cluster, running_node_processes
from clustrio.tools.local.node import Node, cluster_nodes_of

from ..support.servers import client_of, start_clustrio
from ..support.slot_moves import start_slot_migration, wait_for_migration_end
from ..support.waiting import wait_for

pytestmark = pytest.mark.slow

#: No node is declared failed during a test.
_TIMEOUT_MS = 120_000
_USER = ("copier", "on", ">secret", "+psync", "+replconf", "+ping")
_NO_DELAY = ("--repl-diskless-sync-delay", "0")


@contextmanager
def unrelated_server_at(node: Node) -> Iterator[None]:
    """Run a standalone server on the port of a dead node."""
    with start_clustrio(*_NO_DELAY) as server, client_of(server) as client:
        client.call("ACL", "SETUSER", *_USER)
        assert client.call("CONFIG", "SET", "port", node.port).text == b"OK"
        yield


def wait_for_sync_refusal(replica: Node, text: str) -> None:
    wait_for(lambda: text in replica.log() or not replica.call_int("DBSIZE"))
    assert replica.call_int("DBSIZE") == 1


@pytest.mark.parametrize("redis", [0, pytest.param(1, marks=pytest.mark.redis_server)])
def test_replica_does_not_sync_from_other_server_at_primary_address(redis: int) -> None:
    with running_node_processes(
        clustrio_count=2 - redis, redis_count=redis, formed=False, timeout_ms=_TIMEOUT_MS
    ) as nodes:
        replica, primary = nodes
        # The documented permissions don't include CLUSTER MYID.
        primary.call("ACL", "SETUSER", *_USER)
        replica.call("CONFIG", "SET", "masteruser", "copier", "masterauth", "secret")
        form_cluster([primary], [(replica, primary)])
        primary.call("SET", "k", "v")
        wait_for(lambda: replica.call_int("DBSIZE") == 1)
        primary.kill()

        replica.call("CONFIG", "SET", "repl-timeout", 1)
        with unrelated_server_at(primary):
            wait_for_sync_refusal(replica, "may not be the primary")
        replica.call("CONFIG", "SET", "masteruser", "", "masterauth", "", "repl-timeout", 60)
        with unrelated_server_at(primary):
            wait_for_sync_refusal(replica, "cluster support disabled")
        # With a new ID, and a bus that answers.
        (primary.directory / "nodes.conf").unlink()
        primary.restart()
        wait_for_sync_refusal(replica, "has taken the address")
        # The replica checks again every second, but only warns once a minute.
        uptime_s = int(replica.info("server")["uptime_in_seconds"])
        wait_for(lambda: int(replica.info("server")["uptime_in_seconds"]) > uptime_s + 2)
        (warning,) = (line for line in replica.log().splitlines() if "taken the address" in line)
        assert "CLUSTER FAILOVER" in warning
        assert "CLUSTER REPLICATE" in warning


def test_slot_migration_fails_if_other_node_has_target_address() -> None:
    with running_node_processes(clustrio_count=3, timeout_ms=_TIMEOUT_MS) as (
        source,
        target,
        other,
    ):
        target.call("CONFIG", "SET", "cluster-announce-port", other.port)
        wait_for(lambda: cluster_nodes_of(source)[target.node_id].address.port == other.port)
        start_slot_migration(source, target, 0, 0)
        assert "Another node has taken" in str(wait_for_migration_end(source))
