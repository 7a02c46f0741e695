"""Discover the members of a cluster and each member's view of the topology.

`Cluster` reads CLUSTER NODES from a seed node, then queries every member for its own view. Each
node is the authority on which slots it owns and has open. Its peers' view is only used if the node
is unreachable.
"""

from collections.abc import Container, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from typing import Final, NamedTuple

from attrs import define, evolve, field

from ...node.cluster_client.nodes import FAIL, PFAIL, ClusterNodesLine, myself_line, parse_nodes
from ...node.platforms import threads
from ...slots.address import Address, is_loopback_host
from ...slots.hashing import SLOT_COUNT
from ...slots.plan_moves import Primary
from ...slots.slotset import SlotSet
from ..common.urls import parse_address, redact_credentials
from ..discovery.errors import LocalServerError
from ..discovery.node_names import (
    NODE_FORMS,
    addresses_by_number,
    is_id_prefix,
    is_target,
    local_cluster_at,
    slot_of_target,
)
from .connection import Connection, ConnectionOptions, close_all, is_same_address
from .failures import AdminError, ReplyError, UnreachableError, UsageError

_MAX_CONCURRENT_QUERIES: Final = 16
#: A shorter timeout for nodes that their peers have flagged as failed, as they rarely respond.
_FAILED_NODE_TIMEOUT_S: Final = 1.5
_UNUSABLE_NODE_FLAGS: Final = frozenset({"noaddr", "handshake"})
#: The maximum length of slot lists in messages.
_MAX_SLOT_TEXT_LENGTH: Final = 60


class ListedRole(NamedTuple):
    """A member's role, as one node lists it."""

    node_id: str
    #: None for a primary.
    primary_id: str | None
    slot_ranges: str


#: One node's view of all members, ordered by ID.
TopologySignature = tuple[ListedRole, ...]


@define(eq=False)
class Member:
    """A member, with its connection and its view of the cluster."""

    connection: Connection
    nodes_line: ClusterNodesLine
    #: This node's view of all members, or empty if the node is unreachable.
    cluster_view_by_node_id: Mapping[str, ClusterNodesLine] = field(factory=dict)
    query_error: AdminError | None = None

    @property
    def node_id(self) -> str:
        return self.nodes_line.node_id

    @property
    def name(self) -> str:
        line = self.nodes_line
        return line.node_id[:8] if "noaddr" in line.flags else str(line.address)

    @property
    def is_reachable(self) -> bool:
        return bool(self.cluster_view_by_node_id)

    @property
    def is_primary(self) -> bool:
        return not self.nodes_line.is_replica

    def slots_by_owner(self) -> dict[str, SlotSet]:
        """Return the slots of each owner, according to this node."""
        return {
            line.node_id: line.slots for line in self.cluster_view_by_node_id.values() if line.slots
        }

    def topology_signature(self, dead_ids: Container[str]) -> TopologySignature:
        """Return the state that all nodes must agree on: members, roles and slots."""
        return tuple(
            ListedRole(
                line.node_id, line.primary_id if line.is_replica else None, line.slots.text()
            )
            for line in sorted(self.cluster_view_by_node_id.values(), key=lambda line: line.node_id)
            if not line.flags & _UNUSABLE_NODE_FLAGS
            and (line.slots or line.node_id not in dead_ids)
        )


def _member_sort_key(node: Member) -> tuple[bool, int, str]:
    """Sort key: primaries by their lowest slot, empty primaries, replicas."""
    slots = node.nodes_line.slots
    return node.nodes_line.is_replica, slots.minimum() if slots else SLOT_COUNT, node.name


def read_cluster_nodes(connection: Connection) -> dict[str, ClusterNodesLine]:
    return parse_nodes(connection.call_str("CLUSTER", "NODES"), connection.address.host)


