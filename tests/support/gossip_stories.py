"""Stories: text files of `command` / `----` / what happened, in the manner of etcd's raft.

What is printed are the core's events, so wording may change without breaking a story. Set
CLUSTRIO_REWRITE=1 to regenerate the expected output, then review the diff.

    cluster PxR [option=value ...]   a cluster of P primaries with R replicas each, and ready
    new A B [option=value ...]       nodes that know nobody
    do A meet B | replicate B | addslots 0-5 | failover force | ...   CLUSTER subcommands
    set A option=value               changes an option
    data A offset=5 | keys=100:2 | loading=yes    changes its data (slot:count)
    tag A 7                          gives it the tag of a cluster with cluster-join
    flood A 300                      300 times CLUSTER MEET; prints the last event
    kill A, start A, freeze A, thaw A, cut A (from all), cut A B (from each other), heal
    reject A B C | reject A B C both=yes    B and C are refused by A, or by each other as well
    send B A kind [field=value ...]  A receives a forged message on its link with B
    run ms [only=Kind,...] [but=Kind,...]
    show A                           its view: CLUSTER NODES without what varies
"""

import enum
import os
from collections.abc import Callable
from functools import cache
from pathlib import Path

import attrs

from clustrio.gossip.model import commands
from clustrio.gossip.model.config import Level
from clustrio.gossip.model.events import Event
from clustrio.gossip.model.inputs import LinkAccepted, MessageReceived
from clustrio.gossip.model.nodes_conf import format_flags
from clustrio.gossip.model.state import mask_to_bitmap
from clustrio.gossip.protocol import messages
from clustrio.gossip.protocol.messages import MessageFlag, NodeFlag, format_slots

from .gossip_world import SimNode, World, header, id_of

STORY_DIRECTORY = Path(__file__).parent.parent / "data" / "gossip"
HIDDEN_EVENTS = (
    "NodeReported",
    "ReportWithdrawn",
    "LinkDropped",
    "RoleLearned",
    "EpochRaised",
    "NodeLearned",
)


