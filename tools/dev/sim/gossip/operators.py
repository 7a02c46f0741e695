"""Simulated operators that trigger failovers, bump epochs, and move slots and replicas.

A rejected command has no effect. There are delays between the commands of an operation, and an
operator may abandon it midway, like a tool that gets killed.
"""

from collections.abc import Callable
from typing import Final

from clustrio.gossip.model import commands

from .clients import WRITTEN_SLOTS_PER_PRIMARY
from .data import DataChange
from .process import Process
from .world import PORT, World

MAX_RESHARD_STEP_DELAY_MS: Final = 400
ABANDON_RESHARD_PROBABILITY: Final = 0.04
#: The result of a reshard step that is blocked, and has to be repeated.
_RETRY: Final = object()


class Operators:
    """All the operators of a run."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.rng = world.rng
        self.migrating_slots: set[int] = set()
        self.is_stopped = False

    def stop(self) -> None:
        """Stop all operators, leaving their operations unfinished."""
        self.is_stopped = True
        self.world.interrupted_migration_slots |= self.migrating_slots

    def _run_command(self, process: Process, request: commands.Request) -> bool:
        """Run a command on a node, and return whether it succeeded."""
        if isinstance(request, commands.SetSlotNode):
            ordered = self.world.manually_assigned_slots
            ordered[request.node_id] = ordered.get(request.node_id, 0) | 1 << request.slot
        elif isinstance(request, commands.BumpEpoch):
            self.world.manually_bumped_at[process.node_id] = self.world.queue.now
        return process.is_responsive and isinstance(process.run_command(request), commands.Done)

    def _pick_random_process(self, candidates: list[Process]) -> Process | None:
        return candidates[self.rng.randrange(len(candidates))] if candidates else None

    # ---- failovers and epochs ----

    def do_failover(self) -> None:
        """Trigger a manual failover, sometimes on two replicas at the same time."""
        self.world.record_fault_change()
        replicas = [p for p in self.world.live_processes() if p.myself.is_replica]
        replica = self._pick_random_process(replicas)
        if replica is None:
            return
        chance = self.rng.random()
        request = commands.Failover(force=chance < 0.5, takeover=chance < 0.15)
        self._run_command(replica, request)
        if self.rng.random() < 0.5:
            siblings = [p for p in replicas if p.myself.replica_of == replica.myself.replica_of]
            sibling = self._pick_random_process(siblings)
            if sibling is not None and sibling is not replica and sibling.myself.is_replica:
                self._run_command(sibling, request)

    def do_bump_epoch(self) -> None:
        """Bump the epochs of one or two primaries. Two concurrent bumps collide."""
        self.world.record_fault_change()
        primaries = [p for p in self.world.live_processes() if p.myself.is_primary]
        for _ in range(1 + self.rng.randrange(2)):
            primary = self._pick_random_process(primaries)
            if primary is not None:
                self._run_command(primary, commands.BumpEpoch())
        if self.rng.random() < 0.4:
            # A concurrent takeover and bump give two primaries of one shard the same epoch.
            primary = self._pick_random_process(primaries)
            replicas = [
                p
                for p in self.world.live_processes()
                if primary is not None and p.myself.replica_of == primary.node_id
            ]
            replica = self._pick_random_process(replicas)
            if replica is not None and primary is not None:
                self._run_command(replica, commands.Failover(force=True, takeover=True))
                self._run_command(primary, commands.BumpEpoch())

    def do_publish(self) -> None:
        """Publish a message on the cluster bus from every node."""
        for process in self.world.live_processes():
            self._run_command(process, commands.PublishToNodes(b"news", b"hello", sharded=False))

    def do_replicate(self) -> None:
        """Point a replica at a random primary."""
        self.world.record_fault_change()
        replica = self._pick_random_process(
            [p for p in self.world.live_processes() if p.myself.is_replica]
        )
        primary = self._pick_random_process(
            [p for p in self.world.live_processes() if p.myself.is_primary]
        )
        if replica is not None and primary is not None:
            self._run_command(replica, commands.Replicate(primary.node_id))

    # ---- moving a slot ----

    def do_reshard(self) -> None:
        """Migrate a slot that clients write to, one command at a time."""
        bounds = self.world.options.slot_bounds
        slot = bounds[self.rng.randrange(len(bounds) - 1)] + self.rng.randrange(
            WRITTEN_SLOTS_PER_PRIMARY
        )
        if slot in self.migrating_slots:
            return
        owners = [p for p in self.world.live_processes() if p.myself.slot_mask >> slot & 1]
        targets = [
            p for p in self.world.live_processes() if p.myself.is_primary and p.myself.slot_mask
        ]
        source, target = self._pick_random_process(owners), self._pick_random_process(targets)
        if source is None or target is None or source is target:
            return
        self.migrating_slots.add(slot)
        if not self.world.is_fault_free_for(self.world.options.node_timeout_ms):
            self.world.interrupted_migration_slots.add(slot)
        others = [p for p in targets if p is not source and p is not target]
        steps: list[Callable[[], object]] = [
            lambda: self._run_command(target, commands.SetSlotImporting(slot, source.node_id)),
            lambda: self._run_command(source, commands.SetSlotMigrating(slot, target.node_id)),
            lambda: self._move_keys(source, target, slot),
            lambda: self._assign_slot(source, target, slot),
        ]
        if self.rng.random() < 0.5:

            def tell(primary: Process) -> Callable[[], object]:
                return lambda: self._run_command(
                    primary, commands.SetSlotNode(slot, target.node_id)
                )

            steps += map(tell, others)
        if self.rng.random() < 0.5:
            steps.append(lambda: self._run_command(source, commands.BumpEpoch()))
        self._run_next_reshard_step(steps, (slot, self.world.queue.now))

    def _run_next_reshard_step(
        self, steps: list[Callable[[], object]], migration: tuple[int, int]
    ) -> None:
        slot, started_at = migration
        if self.is_stopped:
            return
        if not self.world.is_fault_free_for(self.world.queue.now - started_at):
            self.world.interrupted_migration_slots.add(slot)
        if not steps:
            self.migrating_slots.discard(slot)
            return
        if self.rng.random() < ABANDON_RESHARD_PROBABILITY:
            self.world.interrupted_migration_slots.add(slot)
            return
        remaining = steps if steps[0]() is _RETRY else steps[1:]
        when = self.world.queue.now + self.rng.randrange(MAX_RESHARD_STEP_DELAY_MS)
        self.world.queue.push(when, self._run_next_reshard_step, remaining, migration)

    def _assign_slot(self, source: Process, target: Process, slot: int) -> None:
        """Assign the slot on both nodes. If the source goes first, the slot is briefly unowned."""
        request = commands.SetSlotNode(slot, target.node_id)
        first, second = (target, source) if self.rng.random() < 0.7 else (source, target)
        if not self._run_command(first, request):
            # A tool gives up when its command is rejected.
            self.world.interrupted_migration_slots.add(slot)
            return
        when = self.world.queue.now + self.rng.randrange(MAX_RESHARD_STEP_DELAY_MS)
        if second is source:
            self.world.queue.push(when, self._run_command, source, request)
        else:
            self.world.queue.push(when, self._retry_slot_assignment, target, slot)

    def _retry_slot_assignment(self, target: Process, slot: int) -> None:
        """Retry assigning a slot that its source has already released until a node owns it."""
        if any(p.is_up and p.myself.slot_mask >> slot & 1 for p in self.world.processes):
            return
        if not target.is_responsive or target.myself.is_replica:
            candidates = [
                p for p in self.world.live_processes() if p.myself.is_primary and p.myself.slot_mask
            ]
            target = self._pick_random_process(candidates) or target
        if target.is_responsive:
            self.world.interrupted_migration_slots.add(slot)
            self._run_command(target, commands.SetSlotNode(slot, target.node_id))
        when = self.world.queue.now + MAX_RESHARD_STEP_DELAY_MS
        self.world.queue.push(when, self._retry_slot_assignment, target, slot)

    def repair_cluster(self) -> bool:
        """Repair problems that require an operator, and return whether there were any."""
        has_introduced = self._meet_lost_nodes()
        return self._assign_unowned_slots() or has_introduced

    def _meet_lost_nodes(self) -> bool:
        """Send MEET for nodes that lost contact by changing addresses at the same time."""
        live = self.world.live_processes()
        found = live[:1]
        for process in found:
            found += [
                other
                for other in live
                if other not in found
                and (
                    _has_current_address_of_peer(process, other)
                    or _has_current_address_of_peer(other, process)
                )
            ]
        lost = [process for process in live if process not in found]
        for process in lost:
            self._run_command(live[0], commands.MeetNode(process.ip, PORT, process.config.cport))
        return bool(lost)

    def _assign_unowned_slots(self) -> bool:
        """Assign slots left unowned by an aborted migration, like `redis-cli --cluster fix`."""
        live = self.world.live_processes()
        primaries = [p for p in live if p.myself.is_primary and p.myself.slot_mask]
        orphans = [
            slot
            for slot in sorted(self.world.interrupted_migration_slots)
            if not any(p.myself.slot_mask >> slot & 1 for p in live)
        ]
        for slot in orphans:
            for process in live:
                self._run_command(process, commands.DelSlots((slot,)))
            self._run_command(primaries[0], commands.AddSlots((slot,)))
            self._run_command(primaries[0], commands.BumpEpoch())
        return bool(orphans)

    def _move_keys(self, source: Process, target: Process, slot: int) -> object:
        """Move all keys in one step. MIGRATE only deletes a key once the target has it."""
        if not source.is_responsive or not target.is_responsive:
            return None
        if source.core.state.migrating_to.get(slot) != target.node_id:
            return None
        if slot not in target.core.state.importing_from:
            return None
        if source.is_write_paused() or target.is_write_paused():
            return _RETRY
        now = self.world.queue.now
        writes = source.data.writes_by_slot.get(slot, set())
        if writes:
            target.data.append(DataChange(now, slot, tuple(sorted(writes))))
            source.data.append(DataChange(now, slot, clears_slot=True))
            for number in sorted(writes):
                # The target is responsible for this write from now on.
                self.world.acknowledged_writes[number].acknowledged_at = now
                self.world.acknowledged_writes[number].node_index = target.index
        return None


def _has_current_address_of_peer(process: Process, other: Process) -> bool:
    """Return whether `process` has the current address of `other`."""
    node = process.core.state.nodes.get(other.node_id)
    return node is not None and (node.ip, node.cport) == (other.ip, other.config.cport)
