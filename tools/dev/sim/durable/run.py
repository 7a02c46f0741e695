"""A single run: a period of faults, followed by a period in which all shards must recover."""

from operator import itemgetter
from typing import Final

from attrs import define

from ..common.bug_injection import disable_core_assertions, inject_bugs
from ..common.verdict import NotConverged, SimulationOutcome, Verdict
from .bugs import BUGS
from .faults import DurableFaultInjector
from .swarm import Options
from .world import WARMUP_MS, World

#: After the faults end, each shard must serve within 1.25 node timeouts plus this margin.
RECOVERY_MARGIN_MS: Final = 600


@define(eq=False)
class DurableRunOutcome(SimulationOutcome):
    """The result of a run with durable shards."""

    reply_count: int = 0

    @property
    def summary_line(self) -> str:
        """A one-line summary."""
        if self.verdict is Verdict.OK:
            return f"seed {self.seed}: ok, {self.reply_count} replies"
        return super().summary_line


class Run:
    """A single run. `world` can be inspected afterward."""

    def __init__(self, options: Options) -> None:
        self.options = options
        self.outcome = DurableRunOutcome(options.seed)

    def run(self) -> DurableRunOutcome:
        """Run the simulation and return its outcome."""
        outcome = self.outcome
        bug = self.options.bug
        with (
            outcome.capture_verdict(),
            inject_bugs(*([BUGS[bug], disable_core_assertions] if bug else [])),
        ):
            self.world = World(self.options)
            self.faults = DurableFaultInjector(self.world)
            self._run_phases()
        outcome.simulated_ms = self.world.queue.now
        outcome.message_count = self.world.network.message_count
        outcome.reply_count = self.world.reply_count
        return outcome

    def trace_lines(self) -> list[str]:
        """Return a chronological trace of the faults and the nodes' events."""
        lines = [(at, f"{name} {event}") for at, name, event in self.world.event_trace]
        lines += [(at, f"** {description}") for at, description in self.faults.fault_log]
        return [f"{at:>8} {text}" for at, text in sorted(lines, key=itemgetter(0))]

    def _run_phases(self) -> None:
        world = self.world
        options = self.options
        world.start_clients()
        world.run(WARMUP_MS)
        world.last_reply_at = world.queue.now
        self.faults.start(options.fault_phase_ms)
        world.run(options.fault_phase_ms)
        world.heal()
        if not options.has_reliable_leases:
            return  # With such clocks, elections may repeat forever.
        self._check_recovery()
        world.are_clients_running = False
        world.run(2 * options.timeout_ms + 2 * options.full_sync_ms)
        held = [node.name for node in world.nodes if node.is_up and node.replies.count]
        if held:
            raise NotConverged("alive", f"{', '.join(held)} holds replies for ever")

    def _check_recovery(self) -> None:
        """Check that every key becomes writable again in time."""
        world = self.world
        options = self.options
        network = world.network
        delay_ms = network.latency_ms + network.jitter_ms + 200 * (network.loss_percent > 0)
        limit_ms = (
            options.timeout_ms * 5 // 4
            + RECOVERY_MARGIN_MS
            + 16 * delay_ms
            + 2 * options.full_sync_ms
        )
        started_at = world.queue.now
        while True:
            world.run(50)
            unserved_keys = [key for key in world.keys if not self._is_key_writable(key)]
            if not unserved_keys:
                return
            if world.queue.now - started_at > limit_ms:
                raise NotConverged(
                    "alive", f"nobody serves key {unserved_keys[0]} after {limit_ms} ms"
                )

    def _is_key_writable(self, key: int) -> bool:
        """Return whether any node can commit writes to a key."""
        return any(
            node.consensus_member is not None
            and node.serves_key(key)
            and node.consensus_member.commit_offset
            >= node.consensus_member.state.config_history[-1].end_offset
            for node in self.world.nodes
            if node.is_primary
        )