class Cluster(AbstractContextManager["Cluster"]):
    """All members known to the node at `seed`."""

    def __init__(self, seed: Address, access: ConnectionOptions) -> None:
        self.connection_options = access.with_seed_tls_hostname(seed)
        self.seed = seed
        self.nodes: list[Member] = []
        self._connections: dict[Address, Connection] = {}
        try:
            self._use_seeds_own_address()
            self.refresh()
        except BaseException:
            close_all(self._connections.values())
            raise

    def _use_seeds_own_address(self) -> None:
        """Switch to the seed's own address, as a hostname or load balancer may map to any node."""
        own = myself_line(read_cluster_nodes(self.connection(self.seed)))
        # Test the node's own address first. It may be unreachable, for example via a tunnel.
        if own.address.host != self.seed.host:
            with suppress(AdminError):
                direct = self.connection(own.address, use_short_timeout=True)
                if myself_line(read_cluster_nodes(direct)).node_id == own.node_id:
                    self.seed = own.address

    # --- discovery --------------------------------------------------------------------------------

    def refresh(self) -> None:
        """Query all nodes again, falling back to another member if the seed is unreachable."""
        lines, seed = self._query_any_node()
        own_id = myself_line(lines).node_id
        # The node may report a different address from the one that was used to reach it.
        lines[own_id] = evolve(lines[own_id], address=seed)
        members = [line for line in lines.values() if not line.flags & _UNUSABLE_NODE_FLAGS]
        queried = threads.map_concurrently(self._query_member, members, _MAX_CONCURRENT_QUERIES)
        self.nodes = sorted(queried, key=_member_sort_key)

    def _query_any_node(self) -> tuple[dict[str, ClusterNodesLine], Address]:
        addresses = [
            self.seed,
            *(node.nodes_line.address for node in self.nodes if node.is_reachable),
        ]
        first_failure: UnreachableError | None = None
        found: list[tuple[dict[str, ClusterNodesLine], Address]] = []
        for address in dict.fromkeys(addresses):
            try:
                lines = read_cluster_nodes(self.connection(address))
            except UnreachableError as failure:
                first_failure = first_failure or failure
                continue
            found.append((lines, address))
            # A node that only lists itself may have been removed in the meantime.
            if len(lines) > 1:
                return lines, address
        if found:
            return found[0]
        assert first_failure is not None
        raise first_failure

    def _query_member(self, line: ClusterNodesLine) -> Member:
        connection = self.connection(line.address, use_short_timeout=bool(line.failure_flag))
        try:
            lines = read_cluster_nodes(connection)
            own = myself_line(lines)
        except (UnreachableError, ReplyError) as failure:
            return Member(connection, line, query_error=failure)
        if own.node_id != line.node_id:
            id_mismatch = AdminError(
                f"the node at {line.address} has ID {own.node_id}, not {line.node_id}",
                f"remove the lost member: {self.hint_command_line('del-node', line.node_id)}",
            )
            return Member(connection, line, query_error=id_mismatch)
        return Member(connection, evolve(own, address=line.address), lines)

    def connection(self, address: Address, *, use_short_timeout: bool = False) -> Connection:
        """Return the cached connection to a node, creating it if necessary."""
        timeout_s = self.connection_options.timeout_s
        access = self.connection_options.with_timeout(
            min(timeout_s, _FAILED_NODE_TIMEOUT_S if use_short_timeout else timeout_s)
        )
        found = self._connections.setdefault(address, Connection(address, access))
        found.connection_options = access
        return found

    def __exit__(self, *failure: object) -> None:
        close_all(self._connections.values())

    # --- hints ------------------------------------------------------------------------------------

    def hint_command_line(self, subcommand: str, *args: str | int) -> str:
        """Return the command line that runs a subcommand on this cluster."""
        return self.connection_options.hint_command_line(subcommand, self._reachable_seed(), *args)

    def add_node_command_line(self, primary: Member | None = None) -> str:
        """Return the command line that adds a replica of `primary`, or else a new primary."""
        role = ["--replica-of", primary.name] if primary else []
        return self.hint_command_line("meet", "NEW_HOST:PORT", *role)

    def promotion_command_line(self, lost: Member, option: str) -> str:
        """Return the command line that promotes the best replica of an unreachable primary."""
        # Name the primary. If the command named the replica, and that had been promoted in the
        # meantime, it would fail over a second time.
        return self.hint_command_line("failover", lost.node_id[:8], option)

    def lost_primary_hint(self, lost: Member, *, can_elect: bool = False) -> str:
        """Suggest what to do about an unreachable primary that owns slots.

        can_elect: Whether a majority is known to be reachable, so that no takeover is needed.
        """
        start = f"start {lost.name} again; if it is permanently lost, "
        if any(replica.is_reachable for replica in self.replicas_of(lost)):
            promote = self.promotion_command_line(lost, "--force" if can_elect else "--takeover")
            return f"{start}promote its replica, which may be missing the last writes: {promote}"
        fix = self.hint_command_line("fix", "--fix-with-unreachable-primaries")
        return f"{start}reassign its slots without their keys: {fix}"

    def _reachable_seed(self) -> Address:
        live = [node.nodes_line.address for node in self.reachable_nodes]
        return live[0] if live and self.seed not in live else self.seed

    # --- members ------------------------------------------------------------------------------

    @property
    def reachable_nodes(self) -> list[Member]:
        return [node for node in self.nodes if node.is_reachable]

    @property
    def primaries(self) -> list[Member]:
        return [node for node in self.nodes if node.is_primary]

    @property
    def active_primaries(self) -> list[Member]:
        """The primaries, except unreachable ones without slots, which are left by failovers."""
        return [node for node in self.primaries if node.is_reachable or node.nodes_line.slots]

    @property
    def unlisted_members(self) -> list[Member]:
        """The nodes that some member remembers, but for which the seed has no address."""
        listed = {node.node_id for node in self.nodes}
        lines = {
            node_id: line
            for node in self.reachable_nodes
            for node_id, line in node.cluster_view_by_node_id.items()
            if node_id not in listed and "handshake" not in line.flags
        }
        return [
            Member(
                self.connection(line.address),
                line,
                query_error=AdminError(
                    f"{node_id[:8]} has no known address", "choose another node"
                ),
            )
            for node_id, line in lines.items()
        ]

    def primary_of(self, node: Member) -> Member | None:
        """Return the node that a replica replicates, unless that node has no address."""
        primary_id = node.nodes_line.primary_id
        return next((each for each in self.nodes if each.node_id == primary_id), None)

    def announced_address(self, node: Member) -> Address:
        """Return the address at which other nodes reach a member. Ours may be a tunnel's."""
        if is_loopback_host(node.nodes_line.address.host):
            for other in sorted(self.reachable_nodes, key=lambda each: each is node):
                if line := other.cluster_view_by_node_id.get(node.node_id):
                    return line.address
        return node.nodes_line.address

    @property
    def replicas(self) -> list[Member]:
        return [node for node in self.nodes if not node.is_primary]

    def replicas_of(self, node: Member) -> list[Member]:
        return [each for each in self.replicas if each.nodes_line.primary_id == node.node_id]

    @property
    def nodes_grouped_by_shard(self) -> list[Member]:
        """All members, each primary followed by its replicas."""
        found = [each for node in self.primaries for each in (node, *self.replicas_of(node))]
        return found + [node for node in self.nodes if node not in found]

    def health_of(self, node: Member) -> str:
        """Return "down", "ok", or the worst state that any peer reports for the node."""
        if not node.is_reachable:
            return "down"
        states = {
            other.cluster_view_by_node_id[node.node_id].failure_flag
            for other in self.reachable_nodes
            if node.node_id in other.cluster_view_by_node_id
        }
        return next((state for state in (FAIL, PFAIL) if state in states), "ok")

    def member_by_id(self, node_id: str) -> Member:
        """Return the member with the given ID, which must exist."""
        return next(node for node in self.nodes if node.node_id == node_id)

    def matching_members(self, name: str) -> list[Member]:
        """Return the members that have an address, port or ID, or any other of `NODE_FORMS`."""
        if is_target(name):
            return self._members_for_target(name)
        address = parse_address(name) if ":" in name else addresses_by_number(self.seed).get(name)
        nodes = [*self.nodes, *self.unlisted_members]
        if address is None:
            return [
                node
                for node in nodes
                if is_id_prefix(name, node.node_id) or name == str(node.nodes_line.address.port)
            ]
        found = [node for node in nodes if node.name == str(address)] or [
            node
            for node in self.nodes
            if is_same_address(address, self.announced_address(node))
            or address == (node.nodes_line.hostname, node.nodes_line.address.port)
        ]
        external = [
            node for node in self.nodes if not is_loopback_host(node.nodes_line.address.host)
        ]
        if not found and external and is_loopback_host(address.host):
            # The cluster lists a node on this machine under the machine's external address.
            with suppress(AdminError):
                own = myself_line(read_cluster_nodes(self.connection(address)))
                found = [node for node in external if node.node_id == own.node_id]
        return found

    def _members_for_target(self, target: str) -> list[Member]:
        """Return the member that a name such as `key:jobs` refers to, if there is one."""
        kind, _, value = target.partition(":")
        local = local_cluster_at(self.seed)
        if local is None and kind != "key":
            return []
        if kind == "node":
            return self.matching_members(value)
        try:
            slot = slot_of_target(target, local.primaries if local else 0)
        except LocalServerError as failure:
            raise UsageError(str(failure)) from None
        owners = [node for node in self.primaries if slot in node.nodes_line.slots]
        if kind != "replica":
            return owners
        # Like `LocalCluster.node()`, choose the running replica with the lowest number.
        numbered = map(str, addresses_by_number(self.seed).values())
        replicas = {
            node.name: node
            for owner in owners
            for node in self.replicas_of(owner)
            if node.is_reachable
        }
        return [replicas[name] for name in numbered if name in replicas][:1]

    def find(self, name: str) -> Member:
        """Return the only member that matches an argument, or raise AdminError."""
        found = self.matching_members(name)
        if len(found) == 1:
            return found[0]
        shown = name if is_target(name) else redact_credentials(name)
        known = ", ".join(f"{node.node_id[:8]} ({node.name})" for node in found or self.nodes)
        if found:
            raise AdminError(f"{shown!r} is ambiguous: it matches {known}", "use the node's ID")
        raise AdminError(
            f"no node matches {shown!r} in the cluster of {self.seed}; the nodes are {known}",
            f"name the node by {NODE_FORMS}",
        )

    def find_primary(self, name: str) -> Member:
        """Like `find()`, but also raise AdminError for a replica or an unreachable node."""
        node = self.find(name)
        if not node.is_primary:
            primary = self.primary_of(node)
            hint = f"choose a primary, such as {primary.name}" if primary else "choose a primary"
            raise AdminError(f"{node.name} is a replica", hint)
        require_reachable([node], "as a primary")
        return node

    def primaries_for_planning(self) -> list[Primary]:
        """Return the primaries in the format that the planners expect."""
        return [Primary(node.node_id, node.nodes_line.slots) for node in self.active_primaries]

    def uncovered_slots(self) -> SlotSet:
        """Return the slots that have no owner."""
        covered = SlotSet()
        for node in self.primaries:
            covered |= node.nodes_line.slots
        return covered.complement()

    def describe_disagreement(self) -> str:
        """Describe how the reachable members disagree, or return "" if they agree."""
        # Nodes don't gossip about a dead node without slots, so a new member never lists it.
        dead = {node.node_id for node in self.nodes if not node.is_reachable}
        dead |= {node.node_id for node in self.unlisted_members if node.nodes_line.failure_flag}
        signatures = {node.name: node.topology_signature(dead) for node in self.reachable_nodes}
        # Neither can a new member complete a handshake with a dead node that has slots. So only
        # compare the dead nodes that all members list.
        ignored: set[str] = set()
        for signature in signatures.values():
            ignored |= dead - {role.node_id for role in signature}
        names_by_view: dict[TopologySignature, list[str]] = {}
        for name, signature in signatures.items():
            view = tuple(role for role in signature if role.node_id not in ignored)
            names_by_view.setdefault(view, []).append(name)
        if len(names_by_view) < 2:
            return ""
        return _describe_rarest_view(
            names_by_view, {node.node_id: node.name for node in self.nodes}
        )


