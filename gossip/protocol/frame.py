"""Split the byte stream of a bus link into frames.

* Each prefix field is validated as soon as it arrives: the signature byte by byte, then the length
  and version, and the length limit once the type is known. **If a frame exceeds its limit, nothing
  beyond the prefix is buffered.**
* Memory use is bounded by one frame plus one `feed`, because the caller must consume all frames (by
  calling `next_frame()` until it returns `NEED_DATA`) before feeding more data.
* After a framing error, the start of the next frame is unknown. The reader keeps raising the same
  `BadPacket`, and the link must be closed. A complete frame that `wire.decode_untrusted` rejects
  doesn't break the link.
"""

import enum
import struct
from typing import Final, Literal, TypeAlias

from attrs import frozen

from . import limits
from .messages import BadPacket, BadPacketReason, MessageType
from .wire import LIGHT_HEADER_BIT


class NeedDataSentinel(enum.Enum):
    """Sentinel returned when no complete frame is available."""

    NEED_DATA = "incomplete frame"


NEED_DATA: Final = NeedDataSentinel.NEED_DATA
NeedData: TypeAlias = Literal[NeedDataSentinel.NEED_DATA]

_PREFIX_STRUCT: Final = struct.Struct(">4sIH2xH2x")
assert _PREFIX_STRUCT.size == limits.FRAME_PREFIX_BYTES

_FIXED_BODY_BYTES_BY_TYPE: Final[dict[int, int]] = {
    MessageType.FAIL: limits.NODE_ID_CHARS,
    MessageType.FAILOVER_AUTH_REQUEST: 0,
    MessageType.FAILOVER_AUTH_ACK: 0,
    MessageType.UPDATE: limits.UPDATE_BODY_BYTES,
    MessageType.MFSTART: 0,
}
_BULK_TYPES: Final = frozenset(
    {MessageType.PUBLISH, MessageType.PUBLISHSHARD, MessageType.MODULE},
)


@frozen
class FrameLimits:
    """Maximum frame length per type, based on the receiver's settings and state."""

    known_node_count: int = 0
    #: `proto-max-bulk-len`, which limits both the channel and the message of a PUBLISH.
    max_bulk_bytes: int = limits.DEFAULT_MAX_BULK_BYTES
    #: Whether the peer hasn't yet been identified as a member. Such peers may only send short
    #: frames.
    is_unknown_node: bool = False

    def max_frame_bytes(self, type_number: int) -> int:
        """Return the maximum length of a frame with this type field."""
        base_type = type_number & ~LIGHT_HEADER_BIT
        body_bytes = _FIXED_BODY_BYTES_BY_TYPE.get(base_type)
        if body_bytes is not None:
            return limits.HEADER_BYTES + body_bytes
        if self.is_unknown_node:
            return limits.MAX_UNKNOWN_NODE_FRAME_BYTES
        if base_type in _BULK_TYPES:
            return (
                limits.HEADER_BYTES + limits.PUBLISH_LENGTH_FIELDS_BYTES + 2 * self.max_bulk_bytes
            )
        # A peer may have more members in its table than we do, especially if this node is new.
        entry_count = max(limits.MIN_GOSSIP_ENTRIES_LIMIT, 2 * self.known_node_count)
        return (
            limits.HEADER_BYTES
            + entry_count * limits.GOSSIP_ENTRY_BYTES
            + limits.MAX_EXTENSION_BYTES_PER_FRAME
        )


class FrameReader:
    """An incremental frame parser. Call `feed`, then `next_frame` until `NEED_DATA`."""

    def __init__(self, frame_limits: FrameLimits) -> None:
        #: May be replaced at any time. New limits apply from the next frame that hasn't been
        #: validated.
        self.limits = frame_limits
        self._buffer = bytearray()
        self._frame_start = 0
        #: The length of the frame at `_frame_start`, or 0 until its prefix has been checked.
        self._frame_length = 0
        self._framing_error: BadPacketReason | None = None
        self._is_drained = True

    @property
    def buffered_bytes(self) -> int:
        """The number of buffered bytes. After `NEED_DATA`, this is at most one partial frame."""
        return len(self._buffer)

    def feed(self, data: bytes | bytearray | memoryview) -> None:
        """Append received bytes to the buffer. They're ignored after a framing error."""
        assert self._is_drained, "read the pending frames before feeding more data"
        if self._framing_error is None:
            self._buffer += data
            self._is_drained = False

    def next_frame(self) -> bytes | NeedData:
        """Return the next complete frame or `NEED_DATA`. Raise BadPacket on a framing error."""
        if self._framing_error is not None:
            raise BadPacket(self._framing_error)
        if self._frame_length == 0:
            self._validate_prefix()
        end = self._frame_start + self._frame_length
        if self._frame_length == 0 or len(self._buffer) < end:
            self._compact()
            self._is_drained = True
            return NEED_DATA
        with memoryview(self._buffer) as view:
            frame = bytes(view[self._frame_start : end])
        self._frame_start = end
        self._frame_length = 0
        return frame

    def _validate_prefix(self) -> None:
        """Set `_frame_length` once the prefix is complete and valid."""
        prefix = bytes(
            self._buffer[self._frame_start : self._frame_start + limits.FRAME_PREFIX_BYTES]
        )
        if not limits.SIGNATURE.startswith(prefix[:4]):
            self._raise_framing_error(BadPacketReason.BAD_SIGNATURE)
        if len(prefix) >= 8 and int.from_bytes(prefix[4:8], "big") < limits.LIGHT_HEADER_BYTES:
            self._raise_framing_error(BadPacketReason.TOO_SHORT)
        if len(prefix) >= 10 and int.from_bytes(prefix[8:10], "big") != limits.PROTOCOL_VERSION:
            self._raise_framing_error(BadPacketReason.BAD_VERSION)
        if len(prefix) < limits.FRAME_PREFIX_BYTES:
            return
        _signature, length, _version, type_number = _PREFIX_STRUCT.unpack(prefix)
        if not type_number & LIGHT_HEADER_BIT and length < limits.HEADER_BYTES:
            self._raise_framing_error(BadPacketReason.TOO_SHORT)
        if length > self.limits.max_frame_bytes(type_number):
            self._raise_framing_error(BadPacketReason.OVER_LIMIT)
        self._frame_length = length

    def _raise_framing_error(self, reason: BadPacketReason) -> None:
        self._framing_error = reason
        self._is_drained = True
        self._buffer = bytearray()
        self._frame_start = 0
        raise BadPacket(reason)

    def _compact(self) -> None:
        """Discard consumed frames, moving any partial frame to the start of the buffer."""
        if self._frame_start:
            del self._buffer[: self._frame_start]
            self._frame_start = 0
