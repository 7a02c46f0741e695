"""XDELEX and XACKDEL, which take consumer groups into account when deleting entries.

The resulting deletions and acknowledgments are propagated as XDEL and XACK.

The reply has a code for each ID: 1 if the entry was deleted, 2 if it was kept because a group still
needs it, and -1 if it wasn't found.
"""

from typing import Final

from ...slots.keyspec import single_key_spec
from ..core import StreamValue
from ..dispatch.registry import DELETE_KEY_SPECS, command_group, since
from ..dispatch.session import Session
from ..errors import SYNTAX_ERROR, CommandError
from ..resp.encoder import array
from ..values.numbers import parse_integer
from ..values.streamids import StreamId, format_stream_id, parse_id
from .stream_support import find_stream_and_group, record_group_change
from .streams import REFERENCE_POLICY_SYNTAX

command = command_group("stream")

_REFERENCE_POLICIES: Final = frozenset({b"KEEPREF", b"DELREF", b"ACKED"})
_NUMIDS_MISMATCH: Final = CommandError(
    b"ERR The `numids` parameter must match the number of arguments"
)


def _parse_policy_and_ids(args: list[bytes], position: int) -> tuple[bytes, list[bytes]]:
    """Parse `[KEEPREF|DELREF|ACKED] IDS numids id ...`, in either order."""
    policy = b""
    id_args: list[bytes] | None = None
    while position < len(args):
        option = args[position].upper()
        if option in _REFERENCE_POLICIES and not policy:
            policy = option
            position += 1
        elif option == b"IDS" and position + 1 < len(args):
            count = parse_integer(args[position + 1])
            if count is None or count < 1:
                raise CommandError(b"ERR Number of IDs must be a positive integer")
            position += 2
            if count > len(args) - position:
                raise _NUMIDS_MISMATCH
            id_args = args[position : position + count]
            position += count
        else:
            raise SYNTAX_ERROR
    if id_args is None:
        raise CommandError(b"ERR IDS option is required")
    return policy or b"KEEPREF", id_args


class StreamRemovalBatch:
    """A batch of deletions and acknowledgments, collected for replication."""

    def __init__(self, stream: StreamValue) -> None:
        self._stream = stream
        self.deleted_ids: list[StreamId] = []
        self._acked_ids_by_group: dict[bytes, list[StreamId]] = {}

    def delete(self, entry_id: StreamId) -> bool:
        """Delete an entry and return whether it existed."""
        if not self._stream.delete(entry_id):
            return False
        self.deleted_ids.append(entry_id)
        return True

    def acknowledge(self, entry_id: StreamId, group_name: bytes) -> bool:
        """Remove an entry from a group's pending list and return whether it was there."""
        if not self._stream.acknowledge(self._stream.groups[group_name], entry_id):
            return False
        self._acked_ids_by_group.setdefault(group_name, []).append(entry_id)
        return True

    def acknowledge_in_all_groups(self, entry_id: StreamId) -> None:
        """Remove a pending entry from all groups."""
        for name in self._stream.groups:
            self.acknowledge(entry_id, name)

    def propagate_changes(self, session: Session, key: bytes) -> None:
        """Record and propagate the changes."""
        db = session.db
        if self.deleted_ids:
            db.record_change(key, "t", b"xdel", len(self.deleted_ids))
        elif self._acked_ids_by_group:
            record_group_change(db, key, count=sum(map(len, self._acked_ids_by_group.values())))
        effects = db.effects
        if effects.has_consumers:
            for name, ids in self._acked_ids_by_group.items():
                effects.propagate_instead(
                    db.index, [b"XACK", key, name, *map(format_stream_id, ids)]
                )
            if self.deleted_ids:
                effects.propagate_instead(
                    db.index, [b"XDEL", key, *map(format_stream_id, self.deleted_ids)]
                )


@command(
    f"XDELEX key {REFERENCE_POLICY_SYNTAX} ids:block(IDS numids:integer id...)",
    "write fast",
    DELETE_KEY_SPECS,
)
@since("8.2.0", "O(1) for each entry and consumer group")
def xdelex(session: Session, args: list[bytes]) -> bytes:
    """Deletes entries, depending on whether groups still need them; returns a code for each."""
    policy, id_args = _parse_policy_and_ids(args, 2)
    key = args[1]
    stream = session.db.typed_for_write(key, StreamValue)
    if stream is None:
        return array([b":-1\r\n"] * len(id_args))
    removals = StreamRemovalBatch(stream)
    outcomes: list[bytes] = []
    for entry_id in [parse_id(text) for text in id_args]:
        if policy == b"DELREF":
            removals.acknowledge_in_all_groups(entry_id)
        if policy == b"ACKED" and stream.is_entry_needed_by_group(entry_id):
            outcomes.append(b":2\r\n")
        else:
            outcomes.append(b":1\r\n" if removals.delete(entry_id) else b":-1\r\n")
    removals.propagate_changes(session, key)
    return array(outcomes)


@command(
    "XACKDEL key group [condition:oneof(KEEPREF|DELREF|ACKED)] ids:block(IDS numids:integer id...)",
    "write fast",
    (single_key_spec(1, "RW", "UPDATE", "DELETE"),),
)
@since("8.2.0", "O(1) for each entry and consumer group")
def xackdel(session: Session, args: list[bytes]) -> bytes:
    """Acknowledges entries, and deletes them if possible; returns a code for each."""
    policy, id_args = _parse_policy_and_ids(args, 3)
    key = args[1]
    name = args[2]
    found = find_stream_and_group(session.db, key, name)
    if found is None:
        return array([b":-1\r\n"] * len(id_args))
    stream = found[0]
    removals = StreamRemovalBatch(stream)
    outcomes: list[bytes] = []
    for entry_id in [parse_id(text) for text in id_args]:
        if not removals.acknowledge(entry_id, name):
            outcomes.append(b":-1\r\n")
            continue
        if policy == b"ACKED" and stream.is_entry_needed_by_group(entry_id):
            outcomes.append(b":2\r\n")
            continue
        if policy == b"DELREF":
            removals.acknowledge_in_all_groups(entry_id)
        removals.delete(entry_id)
        outcomes.append(b":1\r\n")
    removals.propagate_changes(session, key)
    return array(outcomes)
