"""Check whether a primary's replicas have received the writes of all clients.

WAIT can't do this, because it only covers the writes of the connection that sends it.
"""

import re
from collections.abc import Callable
from typing import Final

from ...node.cluster_client.nodes import parse_info_fields
from .wire import Reply

_ACKED_OFFSET_PATTERN: Final = re.compile(r"^slave\d+:.*state=online,offset=(\d+)", re.MULTILINE)
_ACK_TIMEOUT_MS: Final = 10


class ReplicationCheckpoint:
    """The writes that a primary had accepted when this object was created.

    call: runs a command on the primary, which may be Clustrio, Redis or Valkey.
    """

    def __init__(self, call: Callable[..., Reply]) -> None:
        self._call = call
        fields = parse_info_fields(self._read_info())
        # INFO shows offset 0 for a replica that is still loading. Requesting an acknowledgment
        # advances the primary's offset, so it doesn't stay at 0.
        self._offset = max(1, int(fields["master_repl_offset"]))
        self.connected_replica_count = int(fields["connected_slaves"])

    def is_acknowledged_by(self, replica_count: int) -> bool:
        """Return whether at least this many replicas have acknowledged the writes."""
        # Replicas only report their offsets once per second, unless a blocked WAIT requests them.
        unreachable_count = max(replica_count, self.connected_replica_count) + 1
        self._call("WAIT", unreachable_count, _ACK_TIMEOUT_MS)
        offsets = map(int, _ACKED_OFFSET_PATTERN.findall(self._read_info()))
        return sum(offset >= self._offset for offset in offsets) >= replica_count

    def _read_info(self) -> str:
        reply = self._call("INFO", "replication")
        assert isinstance(reply, bytes)
        return reply.decode(errors="replace")
