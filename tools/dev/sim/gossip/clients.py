"""Simulated clients that write continuously, follow redirects and record acknowledgments.

A client sends each write to the last known owner of the slot, and gives up after a few redirects.
Clients can reach every working node, including nodes that are partitioned from their peers.
"""

import random
from typing import Final

from .data import DataChange
from .process import Process
from .world import World
from .writes import AcknowledgedWrite

WRITTEN_SLOTS_PER_PRIMARY: Final = 4
MAX_REDIRECTS: Final = 4


class SimulatedClients:
    """All the clients of a run."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.rng = random.Random(f"clients {world.options.seed}")
        bounds = world.options.slot_bounds
        self.written_slots = [
            first + step for first in bounds[:-1] for step in range(WRITTEN_SLOTS_PER_PRIMARY)
        ]
        self.cached_slot_owners: dict[int, Process] = {}
        self.refused_write_count = 0
        self.is_running = True

    def start(self) -> None:
        """Start writing."""
        self.world.queue.push(self.world.queue.now, self._write_periodically, None, None)

    def _write_periodically(self, unused_first: None, unused_second: None) -> None:
        if self.is_running:
            slot = self.written_slots[self.rng.randrange(len(self.written_slots))]
            self.write(slot)
            when = self.world.queue.now + self.world.options.write_interval_ms
            self.world.queue.push(when, self._write_periodically, None, None)

    def write(self, slot: int) -> bool:
        """Send a write, and return whether it was acknowledged."""
        world = self.world
        process = self.cached_slot_owners.get(slot)
        if process is None or not process.is_responsive:
            process = world.processes[self.rng.randrange(len(world.processes))]
        for _ in range(MAX_REDIRECTS):
            if not process.is_responsive:
                break
            if process.may_write(slot):
                process = self._follow_ask_redirect(process, slot)
                if process is None:
                    break
                self._apply_and_acknowledge_write(process, slot)
                return True
            owner = process.core.state.owner_of(slot)
            if owner is None or owner.node_id == process.node_id:
                break
            process = world.processes_by_id[owner.node_id]
        self.cached_slot_owners.pop(slot, None)
        self.refused_write_count += 1
        return False

    def _follow_ask_redirect(self, process: Process, slot: int) -> Process | None:
        """Return the node that accepts a new key, if any. For a migrating slot, that's
        the target.
        """
        target_id = process.core.state.migrating_to.get(slot)
        if target_id is None:
            return process
        target = self.world.processes_by_id[target_id]
        if not target.is_responsive or slot not in target.core.state.importing_from:
            return None
        if target.is_write_paused() or not target.core.state.is_ok:
            return None
        return target

    def _apply_and_acknowledge_write(self, process: Process, slot: int) -> None:
        world = self.world
        number = len(world.acknowledged_writes)
        now = world.queue.now
        process.data.append(DataChange(now, slot, (number,)))
        self.cached_slot_owners[slot] = process
        world.on_write(AcknowledgedWrite(number, slot, now, process.index))
