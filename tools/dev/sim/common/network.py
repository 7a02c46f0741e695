"""A simulated network that carries arbitrary messages between processes.

* Within a connection, packets arrive in order and exactly once, as with TCP. A lost packet is
  retransmitted and arrives late. There is no ordering between connections.
* When a direction is cut, its packets are queued. They're delivered once it heals, unless the
  connection has been closed by then. Nodes aren't notified of cuts.
* Sending on a connection that no longer exists at the other end causes a reset.
* A connection is refused immediately if no process is listening on the port, or if a firewall
  rejects it. Connecting to a powered-off machine or across a cut gets no response. A proxy in front
  of a dead process accepts the connection and then closes it.
"""

from collections.abc import Callable, Sequence
from typing import Any, Final

from attrs import Factory, define, field

from clustrio.gossip.model import inputs
from clustrio.gossip.model.outputs import CheckHost

from .queue import EventQueue

RETRANSMIT_DELAY_MS: Final = 200
UNREACHABLE_ERROR_DELAY_MS: Final = 1_000
_HOST_CHECK_ROUNDS: Final = 12
_HOST_CHECK_ROUND_MS: Final = 50


@define(eq=False)
class Peer:
    """A process attached to the network."""

    index: int
    #: The name shown in traces.
    name: str
    ip: str
    is_up: bool = field(default=False, init=False)
    has_power: bool = field(default=True, init=False)
    is_paused: bool = field(default=False, init=False)
    resets_connections: bool = field(default=False, init=False)
    is_behind_live_proxy: bool = field(default=False, init=False)
    #: The listening port, or None to accept connections on any port.
    bus_port: int | None = field(default=None, init=False)
    #: The number of times that the process has been started.
    boot_count: int = field(default=0, init=False)
    #: Events that arrived while the process was paused.
    events_queued_while_paused: list[inputs.Input] = field(factory=list, init=False)
    next_inbound_link_id: inputs.LinkId = field(default=-1, init=False)
    pipes: dict[inputs.LinkId, Pipe] = field(factory=dict, init=False)
    #: Messages queued on connections that aren't established yet.
    queued_while_connecting: dict[inputs.LinkId, list[Any]] = field(factory=dict, init=False)

    @property
    def is_responsive(self) -> bool:
        """Whether the process is running and not paused."""
        return self.is_up and not self.is_paused

    def receive(self, event: inputs.Input) -> None:
        """Handle an event, or queue it if the process is paused."""
        if self.is_paused:
            self.events_queued_while_paused.append(event)
        elif self.is_up:
            self.handle_event(event)

    def handle_event(self, event: inputs.Input) -> None:
        """Handle an event. Subclasses must implement this method."""
        raise NotImplementedError

    def boot_process(self) -> None:
        """Start or restart the process, with no connections."""
        self.boot_count += 1
        self.is_up = True
        self.has_power = True
        self.is_paused = False
        self.next_inbound_link_id = -1
        self.pipes.clear()
        self.queued_while_connecting.clear()

    def resume(self) -> None:
        """Resume a paused process and handle the queued events."""
        self.is_paused = False
        waiting = self.events_queued_while_paused
        self.events_queued_while_paused = []
        for event in waiting:
            self.receive(event)


@define(eq=False)
class Pipe:
    """One direction of a connection."""

    source: Peer
    source_link: inputs.LinkId
    source_boot_count: int
    target: Peer
    target_link: inputs.LinkId
    target_boot_count: int
    #: The arrival time of the last packet. Later packets must not overtake it.
    last_arrival_at: int = 0
    #: Packets queued behind a cut. None marks the end of the stream.
    stalled_packets: tuple[Any, ...] = ()


