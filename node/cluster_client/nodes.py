"""Parsers for the output of CLUSTER NODES, CLUSTER INFO and INFO."""

from collections.abc import Mapping
from typing import Final

from attrs import frozen

from ...slots.address import Address
from ...slots.slotset import SlotSet

#: Health flags: suspected by the reporting node (PFAIL), or confirmed by a majority (FAIL).
PFAIL: Final = "fail?"
FAIL: Final = "fail"


@frozen
class ClusterNodesLine:
    """A line of CLUSTER NODES."""

    node_id: str
    address: Address
    bus_port: int
    hostname: str
    flags: frozenset[str]
    primary_id: str | None
    config_epoch: int
    is_connected: bool
    slots: SlotSet
    #: The target node of each migrating slot. A node only reports this on its own line.
    migrating: Mapping[int, str]
    importing: Mapping[int, str]
    #: The time of the last pong according to the reporting node's clock, or 0 if there was none.
    pong_received_ms: int = 0

    @property
    def is_replica(self) -> bool:
        return "slave" in self.flags

    @property
    def failure_flag(self) -> str:
        """The failure flag: `fail`, `fail?`, or an empty string."""
        return next((flag for flag in (FAIL, PFAIL) if flag in self.flags), "")


def _parse_line(row: str, default_host: str) -> ClusterNodesLine:
    """Parse one line, using `default_host` if the line has no host."""
    node_id, endpoint, flags, primary_id, _ping, pong_ms, epoch, link, *slot_fields = row.split()
    endpoint, _, hostname = endpoint.partition(",")
    client, _, bus_port = endpoint.partition("@")
    host, _, port = client.rpartition(":")
    ranges: list[str] = []
    migrating: dict[int, str] = {}
    importing: dict[int, str] = {}
    for slot_field in slot_fields:
        if not slot_field.startswith("["):
            ranges.append(slot_field)
            continue
        for arrow, open_slots in (("->-", migrating), ("-<-", importing)):
            slot, found, other = slot_field.strip("[]").partition(arrow)
            if found:
                open_slots[int(slot)] = other
    return ClusterNodesLine(
        node_id,
        Address(host.strip("[]") or default_host, int(port or 0)),
        int(bus_port or 0),
        hostname.partition(",")[0],
        frozenset(flags.split(",")),
        None if primary_id == "-" else primary_id,
        int(epoch),
        link == "connected",
        SlotSet.of_text(" ".join(ranges)),
        migrating,
        importing,
        int(pong_ms),
    )


def parse_nodes(text: str, default_host: str = "127.0.0.1") -> dict[str, ClusterNodesLine]:
    """Parse the output of CLUSTER NODES into a mapping from node ID to line."""
    lines = (_parse_line(row, default_host) for row in text.splitlines() if row.strip())
    return {line.node_id: line for line in lines}


def myself_line(lines: Mapping[str, ClusterNodesLine]) -> ClusterNodesLine:
    """Return the line that describes the reporting node."""
    return next(line for line in lines.values() if "myself" in line.flags)


def fields_nodes_must_agree_on(
    lines: Mapping[str, ClusterNodesLine],
) -> dict[str, tuple[object, ...]]:
    """Return the fields that all nodes must agree on: addresses, roles, epochs, slots, health."""
    return {
        line.node_id: (
            (line.address, line.bus_port, line.hostname),
            line.primary_id,
            line.config_epoch,
            line.slots,
            line.failure_flag,
        )
        for line in lines.values()
        if "handshake" not in line.flags
    }


def parse_info_fields(text: str) -> dict[str, str]:
    """Parse the `name:value` lines of INFO or CLUSTER INFO into a dict."""
    rows = (row.partition(":") for row in text.splitlines() if ":" in row)
    return {name: value.strip() for name, _, value in rows}
