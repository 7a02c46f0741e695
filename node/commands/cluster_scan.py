"""CLUSTERSCAN: iterates over the keys of all nodes in the cluster.

A cursor has the form `<fingerprint>-{<hash tag>}-<position>`. Clients and nodes route the cursor
like a key, so its hash tag sends the next call to the owner of the next slot. The position is only
valid on the node with the matching fingerprint; any other node restarts from the beginning of the
slot.
"""

import re
from typing import Final

from ...slots.hashing import SLOT_COUNT, hash_tag_for_slot, key_slot
from ...slots.keyspec import single_key_spec
from ..cluster_mode import Cluster
from ..dispatch.checks import SERVES_ALL
from ..dispatch.registry import Trait, command, since
from ..dispatch.session import Session
from ..errors import SYNTAX_ERROR, CommandError
from ..resp.encoder import array, bulk
from .arguments import parse_slot
from .scan import scan_until_slot

_CURSOR_SLOT_BITS: Final = 14
#: A position past the last key of any slot.
_POSITION_PAST_SLOT_END: Final = 1 << 48
_CURSOR_RUN_ID_DIGITS: Final = 8
_CURSOR_PATTERN: Final = re.compile(rb"([^{}]{1,64})-\{[^}]*\}-([0-9]{1,19})", re.DOTALL)


def _extract_slot_option(args: list[bytes]) -> tuple[list[bytes], int | None]:
    """Return the arguments without the SLOT option, and the slot (or None)."""
    rest = args[:2]
    slot = None
    for position in range(2, len(args), 2):
        if args[position].upper() != b"SLOT":
            rest += args[position : position + 2]
            continue
        if position + 1 == len(args):
            raise SYNTAX_ERROR
        if slot is not None:
            raise CommandError(b"ERR SLOT option can only be specified once")
        slot = parse_slot(args[position + 1])
    return rest, slot


@command(
    "CLUSTERSCAN cursor:string [MATCH match-pattern:pattern] [COUNT count] [TYPE type] [SLOT slot]",
    "readonly",
    (single_key_spec(1, "NOT_KEY"),),
    group="cluster",
    categories="keyspace read",
    bare=True,
    traits=(Trait.KEYS_ONLY_FOR_ROUTING,),
)
@since(
    "9.1.0",
    "O(1) per call, O(N) for a complete iteration",
    tips="nondeterministic_output request_policy:special response_policy:special",
)
def clusterscan(session: Session, args: list[bytes], cluster: Cluster) -> bytes:
    """Returns some keys of the cluster, and the cursor for the next call."""
    scan_args, only_slot = _extract_slot_option(args)
    matched = _CURSOR_PATTERN.fullmatch(args[1])
    slot = key_slot(args[1])
    if matched is None or only_slot not in (None, slot):
        # Invalid options take precedence over an invalid cursor. Scan an empty range of slots to
        # validate them.
        _, encoded_keys = _scan_local_node(session, scan_args, 0, 0)
        if args[1] == b"0":
            return _scan_reply(_format_cursor(only_slot or 0), encoded_keys)
        reason = b"Cursor slot mismatch with SLOT argument" if matched else b"Invalid cursor"
        raise CommandError(b"ERR " + reason)
    fingerprint = session.context.run_id[:_CURSOR_RUN_ID_DIGITS]
    position = min(int(matched[2]), _POSITION_PAST_SLOT_END) if matched[1] == fingerprint else 0
    end = slot + 1 if only_slot is not None else _end_of_served_slot_range(cluster, slot)
    next_cursor, encoded_keys = _scan_local_node(
        session, scan_args, position << _CURSOR_SLOT_BITS | slot, end
    )
    if next_cursor:
        position = next_cursor >> _CURSOR_SLOT_BITS
        slot = next_cursor & (SLOT_COUNT - 1)
        return _scan_reply(_format_cursor(slot, position, fingerprint), encoded_keys)
    return _scan_reply(
        b"0" if only_slot is not None or end == SLOT_COUNT else _format_cursor(end), encoded_keys
    )


def _scan_local_node(
    session: Session, scan_args: list[bytes], cursor: int, end: int
) -> tuple[int, bytes]:
    """Scan this node and return the next local cursor and the encoded keys."""
    reply = scan_until_slot(session, [scan_args[0], b"%d" % cursor, b"%d" % end, *scan_args[2:]])
    if not reply:
        return 0, b""  # The reply is too large; the client is being disconnected.
    _, _, next_cursor, encoded_keys = reply.split(b"\r\n", 3)
    return int(next_cursor), encoded_keys


def _end_of_served_slot_range(cluster: Cluster, slot: int) -> int:
    """Return the end of the run of slots after `slot` that this node definitely serves.

    A single call can scan the whole run.
    """
    return SLOT_COUNT - len(
        cluster.routing.slot_permissions[slot + 1 :].lstrip(bytes([SERVES_ALL]))
    )


def _format_cursor(slot: int, position: int = 0, fingerprint: bytes = b"0") -> bytes:
    return b"%b-{%b}-%d" % (fingerprint if position else b"0", hash_tag_for_slot(slot), position)


def _scan_reply(cursor: bytes, keys: bytes) -> bytes:
    return array((bulk(cursor), keys))
