"""Find out which node is at each address that may belong to this node's cluster.

A *probe* asks the node at an address for its `Identity`, without admitting it to the cluster. The
addresses come from the `cluster-join` host names, and from the nodes that have probed this one.

* Name resolution only adds addresses to try. An empty, stale or wrong result never removes a
  member.
* Each address has at most one outstanding probe, with exponential backoff, and late replies are
  accepted. Otherwise, the probes could keep an overloaded node from ever catching up.
"""

from collections.abc import Collection
from typing import Final, NamedTuple

from attrs import define

from ....gossip.protocol.messages import NodeId
from ....slots.address import Address
from .host import PlannerHost, Settings
from .messages import Identity, Probe

#: The interval between lookups and probes while there is a problem, and while there is none.
FAST_PROBE_INTERVAL_MS: Final = 1_000
IDLE_PROBE_INTERVAL_MS: Final = 10_000
#: Bounded because probes are unauthenticated.
_MAX_INBOUND_PROBERS: Final = 2_048
_MAX_BACKOFF_DOUBLINGS: Final = 4


class ProbeReply(NamedTuple):
    """The node that replied to a probe, and its identity."""

    node_id: NodeId
    identity: Identity
    received_at: int


@define
class _ProbeHistory:
    """The probes that one address has been sent."""

    #: When the address was last probed or last replied.
    last_contact_at: int
    #: The number of probes since its last sign of life.
    unanswered_count: int = 0


def format_bus_address(address: Address) -> str:
    return f"{address.host} (bus port {address.port})"


