"""Atomic slot migration when nodes crash or connections break, at random times and during the
handover.
"""

import contextlib
import socket
import threading
import time
from collections.abc import Callable, Iterator
from random import Random

import pytest

from clustrio.slots.hashing import hash_tag_for_slot
from clustrio.tools.local.bootstrap import (
    form_cluster,
    running_node_processes,
    wait_for_agreement,
    wait_until_ready,
)
from clustrio.tools.local.node import Node
from clustrio.tools.local.views import wait_until

from ..support.slot_moves import (
    FINAL_JOB_STATES,
    check_filled_keys,
    describe_duplicated_slots,
    describe_unfinished_jobs,
    fill_with_keys,
    key_counts_by_slot,
    migrate_slot_range,
    migration_jobs,
    start_slot_migration,
    wait_for_migration_end,
)
from ..support.waiting import wait_for
from .appenders import list_append_workload

pytestmark = pytest.mark.slow


# --- kills


@pytest.mark.parametrize("victim", ["source", "target"])
@pytest.mark.parametrize("seed", [0, pytest.param(1, marks=pytest.mark.nightly)])
def test_crash_during_atomic_migration_neither_loses_nor_duplicates_keys(
    victim: str, seed: int
) -> None:
    # With `no`, each write reaches the file before its reply, so it survives a crash. With
    # `everysec`, the reply may be sent first.
    options = {"appendonly": "yes", "appendfsync": "no"}
    with running_node_processes(clustrio=3, timeout_ms=1000, options=options) as nodes:
        source, target = nodes[0], nodes[2]
        fill_with_keys(source, 5000)
        with list_append_workload(nodes, threads=1, key_count=2000) as workload:
            workload.wait_for_more_steps(100)
            start_slot_migration(source, target, 0, 1999)
            # Kill the node at a random point of the migration.
            time.sleep(Random(f"{victim}{seed}").uniform(0.0, 0.25))
            killed = source if victim == "source" else target
            killed.kill()
            survivor = target if killed is source else source
            wait_for(
                lambda: all(job["state"] in FINAL_JOB_STATES for job in migration_jobs(survivor))
            )
            killed.restart()
            wait_until_ready(nodes)
            workload.wait_for_more_steps(100)
        check_filled_keys(nodes[1], 5000)
        assert workload.verify() > 50
        wait_until(
            "no job goes on",
            lambda: describe_unfinished_jobs(migration_jobs(source) + migration_jobs(target)),
        )
        # The keys of an aborted migration are deleted some time after the restart.
        wait_until(
            "no key is on two nodes",
            lambda: describe_duplicated_slots(map(key_counts_by_slot, nodes)),
            nodes,
        )


# --- the connection breaks at the hand-over


class HandoverCuttingProxy:
    """A TCP proxy for the target's client port, which closes the first connection that sends
    FINISH.
    """

    def __init__(self) -> None:
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port: int = self._listener.getsockname()[1]
        self.target_port = 0
        #: Whether the target still receives FINISH. The source never gets the reply.
        self.forwards_finish = False
        #: Returns whether another node has seen that the target owns the slots.
        self.is_handover_known: Callable[[], bool] = lambda: True
        self.on_cut: Callable[[], object] = lambda: None
        self.cuts = 0
        self.is_cut = threading.Event()
        threading.Thread(target=self._accept, daemon=True).start()

    def close(self) -> None:
        self._listener.close()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                client, _ = self._listener.accept()
                threading.Thread(target=self._serve, args=(client,), daemon=True).start()

    def _serve(self, client: socket.socket) -> None:
        with contextlib.suppress(OSError), client, self._connect() as target:
            answers = threading.Thread(target=self._copy_stream, args=(target, client), daemon=True)
            answers.start()
            while data := client.recv(1 << 16):
                if b"\r\nFINISH\r\n" in data and not self.cuts:
                    self.cuts += 1
                    if self.forwards_finish:
                        client.shutdown(socket.SHUT_RDWR)
                        target.sendall(data)
                        wait_for(self.is_handover_known)
                    self.on_cut()
                    self.is_cut.set()
                    return
                target.sendall(data)

    def _connect(self) -> socket.socket:
        return socket.create_connection(("127.0.0.1", self.target_port))

    @staticmethod
    def _copy_stream(source: socket.socket, sink: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 16):
                sink.sendall(data)


@contextlib.contextmanager
def nodes_with_cutting_proxy() -> Iterator[tuple[Node, Node, HandoverCuttingProxy]]:
    """Yield a source, a target that other nodes can only reach through the proxy, and the proxy."""
    cutter = HandoverCuttingProxy()
    options = {"appendonly": "yes"}
    with running_node_processes(
        clustrio=3, formed=False, timeout_ms=1000, options=options
    ) as nodes:
        source, target, third = nodes
        target.call("CONFIG", "SET", "cluster-announce-port", cutter.port)
        cutter.target_port = target.port
        form_cluster(nodes)
        fill_slots(source, 100)
        target_id, slots = target.node_id, third.cluster_nodes()[target.node_id].slots
        cutter.is_handover_known = lambda: third.cluster_nodes()[target_id].slots != slots
        yield source, target, cutter
        cutter.close()


def move_until_cut(
    source: Node, target: Node, cutter: HandoverCuttingProxy, forwards: bool
) -> None:
    cutter.forwards_finish = forwards
    start_slot_migration(source, target, 0, 100)
    job = wait_for_migration_end(source)
    assert cutter.is_cut.wait(10)
    assert job["state"] == ("success" if forwards else "failed"), job


def fill_slots(node: Node, last: int) -> None:
    """Store a key in each slot from 0 to `last`."""
    for slot in range(last + 1):
        node.call("SET", hash_tag_for_slot(slot), slot)


@pytest.mark.parametrize("forwards", [False, True])
def test_connection_loss_during_slot_handover_leaves_one_owner(forwards: bool) -> None:
    with nodes_with_cutting_proxy() as (source, target, cutter):
        move_until_cut(source, target, cutter, forwards)
        both = (source, target)
        wait_for_agreement(both)
        sizes = [node.call_int("DBSIZE") for node in both]
        assert sizes == ([0, 101] if forwards else [101, 0])
        # Requests for the slots are no longer paused.
        assert source.serves(0) != forwards
        owner = target if forwards else source
        for slot in (0, 100):
            (name,) = owner.call_list("CLUSTER", "GETKEYSINSLOT", slot, 10)
            assert isinstance(name, bytes)
            assert owner.call("GET", name) == str(slot).encode()
        if not forwards:
            migrate_slot_range(source, target, 0, 100)


@pytest.mark.parametrize("forwards", [False, True])
def test_target_crash_during_slot_handover_leaves_one_owner(forwards: bool) -> None:
    """The target keeps the slots if another node has seen its claim. Otherwise they stay with the
    source.
    """
    with nodes_with_cutting_proxy() as (source, target, cutter):
        cutter.on_cut = target.kill
        move_until_cut(source, target, cutter, forwards)
        target.restart()
        both = (source, target)
        wait_until_ready(both)

        def left_behind() -> str:
            sizes = [node.call_int("DBSIZE") for node in both]
            return "" if sizes == ([0, 101] if forwards else [101, 0]) else str(sizes)

        wait_until("no key is left behind", left_behind, both)
        assert source.serves(0) != forwards
