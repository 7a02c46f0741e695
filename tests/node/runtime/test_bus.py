"""Tests for the cluster bus's own behavior: saving nodes.conf and flushing links."""

import errno
import os
import socket
from pathlib import Path

import trio
from trio.testing import MockClock

from clustrio.gossip.model.nodes_conf import decode_nodes_conf
from clustrio.node.platforms import sockets
from clustrio.node.runtime.cluster.bus import Bus
from clustrio.node.runtime.cluster.bus_link import BusLink
from clustrio.node.runtime.system.log import RedisLog
from clustrio.node.runtime.system.nodes_file import NodesFile

from ...support.clustered_node import node_serving_slots
from ...support.faulty_disk import FaultyDisk


def test_noncritical_nodes_conf_save_is_retried_until_disk_has_space(tmp_path: Path) -> None:
    node = node_serving_slots([1])
    assert node.machine.cluster is not None
    stored = node.machine.cluster.core.to_stored_cluster()
    path = tmp_path / "nodes.conf"
    log = tmp_path / "log"
    file = NodesFile(str(path), FaultyDisk(1, "ENOSPC", times=3))
    bus = Bus(node.machine, RedisLog(str(log)), file)

    async def main() -> None:
        with socket.create_server(("127.0.0.1", 0)) as listener:
            listener.setblocking(False)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(bus.run, [listener])
                await trio.testing.wait_all_tasks_blocked()
                bus.save_nodes_conf(stored, must_sync=False)
                assert bus.try_save_nodes_conf(stored, must_sync=True) == os.strerror(errno.ENOSPC)
                assert not path.exists()
                # Virtual time.
                await trio.sleep(60)
                nursery.cancel_scope.cancel()

    trio.run(main, clock=MockClock(autojump_threshold=0))
    file.close()
    assert decode_nodes_conf(path.read_bytes()) == stored
    log_text = log.read_text()
    assert log_text.count("config file: No space left on device. Retrying") == 1
    assert log_text.count("has been saved after") == 1


async def test_bus_flush_sends_in_order_regardless_of_writer_task_state(tmp_path: Path) -> None:
    file = NodesFile(str(tmp_path / "nodes.conf"))
    bus = Bus(node_serving_slots([1]).machine, RedisLog(""), file)
    link = BusLink(1, "127.0.0.1")
    file.close()
    bus._links[1] = link
    ours, theirs = sockets.open_pair()
    theirs.setblocking(False)
    with theirs, trio.socket.from_stdlib_socket(ours) as tcp_socket:
        link.attach_socket(tcp_socket)
        async with trio.open_nursery() as nursery:
            stream = trio.SocketStream(tcp_socket)
            nursery.start_soon(bus._write, link, stream, nursery.cancel_scope)
            # trio runs its tasks in a random order.
            for _ in range(200):
                link.outgoing_packets.append(b"ping ")
                link.output_event.set()
                await trio.lowlevel.checkpoint()
                link.outgoing_packets.append(b"alive")
                bus.flush()
                assert theirs.recv(100) == b"ping alive"
            nursery.cancel_scope.cancel()
