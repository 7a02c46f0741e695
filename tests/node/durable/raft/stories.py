"""Stories of durable shards, written like those of `support/gossip_stories.py`.

shards 3 2 [witness=yes] [spares=1] [option=value ...]   shards a, b, ... with nodes a0, a1, ...
write a0 KEY, read a0 KEY      a client sends a request; `run` prints the reply
kill a0, power a0, start a0, freeze a0, thaw a0, disk a0 MS (how slow it is)
stop a0                        it stops in good order (SIGTERM)
cut a0 (from all), cut a0 a1 (from each other), mute a0 (is not heard any more), heal
stall a1 in|out                one direction of a replica's present link holds everything for ever
crowd a0                       it loses its replication links, and accepts no new ones
fill a0                        its disk is full
add a0 a3, remove a0 a1, appoint a0 w0, dismiss a0, resign a0 a1, takeover a0   what operators do
move a0 b KEY ...              moves the slots of keys to another shard
own a0 KEY, disown a0 KEY      an operator adds the slot of a key to a shard, or takes it away
claim a0 b0                    a0 sees on the bus that b0 claims slots of its shard
run MS [only=Kind,...]         lets time pass; prints events and replies
show                           role, term and log of each node
"""

from attrs import evolve, fields, frozen

from clustrio.node.durable.raft.membership_changes import (
    AddMember,
    AddShardSlots,
    ReleaseDisputedSlots,
    RemoveMember,
    SetWitness,
    ShardChange,
)
from clustrio.node.durable.raft.messages import AttachRequest
from clustrio.node.durable.raft.turn import Event
from clustrio.tools.dev.sim.durable.moves import migrate_slots
from clustrio.tools.dev.sim.durable.node import ClientReply, Envelope, Node
from clustrio.tools.dev.sim.durable.shutdown import stop_gracefully
from clustrio.tools.dev.sim.durable.swarm import Options, options_from_seed
from clustrio.tools.dev.sim.durable.world import World as Simulated

FAULT_FREE_OPTIONS: dict[str, object] = {
    "shard_sizes": (3,),
    "has_witness": False,
    "spares": 0,
    "latency_ms": 1,
    "jitter_ms": 0,
    "loss_percent": 0,
    "clock_skew_ppm": 0,
    "syncs_always": False,
    "read_leases": True,
    "last_writes_table_size": 1_000,
    "entries_per_message": 100,
    "full_sync_probability": 0.0,
    "backlog_entries": 0,
    "full_sync_ms": 0,
    "client_count": 0,
}


@frozen
class Reply:
    """A client received a value, or None if its request was rejected."""

    client: int
    value: tuple[int, ...] | None


@frozen
class Broken:
    """A client lost its connection, so the outcome of its request is unknown."""

    client: int


@frozen
class Stopped:
    """A process has shut down gracefully."""


class World(Simulated):
    """A simulated world that also records what clients see."""

    def __init__(self, options: Options) -> None:
        self.recorded_events: list[tuple[int, str, Event | Reply | Broken | Stopped]] = []
        super().__init__(options)

    def on_event(self, node: Node, event: Event) -> None:
        self.recorded_events.append((self.queue.now, node.name, event))
        super().on_event(node, event)

    def on_reply(self, node: Node, answer: ClientReply) -> None:
        if answer[0].client in self.pending_requests:
            reply = Reply(answer[0].client, answer[1])
            self.recorded_events.append((self.queue.now, node.name, reply))
        super().on_reply(node, answer)

    def close_clients(self, clients: set[int]) -> None:
        for client in sorted(clients & self.pending_requests.keys()):
            self.recorded_events.append(
                (self.queue.now, self.pending_requests[client][1].name, Broken(client))
            )
        super().close_clients(clients)


