"""The simulated primaries, replicas and sentinels.

The sentinels run the real core. Only their sockets, disks and clocks are simulated.
"""

from collections.abc import Callable
from random import Random
from typing import Any, Final, cast

from clustrio.gossip.model import inputs
from clustrio.gossip.model.inputs import LinkId
from clustrio.slots.address import Address
from clustrio.tools.sentinel.core import messages, storage
from clustrio.tools.sentinel.core.core import SentinelCore
from clustrio.tools.sentinel.core.links import HELLO_CHANNEL
from clustrio.tools.sentinel.core.state import Instance, SentinelState
from clustrio.tools.sentinel.sentinel import Sentinel as Service

from ..common.network import Network, Peer
from ..common.queue import EventQueue

HOST: Final = "127.0.0.1"
PRIMARY_NAME: Final = "mymaster"
PRIMARY_PORT: Final = 7000
FIRST_SENTINEL_PORT: Final = 26000
_REPLICATION_INTERVAL_MS: Final = 250


class SimulatedProcess(Peer):
    """A simulated process, identified by its `port`."""

    def __init__(self, world: SentinelWorld, port: int) -> None:
        super().__init__(len(world.nodes), str(port), str(port))
        self.world = world
        self.port = port
        self.is_up = True
        self.frozen_until = 0
        world.nodes[port] = self
        world.network.peer_by_address[self.ip] = self


class FakeServer(SimulatedProcess):
    """A Redis server without data: it has a role, an offset, and subscribers."""

    def __init__(self, world: SentinelWorld, port: int, primary_port: int | None) -> None:
        super().__init__(world, port)
        self.primary_port = primary_port
        #: The host in its primary's INFO. All hosts with the same port lead to the same server.
        self.announced_host = HOST
        self.offset = 0
        self.link_down_since: int | None = 0
        self.subscribers: list[LinkId] = []
        self.queued_multi_commands: dict[LinkId, list[tuple[str, ...]]] = {}
        self.writes_paused_until = 0
        self.run_id = f"{world.rng.getrandbits(160):040x}"
        world.call_later(_REPLICATION_INTERVAL_MS, self._tick_replication)

    def restart(self) -> None:
        """Restart with the role that CONFIG REWRITE saved."""
        self.is_up = True
        self.run_id = f"{self.world.rng.getrandbits(160):040x}"
        self.link_down_since = self.world.now

    def _tick_replication(self) -> None:
        self.world.call_later(_REPLICATION_INTERVAL_MS, self._tick_replication)
        if not self.is_responsive:
            return
        if self.primary_port is None:
            if self.writes_paused_until <= self.world.now:
                self.offset += 100
            return
        source = self.world.nodes[self.primary_port]
        assert isinstance(source, FakeServer)
        if source.is_up and source is not self and not self.world.network.is_cut(self, source):
            self.offset = source.offset
            self.link_down_since = None
        elif self.link_down_since is None:
            self.link_down_since = self.world.now

    def handle_event(self, event: inputs.Input) -> None:
        """Handle a command as Redis would."""
        if not isinstance(event, inputs.MessageReceived):
            return
        link_id = event.link_id
        args = cast("tuple[str, ...]", event.message)
        name = args[0]
        if name == "MULTI":
            self.queued_multi_commands[link_id] = []
            reply: Any = b"OK"
        elif name == "EXEC":
            reply = [b"OK"]
            for queued in self.queued_multi_commands.pop(link_id, []):
                self._execute_command(link_id, queued)
        elif link_id in self.queued_multi_commands:
            self.queued_multi_commands[link_id].append(args)
            reply = b"QUEUED"
        else:
            reply = self._execute_command(link_id, args)
        self.world.network.send(self, link_id, reply)

    def _execute_command(self, link_id: LinkId, args: tuple[str, ...]) -> Any:
        match args:
            case ("PING",):
                return b"PONG"
            case ("INFO",):
                return self._build_info_text().encode()
            case ("SUBSCRIBE", _):
                self.subscribers.append(link_id)
                return [b"subscribe", HELLO_CHANNEL.encode(), 1]
            case ("PUBLISH", _, text):
                self._publish(text)
                return 1
            case ("SLAVEOF", "NO", "ONE"):
                self.primary_port = None
            case ("SLAVEOF", _, port):
                self.link_down_since = self.world.now
                self.primary_port = int(port)
            case ("CLIENT", "PAUSE", duration, "WRITE"):
                self.writes_paused_until = self.world.now + int(duration)
            case ("CLIENT", "KILL", "TYPE", kind):
                targets_subscribers = kind == "pubsub"
                for other in list(self.pipes):
                    if other != link_id and (other in self.subscribers) is targets_subscribers:
                        self.world.network.close(self, other)
        return b"OK"

    def _publish(self, text: str) -> None:
        """Deliver a message to the subscribers of this server and of its replicas."""
        for server in self.world.nodes.values():
            if isinstance(server, FakeServer) and self.port in (server.port, server.primary_port):
                for link_id in server.subscribers:
                    self.world.network.send(server, link_id, messages.HelloReceived(text))

    def _build_info_text(self) -> str:
        lines = [f"run_id:{self.run_id}"]
        if self.primary_port is None:
            lines += ["role:master", f"master_repl_offset:{self.offset}"]
            replicas = [
                f"ip={each.announced_host},port={each.port}"
                for each in self.world.nodes.values()
                if isinstance(each, FakeServer) and each.is_up and each.primary_port == self.port
            ]
            lines += [f"slave{n}:{address}" for n, address in enumerate(replicas)]
        else:
            down = self.link_down_since
            lines += [
                "role:slave",
                f"master_host:{HOST}",
                f"master_port:{self.primary_port}",
                f"master_link_status:{'up' if down is None else 'down'}",
                "slave_priority:100",
                f"slave_repl_offset:{self.offset}",
            ]
            if down is not None:
                seconds = (self.world.now - down) // 1000
                lines.append(f"master_link_down_since_seconds:{seconds}")
        return "\r\n".join(lines)