def _describe_rarest_view(
    names_by_view: Mapping[TopologySignature, Sequence[str]], name_by_id: Mapping[str, str]
) -> str:
    """Describe one difference between the rarest view and the most common one."""
    rarest, *_, usual = sorted(names_by_view, key=lambda view: len(names_by_view[view]))
    # Pick one member that the two views describe differently, or that only one of them lists.
    node_id = min(role.node_id for role in set(rarest) ^ set(usual))
    return (
        f"{', '.join(names_by_view[rarest])} {_describe_role_in(rarest, node_id, name_by_id)}, "
        f"but {names_by_view[usual][0]} {_describe_role_in(usual, node_id, name_by_id)}"
    )


def _describe_role_in(view: TopologySignature, node_id: str, name_by_id: Mapping[str, str]) -> str:
    subject = name_by_id.get(node_id, node_id[:8])
    role = next((role for role in view if role.node_id == node_id), None)
    if role is None:
        return f"does not know {subject}"
    if role.primary_id is not None:
        primary = name_by_id.get(role.primary_id, role.primary_id[:8])
        return f"sees {subject} as a replica of {primary}"
    ranges = role.slot_ranges
    if not ranges:
        return f"sees {subject} as a primary with no slots"
    if len(ranges) > _MAX_SLOT_TEXT_LENGTH:
        ranges = ranges[:_MAX_SLOT_TEXT_LENGTH] + "..."
    return f"sees {subject} as a primary with slots {ranges}"


def require_reachable(nodes: Iterable[Member], purpose: str) -> None:
    """Raise AdminError if any node is unreachable."""
    for node in nodes:
        if node.query_error is not None:
            raise AdminError(
                f"{node.name} is needed {purpose}, but {node.query_error.text}",
                "restart it, or wait for its replica to take over, then try again"
                if node.nodes_line.slots
                else "restart it, or remove it with del-node, then try again",
            )


def join_node_names(nodes: Sequence[Member]) -> str:
    return ", ".join(node.name for node in nodes)
