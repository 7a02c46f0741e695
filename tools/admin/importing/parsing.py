"""Parse the replies that an import depends on. This module does no I/O."""

from collections.abc import Iterator, Mapping

from attrs import frozen

from ....node.cluster_client.channel import Reply
from ....node.cluster_client.nodes import ClusterNodesLine, myself_line, parse_nodes
from ....slots.address import Address
from ....slots.slotset import SlotSet
from .errors import unexpected_reply_error

InfoFields = Mapping[str, str]


def as_list(reply: Reply) -> list[Reply]:
    if not isinstance(reply, list):
        raise unexpected_reply_error(reply)
    return reply


def as_bytes(reply: Reply) -> bytes:
    if not isinstance(reply, bytes):
        raise unexpected_reply_error(reply)
    return reply


def as_text(reply: Reply) -> str:
    return as_bytes(reply).decode(errors="replace")


def as_map(reply: Reply) -> dict[bytes, Reply]:
    """Convert an array of alternating names and values."""
    items = as_list(reply)
    return dict(zip(map(as_bytes, items[::2]), items[1::2], strict=False))


def parse_scan_reply(reply: Reply) -> tuple[bytes, list[bytes]]:
    """Return the cursor and the items of a reply to SCAN, HSCAN or SSCAN."""
    match reply:
        case [bytes(cursor), list(items)]:
            return cursor, [*map(as_bytes, items)]
    raise unexpected_reply_error(reply)


def parse_leading_int(text: str) -> int:
    """Parse `12`, or the first number of an INFO value such as `calls=12,usec=30`."""
    digits = text.partition(",")[0].rpartition("=")[2]
    if not digits.isdecimal():
        raise unexpected_reply_error(text)
    return int(digits)


def key_counts_by_database(info: InfoFields) -> dict[int, int]:
    """Return the number of keys in each database that has any."""
    names = (name for name in info if name.startswith("db") and name[2:].isdecimal())
    return {int(name[2:]): keys for name in names if (keys := parse_leading_int(info[name]))}


def parse_write_commands(reply: Reply) -> Iterator[str]:
    """Yield the commands and subcommands that a reply to COMMAND flags as writes."""
    for row in map(as_list, as_list(reply)):
        if len(row) > 2 and b"write" in as_list(row[2]):
            yield as_text(row[0]).lower()
        if len(row) > 9:
            yield from parse_write_commands(row[9])


def command_call_counts(info: InfoFields, commands: frozenset[str]) -> dict[str, int]:
    """Return how often each of the commands was called, according to INFO commandstats."""
    names = {name[8:].lower(): name for name in info if name.startswith("cmdstat_")}
    return {command: parse_leading_int(info[names[command]]) for command in commands & names.keys()}


@frozen
class TopologyView:
    """The parts of a node's CLUSTER NODES reply that determine where keys are."""

    node_id: str
    slots: SlotSet
    open_slots: frozenset[int]
    #: Includes primaries without slots, which accept writes while they import their first slot.
    primaries: Mapping[Address, SlotSet]


def parse_topology_view(text: str, host: str) -> tuple[TopologyView, list[ClusterNodesLine]]:
    """Parse CLUSTER NODES into a view and a list of the nodes that are worth connecting to."""
    try:
        lines = parse_nodes(text, host)
        own = myself_line(lines)
    except ValueError, StopIteration:
        raise unexpected_reply_error(text) from None
    usable = [
        line
        for line in lines.values()
        if not line.flags & {"handshake", "noaddr"} and (line.slots or not line.failure_flag)
    ]
    primaries = {line.address: line.slots for line in usable if "master" in line.flags}
    open_slots = frozenset({*own.migrating, *own.importing})
    return TopologyView(own.node_id, own.slots, open_slots, primaries), usable