class SentinelProcess(SimulatedProcess):
    """The real sentinel core, with a simulated disk that survives crashes."""

    def __init__(self, world: SentinelWorld, port: int, quorum: int) -> None:
        super().__init__(world, port)
        rng = world.rng
        state = SentinelState(my_id=f"{rng.getrandbits(160):040x}", own_port=port)
        primary = storage.add_primary(
            state, PRIMARY_NAME, Address(HOST, PRIMARY_PORT), quorum, world.now
        )
        primary.down_after = world.down_after
        primary.failover_timeout = world.failover_timeout
        self.saved_config_lines: tuple[str, ...] = ()
        self._boot(state)

    def _boot(self, state: SentinelState) -> None:
        self.core = SentinelCore(state, Random(self.world.rng.random()), self.world.now)
        self.service = Service(self.core, lambda: self.world.now, self.execute_outputs)
        self.pending_commands: dict[int, list[tuple[messages.CommandKind, Instance]]] = {}
        #: When the next tick is scheduled.
        self.next_tick_at = self.world.now
        self.execute_outputs(self.core.start(self.world.now))
        self._tick(self.boot_count, self.next_tick_at)

    def restart(self) -> None:
        """Restart from the state saved on disk."""
        self.is_up = True
        state = SentinelState(my_id="", own_port=self.port)
        lines = [line.split()[1:] for line in self.saved_config_lines]
        for args in sorted(lines, key=storage.load_order_key):
            storage.apply_config_line(state, args, self.world.now)
        self._boot(state)

    def _tick(self, boot_count: int, planned_at: int) -> None:
        if self.boot_count != boot_count or self.next_tick_at != planned_at:
            return
        now = self.world.now
        if self.is_paused:
            self._schedule_tick(self.frozen_until)
            return
        outputs = self.core.tick(now)
        self._schedule_tick(self.core.next_tick_at)
        self.execute_outputs(outputs)

    def _schedule_tick(self, when: int) -> None:
        boot_count = self.boot_count
        self.next_tick_at = max(when, self.world.now + 1)
        planned_at = self.next_tick_at
        self.world.call_later(
            planned_at - self.world.now, lambda: self._tick(boot_count, planned_at)
        )

    def step(self, event: messages.Input) -> None:
        """Pass an event to the core, and execute the resulting outputs."""
        self.execute_outputs(self.core.step(event, self.world.now))

    def execute_outputs(self, outputs: messages.Outputs) -> bool:
        """Execute the core's outputs, like `SentinelServer.execute_outputs`."""
        if self.core.next_tick_at < self.next_tick_at:
            self._schedule_tick(self.core.next_tick_at)
        if outputs is messages.EMPTY_OUTPUTS:
            return True
        if outputs.config_lines_to_save is not None:
            self.saved_config_lines = outputs.config_lines_to_save
        for event in outputs.events:
            self.world.record_event(self, event)
        for number in outputs.connections_to_close:
            self.world.network.close(self, number)
        for order in outputs.connections_to_open:
            self.world.network.connect(self, order.connection, str(order.port))
            self.pending_commands[order.connection] = []
        for command in outputs.commands_to_send:
            self.world.record_sent_command(self, command)
            self.pending_commands[command.connection].append(
                (command.command_kind, command.instance)
            )
            self.world.network.send(self, command.connection, command.args)
        return True

    def handle_event(self, event: inputs.Input) -> None:
        """Handle a network event. Positive link IDs are outgoing, and the rest are from peers."""
        match event:
            case inputs.LinkEstablished():
                self.step(messages.ConnectionOpened(event.link_id, HOST))
            case inputs.ConnectFailed() | inputs.LinkClosed() if event.link_id > 0:
                self.step(messages.ConnectionClosed(event.link_id))
            case inputs.MessageReceived() if event.link_id > 0:
                self._on_instance_message(event.link_id, event.message)
            case inputs.MessageReceived():
                self._handle_peer_command(event.link_id, cast("tuple[str, ...]", event.message))

    def _on_instance_message(self, number: int, reply: Any) -> None:
        """Handle a reply or a relayed hello message from an instance."""
        if isinstance(reply, messages.HelloReceived):
            self.step(messages.HelloReceived(reply.text, number))
        else:
            command_kind, instance = self.pending_commands[number].pop(0)
            self.step(messages.ReplyReceived(number, command_kind, instance, reply))

    def _handle_peer_command(self, link_id: LinkId, args: tuple[str, ...]) -> None:
        """Handle a command from another sentinel."""
        reply: Any = b"PONG"
        match args:
            case ("PUBLISH", _, text):
                self.step(messages.HelloReceived(text))
            case ("SENTINEL", _, host, port, epoch, candidate):
                address = Address(host, int(port))
                judgement = self.service.handle_is_master_down(
                    link_id, address, int(epoch), candidate
                )
                reply = [judgement[0], judgement[1].encode(), judgement[2]]
        self.world.network.send(self, link_id, reply)


