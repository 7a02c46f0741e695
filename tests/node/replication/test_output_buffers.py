"""Tests for the replication stream that is buffered for replicas, and for the INFO statistics about
it.
"""

import re

import pytest

from clustrio.node.dispatch.process import StubProcess
from clustrio.node.replication.replica import FullResync

from ...support.fake_replicas import attach_replica
from ...support.memory_node import MemoryNode, info, take_outbox_bytes


def test_stream_for_syncing_replica_is_spilled_out_of_memory() -> None:
    node = MemoryNode(repl_backlog_size=16384, client_output_buffer_limit="replica 0 0 0")
    replication = node.machine.replication
    client, peer = attach_replica(node, online=False)
    replication.on_full_sync_snapshot_started([peer], lambda block: lambda: block)
    take_outbox_bytes(client)
    start_offset = replication.offset
    for number in range(60):
        node.call("SET", "key", f"<{number}>".ljust(100_000))
    assert int(info(node, "replication")["repl_backlog_histlen"]) == 16384
    assert 2_000_000 < int(info(node, "memory")["mem_total_replication_buffers"]) < 2_200_000
    replication.put_replica_online(peer)
    node.call("SET", "key", "<60>")
    sent = b""
    while peer.has_spooled_stream:
        peer.send_spooled_chunks()
        chunk = take_outbox_bytes(client)
        assert len(chunk) < 1_200_000
        sent += chunk
    node.call("SET", "key", "<61>")
    sent += take_outbox_bytes(client)
    assert len(sent) == replication.offset - start_offset
    assert [*map(int, re.findall(rb"<(\d+)>", sent))] == [*range(62)]


def test_total_net_repl_output_bytes_counts_bytes_sent_to_replicas(node: MemoryNode) -> None:
    replication = node.machine.replication

    def sent_bytes() -> int:
        return int(info(node, "stats")["total_net_repl_output_bytes"])

    client, peer = attach_replica(node)
    node.call("SET", "key", "value")
    first = replication.offset
    assert sent_bytes() == first > 0
    peer.session.buffered_output_bytes = 10
    assert sent_bytes() == first - 10
    peer.session.buffered_output_bytes = 0
    node.machine.clients.disconnect(client.session)
    node.call("SET", "key", "value")
    assert sent_bytes() == first
    again = node.connect()
    again.send_undecoded(("PSYNC", replication.ids.replid, first + 1))
    assert sent_bytes() == replication.offset
    # After a full sync, the offsets belong to a different history.
    replication.replicate_from("10.0.0.1", 7000)
    replication.on_full_sync_loaded(FullResync(b"e" * 40, 1_000_000))
    assert sent_bytes() < 1000
    node.call("CONFIG", "RESETSTAT")
    assert sent_bytes() == 0


@pytest.mark.slow
def test_stream_for_stalled_replica_is_spilled_out_of_memory() -> None:
    node = MemoryNode(repl_backlog_size=16384, client_output_buffer_limit="replica 12mb 0 0")
    node.machine.snapshots.set_spill_function(lambda block: lambda: block)
    replication = node.machine.replication
    client, peer = attach_replica(node)
    start_offset = replication.offset
    sent = b""
    for number in range(100):
        node.call("SET", "key", f"<{number}>".ljust(100_000))
        sent += take_outbox_bytes(client)
        peer.session.buffered_output_bytes = len(sent)
    assert int(info(node, "memory")["mem_total_replication_buffers"]) < 6_000_000
    assert peer.session.unsent_bytes == replication.offset - start_offset
    peer.session.buffered_output_bytes = 0
    while peer.has_spooled_stream:
        peer.send_spooled_chunks()
    node.call("SET", "key", "<100>")
    assert [*map(int, re.findall(rb"<(\d+)>", sent + take_outbox_bytes(client)))] == [*range(101)]
    # The output limit covers the spool, too, beyond the size of the data.
    peer.session.buffered_output_bytes = 5_000_000
    for _ in range(10):
        node.call("SET", "key", bytes(1_000_000))
    node.tick()
    assert peer.session.is_closing_now


@pytest.mark.parametrize(("can_spill", "expected_mb"), [(True, 24), (False, 4)])
def test_stream_on_disk_may_exceed_output_limit_by_data_size(
    monkeypatch: pytest.MonkeyPatch, can_spill: bool, expected_mb: int
) -> None:
    monkeypatch.setattr(StubProcess, "resident_bytes", lambda _: 20 << 20)
    node = MemoryNode(repl_backlog_size=16384, client_output_buffer_limit="replica 4mb 0 0")
    _, peer = attach_replica(node, online=False)
    node.machine.replication.on_full_sync_snapshot_started(
        [peer], lambda block: (lambda: block) if can_spill else None
    )
    for _ in range(expected_mb):
        assert not peer.session.is_closing_now
        node.call("SET", "key", bytes(1 << 20))
        node.tick()
    assert peer.session.is_closing_now


@pytest.mark.parametrize(
    ("maxmemory_mb", "data_mb", "expected_mb"),
    [(0, 0, 10), (0, 5000, 50), (32, 0, 1), (200, 0, 4), (800, 0, 10), (64_000, 0, 640)],
)
def test_backlog_grows_with_node_unless_its_size_is_set(
    monkeypatch: pytest.MonkeyPatch, maxmemory_mb: int, data_mb: int, expected_mb: int
) -> None:
    monkeypatch.setattr(StubProcess, "resident_bytes", lambda _: data_mb << 20)
    node = MemoryNode()
    attach_replica(node)
    for name, value, size_bytes in (
        ("maxmemory", f"{maxmemory_mb}mb", expected_mb << 20),
        ("repl-backlog-size", "16kb", 16384),
        ("repl-backlog-size", "auto", expected_mb << 20),
    ):
        node.call("CONFIG", "SET", name, value)
        assert node.machine.config.repl_backlog_size == size_bytes
        node.tick()
        backlog = node.machine.replication.backlog
        assert backlog is not None
        assert backlog.capacity_bytes == size_bytes
        assert int(info(node, "replication")["repl_backlog_size"]) == size_bytes


def test_replica_that_missed_megabytes_resumes_in_small_steps(node: MemoryNode) -> None:
    replication = node.machine.replication
    node.machine.clients.disconnect(attach_replica(node)[0].session)
    start_offset = replication.offset
    client = node.connect()
    for number in range(40):
        node.call("SET", "key", f"<{number}>".ljust(100_000 if number else 5_000_000))
    reply = client.send_undecoded(("PSYNC", replication.ids.replid, start_offset + 1))
    assert reply + take_outbox_bytes(client) == b"+CONTINUE\r\n"
    node.call("SET", "key", "<40>")
    (peer,) = replication.replicas
    steps = []
    while peer.has_spooled_stream:
        peer.send_spooled_chunks()
        steps.append(take_outbox_bytes(client))
    assert max(map(len, steps)) < 3_300_000
    assert sum(map(len, steps)) == replication.offset - start_offset
    assert [*map(int, re.findall(rb"<(\d+)>", b"".join(steps)))] == [*range(41)]
