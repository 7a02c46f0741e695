"""An operator who keeps moving the busiest slots between shards, and starts over after faults."""

from collections.abc import Callable
from enum import StrEnum
from random import Random

from .checks.all import InvariantChecks
from .checks.open_slots import OpenSlot, anchor_slot
from .checks.stored_writes import TRACKED_SLOTS, TRACKED_TAGS
from .clients import PORT, Argument, SimCoroutine
from .cluster import Cluster, Node
from .load import ClientLoad
from .swarm import ClusterKind, Settings


class OperatorStep(StrEnum):
    """A command of a key-by-key migration that the operator is about to send."""

    IMPORTING = "SETSLOT IMPORTING"
    MIGRATING = "SETSLOT MIGRATING"
    MIGRATE = "MIGRATE"
    NODE_ON_TARGET = "SETSLOT NODE on the target"
    NODE_ON_SOURCE = "SETSLOT NODE on the source"


class SlotMigrationOperator:
    """Migrates one slot at a time, atomically or, in a classic cluster, also key by key."""

    def __init__(
        self,
        cluster: Cluster,
        settings: Settings,
        checks: InvariantChecks,
        load: ClientLoad,
        on_step: Callable[[OperatorStep, Node, Node], None],
    ) -> None:
        self._on_step = on_step
        self._cluster = cluster
        self._settings = settings
        self._client_load = load
        self._slot_owner_checks = checks.slot_owner_checks
        self._rng = Random(f"operator {cluster.seed}")
        self._client = cluster.new_client(2 * settings.node_timeout_s + 3)
        self.is_paused = True
        self.is_migrating = False
        #: While this is set, the operator stops after the first keys, and leaves the slot open.
        self.should_leave_slot_open = False
        self.is_keeping_slot_open = False
        #: While this is set, an atomic migration counts as done once the target has the slot.
        self.is_hurried = False
        shapes = settings.layout.alternating_shapes
        #: Whether there are several shards, whose slots the planner leaves alone.
        self.can_migrate = len(shapes) == 1 and shapes[0][0] > 1
        if self.can_migrate:
            cluster.spawn(self._migrate_periodically())

    def _migrate_periodically(self) -> SimCoroutine[None]:
        while True:
            yield self._settings.node_timeout_s * self._rng.uniform(0.3, 1.5)
            if not (self.is_paused or self.is_migrating):
                yield from self.migrate(self._rng.choice(TRACKED_TAGS))

    def migrate(self, tag: str, *, by_keys: bool | None = None) -> SimCoroutine[Node | None]:
        """Try to move a slot to another shard, and return the target."""
        nodes = self._cluster.nodes
        primaries = [
            node for node in nodes if node.is_primary and node.gossip_state.myself.slot_mask
        ]
        sources = [node for node in primaries if node.owns_key(tag)]
        sources = [
            n
            for n in sources
            if not n.gossip_state.slot_record.released_slots >> TRACKED_SLOTS[tag] & 1
        ]
        # A replaced primary may be left with nothing but an open slot.
        targets = [node for node in primaries if node not in sources and anchor_slot(node) >= 0]
        if len(sources) != 1 or not targets or anchor_slot(sources[0]) < 0:
            return None
        source, target = sources[0], self._rng.choice(targets)
        self.is_migrating = True
        self._client.disconnect_all()
        self._client_load.send_burst(tag, 16)
        by_keys = self._rng.random() < 0.6 if by_keys is None else by_keys
        if self._settings.kind is ClusterKind.CLASSIC and by_keys:
            yield from self._migrate_key_by_key(tag, source, target)
        else:
            yield from self._migrate_atomically(tag, source, target)
        self.is_migrating = False
        return target

    def _migrate_atomically(self, tag: str, source: Node, target: Node) -> SimCoroutine[None]:
        source.log_action(f"MIGRATESLOTS {tag} to {target}")
        mask = source.gossip_state.myself.slot_mask
        slot = TRACKED_SLOTS[tag]
        # The busy slot is not always the first one of its migration.
        lowest = (mask & -mask).bit_length() - 1
        is_extra = lowest not in TRACKED_SLOTS.values() and self._rng.random() < 0.5
        command: list[Argument] = ["CLUSTER", "MIGRATESLOTS", "SLOTSRANGE"]
        command += [*[lowest, lowest] * is_extra, slot, slot, "NODE", target.node_id]
        if isinstance(reply := (yield from self._client.call_node(source.ip, *command)), Exception):
            source.log_action(f"refuses: {reply}")
        while any(
            node.has_opened_ports and node.shard.slots.migrations.is_any_migration_active
            for node in (source, target)
        ):
            if self.is_hurried and target.owns_key(tag):
                return
            yield self._cluster.latency_s * 4 if self.is_hurried else 0.05

    # --- key by key -------------------------------------------------------------------------------

    def _migrate_key_by_key(self, tag: str, *primaries: Node) -> SimCoroutine[None]:
        """Move a slot as `redis-cli --cluster reshard` does, and start over after any error."""
        checks = self._slot_owner_checks
        nodes = self._cluster.nodes
        assert checks is not None
        # SETSLOT would override an unfinished handover.
        if any(n.is_loaded and n.gossip_state.slot_record.has_handover for n in nodes):
            return
        if (opened := checks.open_slot(tag, *primaries)) is None:
            return
        while True:
            source, target = map(self._primary_owning, (opened.source_anchor, opened.target_anchor))
            if source is not None and target is not None:
                if _is_migration_complete(tag, target):
                    checks.close_slot(tag)
                    return
                source.log_action(f"SETSLOT {tag} to {target}")
                if (yield from self._try_migrating_keys(tag, opened, source, target)):
                    yield 10 * self._cluster.latency_s
                    if _is_migration_complete(tag, target):
                        continue
            yield 0.3 * self._settings.node_timeout_s

    def _primary_owning(self, slot: int) -> Node | None:
        found = [node for node in self._cluster.nodes if node.is_primary]
        found = [
            node
            for node in found
            if node.is_loaded and node.gossip_state.myself.slot_mask >> slot & 1
        ]
        return found[0] if len(found) == 1 else None

    def _setslot(self, node: Node, tag: str, *arguments: Argument) -> SimCoroutine[bool]:
        reply = yield from self._client.call_node(
            node.ip, "CLUSTER", "SETSLOT", TRACKED_SLOTS[tag], *arguments
        )
        return bool(reply == b"OK")

    def _try_migrating_keys(
        self, tag: str, opened: OpenSlot, source: Node, target: Node
    ) -> SimCoroutine[bool]:
        source_id = source.node_id
        target_id = target.node_id
        if not target.owns_key(tag):
            self._on_step(OperatorStep.IMPORTING, target, source)
            if not (yield from self._setslot(target, tag, "IMPORTING", source_id)):
                return False
            self._on_step(OperatorStep.MIGRATING, source, target)
            if source.owns_key(tag) and not (
                yield from self._setslot(source, tag, "MIGRATING", target_id)
            ):
                return False
            if not (yield from self._move_keys(tag, opened, source, target)):
                return False
        opened.is_closing = True
        self._on_step(OperatorStep.NODE_ON_TARGET, target, source)
        if not (yield from self._setslot(target, tag, "NODE", target_id)):
            return False
        if source.owns_key(tag) and source.server_state_machine.keyspace.count_keys_in_slot(
            TRACKED_SLOTS[tag]
        ):
            # A failover has brought back keys, so give the slot to the target regardless.
            yield from self._client.call_node(target.ip, "CLUSTER", "BUMPEPOCH")
        for node in self._cluster.nodes:
            if (
                node.is_primary
                and node is not target
                and TRACKED_SLOTS[tag] in node.gossip_state.importing_from
            ):
                yield from self._setslot(node, tag, "STABLE")
        self._on_step(OperatorStep.NODE_ON_SOURCE, source, target)
        return (yield from self._setslot(source, tag, "NODE", target_id))

    def _move_keys(
        self, tag: str, opened: OpenSlot, source: Node, target: Node
    ) -> SimCoroutine[bool]:
        ask = self._client.call_node
        checks = self._slot_owner_checks
        assert checks is not None
        while True:
            process = source.process
            keys = yield from ask(source.ip, "CLUSTER", "GETKEYSINSLOT", TRACKED_SLOTS[tag], 5)
            # Acting on the keys of a replaced primary would override the migration.
            is_current = process.is_alive and checks.current_owner(opened.source_anchor) is source
            if isinstance(keys, Exception) or not is_current:
                return False
            if not keys:
                return True
            checks.follow_open_slots()
            opened.on_migrate_sent(source, keys)
            arguments: list[Argument] = [target.ip, PORT, "", 0, 400, "REPLACE", "KEYS", *keys]
            self._on_step(OperatorStep.MIGRATE, source, target)
            reply = yield from ask(source.ip, "MIGRATE", *arguments)
            if isinstance(reply, Exception):
                source.log_action(f"MIGRATE fails: {reply}")
                if "replied with error: MOVED" in str(reply):
                    opened.on_migrate_redirected(target)
                return False
            checks.on_migrate_succeeded(opened, source, target)
            while self.should_leave_slot_open:
                self.is_keeping_slot_open = True
                yield 0.05
            self.is_keeping_slot_open = False
            # Requests must arrive while the slot is open.
            yield self._rng.choice([0, 0, 0.2 * self._settings.node_timeout_s**0.5])


def _is_migration_complete(tag: str, target: Node) -> bool:
    """Return whether all nodes are running, agree on the owner, and have closed the slot."""
    nodes = target.cluster.nodes
    if not all(node.is_up and node.is_loaded for node in nodes):
        return False
    for node in nodes:
        state = node.gossip_state
        owner = node.gossip_state.owner_of(TRACKED_SLOTS[tag])
        # Another slot may be open because a node has loaded a snapshot that it didn't write.
        is_open = (
            TRACKED_SLOTS[tag] in state.migrating_to or TRACKED_SLOTS[tag] in state.importing_from
        )
        if is_open or owner is None or owner.node_id != target.node_id:
            return False
    return target.cluster_part.routing_state.is_cluster_state_ok
