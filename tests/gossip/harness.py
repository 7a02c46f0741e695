"""A cluster whose nodes have names, on the simulator's own processes, network and time.

Nothing goes wrong here by chance, and the same seed gives the same run. Node `A` has the id
"aaa...", so that the order of ids can be chosen, and what is printed can be read.
"""

import pickle
import random
from collections.abc import Callable, Mapping
from typing import Any, Final

import attrs
from attrs import define, field

from clustrio.gossip.commands import AddSlots, Done, MeetNode, Replicate, Request, SetConfigEpoch
from clustrio.gossip.config import Config
from clustrio.gossip.events import Event
from clustrio.gossip.heartbeat import TICK_MS
from clustrio.gossip.inputs import ConfigChanged, MessageReceived
from clustrio.gossip.messages import NO_SLOTS, Header, Message, NodeFlag
from clustrio.gossip.nodes_conf import StoredCluster, StoredNode
from clustrio.gossip.outputs import Change
from clustrio.gossip.state import Node
from clustrio.tools.laboratory.sim.clock import Clocks
from clustrio.tools.laboratory.sim.data import DataChange, Dataset
from clustrio.tools.laboratory.sim.disk import FakeDisk
from clustrio.tools.laboratory.sim.network import Network, Peer
from clustrio.tools.laboratory.sim.process import Process
from clustrio.tools.laboratory.sim.swarm import draw
from clustrio.tools.laboratory.sim.world import World as Simulated

CALM: Final[Mapping[str, object]] = {
    "node_count": 0,
    "primary_count": 0,
    "latency_ms": 1,
    "jitter_ms": 0,
    "loss_percent": 0,
    "reports_unreachable": True,
    "announces_address": False,
    "through_wire": False,
    "replication_lag_ms": 0,
    "full_sync_ms": 0,
}


def id_of(name: str) -> str:
    """The node id of a node called `name`: the name itself, as long as an id has to be."""
    return (name.lower() * 40)[:40]


@define(eq=False, repr=False)
class Sim(Process):
    """A process that remembers what it did, and whose data can be set."""

    changes: list[Change] = field(factory=list, init=False)
    sent: list[tuple[int, str, Message]] = field(factory=list, init=False)

    def rng(self) -> random.Random:
        """By name and time, so that no node's chances depend on those added before it."""
        world = self.world
        return random.Random(f"{world.options.seed} {self.name} {world.queue.now}")

    def sees(self, other: str) -> Node:
        """What it knows of another node."""
        return self.core.state.nodes[id_of(other)]

    def hear(self, sender: str, message: Message) -> None:
        """A message comes over its link to another node."""
        link = self.sees(sender).link
        assert link is not None
        self.receive(MessageReceived(link.link_id, message))

    def header(self, **fields: object) -> Header:
        """The header that it would send now, with other fields."""
        own = self.core._turn(self.world.queue.now).header()
        return attrs.evolve(own, **fields)  # type: ignore[arg-type]

    def must(self, request: Request) -> None:
        answer = self.command(request)
        assert isinstance(answer, Done), answer

    def configure(self, **options: object) -> None:
        self.config = attrs.evolve(self.config, **options)  # type: ignore[arg-type]
        self.receive(ConfigChanged(self.config))

    def apply(self, change: Change) -> None:
        self.changes.append(change)
        super().apply(change)

    @property
    def own_offset(self) -> int:
        return self.offset()

    @own_offset.setter
    def own_offset(self, offset: int) -> None:
        missing = offset - self.data.offset
        if missing < 0:
            self.data.log.clear()
            self.data.start = offset
        self.data.log += [DataChange(self.world.queue.now, 0)] * missing

    @property
    def keys(self) -> dict[int, int]:
        """How many keys there are in which slot."""
        return {slot: len(writes) for slot, writes in self.data.slots.items()}

    @keys.setter
    def keys(self, counts: dict[int, int]) -> None:
        self.data.slots = {slot: set(range(count)) for slot, count in counts.items()}


