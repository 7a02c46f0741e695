"""Tests for the relay's link faults: delays, packet loss, partitions and healing."""

import random
import socket
import struct
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from clustrio.tools.local.links import (
    CLIENTS_ENDPOINT_INDEX,
    RETRANSMISSION_MS,
    LinkDelay,
    NetworkState,
)
from clustrio.tools.local.ports import ReservedClusterPorts, listen
from clustrio.tools.local.relay import Relay
from clustrio.tools.local.shape import plan_nodes

from ...support.waiting import wait_for


def sample_delays_ms(slowness: LinkDelay) -> list[float]:
    rng = random.Random(1)
    return [slowness.sample_s(rng) * 1000 for _ in range(400)]


def test_relay_delay_is_fixed_latency_plus_random_jitter() -> None:
    assert set(sample_delays_ms(LinkDelay(20, 0, 0))) == {20}
    jittered = sample_delays_ms(LinkDelay(20, 30, 0))
    assert min(jittered) >= 20
    assert max(jittered) <= 50
    assert max(jittered) - min(jittered) > 20


@pytest.mark.parametrize("share", [0.1, 0.5, 0.9])
def test_relay_simulates_packet_loss_as_retransmission_delay(share: float) -> None:
    delays = sample_delays_ms(LinkDelay(5, 0, share))
    assert set(delays) == {5, 5 + RETRANSMISSION_MS}
    lost = sum(delay > 5 for delay in delays) / len(delays)
    assert abs(lost - share) < 0.1


def test_relay_only_delays_slow_links_and_repeats_its_delays_for_the_same_seed() -> None:
    def delays_s(relay: Relay) -> list[float]:
        relay.apply(NetworkState())
        relay.apply(NetworkState(delay_by_link={(0, 1): LinkDelay(5, 40, 0.3)}))
        assert relay.delay_s((1, 0)) == 0.0
        return [relay.delay_s((0, 1)) for _ in range(10)]

    with closing(Relay((), seed=7)) as relay, closing(Relay((), seed=8)) as other:
        assert delays_s(relay) == delays_s(relay) != delays_s(other)


# ---- real connections ----------------------------------------------------------------------------


@pytest.fixture
def server() -> Iterator[tuple[Relay, socket.socket, int]]:
    """Yield a relay, the listening socket of a fake node, and the relay's port for that node."""
    held = ReservedClusterPorts(1, None, relayed=True)
    relay = Relay(plan_nodes(1, 0, held.node_ports, Path(), [None], 1), 1)
    try:
        with listen(held.node_ports[0].port) as node:
            node.settimeout(60)
            relay.open_listeners(0)
            yield relay, node, held.node_ports[0].announced_port
    finally:
        relay.close()
        held.close()


@pytest.mark.slow
def test_relay_never_forwards_connection_closed_during_partition(
    server: tuple[Relay, socket.socket, int],
) -> None:
    relay, node, port = server
    relay.apply(NetworkState(cut_links={(CLIENTS_ENDPOINT_INDEX, 0)}))
    idle = relay_task_count(relay)
    for is_reset in (False, True):
        with socket.create_connection(("127.0.0.1", port), 60) as caller:
            linger = struct.pack("ii", is_reset, 0)
            caller.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)
            caller.sendall(b"given up")
            wait_for(lambda: relay_task_count(relay) > idle)
    wait_for(lambda: relay_task_count(relay) == idle)
    with socket.create_connection(("127.0.0.1", port), 60) as caller:
        caller.sendall(b"I have ")
        caller.sendall(b"patience")
        wait_for(lambda: relay_task_count(relay) > idle)
        relay.apply(NetworkState())
        accepted, _ = node.accept()
        with accepted:
            accepted.settimeout(60)
            text = b""
            while len(text) < 15:
                text += accepted.recv(100)
            assert text == b"I have patience"


def relay_task_count(relay: Relay) -> int:
    return relay._call_in_relay_thread(lambda: len(relay._nursery.child_tasks))