class SentinelWorld:
    """A primary, its replicas, and the sentinels that monitor them."""

    def __init__(
        self,
        seed: int,
        *,
        sentinels: int = 3,
        replicas: int = 2,
        quorum: int = 2,
        down_after: int = 2_000,
        failover_timeout: int = 10_000,
    ) -> None:
        self.rng = Random(seed)
        self.queue = EventQueue(self.rng)
        self.network = Network(self.queue, latency_ms=1, jitter_ms=3)
        self.nodes: dict[int, SimulatedProcess] = {}
        self.down_after = down_after
        self.failover_timeout = failover_timeout
        self.events: list[tuple[int, SentinelProcess, messages.Event]] = []
        self.output_watchers: list[
            Callable[[SentinelProcess, messages.Event | messages.SendCommand], None]
        ] = []
        #: The server that has failed permanently, if any.
        self.permanently_failed_server: FakeServer | None = None
        ports = range(PRIMARY_PORT, PRIMARY_PORT + replicas + 1)
        self.servers = [
            FakeServer(self, port, None if port == PRIMARY_PORT else PRIMARY_PORT) for port in ports
        ]
        self.sentinels = [
            SentinelProcess(self, FIRST_SENTINEL_PORT + number, quorum)
            for number in range(sentinels)
        ]

    # ---- time ------------------------------------------------------------------------------------

    @property
    def now(self) -> int:
        """The virtual time in milliseconds since the start."""
        return self.queue.now

    def call_later(self, delay: int, action: Callable[[], None]) -> None:
        """Schedule an action to run after `delay` milliseconds."""
        self.queue.push(self.now + delay, lambda *nothing: action(), None, None)

    def run_until(self, when: int) -> None:
        """Run the simulation until the given time."""
        self.queue.run(when)

    # ---- faults ----------------------------------------------------------------------------------

    def crash(self, node: SimulatedProcess) -> None:
        """Simulate SIGKILL, after which the OS closes the process's connections."""
        self.network.kill(node)
        # Events scheduled before the crash must not be delivered after a restart.
        node.boot_count += 1

    def freeze(self, node: SimulatedProcess, until: int) -> None:
        """Suspend a process until the given time. Its connections stay open."""
        if node.is_up:
            node.is_paused = True
            node.frozen_until = until
            self.queue.push(until, self._thaw, node, until)

    def _thaw(self, node: SimulatedProcess, until: int) -> None:
        if node.is_paused and node.frozen_until == until:
            node.resume()

    def partition(self, one: SimulatedProcess, *others: SimulatedProcess) -> None:
        """Partition a node from the given other nodes."""
        for other in others:
            self.network.cut(one.index, other.index)
            self.network.cut(other.index, one.index)

    def isolate(self, node: SimulatedProcess) -> None:
        """Partition a node from all other nodes."""
        self.partition(node, *(other for other in self.nodes.values() if other is not node))

    # --- observation ------------------------------------------------------------------------------

    def record_event(self, sentinel: SentinelProcess, event: messages.Event) -> None:
        """Record a sentinel's event, and pass it to the watchers."""
        self.events.append((self.now, sentinel, event))
        for watcher in self.output_watchers:
            watcher(sentinel, event)

    def record_sent_command(self, sentinel: SentinelProcess, command: messages.SendCommand) -> None:
        """Pass a command sent by a sentinel to the watchers."""
        for watcher in self.output_watchers:
            watcher(sentinel, command)

    def primary_ports_seen_by_sentinels(self) -> set[int]:
        """Return the ports of the servers that the running sentinels consider the primary."""
        return {
            each.core.state.primaries[PRIMARY_NAME].address_for_clients.port
            for each in self.sentinels
            if each.is_up
        }

    def has_converged(self) -> bool:
        """Return whether all sentinels agree on a primary, and all other servers replicate it."""
        ports = self.primary_ports_seen_by_sentinels()
        if len(ports) != 1:
            return False
        (port,) = ports
        servers = [
            server for server in self.servers if server is not self.permanently_failed_server
        ]
        return port in [server.port for server in servers] and all(
            server.primary_port == (None if server.port == port else port) and server.is_up
            for server in servers
        )
