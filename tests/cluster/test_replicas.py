"""Replication between Clustrio and Redis cluster nodes: failovers under load, persistence, data
loss protection and address changes.
"""

import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import Self

import pytest

from clustrio.slots.hashing import key_slot
from clustrio.slots.slotset import SlotSet
from clustrio.tools.common.wire import CallError, LocalConnection
from clustrio.tools.dev.bootstrap import (
    form_cluster,
    running_node_processes,
    wait_for_agreement,
    wait_until_ready,
)
from clustrio.tools.local.node import Node, myself_of
from clustrio.tools.local.views import wait_while_pending

from ..support.raw import Reply
from ..support.servers import client_of, start_clustrio
from ..support.waiting import wait_for
from .threads import WorkerThreads

pytestmark = [pytest.mark.slow, pytest.mark.redis_server]

TIMEOUT_MS = 1500
OPTIONS = {"repl-ping-replica-period": "1"}


def out_of_sync_reason(replica: Node, primary: Node) -> str:
    mine = replica.info("replication")
    theirs = primary.info("replication")
    if mine.get("master_link_status") != "up":
        return f"the link is {mine.get('master_link_status')}"
    if mine["slave_repl_offset"] != theirs["master_repl_offset"]:
        return f"{mine['slave_repl_offset']} of {theirs['master_repl_offset']}"
    known = [text for name, text in theirs.items() if name.startswith("slave")]
    if not any(f"port={replica.port},state=online" in text for text in known):
        # The replica has all data, but the primary doesn't count it until it has acknowledged that.
        return f"the primary knows of {known}"
    return ""


def wait_until_replica_in_sync(replica: Node, primary: Node, nodes: list[Node]) -> None:
    wait_while_pending("in step", lambda: out_of_sync_reason(replica, primary), nodes)


def role_mismatch(node: Node, role: str) -> str:
    return "" if node.info("replication")["role"] == role else f"not {role}"


@contextmanager
def running_shard(
    kinds: tuple[str, str], options: Mapping[str, str] | None = None
) -> Iterator[tuple[Node, Node, list[Node]]]:
    """Yield a primary and its replica of these server kinds, and all nodes, which include two more
    primaries as voters.
    """
    count = {kind: kinds.count(kind) for kind in ("clustrio", "redis")}
    with running_node_processes(
        clustrio_count=count["clustrio"] + 1,
        redis_count=count["redis"] + 1,
        timeout_ms=TIMEOUT_MS,
        formed=False,
        options=OPTIONS | dict(options or {}),
    ) as nodes:
        pool = list(nodes)
        primary, replica = (
            pool.pop(
                next(n for n, each in enumerate(pool) if each.is_clustrio != (kind == "redis"))
            )
            for kind in kinds
        )
        form_cluster([primary, *pool], [(replica, primary)])
        wait_until_replica_in_sync(replica, primary, nodes)
        yield primary, replica, nodes


class IncrementingClient(WorkerThreads):
    """A client that increments counters in the first shard, and records which increments were
    acknowledged.
    """

    def __init__(self, nodes: tuple[Node, Node]) -> None:
        super().__init__(1)
        self._ports = [node.port for node in nodes]
        self.keys = [key for key in map(str, range(2000)) if key_slot(key.encode()) < 5461][:40]
        self.promised = dict.fromkeys(self.keys, 0)
        #: Requests that got no reply. Each may or may not have been applied.
        self.unknown = dict.fromkeys(self.keys, 0)
        self.longest_outage_s = 0.0

    def __enter__(self) -> Self:
        super().__enter__()
        wait_for(lambda: sum(self.promised.values()) > 100)
        return self

    def _work(self, _: int, /) -> None:
        number = 0
        port_index = 0
        caller = None
        last_success_s = time.perf_counter()
        while not self._stop_event.is_set():
            key = self.keys[number % len(self.keys)]
            try:
                caller = caller or LocalConnection(self._ports[port_index], 1.0)
                caller.call("INCR", key)
            except (CallError, OSError) as failure:
                if caller is not None:
                    # If the connection broke, the outcome of the request is unknown.
                    self.unknown[key] += isinstance(failure, OSError)
                    caller.close()
                port_index = 1 - port_index
                caller = None
                self._stop_event.wait(0.005)
            else:
                self.promised[key] += 1
                number += 1
                now_s = time.perf_counter()
                self.longest_outage_s = max(self.longest_outage_s, now_s - last_success_s)
                last_success_s = now_s
        if caller is not None:
            caller.close()

    def check(self, node: Node, *, may_lose: bool) -> None:
        """Assert that the node's counters match the acknowledged increments."""
        for key, acknowledged in self.promised.items():
            value = int(node.call_str("GET", key))
            assert value <= acknowledged + self.unknown[key], (key, value, acknowledged)
            assert may_lose or value >= acknowledged, (key, value, acknowledged)


