"""Broken, forged and half-sent packets at the bus port: the cluster goes on as if nothing was.

    python -m pytest tests/fuzz/test_bus_port.py --fuzz-inputs 100000 --seed 7

A program that reaches the bus port and knows an id can speak in that node's name, as in Redis, and
a forged claim with a greater epoch is a claim. What is sent here under a known name therefore keeps
the epochs of that node; absurd epochs have a test of their own.
"""

import contextlib
import socket
from collections.abc import Iterator, Sequence
from random import Random
from typing import Final

import pytest

from clustrio.gossip.actions.epochs import MAX_EPOCH_INCREASE
from clustrio.gossip.model.state import mask_to_bitmap
from clustrio.gossip.protocol import limits, messages
from clustrio.gossip.protocol.wire import encode
from clustrio.node.platforms.children import resident_bytes
from clustrio.tools.dev.bootstrap import running_node_processes, wait_until_ready
from clustrio.tools.local.node import Node
from clustrio.tools.local.shape import slot_ranges
from clustrio.tools.local.views import wait_while_pending

from ..support.bus_frames import mutate_frame

pytestmark = pytest.mark.slow

TIMEOUT_MS: Final = 2000
#: Keep batches small, because a malformed frame closes the link and the packets after it are lost.
BATCH_PACKETS: Final = 10
#: The fraction of packets that are sent unmodified.
UNMUTATED_SHARE: Final = 0.15
GROWTH_BYTES_MAX: Final = 64 * 1024 * 1024
EPOCH_FIELDS: Final = slice(16, 32)
HEADER_IP_FIELD: Final = slice(2168, 2214)
UPDATE_EPOCH_FIELD: Final = slice(2256, 2264)
TYPE_FIELD: Final = slice(12, 14)


@pytest.fixture(scope="module")
def shared_nodes() -> Iterator[list[Node]]:
    with running_node_processes(clustrio_count=3, timeout_ms=TIMEOUT_MS) as started:
        yield started


@pytest.fixture
def nodes(shared_nodes: list[Node]) -> list[Node]:
    wait_until_ready(shared_nodes)
    return shared_nodes


def header_of(node: Node, index: int) -> messages.Header:
    """The header that a node of the cluster would send now."""
    info = node.cluster_info()
    return messages.Header(
        node.node_id,
        int(info["cluster_current_epoch"]),
        int(info["cluster_my_epoch"]),
        0,
        node.port,
        node.port + limits.BUS_PORT_OFFSET,
        messages.NodeFlag.PRIMARY,
        slots=mask_to_bitmap(sum(1 << slot for slot in slot_ranges(3)[index])),
    )


def unknown_node_header(random: Random) -> messages.Header:
    """A header of an unknown node, whose ports lead nowhere."""
    return messages.Header(
        f"{random.getrandbits(160):040x}", 5, 4, 77, 1, 2, messages.NodeFlag.PRIMARY
    )


def packet_corpus(header: messages.Header, other_id: str, random: Random) -> list[bytes]:
    """Return packets of every type with this header."""
    unknown_id = f"{random.getrandbits(160):040x}"
    # As in Redis, a member's gossip about an unknown node would add that node, so only mention a
    # known one.
    gossip = (
        messages.GossipEntry(other_id, 0, 1, "127.0.0.1", 1, 2, messages.NodeFlag.PRIMARY),
    ) * 2
    extensions = (
        messages.Hostname("x.example"),
        messages.HumanNodename("x"),
        messages.ShardId(header.sender),
    )
    packets: list[messages.Message] = [
        messages.Ping(header, gossip),
        messages.Ping(header, gossip, extensions),
        messages.Pong(header, gossip, extensions),
        messages.Meet(header, gossip[:1]),
        messages.Fail(header, unknown_id),
        messages.Fail(header, other_id),
        messages.Publish(header, b"news", b"x" * 50),
        messages.Publish(None, b"news", b"x" * 50),
        messages.FailoverAuthRequest(header),
        messages.FailoverAuthAck(header),
        messages.Update(header, 1, other_id, messages.NO_SLOTS),
        messages.MfStart(header),
        messages.IgnoredMessage(header, 9, bytes(8) + (5).to_bytes(4, "big") + b"\0hello"),
        messages.IgnoredMessage(header, 4711, b"?"),
    ]
    return [encode(packet) for packet in packets]