class Prober:
    """The addresses that a node has discovered, and the replies received from them."""

    def __init__(self, host: PlannerHost, settings: Settings) -> None:
        self._host = host
        self.settings = settings
        #: The result of the last lookup, in its order. It may include this node's own addresses.
        self.resolved_addresses: dict[Address, None] = {}
        #: Why the resolved addresses may be incomplete, or an empty string.
        self.resolve_error = "the cluster-join host names have not been resolved yet"
        self._resolved_at: int | None = None
        #: Maps the address of each node that has probed this one to the time when it expires.
        self.inbound_probers: dict[Address, int] = {}
        self.own_addresses: set[Address] = set()
        self.replies: dict[Address, ProbeReply] = {}
        self._histories: dict[Address, _ProbeHistory] = {}
        self._rate_limit_ends_at = 0
        self._probes_left_in_rate_limit = 0
        #: Whether `probe_due_addresses` has new work and should run before its next interval.
        self.has_pending_work = True

    # ---- inputs ----

    def on_addresses_resolved(self, addresses: Collection[Address], resolve_error: str) -> None:
        """Store the resolved addresses. `resolve_error` explains any failed lookups."""
        resolved = dict.fromkeys(addresses)
        self.has_pending_work |= resolved != self.resolved_addresses
        self.resolved_addresses = resolved
        self.resolve_error = resolve_error

    def reset_backoff(self, address: Address) -> None:
        """Record a sign of life from an address."""
        if (history := self._histories.get(address)) is not None:
            history.unanswered_count = 0

    def add_inbound_prober(self, address: Address, expires_at: int) -> None:
        """Probe the address of a node that has probed this one, for a limited time."""
        if address in self.inbound_probers or len(self.inbound_probers) < _MAX_INBOUND_PROBERS:
            self.inbound_probers[address] = expires_at
            self.has_pending_work = True

    def record_reply(self, address: Address, reply: ProbeReply) -> None:
        """Store another node's reply, unless it has already answered a later probe."""
        self.reset_backoff(address)
        if (history := self._histories.get(address)) is not None:
            history.last_contact_at = reply.received_at
        known = self.replies.get(address)
        if known is None or known.identity.probe_sent_at <= reply.identity.probe_sent_at:
            self.replies[address] = reply
            self.has_pending_work = True

    # ---- queries ----

    def unanswered_addresses(self, addresses: Collection[Address]) -> list[Address]:
        return [address for address in addresses if address not in self.replies]

    def addresses_awaiting_reply(self, addresses: list[Address], now: int) -> set[Address]:
        """Return the addresses that may still answer their last probe."""
        oldest = now - self.settings.probe_timeout_ms
        recent = [
            each
            for each in addresses
            if each in self._histories and self._histories[each].last_contact_at > oldest
        ]
        waiting = self._host.pending_probes() if recent else ()
        return {each for each in recent if each in waiting}

    # ---- probing ----

    def refresh_addresses(
        self, interval_ms: int, now: int, member_addresses: Collection[Address] = ()
    ) -> list[Address]:
        """Start a lookup if one is due, and return all known addresses of other nodes."""
        if self._resolved_at is None or now - self._resolved_at >= interval_ms:
            self._resolved_at = now
            self._host.resolve_seeds()
        self.inbound_probers = {
            each: until for each, until in self.inbound_probers.items() if until > now
        }
        found = dict.fromkeys((*self.resolved_addresses, *self.inbound_probers, *member_addresses))
        return [address for address in found if address not in self.own_addresses]

    def probe_due_addresses(
        self,
        addresses: list[Address],
        interval_ms: int,
        now: int,
        *,
        member_addresses: Collection[Address] = (),
        seeds_checksum: int = 0,
    ) -> None:
        """Probe the addresses that are due, and drop the state of any that aren't listed."""
        self._keep_only(addresses, interval_ms)
        due = self._due_addresses(addresses, interval_ms, now)
        if now >= self._rate_limit_ends_at:
            self._rate_limit_ends_at = now + FAST_PROBE_INTERVAL_MS
            self._probes_left_in_rate_limit = self.settings.probes_per_second
        allowed = due[: self._probes_left_in_rate_limit]
        self._probes_left_in_rate_limit -= len(allowed)
        self.has_pending_work = len(allowed) < len(due)
        for address in allowed:
            is_known = address in self.resolved_addresses or address in member_addresses
            probe = Probe(now, is_return_probe=not is_known, seeds_checksum=seeds_checksum)
            self.send_probe(address, probe)

    def _keep_only(self, addresses: list[Address], interval_ms: int) -> None:
        histories = {each: self._histories[each] for each in addresses if each in self._histories}
        self._histories = histories
        # A reply stays valid until a later probe has timed out.
        oldest_ms = interval_ms + self.settings.consent_timeout_ms
        self.replies = {
            address: reply
            for address, reply in self.replies.items()
            if address in histories
            and histories[address].last_contact_at - reply.received_at <= oldest_ms
        }

    def _due_addresses(self, addresses: list[Address], interval_ms: int, now: int) -> list[Address]:
        """Return the addresses to probe now: the new ones, and then those that waited longest."""
        histories = self._histories
        new = [each for each in addresses if each not in histories]
        overdue = [
            each
            for each in addresses
            if each in histories and self._is_probe_due(histories[each], interval_ms, now)
        ]
        overdue.sort(key=lambda address: histories[address].last_contact_at)
        busy = self.addresses_awaiting_reply(overdue, now)
        return new + [each for each in overdue if each not in busy]

    def _is_probe_due(self, history: _ProbeHistory, interval_ms: int, now: int) -> bool:
        doublings = min(max(0, history.unanswered_count - 1), _MAX_BACKOFF_DOUBLINGS)
        backoff_ms = min(
            FAST_PROBE_INTERVAL_MS << doublings,
            self.settings.consent_timeout_ms,
            IDLE_PROBE_INTERVAL_MS,
        )
        return now - history.last_contact_at >= max(interval_ms, backoff_ms)

    def send_probe(self, address: Address, probe: Probe) -> None:
        """Send a probe, regardless of the backoff and the rate limit."""
        history = self._histories.setdefault(address, _ProbeHistory(probe.sent_at))
        history.last_contact_at = probe.sent_at
        history.unanswered_count += 1
        self._host.probe(address, probe, self.settings.probe_timeout_ms)