def stalled_writes_reason(counter: IncrementingClient, before: int) -> str:
    """Return an error message until more than 100 further increments have been acknowledged."""
    done = sum(counter.promised.values()) - before
    return "" if done > 100 else f"only {done} more"


@pytest.mark.ci_cases("kinds0")
@pytest.mark.parametrize(
    "kinds", [("clustrio", "clustrio"), ("clustrio", "redis"), ("redis", "clustrio")]
)
def test_manual_failover_under_load_neither_loses_nor_duplicates_writes(
    kinds: tuple[str, str],
) -> None:
    with running_shard(kinds) as (old, new, nodes):
        with IncrementingClient((old, new)) as counter:
            for primary, replica in ((old, new), (new, old)):
                wait_until_replica_online(replica, primary)
                # A primary only accepts a manual failover from a node that it knows to be its
                # replica.
                wait_for_agreement(nodes)
                before = sum(counter.promised.values())
                replica.call("CLUSTER", "FAILOVER")
                wait_while_pending("taken over", partial(role_mismatch, replica, "master"), nodes)
                wait_while_pending("given up", partial(role_mismatch, primary, "slave"), nodes)
                wait_while_pending(
                    "load goes on",
                    partial(stalled_writes_reason, counter, before),
                )
        wait_until_replica_in_sync(new, old, nodes)
        assert not sum(counter.unknown.values())
        counter.check(old, may_lose=False)
        wait_for_agreement(nodes)
        # The outage is about 0.2 s on an idle machine. It would be five seconds if the failover
        # request were lost.
        assert counter.longest_outage_s < 4
        # Only the initial sync was a full sync.
        full_sync_counts = [
            node.call_str("INFO", "stats").count("sync_full:1\r\n") for node in (old, new)
        ]
        assert sum(full_sync_counts) == 1


def wait_until_replica_online(replica: Node, primary: Node) -> None:
    """Wait until the replication link is up. The offsets can't be compared, because they keep
    changing under load.
    """
    wait_for(lambda: replica.info("replication").get("master_link_status") == "up")
    wait_for(lambda: "state=online" in primary.info("replication").get("slave0", ""))


@pytest.mark.ci_cases("kinds0")
@pytest.mark.parametrize(
    "kinds", [("clustrio", "clustrio"), ("clustrio", "redis"), ("redis", "clustrio")]
)
def test_killed_primary_is_replaced_under_load(kinds: tuple[str, str]) -> None:
    with running_shard(kinds) as (old, new, nodes):
        survivors = [node for node in nodes if node is not old]
        with IncrementingClient((old, new)) as counter:
            # Writes that the replica has acknowledged must survive.
            wait_for(lambda: sum(counter.promised.values()) > 500)
            safe = dict(counter.promised)
            old.wait_for_replicas()
            old.kill()
            wait_while_pending("taken over", lambda: role_mismatch(new, "master"), survivors)
            before = sum(counter.promised.values())
            wait_for(lambda: sum(counter.promised.values()) > before + 100)
        for key, value in safe.items():
            assert int(new.call_str("GET", key)) >= value
        counter.check(new, may_lose=True)
        old.restart()
        wait_until_replica_in_sync(old, new, nodes)
        wait_until_ready(nodes)
        old.call("READONLY")
        for key in counter.keys:
            assert old.call_str("GET", key) == new.call_str("GET", key)