def mutate_packet(frame: bytes, random: Random) -> bytes:
    """Mutate a packet, except for fields whose change would be a valid instruction from a known
    node.

    The IDs and addresses in gossip entries are preserved too. A member's gossip adds a node
    permanently, and a test must not make nodes connect to arbitrary hosts.
    """
    if random.random() < UNMUTATED_SHARE:
        return frame
    changed = bytearray(mutate_frame(frame, random))
    kept = [EPOCH_FIELDS, HEADER_IP_FIELD]
    if frame[TYPE_FIELD] == b"\0\x07" or changed[TYPE_FIELD] == b"\0\x07":
        kept.append(UPDATE_EPOCH_FIELD)
    if int.from_bytes(frame[TYPE_FIELD], "big") <= 2:
        count = int.from_bytes(frame[14:16], "big")
        starts = [limits.HEADER_BYTES + limits.GOSSIP_ENTRY_BYTES * n for n in range(count)]
        kept += [slice(start, start + 40) for start in starts]
        kept += [slice(start + 48, start + 94) for start in starts]
    for part in kept:
        if part.stop <= min(len(changed), len(frame)):
            changed[part] = frame[part]
    return bytes(changed)


def connect(node: Node) -> socket.socket:
    return socket.create_connection(("127.0.0.1", node.port + limits.BUS_PORT_OFFSET), 5)


def send_batch(node: Node, packets: Sequence[bytes]) -> None:
    """Send packets over one link, and read until the node closes it."""
    with contextlib.suppress(OSError), connect(node) as link:
        for packet in packets:
            link.sendall(packet)
        link.shutdown(socket.SHUT_WR)
        while link.recv(65_536):
            pass


def nodes_without_inbound_link(victim: Node, others: Sequence[Node]) -> str:
    """Return the ports of the nodes from which the victim has no inbound link."""
    links = victim.call_list("CLUSTER", "LINKS")
    connected_ids = {link[3] for link in links if isinstance(link, list) and link[1] == b"from"}
    return ", ".join(
        str(node.port) for node in others if node.node_id.encode() not in connected_ids
    )


def send_fuzzed_packets(victim: Node, frames: Sequence[bytes], count: int, random: Random) -> None:
    first_rss_bytes = resident_bytes(victim.pid)
    received_before = received_count(victim)
    left = count
    while left > 0:
        size = min(left, random.randint(1, BATCH_PACKETS))
        send_batch(victim, [mutate_packet(random.choice(frames), random) for _ in range(size)])
        left -= size
        assert victim.is_running, victim.log()[-3000:]
    assert resident_bytes(victim.pid) - first_rss_bytes < GROWTH_BYTES_MAX
    # Most packets are rejected by the parser. Enough must get past it, or only the parser is
    # tested.
    assert received_count(victim) - received_before > count // 6


def received_count(node: Node) -> int:
    return int(node.cluster_info()["cluster_stats_messages_received"])


def assert_unharmed(nodes: Sequence[Node], epoch: str, rise: int = 0) -> None:
    """Assert that the same nodes still form a cluster, that the epoch rose by at most `rise`, and
    that no log has a traceback.
    """
    wait_until_ready(nodes)
    for node in nodes:
        assert int(node.cluster_info()["cluster_current_epoch"]) <= int(epoch) + rise
        assert "Traceback" not in node.log(), node.log()[-3000:]