class Story:
    """Runs the commands of one story."""

    def __init__(self) -> None:
        self.world = World()

    def perform(self, command: str) -> str:
        """Run one command, and return its output."""
        verb, *tokens = command.split()
        options = dict(token.split("=", 1) for token in tokens if "=" in token)
        names = [token for token in tokens if "=" not in token]
        if verb in ("kill", "start", "freeze", "thaw"):
            for name in names:
                getattr(self.world, verb)(name)
            return "ok"
        method = getattr(self, f"on_{verb}")
        text = method(names, options)
        assert isinstance(text, str)
        return text

    def on_cluster(self, names: list[str], options: dict[str, str]) -> str:
        primaries, _, replicas = names[0].partition("x")
        self.world = self.world.cluster(
            int(primaries), int(replicas or 0), **_parse_options(options)
        )
        return self.on_show(["A"], {})

    def on_new(self, names: list[str], options: dict[str, str]) -> str:
        for name in names:
            self.world.add_one(name, **_parse_options(options))
        return "ok"

    def on_do(self, names: list[str], options: dict[str, str]) -> str:
        name, subcommand, *arguments = names
        sim = self.world.sims[name]
        before = len(self.world.event_log)
        answer = sim.run_command(self.parse_request(subcommand, arguments))
        lines = [
            answer.error_message
            if isinstance(answer, commands.Refused)
            else "ok"
            if answer.value is None
            else str(answer.value)
        ]
        lines += self.event_lines(before, self.world.now, {})
        return "\n".join(lines)

    def parse_request(self, subcommand: str, arguments: list[str]) -> commands.Request:
        node = id_of(arguments[-1]) if arguments else ""
        match subcommand:
            case "meet":
                peer = self.world.sims.get(arguments[0])
                return commands.MeetNode(peer.ip if peer else arguments[0], 6379, 16_379)
            case "setslot":
                return _setslot_request(int(arguments[0]), arguments[1], node)
            case "failover":
                return commands.Failover("force" in arguments, "takeover" in arguments)
            case "publish":
                return commands.PublishToNodes(b"news", b"hello", "sharded" in arguments)
            case "drop":
                types = frozenset(int(messages.MessageType[token]) for token in arguments)
                return commands.DropPacketTypes(types)
        make: dict[str, Callable[[], commands.Request]] = {
            "forget": lambda: commands.ForgetNode(node),
            "replicate": lambda: commands.Replicate(node),
            "addslots": lambda: commands.AddSlots(_parse_slots(arguments)),
            "delslots": lambda: commands.DelSlots(_parse_slots(arguments)),
            "flushslots": commands.FlushSlots,
            "bumpepoch": commands.BumpEpoch,
            "set-config-epoch": lambda: commands.SetConfigEpoch(int(arguments[0])),
            "reset": lambda: commands.Reset("hard" in arguments),
            "count-failure-reports": lambda: commands.CountFailureReports(node),
            "close-on-drop": lambda: commands.CloseLinkOnPacketDrop(True),
            "kill-links": lambda: commands.KillLinks(node, kills_outbound=arguments[0] != "from"),
        }
        return make[subcommand]()

    def on_flood(self, names: list[str], options: dict[str, str]) -> str:
        sim = self.world.sims[names[0]]
        before = len(self.world.event_log)
        for number in range(int(names[1])):
            sim.run_command(commands.MeetNode(f"10.1.{number // 200}.{number % 200}", 6379, 16_379))
        return self.event_lines(before, self.world.now, {})[-1]

    def on_set(self, names: list[str], options: dict[str, str]) -> str:
        self.world.sims[names[0]].configure(**_parse_options(options))
        return "ok"

    def on_tag(self, names: list[str], options: dict[str, str]) -> str:
        self.world.sims[names[0]].core.state.cluster_id_hash = int(names[1])
        return "ok"

    def on_data(self, names: list[str], options: dict[str, str]) -> str:
        sim = self.world.sims[names[0]]
        if "offset" in options:
            sim.own_offset = int(options["offset"])
        sim.is_loading = options.get("loading", "no") == "yes"
        for pair in filter(None, options.get("keys", "").split(",")):
            slot, count = pair.split(":")
            sim.keys |= {int(slot): int(count)}
        return "ok"

    def on_cut(self, names: list[str], options: dict[str, str]) -> str:
        (self.world.cut_pair if len(names) == 2 else self.world.cut)(*names)
        return "ok"

    def on_reject(self, names: list[str], options: dict[str, str]) -> str:
        self.world.reject(*names, both=options.get("both") == "yes")
        return "ok"

    def on_heal(self, names: list[str], options: dict[str, str]) -> str:
        self.world.heal()
        return "ok"

    def on_send(self, names: list[str], options: dict[str, str]) -> str:
        sender, receiver, kind, *rest = names
        sim = self.world.sims[receiver]
        message = self.forge(sender, kind, rest, options)
        state = sim.core.state
        before = len(self.world.event_log)
        node = state.nodes.get(id_of(sender))
        if options.get("link") == "gone":
            link_id = 10_000
        elif options.get("link"):
            known = state.nodes[id_of(options["link"])]
            assert known.outbound_link is not None
            link_id = known.outbound_link.link_id
        elif node is not None and node.inbound_link is not None:
            link_id = node.inbound_link.link_id
        else:
            link_id = sim.next_inbound_link_id
            sim.next_inbound_link_id -= 1
            sim.receive(LinkAccepted(link_id, options.get("from", "10.9.9.9"), sim.ip))
        sim.receive(MessageReceived(link_id, message))
        return "\n".join(self.event_lines(before, self.world.now, {})) or "nothing"

    def forge(
        self, sender: str, kind: str, rest: list[str], options: dict[str, str]
    ) -> messages.Message:
        state = self.world.sims[sender].core.state if sender in self.world.sims else None
        head = header(sender, current_epoch=state.current_epoch if state else 0)
        if state is not None:
            shown = state.shard_primary(state.myself) or state.myself
            head = attrs.evolve(
                head,
                config_epoch=shown.config_epoch,
                slots=shown.slots,
                replica_of=state.myself.replica_of,
                replication_offset=self.world.sims[sender].own_offset,
            )
        if "ip" in options:
            head = attrs.evolve(head, ip=options["ip"])
        if "slots" in options:
            mask = sum(1 << slot for slot in _parse_slots([options["slots"]]))
            head = attrs.evolve(head, slots=mask_to_bitmap(mask))
        for name in ("current_epoch", "config_epoch"):
            if name in options:
                head = attrs.evolve(head, **{name: int(options[name], 0)})  # type: ignore[arg-type]
        if "offset" in options:
            head = attrs.evolve(head, replication_offset=int(options["offset"], 0))
        if "replica_of" in options:
            text = options["replica_of"]
            head = attrs.evolve(head, replica_of=None if text == "-" else id_of(text))
        if "force" in rest:
            head = attrs.evolve(head, message_flags=MessageFlag.FORCEACK)
        subject = id_of(rest[0]) if rest else ""
        match kind:
            case "update":
                epoch = int(options["epoch"], 0)
                return messages.Update(head, epoch, subject, head.slots)
            case "gossip":
                flags: int = getattr(NodeFlag, options.get("flags", "PRIMARY"))
                entry = messages.GossipEntry(subject, 0, 0, "10.0.0.99", 6379, 16_379, flags)
                return messages.Ping(head, (entry,))
            case "forgotten":
                forgotten = messages.ForgottenNode(subject, int(options.get("ttl", "60")))
                return messages.Ping(head, (), (forgotten,))
        made: dict[str, messages.Message] = {
            "ping": messages.Ping(head),
            "pong": messages.Pong(head),
            "meet": messages.Meet(head),
            "fail": messages.Fail(head, subject),
            "request": messages.FailoverAuthRequest(head),
            "vote": messages.FailoverAuthAck(head),
            "mfstart": messages.MfStart(head),
            "publish": messages.Publish(None, b"news", b"hello"),
            "module": messages.IgnoredMessage(head, 9, b""),
        }
        return made[kind]

    def on_run(self, names: list[str], options: dict[str, str]) -> str:
        before = len(self.world.event_log)
        start = self.world.now
        self.world.run(int(names[0]))
        return "\n".join(self.event_lines(before, start, options)) or "nothing"

    def on_show(self, names: list[str], options: dict[str, str]) -> str:
        sim = self.world.sims[names[0]]
        state = sim.core.state
        health = "ok" if state.is_ok else "fail"
        lines = [f"{health} epoch={state.current_epoch} voted={state.elections.last_vote_epoch}"]
        lines += [
            self.node_text(sim, node_id) for node_id in sorted(state.nodes, key=self.world.name_of)
        ]
        return "\n".join(lines)

    def node_text(self, sim: SimNode, node_id: str) -> str:
        node = sim.core.state.nodes[node_id]
        primary = "-" if node.replica_of is None else self.world.name_of(node.replica_of)
        name = "?" if node.in_handshake else self.world.name_of(node_id)
        parts = [name, format_flags(node.flags), primary, str(node.config_epoch)]
        return " ".join(filter(None, [*parts, format_slots(node.slots)]))

    # ---- printing ----

    def event_lines(self, before: int, start: int, options: dict[str, str]) -> list[str]:
        only = tuple(filter(None, options.get("only", "").split(",")))
        hidden = HIDDEN_EVENTS + tuple(filter(None, options.get("but", "").split(",")))
        found = []
        for at, name, event in self.world.event_log[before:]:
            kind = type(event).__name__
            if kind.startswith(only) if only else kind not in hidden:
                found.append(f"{at - start:>5} {name} {self.event_text(event)}")
        return found

    def event_text(self, event: Event) -> str:
        parts = [type(event).__name__]
        for field in attrs.fields(type(event)):
            value = getattr(event, field.name)
            parts.append(f"{field.name}={self.value_text(value)}")
        return " ".join(parts)

    def value_text(self, value: object) -> str:
        match value:
            case enum.Enum():
                return value.name
            case bytes():
                return format_slots(value).replace(" ", ",") or "none"
            case str() if len(value) == 40:
                return self.world.name_of(value)
            case _:
                return str(value)