@pytest.mark.parametrize("kinds", [("clustrio", "redis"), ("redis", "clustrio")])
def test_paused_primary_is_replaced_and_rejoins_as_replica(kinds: tuple[str, str]) -> None:
    with running_shard(kinds) as (old, new, nodes):
        others = [node for node in nodes if node is not old]
        key = next(key for key in map(str, range(99)) if old.serves(key_slot(key.encode())))
        old.call("SET", key, "before")
        wait_until_replica_in_sync(new, old, nodes)
        old.pause()
        try:
            wait_while_pending("taken over", lambda: role_mismatch(new, "master"), others)
            wait_until_ready(others)
            new.call("SET", key, "after")
        finally:
            old.resume()
        wait_until_replica_in_sync(old, new, nodes)
        wait_for_agreement(nodes)
        # A node that was suspended rejects requests for a while.
        wait_until_ready(nodes)
        old.call("READONLY")
        assert old.call_str("GET", key) == "after"
        assert old.call("DEBUG", "DIGEST") == new.call("DEBUG", "DIGEST")


@pytest.mark.parametrize("kind", ["clustrio", "redis"])
@pytest.mark.parametrize("has_snapshot", [False, True])
def test_primary_that_restarts_with_lost_writes_is_replaced_by_replica(
    kind: str, has_snapshot: bool
) -> None:
    with running_shard(("clustrio", kind)) as (primary, replica, nodes):
        keys = [f"{{{n}}}" for n in range(99) if primary.serves(key_slot(b"%d" % n))]
        primary.call("SET", keys[0], "x")
        if has_snapshot:
            primary.call("SAVE")
        for key in keys[1:]:
            primary.call("SET", key, "x")
        assert primary.call_int("WAIT", 1, 5000) == 1
        primary.kill()
        # The restart happens long before a replica is elected, unless the machine is very busy.
        primary.restart()

        def not_written() -> str:
            try:
                primary.call("SET", keys[0] + "new", "x")
            except CallError as error:
                return "" if str(error).startswith("MOVED") else str(error)
            return ""

        wait_while_pending("one of them serves", not_written, nodes)
        wait_while_pending("taken over", lambda: role_mismatch(replica, "master"), nodes)
        wait_until_replica_in_sync(primary, replica, nodes)
        for node in (primary, replica):
            assert node.call_int("DBSIZE") == len(keys)


def test_replica_that_cannot_take_over_from_empty_primary_sets_its_keys_aside() -> None:
    for load in ("swapdb", "disabled"):
        options = {"repl-diskless-load": load, "cluster-replica-no-failover": "yes"}
        with running_shard(("clustrio", "clustrio"), options) as (primary, replica, nodes):
            for number in range(300):
                if primary.serves(key_slot(b"%d" % number)):
                    primary.call("SET", number, "x")
            assert primary.call_int("WAIT", 1, 5000) == 1
            count = primary.call_int("DBSIZE")
            primary.kill()
            primary.restart()

            def not_saved(node: Node = replica, name: str = f"-{count}-keys.rdb") -> str:
                return "" if name in node.log() else "not yet"

            wait_while_pending("set aside", not_saved, nodes)
            wait_until_replica_in_sync(replica, primary, nodes)
            assert replica.call_int("DBSIZE") == 0 < count