def test_fuzzed_bus_packets_from_unknown_node_have_no_effect(
    nodes: list[Node], seed: int, pytestconfig: pytest.Config
) -> None:
    random = Random(f"strangers {seed}")
    epoch = nodes[2].cluster_info()["cluster_current_epoch"]
    header = unknown_node_header(random)
    frames = packet_corpus(header, nodes[1].node_id, random)
    send_fuzzed_packets(nodes[2], frames, pytestconfig.option.fuzz_inputs // 2, random)
    # A MEET from an unknown node starts a handshake, which fails.
    assert_unharmed(nodes, epoch)


def test_fuzzed_bus_packets_with_member_id_cause_no_lasting_damage(
    nodes: list[Node], seed: int, pytestconfig: pytest.Config
) -> None:
    random = Random(f"known name {seed}")
    epoch = nodes[2].cluster_info()["cluster_current_epoch"]
    # Impersonate the node with the lowest epoch, whose claims to other nodes' slots are ignored.
    frames = packet_corpus(header_of(nodes[0], 0), nodes[1].node_id, random)
    send_fuzzed_packets(nodes[2], frames, pytestconfig.option.fuzz_inputs // 2, random)
    assert_unharmed(nodes, epoch)


@pytest.mark.parametrize("epoch", [(1 << 62) + 1, (1 << 63) - 1, 1 << 63, (1 << 64) - 1])
def test_huge_epochs_in_forged_bus_packets_raise_epoch_by_bounded_amount(
    nodes: list[Node], epoch: int
) -> None:
    before = nodes[2].cluster_info()["cluster_current_epoch"]
    header = header_of(nodes[0], 0)
    raw_epoch = epoch.to_bytes(8, "big")
    packets = []
    for message in (
        messages.Ping(header),
        messages.Pong(header),
        messages.FailoverAuthRequest(header),
        messages.Fail(header, "a" * 40),
    ):
        frame = encode(message)
        packets += [frame[:16] + raw_epoch + frame[24:], frame[:24] + raw_epoch + frame[32:]]
    update = encode(messages.Update(header, 1, nodes[1].node_id, messages.NO_SLOTS))
    packets.append(
        update[: UPDATE_EPOCH_FIELD.start] + raw_epoch + update[UPDATE_EPOCH_FIELD.stop :]
    )
    for packet in packets:
        send_batch(nodes[2], [packet])
    # On a slow machine the packets may arrive in several windows.
    assert_unharmed(nodes, before, rise=10 * MAX_EPOCH_INCREASE)


def test_idle_and_slow_bus_connections_do_not_lock_out_members(
    nodes: list[Node], seed: int
) -> None:
    random = Random(f"idle {seed}")
    victim = nodes[2]
    epoch = nodes[2].cluster_info()["cluster_current_epoch"]
    first_rss_bytes = resident_bytes(victim.pid)
    ping = encode(messages.Ping(unknown_node_header(random)))
    with contextlib.ExitStack() as stack:
        for number in range(400):
            link = stack.enter_context(connect(victim))
            # Nothing at all, a part of a prefix, a header that never ends.
            with contextlib.suppress(OSError):
                link.sendall(ping[: (0, 6, 16, 2000)[number % 4]])
        # Members that lost their links must be able to reconnect despite these connections.
        for node in nodes[:2]:
            node.kill()
            node.restart()
        wait_while_pending(
            "members are in", lambda: nodes_without_inbound_link(victim, nodes[:2]), nodes
        )
        wait_until_ready(nodes)
        with contextlib.suppress(OSError):
            for byte in ping[2000:2100]:
                link.sendall(bytes([byte]))
        assert_unharmed(nodes, epoch)
        assert resident_bytes(victim.pid) - first_rss_bytes < GROWTH_BYTES_MAX
    assert_unharmed(nodes, epoch)


def test_unknown_bus_peer_that_pings_without_reading_is_disconnected(
    nodes: list[Node], seed: int
) -> None:
    victim = nodes[2]
    ping = encode(messages.Ping(unknown_node_header(Random(f"deaf {seed}"))))
    first_rss_bytes = resident_bytes(victim.pid)
    sent_bytes = 0
    with connect(victim) as link, contextlib.suppress(ConnectionError):
        while sent_bytes < GROWTH_BYTES_MAX:
            link.sendall(ping * 100)
            sent_bytes += len(ping) * 100
    assert sent_bytes < GROWTH_BYTES_MAX, "nobody cut us off"
    assert resident_bytes(victim.pid) - first_rss_bytes < GROWTH_BYTES_MAX
    wait_until_ready(nodes)


def test_bus_packet_with_invalid_length_closes_link_immediately(
    nodes: list[Node], seed: int
) -> None:
    frame = encode(messages.Ping(unknown_node_header(Random(f"length {seed}"))))
    for length in (0, 15, 1 << 20, (1 << 32) - 1):
        with connect(nodes[2]) as link:
            link.sendall(frame[:4] + length.to_bytes(4, "big") + frame[8:16])
            assert link.recv(1) == b"", length
