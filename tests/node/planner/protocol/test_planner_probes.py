"""How often a planner probes addresses that answer late, or not at all."""

from typing import Final

from clustrio.node.planner.protocol.consent import ConsentPromise
from clustrio.node.planner.protocol.discovery import Discovery
from clustrio.node.planner.protocol.host import Settings
from clustrio.node.planner.protocol.messages import Declaration, Identity, Probe
from clustrio.node.planner.protocol.probing import FAST_PROBE_INTERVAL_MS
from clustrio.slots.address import Address
from clustrio.slots.shape import Shape

from .test_planner_foreign_clusters import make_fake_host

OWN_ADDRESS: Final = Address("a", 1)
PEER_ADDRESS: Final = Address("b", 1)
OWN_DECLARATION: Final = Declaration(1, "a", "cluster", None)


class Prober:
    """A node that probes one address. Without a delay, the connections are refused."""

    def __init__(self, delay_ms: int | None, declaration: Declaration | None) -> None:
        self.delay_ms = delay_ms
        self.declaration = declaration
        self.sent: list[Probe] = []
        self.pending_probes: list[Probe] = []
        self.met_node_ids: list[str] = []
        self.created_clusters: list[Declaration] = []
        host = make_fake_host(
            node_id="a",
            probe=self._probe,
            pending_probes=lambda: {PEER_ADDRESS} if self.pending_probes else set(),
            meet=lambda _, node_id: self.met_node_ids.append(node_id),
            create_cluster=self.created_clusters.append,
        )
        self.search = Discovery(host, ConsentPromise(), Settings("a", Shape(1, 1), 8_000, 300_000))
        self.search.prober.on_addresses_resolved([OWN_ADDRESS, PEER_ADDRESS], "")
        self.search.on_probe_reply("a", OWN_ADDRESS, Identity(0, "a", declaration), 0)

    def _probe(self, address: Address, probe: Probe, timeout_ms: int) -> None:
        assert not self.pending_probes
        self.sent.append(probe)
        if self.delay_ms is not None:
            self.pending_probes.append(probe)

    def run(self, duration_ms: int) -> None:
        for now in range(0, duration_ms, 100):
            if self.pending_probes and now - self.pending_probes[0].sent_at >= (self.delay_ms or 0):
                probe = self.pending_probes.pop()
                identity = Identity(
                    probe.sent_at, "b", self.declaration, probe.wants_to_create_cluster
                )
                self.search.on_probe_reply("b", PEER_ADDRESS, identity, now)
            if self.declaration is not None:
                self.search.discover_members(self.declaration, {}, (), FAST_PROBE_INTERVAL_MS, now)
            elif not self.created_clusters:
                self.search.joiner.join_or_create_cluster(now)


def test_probe_retry_interval_doubles_up_to_node_timeout() -> None:
    prober = Prober(None, OWN_DECLARATION)
    prober.run(30_000)
    assert [probe.sent_at for probe in prober.sent] == [0, 1_000, 3_000, 7_000, 15_000, 23_000]


def test_planner_probes_slow_node_once_and_then_sends_meet() -> None:
    prober = Prober(12_000, OWN_DECLARATION)
    prober.run(12_500)
    assert (len(prober.sent), prober.met_node_ids) == (1, ["b"])


def test_planner_creates_cluster_even_if_consent_takes_longer_than_timeout() -> None:
    prober = Prober(12_000, None)
    prober.run(120_000)
    assert len(prober.created_clusters) == 1