def test_former_primary_accepts_full_sync_from_empty_successor() -> None:
    with running_shard(("clustrio", "clustrio")) as (old, new, nodes):
        key = next(key for key in map(str, range(99)) if old.serves(key_slot(key.encode())))
        old.call("SET", key, "x")
        wait_until_replica_in_sync(new, old, nodes)
        old.call("SAVE")
        old.kill()
        survivors = [node for node in nodes if node is not old]
        wait_while_pending("taken over", lambda: role_mismatch(new, "master"), survivors)
        wait_until_ready(survivors)
        new.call("DEL", key)
        # Force a full sync of the old primary.
        new.call("DEBUG", "CHANGE-REPL-ID")
        old.restart()
        wait_until_replica_in_sync(old, new, nodes)
        assert old.call_int("DBSIZE") == 0


def test_cluster_primary_and_replica_restore_data_from_aof_and_rdb() -> None:
    # A replica that starts sooner than its primary must not take over.
    options = {"appendonly": "yes", "appendfsync": "always", "cluster-replica-no-failover": "yes"}
    with running_shard(("clustrio", "clustrio"), options) as (primary, replica, nodes):
        keys = [key for key in map(str, range(300)) if primary.serves(key_slot(key.encode()))]
        for key in keys:
            primary.call("SET", key, "x")
        wait_until_replica_in_sync(replica, primary, nodes)
        for node in (replica, primary):
            digest = node.call("DEBUG", "DIGEST")
            node.call("SAVE")
            for subcommand in ("LOADAOF", "RELOAD"):
                node.call("DEBUG", subcommand)
                assert node.call("DEBUG", "DIGEST") == digest
        for node in (replica, primary):
            node.kill()
            node.restart()
        wait_until_ready(nodes)
        assert primary.call_int("DBSIZE") == len(keys)
        wait_until_replica_in_sync(replica, primary, nodes)
        assert replica.call_int("DBSIZE") == len(keys)


def test_node_claims_unassigned_slots_of_loaded_keys_at_startup() -> None:
    with running_node_processes(clustrio_count=1, timeout_ms=TIMEOUT_MS) as (node,):
        for key in ("a", "b"):
            node.call("SET", key, "x")
        node.call("SAVE")
        node.kill()
        (node.directory / "nodes.conf").unlink()
        node.restart()
        assert myself_of(node).slots == SlotSet.of(map(key_slot, (b"a", b"b")))


def test_replica_reconnects_to_primary_restarted_on_another_port() -> None:
    with running_shard(("clustrio", "clustrio")) as (primary, replica, _):
        replica.call("CONFIG", "SET", "cluster-replica-no-failover", "yes")
        assert replica.info("replication")["master_port"] == str(primary.port)
        primary.kill()
        with start_clustrio("--cluster-enabled", "yes", "--dir", str(primary.directory)) as moved:
            expected = {"master_port": str(moved.port), "master_link_status": "up"}
            wait_for(lambda: expected.items() <= replica.info("replication").items())


def test_shutdown_failover_promotes_replica_before_exit() -> None:
    with running_shard(("clustrio", "clustrio")) as (old, new, nodes):
        key = next(key for key in map(str, range(99)) if old.serves(key_slot(key.encode())))
        old.call("SET", key, "value")
        with client_of(old) as operator, client_of(old) as writer:
            assert operator.call("SHUTDOWN", "SAFE").text == (
                b"ERR Errors trying to SHUTDOWN. Check logs."
            )
            operator.send("SHUTDOWN", "FAILOVER", "SAFE")
            # A write that arrives during the failover isn't lost: it is redirected to the new
            # primary.
            replies: list[Reply] = []
            while not replies or replies[-1].type_byte == b"+":
                replies.append(writer.call("SET", key, "value"))
            assert replies[-1].text == b"MOVED %d 127.0.0.1:%d" % (key_slot(key.encode()), new.port)
            survivors = [node for node in nodes if node is not old]
            wait_while_pending("gone", lambda: "it runs" if old.is_running else "", survivors)
        # The shard always had a primary, so the cluster never went down.
        assert new.role == "primary"
        assert "cluster_state:ok" in new.call_str("CLUSTER", "INFO")
        assert new.call("GET", key) == b"value"