def _parse_options(options: dict[str, str]) -> dict[str, object]:
    values: dict[str, object] = {}
    for name, text in options.items():
        if text in ("yes", "no"):
            values[name] = text == "yes"
        elif name == "level":
            values[name] = Level[text]
        else:
            values["node_timeout_ms" if name == "timeout" else name] = (
                int(text) if text.isdigit() else text
            )
    return values


def _parse_slots(tokens: list[str]) -> tuple[int, ...]:
    found: list[int] = []
    for token in ",".join(tokens).split(","):
        first, _, last = token.partition("-")
        found += range(int(first), int(last or first) + 1)
    return tuple(found)


def _setslot_request(slot: int, how: str, node: str) -> commands.Request:
    match how:
        case "migrating":
            return commands.SetSlotMigrating(slot, node)
        case "importing":
            return commands.SetSlotImporting(slot, node)
        case "node":
            return commands.SetSlotNode(slot, node)
    return commands.SetSlotStable(slot)


@cache
def run_story_file(path: Path) -> tuple[str, str, list[tuple[int, str, Event]]]:
    """Run a story, and return its expected text, its actual text and the recorded events."""
    expected = path.read_text()
    story = Story()
    recorded: list[tuple[int, str, Event]] = []

    def perform(command: str) -> str:
        before = len(story.world.event_log)
        output = story.perform(command)
        recorded.extend(story.world.event_log[before if command.split()[0] != "cluster" else 0 :])
        return output

    return expected, rerun_story(expected, perform), recorded


def rerun_story(expected: str, perform: Callable[[str], str]) -> str:
    """Run a story's commands, and return the story with their actual output."""
    blocks = []
    for block in expected.split("\n\n"):
        lines = block.strip("\n").split("\n")
        comments = [line for line in lines if line.startswith("#")]
        rest = [line for line in lines if line and not line.startswith("#")]
        blocks.append(
            "\n".join([*comments, *([rest[0], "----", perform(rest[0])] if rest else [])])
        )
    return "\n\n".join(blocks) + "\n"


def is_rewriting() -> bool:
    """Return whether the expected output of the stories should be regenerated."""
    return os.environ.get("CLUSTRIO_REWRITE") == "1"
