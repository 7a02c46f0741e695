"""Injects faults into the links between hosts, and records when each link was affected."""

from collections.abc import Iterable, Sequence

from .system.world import FirewallAction, Host, World


class FaultyNetwork(World):
    """A world whose links can be cut, delayed or throttled."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        #: The end of the latest fault on the link between two nodes, or on a single node.
        self._disturbed_until: dict[frozenset[str], float] = {}

    def cut(
        self, sources: Sequence[Host], targets: Sequence[Host], rule: FirewallAction = "drop"
    ) -> None:
        """Drop or reject the packets from some nodes to others, in that direction only."""
        self.log_line("net", f"== {rule} {list(sources)} -> {list(targets)}")
        self.firewall_rules |= {(a.ip, b.ip): rule for a in sources for b in targets if a is not b}

    def delay_packets(
        self, sources: Sequence[Host], targets: Sequence[Host], seconds: float
    ) -> None:
        """Delay the packets from some nodes to others."""
        self.log_line("net", f"== delay {list(sources)} -> {list(targets)} by {seconds:.3f} s")
        self.extra_latencies_s |= {
            (a.ip, b.ip): seconds for a in sources for b in targets if a is not b
        }

    def hold_packets(self, source: Host, target: Host, seconds: float, *, is_bus: bool) -> None:
        """Hold back what one node sends to another, on the bus or on all other connections."""
        links = "bus" if is_bus else "data"
        self.log_line(
            "net", f"== hold the {links} packets {source} -> {target} for {seconds:.3f} s"
        )
        self.packets_held_until[source.ip, target.ip, is_bus] = self.now + seconds
        self.record_disturbance(source, target, seconds=seconds)

    def throttle(self, source: Host, target: Host, bytes_per_s: int) -> None:
        """Limit the bandwidth from one node to another, except on the bus."""
        self.log_line("net", f"== throttle {source} -> {target} to {bytes_per_s} bytes/s")
        self.throttled_bytes_per_s[source.ip, target.ip] = bytes_per_s

    def _record_end_of_faults(self, links: Iterable[tuple[str, str]]) -> None:
        for ips in links:
            link = frozenset(ips)
            # The packets that are already on their way keep their delay, which adds to any hold.
            held_until = (self.packets_held_until.get((*ips, bus), 0) for bus in (False, True))
            ends_at = max(self.now, *held_until) + self.extra_latencies_s.get(ips, 0)
            self._disturbed_until[link] = max(self._disturbed_until.get(link, 0), ends_at)

    def _faulty_links(self) -> list[tuple[str, str]]:
        return [*self.firewall_rules, *self.extra_latencies_s, *self.throttled_bytes_per_s]

    def record_disturbance(self, *nodes: Host, seconds: float = 0) -> None:
        """Record a fault that slows down one node, or the link between two, from now on."""
        ips = frozenset(node.ip for node in nodes)
        self._disturbed_until[ips] = max(self._disturbed_until.get(ips, 0), self.now + seconds)

    def was_unreachable(self, node: Host, peer: Host, since: float) -> bool:
        """Return whether packets between two nodes were dropped or delayed since some time."""
        link = frozenset((node.ip, peer.ip))
        return (
            node.is_suspended
            or link in map(frozenset, self._faulty_links())
            or (link in self._disturbed_until and self._disturbed_until[link] >= since)
        )
