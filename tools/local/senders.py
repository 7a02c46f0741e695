"""Identify the node that has opened a link to the relay, from the link's first bytes.

That way, external servers need no special options. The first packet on a bus link contains the
sender's ID, and a replica announces its port before it requests a sync. All other connections are
treated as clients.
"""

import re
from typing import Final

from ...gossip.protocol.signing import INITIAL_PROOF_BYTES, MAGIC, NONCE_BYTES
from .links import CLIENTS_ENDPOINT_INDEX, Link
from .shape import NodePlan

#: The position of the sender's ID in a bus packet.
_SENDER_ID_SLICE: Final = slice(40, 80)
#: With `cluster-secret`, the first packet follows a greeting, a proof and the length of a record.
_SIGNED_PACKET_OFFSET: Final = len(MAGIC) + NONCE_BYTES + INITIAL_PROOF_BYTES + 4
#: The sender of a signed bus link during its handshake. No fault applies to it.
_UNKNOWN_SENDER_INDEX: Final = -2
_LISTENING_PORT_PATTERN: Final = re.compile(rb"listening-port\r\n\$\d+\r\n(\d+)\r\n", re.IGNORECASE)
#: A replica announces its port within this many bytes of connecting.
_REPLICA_HANDSHAKE_BYTES_MAX: Final = 4096


def is_enough_to_connect(data: bytes) -> bool:
    """Return whether the relay has read all it can of a new bus link, without any reply."""
    return data.startswith(MAGIC) or len(data) >= _SENDER_ID_SLICE.stop


class Senders:
    """The IDs and ports of the nodes. The methods set a link's `client_index`."""

    def __init__(self) -> None:
        self._index_of_id: dict[bytes, int] = {}
        self._index_of_port: dict[int, int] = {}

    def add_node(self, plan: NodePlan) -> None:
        self._index_of_id[plan.node_id.encode()] = plan.index
        for port in (plan.ports.port, plan.ports.announced_port):
            self._index_of_port[port] = plan.index

    def identify_new_bus_link(self, link: Link, data: bytes) -> None:
        """Identify the sender of a bus link before the link is forwarded, unless it is signed."""
        if data.startswith(MAGIC):
            # The sender waits for a reply before it sends a packet; see `try_identify`.
            link.client_index = _UNKNOWN_SENDER_INDEX
            link.initial_bytes = data
        else:
            _set_sender(link, self._sender_of_packet(data))

    def try_identify(self, link: Link, data: bytes) -> bool:
        """Examine more data of an unidentified link, and return whether it names the sender."""
        link.initial_bytes += data[:_REPLICA_HANDSHAKE_BYTES_MAX]
        if link.is_bus:
            packet = link.initial_bytes[_SIGNED_PACKET_OFFSET:]
            if len(packet) < _SENDER_ID_SLICE.stop:
                return False
            _set_sender(link, self._sender_of_packet(packet))
            return True
        if found := _LISTENING_PORT_PATTERN.search(link.initial_bytes):
            _set_sender(link, self._index_of_port.get(int(found[1]), CLIENTS_ENDPOINT_INDEX))
            return True
        if len(link.initial_bytes) >= _REPLICA_HANDSHAKE_BYTES_MAX:
            _set_sender(link, CLIENTS_ENDPOINT_INDEX)
        return False

    def _sender_of_packet(self, packet: bytes) -> int:
        return self._index_of_id.get(packet[_SENDER_ID_SLICE], CLIENTS_ENDPOINT_INDEX)


def _set_sender(link: Link, index: int) -> None:
    link.client_index = index
    link.is_sender_identified = True
    link.initial_bytes = b""
