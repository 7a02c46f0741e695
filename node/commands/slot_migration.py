"""CLUSTER: moves whole slots to another node with all their keys, atomically."""

from collections.abc import Callable, Sequence
from typing import Final

from ..cluster.cluster import Cluster
from ..cluster.open_slots import parse_open_slots
from ..dispatch.parts import Parts
from ..dispatch.registry import command, since
from ..dispatch.session import ClientKind, Session
from ..errors import SYNTAX, CommandError
from ..migration.coordinator import SlotMigration
from ..migration.handover import ONLY_DURABLE
from ..replication.state import Replication
from ..replication.waiting import HEALTHY_MS
from ..resp.encoder import OK, bulk, integer
from ..values.numbers import parse_integer
from .arguments import required_slot
from .cluster_requests import CHANGE, carry_out

_ID_LENGTH: Final = 40
_MARKS: Final = b"MARKS"
_SHARD: Final = b"SHARD"

Ranges = list[tuple[int, int]]


def _ranges_from(args: list[bytes], place: int) -> tuple[Ranges, int]:
    """The slot ranges from this position on, and the position after them."""
    ranges: Ranges = []
    while place < len(args) and parse_integer(args[place]) is not None:
        first = required_slot(args[place])
        if place + 1 >= len(args):
            raise CommandError(b"ERR No end slot for final slot range")
        last = required_slot(args[place + 1])
        if first > last:
            raise CommandError(
                b"ERR Start slot number %d is greater than end slot number %d." % (first, last)
            )
        for other_first, other_last in ranges:
            if first <= other_last and other_first <= last:
                raise CommandError(
                    b"ERR Slot range %d-%d overlaps with previous range %d-%d."
                    % (first, last, other_first, other_last)
                )
        ranges.append((first, last))
        place += 2
    if not ranges:
        raise CommandError(b"ERR No slot ranges specified")
    return ranges, place


def _slots_of(ranges: Ranges) -> list[int]:
    return [slot for first, last in ranges for slot in range(first, last + 1)]


@command(
    "CLUSTER MIGRATESLOTS (SLOTSRANGE (start-slot:integer end-slot:integer)... NODE node-id)...",
    CHANGE,
    arity=-4,
)
@since("9.0.0", "O(N) in the number of slots")
def migrate_slots(
    session: Session, args: list[bytes], cluster: Cluster, slot_migration: SlotMigration
) -> bytes:
    """Starts to move slots of this node, with their keys, to other nodes."""
    migration = slot_migration
    migration.check_exportable()
    moves: list[tuple[Ranges, str]] = []
    seen: set[int] = set()
    place = 2
    while place < len(args):
        if args[place].upper() != b"SLOTSRANGE":
            raise SYNTAX
        ranges, place = _ranges_from(args, place + 1)
        _check_slots(cluster, session, _slots_of(ranges), seen, slot_migration)
        if place + 1 >= len(args) or args[place].upper() != b"NODE":
            raise SYNTAX
        moves.append((ranges, _target(cluster, args[place + 1])))
        place += 2
    migration.start(moves)
    if cluster.planning is not None:
        cluster.planning.on_manual_change(None)
    return OK


def _check_slots(
    cluster: Cluster,
    session: Session,
    slots: list[int],
    seen: set[int],
    slot_migration: SlotMigration,
) -> None:
    """Raise an error for slots that this node cannot migrate; adds the others to `seen`."""
    table, my_id = cluster.view.table, cluster.view.my_id
    for slot in slots:
        if table.owner(slot) is None:
            raise CommandError(b"ERR Slot %d has no node served." % slot)
    owners = {table.owner(slot) for slot in slots}
    if len(owners) > 1:
        raise CommandError(b"ERR Requested slots span multiple shards")
    if owners != {my_id}:
        raise CommandError(b"ERR Slots are not served by this node.")
    exported = slot_migration.exported_slots()
    for slot in slots:
        if slot in exported:
            raise CommandError(b"ERR I am already migrating slot %d." % slot)
    if not seen.isdisjoint(slots):
        raise CommandError(b"ERR Slot ranges in migrations overlap")
    seen.update(slots)


def _target(cluster: Cluster, text: bytes) -> str:
    if len(text) != _ID_LENGTH:
        raise CommandError(b"ERR Invalid node name: %b" % text)
    node_id = text.decode("latin-1")
    node = cluster.core.state.maybe_member(node_id)
    if node is None:
        raise CommandError(b"ERR Unknown node name: %b" % text)
    if node_id == cluster.view.my_id:
        raise CommandError(b"ERR Target node can not be this node.")
    if node.is_replica:
        raise CommandError(b"ERR Target node is not a primary.")
    return node_id


@command("CLUSTER GETSLOTMIGRATIONS", CHANGE)
@since("9.0.0")
def get_slot_migrations(
    session: Session, args: list[bytes], cluster: Cluster, slot_migration: SlotMigration
) -> bytes:
    """Lists the active slot migrations and the latest finished ones."""
    return session.encoder.encode([job.fields() for job in slot_migration.log.jobs])


