"""Fixed sizes in the bus protocol, and limits on what other nodes may send.

The sizes come from Redis 7 and can never change, because nodes of different versions share the bus.
The limits are specific to Clustrio; Redis trusts the 32-bit length field.
"""

import string
from typing import Final

from ...slots.address import AUX_FIELD_ALPHABET as AUX_FIELD_ALPHABET
from ...slots.address import HOSTNAME_ALPHABET as HOSTNAME_ALPHABET
from ...slots.address import IP_ALPHABET as IP_ALPHABET
from ...slots.address import IP_FIELD_BYTES as IP_FIELD_BYTES
from ...slots.address import MAX_NAME_CHARS as MAX_NAME_CHARS

SLOT_COUNT: Final = 16_384
#: One bit per slot. Slot `s` is bit `s % 8` (least significant first) of byte `s // 8`.
SLOTS_BITMAP_BYTES: Final = SLOT_COUNT // 8

NODE_ID_CHARS: Final = 40

SIGNATURE: Final = b"RCmb"
PROTOCOL_VERSION: Final = 1
#: The signature, length, version, port, type and count. This is enough to validate a frame's
#: length.
FRAME_PREFIX_BYTES: Final = 16
HEADER_BYTES: Final = 2_256
LIGHT_HEADER_BYTES: Final = FRAME_PREFIX_BYTES
GOSSIP_ENTRY_BYTES: Final = 104
EXTENSION_HEADER_BYTES: Final = 8
UPDATE_BODY_BYTES: Final = 8 + NODE_ID_CHARS + SLOTS_BITMAP_BYTES
PUBLISH_LENGTH_FIELDS_BYTES: Final = 8
MODULE_PREFIX_BYTES: Final = 13

#: Default offset of the bus port from the client port.
BUS_PORT_OFFSET: Final = 10_000
MAX_PORT: Final = 65_535

#: An epoch of 2^64 - 1 would overflow at the next election, making further elections impossible.
MAX_EPOCH: Final = (1 << 63) - 1
MAX_REPLICATION_OFFSET: Final = (1 << 63) - 1
MAX_FORGOTTEN_NODE_TTL_S: Final = (1 << 63) - 1
MAX_TIMESTAMP_MS: Final = (1 << 63) - 1
#: Enough for a new node to read its first PING from a large cluster.
MIN_GOSSIP_ENTRIES_LIMIT: Final = 1_024
#: Enough for a host name, a human-readable name, a shard id and about 200 forgotten nodes.
MAX_EXTENSION_BYTES_PER_FRAME: Final = 16_384
#: The default of `proto-max-bulk-len`, which limits the channel and the message of a PUBLISH.
DEFAULT_MAX_BULK_BYTES: Final = 512 * 1024 * 1024
#: Bounds the memory that a peer can consume before it's identified as a member.
MAX_UNKNOWN_NODE_FRAME_BYTES: Final = (
    HEADER_BYTES + MIN_GOSSIP_ENTRIES_LIMIT * GOSSIP_ENTRY_BYTES + MAX_EXTENSION_BYTES_PER_FRAME
)

#: Redis generates hexadecimal IDs, but accepts any lowercase letter.
NODE_ID_ALPHABET: Final = (string.digits + string.ascii_lowercase).encode()
