"""Episodes that aim at suspicions, votes, promotions and fencing.

Each starts in a healthy cluster, so it can require more than the general invariants do.
"""

from collections.abc import Callable
from random import Random
from typing import Any, Final

from clustrio.gossip.model import events
from clustrio.node.durable.raft.messages import VoteRequest
from clustrio.node.protocol_events import ProtocolEvent, ShardMessageSent

from ..common.verdict import NotConverged, Violation
from .checks.stored_writes import UNTRACKED_KEY_MARKER
from .cluster import Cluster, Node
from .faults import FaultInjector
from .load import ClientLoad
from .swarm import ClusterKind, Settings

_WRITE_INTERVAL_S: Final = 0.08

_Episode = Callable[[str, Node], None]


def _time_to_give_up_s(node: Node) -> float:
    """Return when a planner may give up on silent nodes, or 0 if that takes too long to wait."""
    return 5 if node.directives.get("cluster_replace_after") == 4 else 0


class ElectionEpisodes:
    """Each episode takes a tag and its primary, which the other nodes must be able to replace."""

    def __init__(
        self,
        cluster: Cluster,
        settings: Settings,
        load: ClientLoad,
        faults: FaultInjector,
    ) -> None:
        self._cluster = cluster
        self._settings = settings
        self._client_load = load
        self._faults = faults
        self._timeout_s = settings.node_timeout_s
        self._rng = Random(f"elections {cluster.seed}")
        self._played: list[_Episode] = []

    def play_next(self, tag: str, primary: Node) -> None:
        """Play one of the applicable episodes that this run has played least often."""
        episodes: list[_Episode] = [self._healing_partition, self._lost_votes]
        if self._timeout_s >= 2:
            episodes.append(self._busy_primary)
        if self._settings.kind is not ClusterKind.DURABLE:
            episodes += [self._minority, self._rival_candidates, self._slow_manual_failover]
            episodes += [self._lost_claim, self._late_replies, self._stall_under_load]
            if len(primary.replicas) > 1:
                episodes += [self._stale_candidate, self._unequal_candidates]
        if self._settings.kind is ClusterKind.MANAGED:
            episodes.append(self._no_majority)
        if len(self._settings.layout.alternating_shapes) > 1:
            episodes.append(self._shapes_in_turn)
        self._rng.shuffle(episodes)
        episode = min(episodes, key=self._played.count)
        self._played.append(episode)
        self._cluster.log_line("app", f"== election:{episode.__name__.replace('_', ' ')}")
        episode(tag, primary)

    def play_slow_pipeline(self, tag: str, primary: Node) -> None:
        """Send slow transactions together. None may start after the primary's lease has ended."""
        cluster = self._cluster
        rng = self._rng
        lease_s = self._settings.lease_s
        total_s = lease_s + rng.uniform(0.5, 3)
        count = rng.choice([5, 20, 60])
        each_s = total_s / count
        key = f"{tag}{UNTRACKED_KEY_MARKER}slow"
        commands = [("MULTI",), ("INCR", key), ("DEBUG", "SLEEP", str(each_s)), ("EXEC",)] * count
        if is_cut_off := rng.random() < 0.6:
            cluster.isolate(primary)
        primary.log_action(f"receives {count} transactions of {each_s:.2f} s each")
        replies: list[Any] = []
        task = cluster.spawn(cluster.new_client(3600).pipeline(primary.ip, commands, replies))
        cluster.record_disturbance(primary, seconds=total_s + 0.5)
        cluster.run(total_s + 0.5)
        # The other checks use the time of the world, which stands still while a process is busy.
        last_start_s = (sum(isinstance(reply, list) for reply in replies) - 1) * each_s
        if is_cut_off and last_start_s > lease_s:
            text = f"{primary} acknowledged a transaction that started {last_start_s:.2f} s"
            raise Violation("lease", f"{text} into a partition")
        cluster.heal()
        deadline_s = cluster.now + 2 * total_s + 5 * self._timeout_s + 3
        while not task.is_done:
            if cluster.now > deadline_s:
                raise NotConverged("progress", f"{primary} doesn't finish a slow pipeline")
            cluster.record_disturbance(primary, seconds=0.1)
            cluster.run(0.1)

    def _successor(self, tag: str, primary: Node) -> Node | None:
        others = self._faults.other_nodes(primary)
        return next((node for node in others if node.is_primary and node.owns_key(tag)), None)

    def _keep_writing(self, tag: str, node: Node, seconds: float) -> None:
        for _ in range(round(seconds / _WRITE_INTERVAL_S)):
            self._client_load.send_to_node(node, tag)
            self._cluster.run(_WRITE_INTERVAL_S)

    def _run_until_event(self, *types: type) -> Node | None:
        """Return the first node with such an event, before its packets have arrived anywhere."""
        nodes: list[Node] = []

        def observe(node: Node, event: ProtocolEvent) -> None:
            if isinstance(event.message if isinstance(event, ShardMessageSent) else event, types):
                nodes.append(node)

        self._cluster.event_observers.append(observe)
        self._cluster.run(2 * self._timeout_s + 1, lambda: nodes)
        self._cluster.event_observers.remove(observe)
        return nodes[0] if nodes else None

    def _busy_primary(self, tag: str, primary: Node) -> None:
        """A process that stalls for less than the node timeout must keep its role."""
        cluster = self._cluster
        started_s = self._cluster.now
        primary.pause()
        cluster.run(0.7 * self._timeout_s)
        successor = self._successor(tag, primary)
        primary.resume()
        # After a network fault, the timeout may have started earlier, because TCP backs off.
        since_s = started_s - 2 * self._timeout_s
        if successor and not cluster.was_unreachable(primary, successor, since_s):
            raise Violation("busy process", f"{primary} was replaced before the node timeout")

    def _healing_partition(self, tag: str, primary: Node) -> None:
        """A primary returns at one step of its replacement, maybe not to its replicas."""
        cluster = self._cluster
        rng = self._rng
        replicas = primary.replicas
        self._client_load.send_burst(tag, 6)
        cluster.run(cluster.latency_s * rng.uniform(0, 12))
        if rng.random() < 0.3:
            primary.suspend_machine()
        else:
            cluster.isolate(primary)
        steps = [events.NodeSuspected, events.VotesAsked, events.VoteGranted, events.ElectionWon]
        self._run_until_event(rng.choice(steps), VoteRequest)
        if rng.random() < 0.5:
            for replica in replicas:
                self._faults.hold_packets(replica, [primary], 1.5, is_bus=True)
        cluster.heal()
        self._faults.resume(primary)
        self._keep_writing(tag, primary, 0.8)

    def _lost_claim(self, tag: str, primary: Node) -> None:
        """A replica wins, but disappears before its claim arrives, and the primary returns."""
        cluster = self._cluster
        rng = self._rng
        cluster.isolate(primary)
        winner = self._run_until_event(events.ElectionWon)
        cluster.heal()
        if winner is None:
            return
        cluster.isolate(winner)
        self._keep_writing(tag, winner, 0.25)
        if rng.random() < 0.4:
            self._faults.inject("restart", rng.choice(cluster.nodes))
        # The primary waits for the winner for up to five seconds before it cancels the election.
        for _ in range(8):
            for node in (primary, winner):
                self._client_load.send_to_node(node, tag)
            cluster.run(min(self._timeout_s, 5) / 8 + 0.2)
        cluster.heal()

    def _late_replies(self, tag: str, primary: Node) -> None:
        """Replies that predate an election keep reaching the primary after it."""
        self._faults.inject("late-packets", primary)
        self._keep_writing(tag, primary, 2 * min(1, self._timeout_s))
        for _ in range(50):
            if self._faults.have_all_ended or not primary.owns_key(tag):
                return
            self._keep_writing(tag, primary, _WRITE_INTERVAL_S)

    def _stall_under_load(self, tag: str, primary: Node) -> None:
        """A busy primary stalls until it is replaced, with requests waiting in its sockets."""
        cluster = self._cluster
        rng = self._rng
        # Only the connections that it has already accepted are served before its timers.
        for _ in range(3):
            self._client_load.send_to_node(primary, tag)
        cluster.run(20 * cluster.latency_s)
        rng.choice([primary.pause, primary.suspend_machine])()
        for _ in range(3):
            self._client_load.send_to_node(primary, tag)
        cluster.run_until(lambda: self._successor(tag, primary), 2 * self._timeout_s + 1)
        cluster.run(min(self._settings.lease_s, 2) * rng.uniform(0, 2))
        primary.resume(was_busy=True)
        self._keep_writing(tag, primary, 0.25)

    def _lost_votes(self, tag: str, primary: Node) -> None:
        """The first vote requests never arrive, and the primary must still be replaced."""
        cluster = self._cluster
        primary.pause()
        if candidate := self._run_until_event(events.VotesAsked, VoteRequest):
            cluster.cut([candidate], self._faults.other_nodes(candidate, primary), "reject")
            cluster.run(10 * cluster.latency_s)
            cluster.heal()
            if not cluster.run_until(
                lambda: self._successor(tag, primary), 8 * max(self._timeout_s, 1)
            ):
                raise NotConverged("progress", f"{candidate} didn't repeat its election")
        primary.resume()

    def _minority(self, tag: str, primary: Node) -> None:
        """A primary that is cut off, if possible with one replica, must stop in time."""
        cluster = self._cluster
        rng = self._rng
        state = primary.gossip_state
        side = [primary, *primary.replicas[1:2]]
        cut_s = cluster.now
        lease_s = self._settings.lease_s
        cluster.isolate(*side)
        cluster.run(max(0, lease_s - 0.8))
        self._keep_writing(tag, primary, 1.1)
        last = self._client_load.last_acked_write_by_tag.get(tag)
        if last and last.node_name == primary.name and last.started_s > cut_s + lease_s:
            text = f"{primary} acknowledged a write {last.started_s - cut_s:.2f} s into a partition"
            raise Violation("fencing", text)
        if rng.random() < 0.6:
            for _ in range(4):
                self._client_load.send_to_node(primary, tag)
                cluster.run((1.5 * self._timeout_s + _time_to_give_up_s(primary)) / 4)
            if primary.owns_key(tag) and state.availability.serves_clients:
                raise Violation("split brain", f"{primary} still serves in a minority")
        cluster.heal()

    def _no_majority(self, tag: str, primary: Node) -> None:
        """No node reaches any other, so no planner may promote or forget one."""
        cluster = self._cluster
        cluster.cut(cluster.nodes, cluster.nodes)
        cluster.run(1.5 * self._timeout_s + 1.5 + _time_to_give_up_s(primary))
        for node in (primary, *primary.replicas):
            if node.gossip_state.availability.serves_clients:
                raise Violation("split brain", f"{node} serves without reaching any other node")
        cluster.heal()

    def _shapes_in_turn(self, tag: str, primary: Node) -> None:
        """Two nodes declare shapes in turn, and the latest one must win each time."""
        cluster = self._cluster
        first = self._rng.choice(primary.replicas)
        # The last declaration may have been lost or overtaken. If the current shape were declared
        # again, nothing would wait for that command, and it would race with the next one.
        self._faults.shape = primary.shape
        for node in (first, primary, first):
            self._faults.reshape(node)
            if not cluster.run_until(
                lambda: all(each.shape == self._faults.shape for each in cluster.nodes),
                5 * self._timeout_s + 3,
            ):
                raise Violation("shape", f"the cluster ignored the shape {self._faults.shape}")

    def _rival_candidates(self, tag: str, primary: Node) -> None:
        """Two replicas stand in the same epoch, and a node restarts right after its vote."""
        replicas = [node for node in self._cluster.nodes if node.primary]
        for replica in self._rng.sample(replicas, min(2, len(replicas))):
            self._faults.force_failover(replica)
        if (voter := self._run_until_event(events.VoteGranted)) and self._rng.random() < 0.5:
            self._faults.inject("restart", voter)
        self._keep_writing(tag, primary, 0.3)

    def _slow_manual_failover(self, tag: str, primary: Node) -> None:
        """A replica needs a second to catch up with its paused primary."""
        replica = self._rng.choice(primary.replicas)
        self._faults.hold_packets(primary, [replica], 1.1, is_bus=False)
        self._keep_writing(tag, primary, 0.1)
        self._faults.send_operator_command(replica, "CLUSTER", "FAILOVER")
        self._keep_writing(tag, primary, 1.1)

    def _stale_candidate(self, tag: str, primary: Node) -> None:
        """A replica that has missed the promotion of its sibling requests votes repeatedly."""
        stale, sibling = self._rng.sample(primary.replicas, 2)
        for node in self._faults.other_nodes(stale):
            self._faults.hold_packets(node, [stale], 0.8, is_bus=True)
        self._faults.send_operator_command(sibling, "CLUSTER", "FAILOVER")
        for _ in range(2):
            self._keep_writing(tag, sibling, 0.25)
            self._faults.force_failover(stale)
        self._cluster.run(0.3)

    def _unequal_candidates(self, tag: str, primary: Node) -> None:
        """A primary hangs while only some of its replicas have its last writes."""
        behind = self._rng.choice(primary.replicas)
        seconds = 2 * self._timeout_s + 1
        self._faults.hold_packets(primary, [behind], seconds, is_bus=False)
        self._keep_writing(tag, primary, 0.25)
        primary.pause()
        self._cluster.run_until(lambda: self._successor(tag, primary), seconds)
        primary.resume()