class Story:
    """Runs the commands of one story."""

    world: World

    def perform(self, command: str) -> str:
        """Run one command, and return its output."""
        verb, *tokens = command.split()
        options = dict(token.split("=", 1) for token in tokens if "=" in token)
        names = [token for token in tokens if "=" not in token]
        if verb == "shards":
            return self.on_shards(names, options)
        before = len(self.world.recorded_events)
        start = self.world.queue.now
        text = getattr(self, f"on_{verb}")(names, options)
        return text or "\n".join(self._event_lines(before, start, options)) or "ok"

    def _event_lines(self, before: int, start: int, options: dict[str, str]) -> list[str]:
        only = tuple(options.get("only", "").split(","))
        return [
            f"{at - start:>5} {name} {_format_event(event)}"
            for at, name, event in self.world.recorded_events[before:]
            if type(event).__name__.startswith(only)
        ]

    def on_shards(self, names: list[str], options: dict[str, str]) -> str:
        drawn = options_from_seed(
            0, {**FAULT_FREE_OPTIONS, "shard_sizes": tuple(int(name) for name in names)}
        )
        for name, text in options.items():
            field = "has_witness" if name == "witness" else name
            kind = type(getattr(drawn, field))
            value = text == "yes" if kind is bool else kind(text)
            drawn = evolve(drawn, **{field: value})  # type: ignore[arg-type]
        self.world = World(drawn)
        return self.on_run(["1500"], {"only": "BecamePrimary"})

    # ---- clients ----

    def _send_request(self, names: list[str], number: int | None) -> None:
        world = self.world
        world.send_request(
            world.last_request_serial + 1, world.node(names[0]), int(names[1]), number
        )

    def on_write(self, names: list[str], options: dict[str, str]) -> str:
        self.world.last_appended_number += 1
        self._send_request(names, self.world.last_appended_number)
        return f"client {self.world.last_request_serial} appends {self.world.last_appended_number}"

    def on_read(self, names: list[str], options: dict[str, str]) -> str:
        self._send_request(names, None)
        return f"client {self.world.last_request_serial}"

    # ---- faults ----

    def on_kill(self, names: list[str], options: dict[str, str]) -> None:
        self.world.crash(self.world.node(names[0]))

    def on_stop(self, names: list[str], options: dict[str, str]) -> None:
        world = self.world
        name = names[0]
        stop_gracefully(
            world,
            world.node(name),
            lambda: world.recorded_events.append((world.queue.now, name, Stopped())),
        )

    def on_power(self, names: list[str], options: dict[str, str]) -> None:
        self.world.crash(self.world.node(names[0]), power_loss=True)

    def on_start(self, names: list[str], options: dict[str, str]) -> None:
        self.world.restart(self.world.node(names[0]))

    def on_freeze(self, names: list[str], options: dict[str, str]) -> None:
        self.world.node(names[0]).is_paused = True

    def on_thaw(self, names: list[str], options: dict[str, str]) -> None:
        self.world.node(names[0]).resume()

    def on_disk(self, names: list[str], options: dict[str, str]) -> None:
        self.world.node(names[0]).disk_delay_ms = int(names[1])

    def on_cut(self, names: list[str], options: dict[str, str]) -> None:
        one = self.world.node(names[0])
        for other in self.world.nodes:
            if other is not one and other.name in (names[1:] or [other.name]):
                self.world.network.cut(one.index, other.index)
                self.world.network.cut(other.index, one.index)

    def on_mute(self, names: list[str], options: dict[str, str]) -> None:
        one = self.world.node(names[0])
        for other in self.world.nodes:
            if other is not one:
                self.world.network.cut(one.index, other.index)

    def on_stall(self, names: list[str], options: dict[str, str]) -> None:
        node = self.world.node(names[0])
        assert node.primary_link_id is not None
        pipe = node.pipes[node.primary_link_id]
        if names[1] == "in":
            pipe = pipe.target.pipes[pipe.target_link]
        pipe.stalled_packets = (None,)

    def on_crowd(self, names: list[str], options: dict[str, str]) -> None:
        node = self.world.node(names[0])
        network = self.world.network

        def through(source: object, target: object, message: object) -> object:
            is_attach = isinstance(message, Envelope) and isinstance(message.message, AttachRequest)
            return None if is_attach and target is node else message

        network.transform_message = through
        for link_id, _ in list(node.replicas.values()):
            network.reset_connection(node, link_id)

    def on_fill(self, names: list[str], options: dict[str, str]) -> None:
        node = self.world.node(names[0])
        assert node.consensus_member is not None
        node.disk_delay_ms = 1 << 40
        node.consensus_member.set_disk_writable(is_writable=False)

    def on_heal(self, names: list[str], options: dict[str, str]) -> None:
        self.world.network.heal_all()

    # ---- operators ----

    def _change(self, name: str, change: ShardChange) -> str | None:
        node = self.world.node(name)
        assert node.consensus_member is not None
        refusal, outputs = node.consensus_member.apply_config_change(change, node.now)
        node.apply_outputs(outputs)
        return refusal

    def on_add(self, names: list[str], options: dict[str, str]) -> str | None:
        return self._change(names[0], AddMember(names[1]))

    def on_remove(self, names: list[str], options: dict[str, str]) -> str | None:
        return self._change(names[0], RemoveMember(names[1]))

    def on_appoint(self, names: list[str], options: dict[str, str]) -> str | None:
        return self._change(names[0], SetWitness(names[1]))

    def on_dismiss(self, names: list[str], options: dict[str, str]) -> str | None:
        return self._change(names[0], SetWitness(None))

    def on_own(self, names: list[str], options: dict[str, str]) -> str | None:
        return self._change(names[0], AddShardSlots(1 << int(names[1])))

    def on_disown(self, names: list[str], options: dict[str, str]) -> str | None:
        return self._change(names[0], ReleaseDisputedSlots(1 << int(names[1])))

    def on_claim(self, names: list[str], options: dict[str, str]) -> None:
        node = self.world.node(names[0])
        assert node.consensus_member is not None
        node.apply_outputs(node.consensus_member.check_slot_conflict(names[1], node.now))

    def on_resign(self, names: list[str], options: dict[str, str]) -> str | None:
        node = self.world.node(names[0])
        assert node.consensus_member is not None
        has_resigned, outputs = node.consensus_member.transfer_leadership_to(names[1], node.now)
        node.apply_outputs(outputs)
        return None if has_resigned else "refused"

    def on_takeover(self, names: list[str], options: dict[str, str]) -> None:
        node = self.world.node(names[0])
        assert node.consensus_member is not None
        config = node.consensus_member.state.config
        node.apply_outputs(
            node.consensus_member.become_sole_member(config.slots if config else 0, node.now)
        )

    def on_move(self, names: list[str], options: dict[str, str]) -> None:
        keys = [int(name) for name in names[2:]]
        migrate_slots(
            self.world, self.world.node(names[0]), names[1], keys, drops_imported_keys=False
        )

    # --- inspection -------------------------------------------------------------------------------

    def on_run(self, names: list[str], options: dict[str, str]) -> str:
        before = len(self.world.recorded_events)
        start = self.world.queue.now
        self.world.run(int(names[0]))
        return "\n".join(self._event_lines(before, start, options)) or "nothing"

    def on_show(self, names: list[str], options: dict[str, str]) -> str:
        return "\n".join(filter(None, map(_format_node, self.world.nodes)))


def _format_event(event: Event | Reply | Broken | Stopped) -> str:
    parts = [f"{each.name}={getattr(event, each.name)}" for each in fields(type(event))]
    return " ".join([type(event).__name__, *parts])


def _format_node(node: Node) -> str:
    if node.consensus_member is None:
        return ""
    state = node.consensus_member.state
    role = state.role.value if node.is_up else "down"
    parts = [node.name, role, f"term={state.term}", f"log={state.log_end}"]
    if state.primary_state is not None and node.is_up:
        parts += [
            f"committed={state.primary_state.commit_offset}",
            f"members={','.join(node.shard_member_names)}",
        ]
    if state.is_log_incomplete:
        parts.append("incomplete")
    return " ".join(parts)