@define(eq=False)
class Network:
    """All connections and the active network faults."""

    queue: EventQueue
    latency_ms: int = 1
    jitter_ms: int = 0
    #: The percentage of packets that are delayed by a TCP retransmission.
    loss_percent: int = 0
    #: Whether connecting to a powered-off machine fails with an error instead of hanging.
    reports_unreachable_hosts: bool = True
    #: A hook that transforms each message in transit, or returns None to drop it.
    transform_message: Callable[[Peer, Peer, Any], Any] | None = None
    peer_by_address: dict[str, Peer] = Factory(dict)
    #: The number of active cuts for each (source, target) pair.
    cut_counts: dict[tuple[int, int], int] = Factory(dict)
    #: The (source, target) pairs for which a firewall rejects connections, once per fault.
    firewall_rejected_pairs: list[tuple[int, int]] = Factory(list)
    #: (process, address) pairs with a refused connection and no successful one since.
    refused_connections: set[tuple[int, str]] = Factory(set)
    #: The running host checks: the observer's index and boot count, and the ID of the node.
    host_checks: set[tuple[int, int, str]] = Factory(set)
    extra_delay_ms: dict[int, int] = Factory(dict)
    stalled_pipes: list[Pipe] = Factory(list)
    message_count: int = 0

    # ---- faults ----

    def is_cut(self, source: Peer, target: Peer) -> bool:
        """Return whether packets from `source` to `target` are blocked."""
        return (source.index, target.index) in self.cut_counts

    def cut(self, source: int, target: int) -> None:
        """Block packets from `source` to `target`."""
        self.cut_counts[source, target] = self.cut_counts.get((source, target), 0) + 1

    def heal(self, source: int, target: int) -> None:
        """Remove one cut from `source` to `target`."""
        remaining = self.cut_counts.get((source, target), 0) - 1
        if remaining > 0:
            self.cut_counts[source, target] = remaining
        else:
            self.cut_counts.pop((source, target), None)

    def cut_directions(self, directions: Sequence[tuple[int, int]]) -> Callable[[], None]:
        """Cut several directions, and return a callback that heals them."""
        for source, target in directions:
            self.cut(source, target)

        def heal() -> None:
            for source, target in directions:
                self.heal(source, target)
            self.retransmit_stalled_packets()

        return heal

    def is_rejected(self, source: Peer, target: Peer) -> bool:
        """Return whether a firewall rejects connections from `source` to `target`."""
        return (source.index, target.index) in self.firewall_rejected_pairs

    def reject_connections(
        self, directions: Sequence[tuple[Peer, Peer]], *, resets: bool
    ) -> Callable[[], None]:
        """Reject new connections, optionally reset open ones, and return an undo callback."""
        for source, target in directions:
            self.firewall_rejected_pairs.append((source.index, target.index))
            for link_id, pipe in list(source.pipes.items()):
                if resets and link_id > 0 and pipe.target is target:
                    self.reset_connection(source, link_id)

        def admit() -> None:
            for source, target in directions:
                self.firewall_rejected_pairs.remove((source.index, target.index))

        return admit

    def heal_all(self) -> None:
        """Remove all network faults."""
        self.firewall_rejected_pairs.clear()
        self.cut_counts.clear()
        self.extra_delay_ms.clear()
        self.retransmit_stalled_packets()

    def retransmit_stalled_packets(self) -> None:
        """Schedule the retransmission of packets whose direction is no longer cut."""
        waiting = self.stalled_pipes
        self.stalled_pipes = []
        for pipe in waiting:
            if self.is_cut(pipe.source, pipe.target):
                self.stalled_pipes.append(pipe)
            else:
                delay_ms = self.queue.rng.randrange(2 * RETRANSMIT_DELAY_MS)
                self.queue.push(self.queue.now + delay_ms, self._retransmit, pipe, None)

    def _retransmit(self, pipe: Pipe, _unused: None) -> None:
        if self.is_cut(pipe.source, pipe.target):
            self.stalled_pipes.append(pipe)
            return
        waiting = pipe.stalled_packets
        pipe.stalled_packets = ()
        for message in waiting:
            self._deliver(pipe, message)

    def reset_connection(self, process: Peer, link_id: inputs.LinkId) -> None:
        """Reset a connection and notify both ends."""
        pipe = process.pipes.get(link_id)
        if pipe is not None:
            self._reset_connection_end(pipe.source, pipe.source_link, pipe.source_boot_count)
            self._reset_connection_end(pipe.target, pipe.target_link, pipe.target_boot_count)

    # ---- connections ----

    def connect(
        self, process: Peer, link_id: inputs.LinkId, ip: str, port: int | None = None
    ) -> None:
        """Start a connection attempt."""
        process.queued_while_connecting[link_id] = []
        boot = process.boot_count
        target = self.peer_by_address.get(ip)
        if target is None or not target.has_power:
            if self.reports_unreachable_hosts:
                when = self.queue.now + UNREACHABLE_ERROR_DELAY_MS
                self.queue.push(when, self._fail_connect, process, (boot, link_id))
            return
        when = (
            self.queue.now
            + self.random_transit_ms(process, target)
            + self.random_transit_ms(target, process)
        )
        self.queue.push(when, self._finish_connect, process, (boot, link_id, target, ip, port))

    def _fail_connect(self, process: Peer, attempt: tuple[int, inputs.LinkId]) -> None:
        boot, link_id = attempt
        if process.boot_count == boot and link_id in process.queued_while_connecting:
            del process.queued_while_connecting[link_id]
            process.receive(inputs.ConnectFailed(link_id))

    def _finish_connect(
        self, process: Peer, attempt: tuple[int, inputs.LinkId, Peer, str, int | None]
    ) -> None:
        boot, link_id, target, ip, port = attempt
        if (
            process.boot_count != boot
            or link_id not in process.queued_while_connecting
            or not target.has_power
        ):
            return
        if self.is_cut(process, target) or self.is_cut(target, process):
            return
        waiting = process.queued_while_connecting.pop(link_id)
        is_listening = target.is_up and target.bus_port in (None, port)
        if self.is_rejected(process, target) or not (is_listening or target.is_behind_live_proxy):
            self.refused_connections.add((process.index, ip))
            process.receive(inputs.ConnectFailed(link_id, is_refused=True))
            return
        if not process.is_paused:
            self.refused_connections.discard((process.index, ip))
        if target.resets_connections or not is_listening:
            process.receive(inputs.LinkEstablished(link_id, process.ip))
            process.receive(inputs.LinkClosed(link_id))
            return
        target_link_id = target.next_inbound_link_id
        target.next_inbound_link_id -= 1
        process.pipes[link_id] = Pipe(
            process, link_id, boot, target, target_link_id, target.boot_count
        )
        target.pipes[target_link_id] = Pipe(
            target, target_link_id, target.boot_count, process, link_id, boot
        )
        target.receive(inputs.LinkAccepted(target_link_id, process.ip, target.ip))
        for message in waiting:
            self.send(process, link_id, message)
        process.receive(inputs.LinkEstablished(link_id, process.ip))

    def check_host(self, process: Peer, order: CheckHost) -> None:
        """Start a host check, unless one is running. A paused or dead process's host answers."""
        key = process.index, process.boot_count, order.node_id

        def run_round(process: Peer, number: int) -> None:
            target = self.peer_by_address.get(order.ip)
            is_silent = (
                target is None
                or not target.has_power
                or self.is_cut(process, target)
                or self.is_cut(target, process)
            )
            if is_silent and number < _HOST_CHECK_ROUNDS:
                number += not process.is_paused
                self.queue.push(self.queue.now + _HOST_CHECK_ROUND_MS, run_round, process, number)
                return
            self.host_checks.remove(key)
            if process.boot_count == key[1]:
                if is_silent:
                    self.refused_connections.add((process.index, order.ip))
                process.receive(
                    inputs.HostChecked(
                        order.node_id, order.ip, order.cport, order.started_at, is_silent
                    )
                )

        if key not in self.host_checks:
            self.host_checks.add(key)
            self.queue.push(self.queue.now + _HOST_CHECK_ROUND_MS, run_round, process, 1)

    def close(self, process: Peer, link_id: inputs.LinkId) -> None:
        """Close one end of a connection. The peer is notified after all pending messages."""
        process.queued_while_connecting.pop(link_id, None)
        pipe = process.pipes.pop(link_id, None)
        if pipe is not None:
            self._schedule_delivery(pipe, None)

    def kill(self, process: Peer, *, power_loss: bool = False) -> None:
        """Kill a process. Its machine closes its connections, unless it has lost power."""
        process.is_up = False
        process.is_paused = False
        process.has_power = not power_loss
        process.events_queued_while_paused.clear()
        if power_loss:
            process.pipes.clear()
        for link_id in list(process.pipes):
            self.close(process, link_id)
        process.queued_while_connecting.clear()

    # ---- packets ----

    def send(self, process: Peer, link_id: inputs.LinkId, message: Any) -> None:
        """Send a message, or queue it if the connection isn't established yet."""
        pipe = process.pipes.get(link_id)
        if pipe is None:
            if link_id in process.queued_while_connecting:
                process.queued_while_connecting[link_id].append(message)
            return
        self.message_count += 1
        if self.transform_message is not None:
            message = self.transform_message(process, pipe.target, message)
            if message is None:
                return
        self._schedule_delivery(pipe, message)

    def _schedule_delivery(self, pipe: Pipe, message: Any) -> None:
        delay_ms = self.random_transit_ms(pipe.source, pipe.target)
        pipe.last_arrival_at = max(pipe.last_arrival_at, self.queue.now + delay_ms)
        self.queue.push(pipe.last_arrival_at, self._deliver, pipe, message)

    def random_transit_ms(self, source: Peer, target: Peer) -> int:
        """Return a random transit time for a packet."""
        delay = self.latency_ms
        rng = self.queue.rng
        if self.jitter_ms:
            delay += rng.randrange(self.jitter_ms)
        if self.loss_percent and rng.randrange(100) < self.loss_percent:
            delay += RETRANSMIT_DELAY_MS
        if self.extra_delay_ms:
            delay += self.extra_delay_ms.get(source.index, 0) + self.extra_delay_ms.get(
                target.index, 0
            )
        return delay

    def _deliver(self, pipe: Pipe, message: Any) -> None:
        target = pipe.target
        if pipe.stalled_packets or (self.cut_counts and self.is_cut(pipe.source, target)):
            if not pipe.stalled_packets:
                self.stalled_pipes.append(pipe)
            pipe.stalled_packets += (message,)
            return
        if not target.has_power:
            return
        reverse_pipe = target.pipes.get(pipe.target_link)
        if target.boot_count != pipe.target_boot_count or reverse_pipe is None:
            if message is not None:
                self._send_reset(pipe)
            return
        if message is None:
            del target.pipes[pipe.target_link]
            target.receive(inputs.LinkClosed(pipe.target_link))
        else:
            target.receive(inputs.MessageReceived(pipe.target_link, message))

    def _send_reset(self, pipe: Pipe) -> None:
        if self.is_cut(pipe.target, pipe.source):
            return
        when = self.queue.now + self.random_transit_ms(pipe.target, pipe.source)
        end = (pipe.source_link, pipe.source_boot_count)
        self.queue.push(when, self._on_reset, pipe.source, end)

    def _on_reset(self, process: Peer, end: tuple[inputs.LinkId, int]) -> None:
        self._reset_connection_end(process, *end)

    def _reset_connection_end(self, process: Peer, link_id: inputs.LinkId, boot: int) -> None:
        if process.boot_count == boot and process.pipes.pop(link_id, None) is not None:
            process.receive(inputs.LinkClosed(link_id))