#: What `World.cluster` made, by its arguments: copies are made far faster than a cluster forms.
_FORMED: dict[tuple[object, ...], bytes] = {}


def as_sent(message: Message) -> Message:
    """The network changes nothing."""
    return message


def drop_nothing(sender: str, receiver: str, message: Message) -> bool:
    """The network loses nothing."""
    return False


class World:
    """A simulated cluster to which nodes are added by name."""

    def __init__(
        self,
        seed: int = 0,
        through: Callable[[Message], Message] = as_sent,
        latency_ms: int = 1,
        gives_epochs: bool = False,
    ) -> None:
        self.simulated = Simulated(draw(seed, {**CALM, "latency_ms": latency_ms}))
        self.simulated.checks_all = True
        self.simulated.queue.now = 1_000
        self.simulated.network.through = self._carry
        self.through = through
        self.drop: Callable[[str, str, Message], bool] = drop_nothing
        #: Whether `cluster` gives nodes different epochs, as the usual tools do; else they collide.
        self.gives_epochs = gives_epochs
        self.sims: dict[str, Sim] = {}

    def _carry(self, source: Peer, target: Peer, message: Message) -> Message | None:
        assert isinstance(source, Sim)
        source.sent.append((self.now, target.name, message))
        return None if self.drop(source.name, target.name, message) else self.through(message)

    # ---- building ----

    def add(self, names: str, **options: object) -> list[Sim]:
        """Starts nodes that know nobody."""
        return [self.add_one(name, **options) for name in names.split()]

    def add_one(self, name: str, **options: Any) -> Sim:
        index = len(self.sims)
        ip = f"10.0.0.{index + 1}"
        disk = FakeDisk(stored_alone(name, ip if options.pop("knows_address", True) else ""), 0)
        options.setdefault("node_timeout_ms", 2_000)
        # Most tests kill a node to see what follows the timeout.
        options.setdefault("suspect_on_refusal", False)
        config = Config(port=6379, cport=16_379, **options)
        data = Dataset(id_of(name))
        sim = Sim(index, name, ip, self.simulated, config, Clocks(0, 0), disk, data, id_of(name))
        self.sims[name] = sim
        self.simulated.add(sim)
        self.start(name)
        return sim

    def cluster(self, primaries: int, replicas: int = 0, **options: object) -> "World":
        """A cluster that is ready: primaries A, B, ... and replicas, a round for each primary."""
        if self.through is not as_sent or self.drop is not drop_nothing or self.sims:
            return self.form(primaries, replicas, **options)
        # Without interference it always forms in the same way.
        simulated = self.simulated.options
        way = (simulated.seed, simulated.latency_ms, self.gives_epochs, primaries, replicas)
        key = (*way, self.now, *sorted(options.items()))
        if key not in _FORMED:
            _FORMED[key] = pickle.dumps(self.form(primaries, replicas, **options))
        formed = pickle.loads(_FORMED[key])
        assert isinstance(formed, World)
        return formed

    def form(self, primaries: int, replicas: int = 0, **options: object) -> "World":
        """The same, without a copy of what was formed before."""
        names = [chr(ord("A") + index) for index in range(primaries * (1 + replicas))]
        for name in names:
            self.add_one(name, **options)
            if self.gives_epochs:
                self.sims[name].must(SetConfigEpoch(len(self.sims)))
        for name in names[1:]:
            self.sims[name].must(MeetNode(self.sims[names[0]].ip, 6379, 16_379))
        self.run(2_000)
        bounds = [16_384 * index // primaries for index in range(primaries + 1)]
        for index, name in enumerate(names[:primaries]):
            self.sims[name].must(AddSlots(tuple(range(bounds[index], bounds[index + 1]))))
        for index, name in enumerate(names[primaries:]):
            self.sims[name].must(Replicate(id_of(names[index % primaries])))
        # Longer than a primary waits before it says that all is well.
        self.run(3_000 + min(self.sims[names[0]].config.node_timeout_ms, 5_000))
        assert all(sim.core.state.is_ok for sim in self.sims.values()), "the cluster did not form"
        self.simulated.record.clear()
        return self

    # ---- time ----

    @property
    def now(self) -> int:
        return self.simulated.queue.now

    def run(self, duration_ms: int) -> None:
        """Lets time pass."""
        self.simulated.run(duration_ms)

    def run_until(self, condition: Callable[[], bool], limit_ms: int = 60_000) -> int:
        """Lets time pass until something holds; how long it took."""
        start = self.now
        while not condition():
            assert self.now - start < limit_ms, "it did not happen in time"
            self.run(10)
        return self.now - start

    # ---- faults ----

    @property
    def network(self) -> Network:
        return self.simulated.network

    def kill(self, name: str) -> None:
        """The process dies: connections are reset, new ones refused."""
        self.simulated.kill(self.sims[name])

    def start(self, name: str) -> None:
        """The process starts again from its disk."""
        sim = self.sims[name]
        # Nodes are not in step with each other.
        self.simulated.start(sim, (7 * (sim.index + 1) - self.now) % TICK_MS)

    def freeze(self, name: str) -> None:
        """The process is stopped; its connections stand."""
        self.simulated.pause(self.sims[name])

    def thaw(self, name: str) -> None:
        self.simulated.resume(self.sims[name])

    def move(self, name: str, ip: str) -> None:
        """A node gets another address."""
        self.simulated.move(self.sims[name], ip)

    def cut(self, *names: str) -> None:
        """Separates these nodes from all others."""
        for one in names:
            for other in self.sims.keys() - names:
                self.cut_pair(one, other)

    def cut_pair(self, one: str, other: str) -> None:
        indices = self.sims[one].index, self.sims[other].index
        self.network.cut(*indices)
        self.network.cut(*reversed(indices))

    def reject(self, name: str, *others: str, both: bool = False) -> None:
        """A firewall resets and refuses the connections of others to a node, or `both` ways."""
        inwards = [(self.sims[other], self.sims[name]) for other in others]
        outwards = [(target, source) for source, target in inwards] if both else []
        self.network.reject_all(inwards + outwards, resets=True)

    def heal(self) -> None:
        self.network.heal_all()

    # ---- looking ----

    @property
    def record_of(self) -> list[tuple[int, str, Event]]:
        """When whose core decided what."""
        processes = self.simulated.processes
        return [(at, processes[index].name, event) for at, index, event in self.simulated.record]

    def events(self, kind: type | None = None, name: str | None = None) -> list[Event]:
        return [
            event
            for _, who, event in self.record_of
            if (kind is None or isinstance(event, kind)) and name in (None, who)
        ]

    def live(self) -> list[Sim]:
        return [sim for sim in self.sims.values() if sim.is_working]

    def owner(self, slot: int) -> set[str]:
        """Who owns a slot in the eyes of those who live."""
        found = set()
        for sim in self.live():
            owner = sim.core.state.owner_of(slot)
            found.add("-" if owner is None else self.name_of(owner.node_id))
        return found

    def name_of(self, node_id: str) -> str:
        for sim in self.sims.values():
            if sim.core.node_id == node_id:
                return sim.name
        return node_id[:6]


def stored_alone(name: str, ip: str = "") -> StoredCluster:
    """The nodes.conf of a node that knows nobody."""
    node = StoredNode(
        node_id=id_of(name),
        ip=ip,
        port=6379,
        cport=16_379,
        flags=NodeFlag.MYSELF | NodeFlag.PRIMARY,
        shard_id=id_of(f"{name}0"),
    )
    return StoredCluster((node,), 0, 0)


def header(name: str, **fields: object) -> Header:
    """A header that a node called `name` could have sent."""
    values: dict[str, object] = {
        "sender": id_of(name),
        "current_epoch": 0,
        "config_epoch": 0,
        "offset": 1,
        "port": 6379,
        "cport": 16_379,
        "flags": NodeFlag.PRIMARY,
        "slots": NO_SLOTS,
    }
    return Header(**(values | fields))  # type: ignore[arg-type]


__all__ = ["Sim", "World", "header", "id_of", "stored_alone"]