@command("CLUSTER CANCELSLOTMIGRATIONS [ALL]", CHANGE)
@since("9.0.0", "O(N) in the number of moves")
def cancel_slot_migrations(
    session: Session, args: list[bytes], cluster: Cluster, slot_migration: SlotMigration
) -> bytes:
    """Cancels all migrations of slots from this node."""
    if [word.upper() for word in args[2:]] not in ([], [b"ALL"]):
        raise SYNTAX
    if not slot_migration.cancel_all():
        raise CommandError(b"ERR No migrations ongoing")
    return OK


# --- between nodes -------------------------------------------------------------------------------


@command("CLUSTER SYNCSLOTS step [argument...]", CHANGE)
@since("9.0.0", "That of the step", tips="nondeterministic_output")
def sync_slots(session: Session, args: list[bytes], cluster: Cluster, parts: Parts) -> bytes:
    """Transfers slots between nodes; not for clients."""
    name = args[2].upper()
    if session.kernel.clock.is_replaying and name not in (_MARKS, _SHARD):
        # A Valkey primary that imports slots propagates all that their source sends. The keys
        # among it are all that a replica needs.
        return OK
    step = _STEPS.get(name)
    if step is None:
        raise SYNTAX
    return parts.bind(step, 2)(session, args)


def _job_words(args: Sequence[bytes]) -> tuple[dict[bytes, str], Ranges]:
    """The named arguments of a step, including SLOTSRANGE."""
    names: dict[bytes, str] = {}
    ranges: Ranges = []
    place = 3
    while place < len(args):
        word = args[place].upper()
        if word == b"SLOTSRANGE" and not ranges:
            ranges, place = _ranges_from(list(args), place + 1)
        elif (
            word in (b"SOURCE", b"NAME", _SHARD)
            and word not in names
            and place + 1 < len(args)
            and len(args[place + 1]) == _ID_LENGTH
        ):
            names[word] = args[place + 1].decode("latin-1")
            place += 2
        else:
            raise SYNTAX
    if not ranges or b"NAME" not in names:
        raise SYNTAX
    return names, ranges


def _establish(
    session: Session, args: list[bytes], cluster: Cluster, slot_migration: SlotMigration
) -> bytes:
    names, ranges = _job_words(args)
    source_id = names.get(b"SOURCE")
    if source_id is None:
        raise SYNTAX
    if cluster.shard.is_on != (_SHARD in names):
        raise CommandError(f"ERR {ONLY_DURABLE}".encode())
    if cluster.core.state.maybe_member(source_id) is None:
        raise CommandError(b"ERR Target node does not know the source node")
    if source_id == cluster.view.my_id:
        raise CommandError(b"ERR Source node is target node itself")
    slot_migration.establish(session, names[b"NAME"], source_id, ranges)
    return bulk(cluster.shard.shard_id.encode()) if cluster.shard.is_on else OK


def _keys(session: Session, args: list[bytes], slot_migration: SlotMigration) -> bytes:
    slot_migration.receive(session, args[3:])
    return OK


def _replicate(
    session: Session, args: list[bytes], slot_migration: SlotMigration, replication: Replication
) -> bytes:
    """Reply once the replicas have the keys: 1, or 0 if one of them is too slow."""
    slot_migration.import_of(session)
    return replication.waits.wait_until_known(session, HEALTHY_MS, lambda has: integer(int(has)))


def _prepare(session: Session, args: list[bytes], slot_migration: SlotMigration) -> bytes:
    return integer(slot_migration.propose_epoch(session))


def _ack(session: Session, args: list[bytes], slot_migration: SlotMigration) -> bytes:
    slot_migration.follow_valkey(session)
    return b""


def _finish(session: Session, args: list[bytes], slot_migration: SlotMigration) -> bytes:
    epoch = parse_integer(args[3]) if len(args) == 4 else None
    if epoch is None:
        raise SYNTAX
    slot_migration.take(session, epoch)
    return OK


def _status(session: Session, args: list[bytes], slot_migration: SlotMigration) -> bytes:
    names, ranges = _job_words(args)
    outcome = slot_migration.outcome(names[b"NAME"], _slots_of(ranges))
    return bulk(outcome.encode())


def _marks(session: Session, args: list[bytes], cluster: Cluster) -> bytes:
    """Process the migration marks that a primary sends to its replicas."""
    request = parse_open_slots(args[3:])
    if session.kind is not ClientKind.MASTER or request is None:
        raise SYNTAX
    return carry_out(session, request, cluster)


def _shard(session: Session, args: list[bytes], cluster: Cluster) -> bytes:
    """A record of the durable shard that this replica belongs to."""
    if session.kind is not ClientKind.MASTER:
        raise SYNTAX
    try:
        cluster.shard.on_record(args)
    except ValueError as failure:
        raise CommandError(f"ERR Invalid shard record: {failure}".encode()) from None
    return OK


_STEPS: Final[dict[bytes, Callable[..., bytes]]] = {
    b"ESTABLISH": _establish,
    b"ACK": _ack,
    b"KEYS": _keys,
    b"REPLICATE": _replicate,
    b"PREPARE": _prepare,
    b"FINISH": _finish,
    b"STATUS": _status,
    _MARKS: _marks,
    _SHARD: _shard,
}
