"""Tests for the relay's link faults: delays, packet loss, partitions and healing."""

import socket
import struct
from collections.abc import Iterator
from pathlib import Path

import pytest

from clustrio.tools.local.links import (
    CLIENTS_ENDPOINT_INDEX,
    RETRANSMISSION_MS,
    LinkDelay,
    LinkFaults,
)
from clustrio.tools.local.ports import ReservedClusterPorts, listen
from clustrio.tools.local.relay import Relay
from clustrio.tools.local.shape import plan_nodes

from ...support.waiting import wait_for

LINK = (0, 1)
REVERSE_LINK = (1, 0)


def sample_delays_ms(slowness: LinkDelay, seed: int = 1, count: int = 400) -> list[float]:
    rules = LinkFaults(seed)
    rules.delay_by_link[LINK] = slowness
    return [rules.delay_s(LINK) * 1000 for _ in range(count)]


def test_relay_does_not_delay_link_without_fault() -> None:
    rules = LinkFaults(1)
    rules.delay_by_link[LINK] = LinkDelay(50, 10, 0.5)
    assert rules.delay_s(REVERSE_LINK) == 0.0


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


def test_relay_delays_are_reproducible_with_same_seed() -> None:
    slowness = LinkDelay(5, 40, 0.3)
    assert sample_delays_ms(slowness, 7) == sample_delays_ms(slowness, 7)
    assert sample_delays_ms(slowness, 7) != sample_delays_ms(slowness, 8)


def test_heal_all_removes_every_link_fault() -> None:
    rules = LinkFaults(1)
    rules.cut_links.add(LINK)
    rules.delay_by_link[REVERSE_LINK] = LinkDelay(5, 0, 0)
    rules.heal_all()
    assert (rules.cut_links, rules.delay_by_link) == (set(), {})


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
    relay.update_link_faults(lambda rules: rules.cut_links.add((CLIENTS_ENDPOINT_INDEX, 0)))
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
        relay.update_link_faults(LinkFaults.heal_all)
        accepted, _ = node.accept()
        with accepted:
            accepted.settimeout(60)
            text = b""
            while len(text) < 15:
                text += accepted.recv(100)
            assert text == b"I have patience"


def relay_task_count(relay: Relay) -> int:
    return relay.update_link_faults(lambda _: len(relay._nursery.child_tasks))
