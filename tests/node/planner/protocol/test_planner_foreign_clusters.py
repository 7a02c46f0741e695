"""Tests for how a planner handles nodes of another cluster and invalid declarations."""

from types import SimpleNamespace
from typing import Final, cast

from clustrio.node.planner.protocol.consent import ConsentPromise
from clustrio.node.planner.protocol.core import Planner
from clustrio.node.planner.protocol.discovery import SPLIT_CLUSTER_CONFIRM_MS, Discovery
from clustrio.node.planner.protocol.host import PlannerHost, Settings
from clustrio.node.planner.protocol.messages import Declaration, Probe, Status
from clustrio.node.planner.protocol.probing import IDLE_PROBE_INTERVAL_MS
from clustrio.node.planner.rules.model import NodeReport
from clustrio.slots.address import Address
from clustrio.slots.shape import Shape

SETTINGS: Final = Settings("name", Shape(1, 0), 15_000, 300_000)


def make_fake_host(**parts: object) -> PlannerHost:
    """Return a fake `PlannerHost` that doesn't resolve addresses or save state."""
    parts = {
        "resolve_seeds": lambda: None,
        "save_declaration": lambda _: None,
        "pending_probes": set,
        **parts,
    }
    return cast("PlannerHost", SimpleNamespace(**parts))


class TwoClusters:
    """Two clusters of one node each. A node's ID is also its host name."""

    def __init__(self, *, has_all_slots: bool = True) -> None:
        self.now = 0
        self._has_all_slots = has_all_slots
        hosts = {
            name: make_fake_host(node_id=name, probe=self._probe, meet=self._meet) for name in "ab"
        }
        self.searches = {
            name: Discovery(host, ConsentPromise(), SETTINGS) for name, host in hosts.items()
        }

    def _probe(self, address: Address, probe: Probe, timeout_ms: int) -> None:
        name = address.host
        other = "ab".replace(address.host, "")
        ours = Declaration(1, name, name, None)
        identity = self.searches[name].on_probe(other, Address(other, 1), probe, ours, self.now)
        identity = identity._replace(has_all_slots=self._has_all_slots)
        self.searches[other].on_probe_reply(name, address, identity, self.now)

    def _meet(self, address: Address, node_id: str) -> None:
        raise AssertionError("nodes of different clusters must never meet")

    def run(self, duration_ms: int, **names: str) -> list[tuple[bool, bool]]:
        """Run while each node's DNS lookup returns the given hosts.

        Return, for each node, whether it warns about the other cluster and whether it is not ready.
        """
        nodes = [(Declaration(1, name, name, None), each) for name, each in self.searches.items()]
        for _ in range(duration_ms // 1000):
            self.now += 1000
            for ours, search in nodes:
                search.prober.on_addresses_resolved(
                    [Address(host, 1) for host in names[ours.author_id]], ""
                )
                search.discover_members(ours, {}, (), IDLE_PROBE_INTERVAL_MS, self.now)
        return [
            (bool(each.other_cluster_warnings(ours, {})), each.split_cluster_error is not None)
            for ours, each in nodes
        ]


def test_foreign_node_in_dns_only_causes_warning_until_address_is_removed() -> None:
    clusters = TwoClusters()
    assert clusters.run(300_000, a="b", b="") == [(True, False)] * 2
    assert clusters.run(120_000, a="", b="") == [(False, False)] * 2


def test_two_clusters_are_not_ready_while_they_share_dns_name() -> None:
    clusters = TwoClusters()
    assert clusters.run(SPLIT_CLUSTER_CONFIRM_MS, a="b", b="a") == [(True, False)] * 2
    assert clusters.run(IDLE_PROBE_INTERVAL_MS, a="b", b="a") == [(True, True)] * 2
    assert clusters.run(60_000, a="b", b="") == [(True, False)] * 2


def test_other_cluster_with_unassigned_slots_only_causes_a_warning() -> None:
    clusters = TwoClusters(has_all_slots=False)
    assert clusters.run(2 * SPLIT_CLUSTER_CONFIRM_MS, a="b", b="a") == [(True, False)] * 2


def test_planner_ignores_declaration_with_maximum_version_number() -> None:
    planner = Planner(make_fake_host(), SETTINGS, Declaration(1, "a", "c", None), 0)
    for version, adopted in (((1 << 63) - 1, 1), (1000, 1000)):
        status = Status("n", Declaration(version, "b", "c", None), "b", 0, True, NodeReport())
        planner.receive("b", 1, status, 0)
        assert planner.declaration is not None
        assert planner.declaration.version == adopted


def test_planner_ignores_shape_declared_by_another_cluster() -> None:
    ours = Declaration(1, "a", "c", None)
    planner = Planner(make_fake_host(), SETTINGS, ours, 0)
    planner.receive(
        "b", 1, Status("n", Declaration(2, "b", "d", None), "b", 0, True, NodeReport()), 0
    )
    assert planner.declaration == ours
