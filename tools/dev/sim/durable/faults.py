"""Faults and operator actions for durable shards. `swarm.FAULT_DESCRIPTIONS` lists the kinds.

Each fault ends after a random time, or when `World.heal` is called.
"""

import random
from collections.abc import Callable

from clustrio.node.durable.raft.membership_changes import (
    AddMember,
    RemoveMember,
    SetWitness,
    ShardChange,
)

from .moves import migrate_slots
from .node import Node
from .shutdown import stop_gracefully
from .world import World


class DurableFaultInjector:
    """The fault injector for one run."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.rng = random.Random(f"faults {world.options.seed}")
        self.fault_phase_ends_at = 0
        #: With `reply_deadline_ms`, no fault is injected before this time, so the cluster can
        #: recover.
        self.no_faults_until = 0
        self.fault_methods = [
            getattr(self, f"do_{kind.replace('-', '_')}") for kind in world.options.faults
        ]
        self.fault_log: list[tuple[int, str]] = []
        if "double-kill" in world.options.faults:
            world.on_elected = self._maybe_kill_new_primary

    def start(self, duration_ms: int) -> None:
        """Inject faults for the given duration."""
        self.fault_phase_ends_at = self.world.queue.now + duration_ms
        self._schedule_next_fault()

    def _schedule_next_fault(self) -> None:
        when = (
            self.world.queue.now + 1 + self.rng.randrange(2 * self.world.options.fault_interval_ms)
        )
        self.world.queue.push(when, self._inject_random_fault, None, None)

    def _inject_random_fault(self, unused_first: None, unused_second: None) -> None:
        if self.world.queue.now < self.fault_phase_ends_at and self.fault_methods:
            if self.world.queue.now >= self.no_faults_until:
                self.rng.choice(self.fault_methods)()
            self._schedule_next_fault()

    def _log_and_schedule_undo(self, description: str, undo: Callable[[], None]) -> None:
        self.fault_log.append((self.world.queue.now, description))

        def end(unused_first: None, unused_second: None) -> None:
            if self.world.queue.now < self.fault_phase_ends_at:
                undo()

        options = self.world.options
        length_ms = 1 + self.rng.randrange(2 * options.fault_length_ms)
        if options.reply_deadline_ms:
            self.no_faults_until = self.world.queue.now + length_ms + options.reply_deadline_ms
        self.world.queue.push(self.world.queue.now + length_ms, end, None, None)

    def _random_node(self) -> Node:
        """Return a random node, preferring primaries."""
        primaries = [node for node in self.world.nodes if node.is_primary]
        return self.rng.choice(
            primaries if primaries and self.rng.random() < 0.5 else self.world.nodes
        )

    def _maybe_kill_new_primary(self, node: Node) -> None:
        """Kill a newly elected primary within a few network delays, with 70% probability."""
        network = self.world.network
        queue = self.world.queue

        def kill(boot: int, unused_first: None) -> None:
            if queue.now < self.fault_phase_ends_at and node.boot_count == boot and node.is_up:
                self._kill(node)

        if self.rng.random() < 0.7:
            delay_ms = self.rng.randrange(4 * (network.latency_ms + network.jitter_ms))
            queue.push(queue.now + delay_ms, kill, node.boot_count, None)

    # ---- processes -----------------------------------------------------------------------------

    def do_kill(self) -> None:
        """Kill a process."""
        self._kill(self._random_node())

    def _kill(self, node: Node) -> None:
        self.world.crash(node)
        self._log_and_schedule_undo(f"kill {node.name}", lambda: self.world.restart(node))

    def do_double_kill(self) -> None:
        """Kill a process. Its successor may be killed shortly after being elected."""
        self.do_kill()

    def do_restart(self) -> None:
        """Kill a process and restart it immediately."""
        node = self._random_node()
        self.world.crash(node)

        def start(unused_first: None, unused_second: None) -> None:
            self.world.restart(node)

        self.fault_log.append((self.world.queue.now, f"restart {node.name}"))
        self.world.queue.push(self.world.queue.now + self.rng.randrange(1, 50), start, None, None)

    def do_stop(self) -> None:
        """Shut down a process gracefully."""
        node = self._random_node()
        if node.is_responsive:
            has_fault_ended = False

            def start() -> None:
                nonlocal has_fault_ended
                has_fault_ended = True
                self.world.restart(node)

            def on_stopped() -> None:
                if has_fault_ended:
                    self.world.restart(node)

            stop_gracefully(self.world, node, on_stopped)
            self._log_and_schedule_undo(f"stop {node.name}", start)

    def do_power(self) -> None:
        """Power off a machine, unless another node of its shard is down or has an
        incomplete log.
        """
        node = self._random_node()
        others = [each for each in self.world.nodes_of(node.shard_id) if each is not node]
        # In a two-member shard, neither member can be elected while one log is incomplete.
        is_pair = any(
            len(each.shard_member_names) == 2 and not each.has_witness for each in [node, *others]
        )
        if (
            node.is_up
            and not is_pair
            and all(each.is_up and each.has_all_acked_entries for each in others)
        ):
            self.world.crash(node, power_loss=True)
            self._log_and_schedule_undo(f"power off {node.name}", lambda: self.world.restart(node))

    def do_pause(self) -> None:
        """Freeze a process."""
        node = self._random_node()
        if node.is_responsive:
            node.is_paused = True
            self._log_and_schedule_undo(f"freeze {node.name}", lambda: resume_if_paused(node))

    def do_disk_latency(self) -> None:
        """Slow down a disk."""
        node = self._random_node()
        node.disk_delay_ms = self.rng.randrange(1, 500)

        def hurry() -> None:
            node.disk_delay_ms = 0

        self._log_and_schedule_undo(f"slow disk {node.name}", hurry)

    # ---- network -------------------------------------------------------------------------------

    def _cut_links(self, description: str, directed_links: list[tuple[int, int]]) -> None:
        self._log_and_schedule_undo(description, self.world.network.cut_directions(directed_links))

    def do_isolate(self) -> None:
        """Partition one node from all others."""
        node = self._random_node()
        others = [other.index for other in self.world.nodes if other is not node]
        directed_links = [
            link for other in others for link in ((node.index, other), (other, node.index))
        ]
        self._cut_links(f"cut off {node.name}", directed_links)

    def do_pair_partition(self) -> None:
        """Cut the connection between two nodes."""
        one, other = self._random_node(), self.rng.choice(self.world.nodes)
        if one is not other:
            directed_links = [(one.index, other.index), (other.index, one.index)]
            self._cut_links(f"cut {one.name} {other.name}", directed_links)

    def do_one_way(self) -> None:
        """Block a node's packets in one direction."""
        node = self._random_node()
        is_outwards = self.rng.random() < 0.5
        directed_links = [
            (node.index, other.index) if is_outwards else (other.index, node.index)
            for other in self.world.nodes
            if other is not node and self.rng.random() < 0.7
        ]
        self._cut_links(f"one-way {node.name}", directed_links)

    # ---- operators -----------------------------------------------------------------------------

    def _random_primary(self) -> Node | None:
        primaries = [node for node in self.world.nodes if node.is_primary and node.is_responsive]
        return self.rng.choice(primaries) if primaries else None

    def do_resign(self) -> None:
        """Ask a primary to hand over to another member."""
        node = self._random_primary()
        if node is None or node.consensus_member is None:
            return
        successor = self.rng.choice(node.consensus_member.state.config_history[-1].config.members)
        if successor != node.name:
            self._retry_until_accepted(
                node, f"resign for {successor}", lambda: self._transfer_leadership(node, successor)
            )

    def _transfer_leadership(self, node: Node, successor: str) -> bool:
        assert node.consensus_member is not None
        has_resigned, outputs = node.consensus_member.transfer_leadership_to(successor, node.now)
        node.apply_outputs(outputs)
        return has_resigned

    def do_membership(self) -> None:
        """Change a shard's members or its witness."""
        node = self._random_primary()
        if node is None or node.consensus_member is None:
            return
        change = self._random_membership_change(node)
        self._retry_until_accepted(
            node, str(change), lambda: self._request_membership_change(node, change)
        )

    def _random_membership_change(self, node: Node) -> ShardChange:
        rng = self.rng
        world = self.world
        assert node.consensus_member is not None
        config = node.consensus_member.state.config_history[-1].config
        insiders = [each.name for each in world.nodes_of(node.shard_id)]
        outsiders = [each.name for each in world.nodes if each.name not in insiders]
        dead = [name for name in config.members if not world.node(name).is_responsive]
        if dead and rng.random() < 0.5:
            return RemoveMember(dead[0])
        if len(config.members) == 2 and rng.random() < 0.7:
            return SetWitness(None if config.witness else rng.choice([*outsiders, None]))
        if len(config.members) > 2 and rng.random() < 0.5:
            return RemoveMember(rng.choice(config.members))
        return AddMember(rng.choice(insiders))

    def _request_membership_change(self, node: Node, change: ShardChange) -> bool:
        assert node.consensus_member is not None
        dead = [name for name in node.shard_member_names if not self.world.node(name).is_up]
        if isinstance(change, RemoveMember) and dead and change.node_id not in dead:
            return False  # A careful operator waits: two members need each other.
        if isinstance(change, AddMember) and self.world.node(change.node_id).lost_power:
            return False  # Its log will be incomplete, which could break the quorum.
        refusal, outputs = node.consensus_member.apply_config_change(change, node.now)
        node.apply_outputs(outputs)
        return refusal is None

    def _retry_until_accepted(
        self, node: Node, description: str, action: Callable[[], bool], times: int = 20
    ) -> None:
        """Retry `action` until the node accepts it, up to `times` attempts."""
        if not node.is_primary or not node.is_responsive or times == 0:
            return
        if action():
            self.fault_log.append((self.world.queue.now, f"{node.name}: {description}"))
            return
        when = self.world.queue.now + 50
        self.world.queue.push(
            when,
            lambda *_: self._retry_until_accepted(node, description, action, times - 1),
            None,
            None,
        )

    def do_move_slots(self) -> None:
        """Move slots to another shard."""
        source = self._random_primary()
        shards = [shard for shard in self.world.shard_ids if source and shard != source.shard_id]
        if source is not None and shards:
            target = self.rng.choice(shards)
            keys = [key for key in self.world.keys if source.serves_key(key)]
            moved = self.rng.sample(keys, self.rng.randrange(len(keys) + 1))
            if moved:
                self.fault_log.append((self.world.queue.now, f"move {moved} to {target}"))
                migrate_slots(
                    self.world, source, target, moved, drops_imported_keys=self.rng.random() < 0.1
                )


def resume_if_paused(node: Node) -> None:
    """Resume the process if it's paused."""
    if node.is_paused:
        node.resume()
