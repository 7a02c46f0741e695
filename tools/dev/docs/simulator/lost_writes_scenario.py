"""The lesson on lost writes: a primary is partitioned from its replicas and then crashes.

A client continuously writes 1, 2, 3 and so on, then reads everything back from the new primary. The
durable shard runs the same `node/durable/raft` code as the servers. The non-durable shard is
modeled by the same run, except that each write is acknowledged as soon as it is executed.
"""

from attrs import evolve

from clustrio.node.durable.raft.turn import BecamePrimary
from clustrio.node.durable.raft.turn import Event as Decision

from ...sim.durable.log import Write
from ...sim.durable.node import ClientReply, Node
from ...sim.durable.swarm import Options, options_from_seed
from ...sim.durable.world import World

_KEY = 0
_READER_CLIENT_ID = 1_000_000
_WRITE_INTERVAL_MS = 20
#: How long the client writes before the partition, and between the partition and the crash.
_BEFORE_PARTITION_MS = 130
_PARTITION_DURATION_MS = 130
_STEP_MS = 50

Event = dict[str, int | str]


def _scenario_options() -> Options:
    return evolve(
        options_from_seed(7),
        shard_sizes=(3,),
        has_witness=False,
        spares=0,
        latency_ms=10,
        jitter_ms=0,
        loss_percent=0,
        clock_skew_ppm=0,
        syncs_always=False,
        read_leases=True,
        entries_per_message=1,
        full_sync_probability=0.0,
        full_sync_ms=0,
        client_count=0,
        faults=(),
    )


class LostWritesScenario(World):
    """A single run of the scenario.

    `events` records what happened to each write, with times in milliseconds since the first write.
    """

    def __init__(self, *, is_durable: bool) -> None:
        self.events: list[Event] = []
        self.acknowledged_writes: set[int] = set()
        #: The writes that the client read back at the end.
        self.surviving_writes: set[int] | None = None
        self._is_durable = is_durable
        self._started_at: int | None = None
        super().__init__(_scenario_options())
        self._run_scenario()

    def _record_event(self, what: str, **details: int) -> None:
        if self._started_at is not None:
            self.events.append({"t": self.queue.now - self._started_at, "what": what, **details})

    def _primary(self) -> Node | None:
        """Return the node that currently serves clients, if any."""
        primaries = (
            node for node in self.nodes if node.is_primary and node.consensus_member is not None
        )
        return next(
            (
                n
                for n in primaries
                if n.consensus_member is not None and n.consensus_member.commit_offset
            ),
            None,
        )

    def _run_scenario(self) -> None:
        while (primary := self._primary()) is None:
            self.run(_STEP_MS)
        self.run(2 * self.options.timeout_ms)
        self._started_at = self.queue.now
        self._record_event("promoted", n=primary.index)
        for number in range(
            1, (_BEFORE_PARTITION_MS + _PARTITION_DURATION_MS) // _WRITE_INTERVAL_MS + 1
        ):
            if (
                self.queue.now - self._started_at >= _BEFORE_PARTITION_MS
                and not self.network.cut_counts
            ):
                self._isolate(primary)
            self._record_event("sent", write=number)
            self.send_request(number, primary, _KEY, number)
            self.run(_WRITE_INTERVAL_MS)
        self._record_event("crashed", n=primary.index)
        self.crash(primary, power_loss=True)
        while self.surviving_writes is None:
            self.run(_STEP_MS)
            successor = self._primary()
            if successor is not None and _READER_CLIENT_ID not in self.pending_requests:
                self.send_request(_READER_CLIENT_ID, successor, _KEY, None)

    def _isolate(self, primary: Node) -> None:
        self._record_event("partitioned", n=primary.index)
        for node in self.nodes:
            if node is not primary:
                self.network.cut(primary.index, node.index)
                self.network.cut(node.index, primary.index)

    # --- node callbacks ---------------------------------------------------------------------------

    def on_event(self, node: Node, event: Decision) -> None:
        """Record the promotion of a node to primary."""
        super().on_event(node, event)
        if isinstance(event, BecamePrimary):
            self._record_event("promoted", n=node.index)

    def on_log_appended(self, node: Node, begin: int) -> None:
        """Record the writes that a node has executed."""
        super().on_log_appended(node, begin)
        for entry in node.log[begin:]:
            if isinstance(entry, Write):
                self._record_event("applied", n=node.index, write=entry.appended_number)
                if node.is_primary and not self._is_durable:
                    self._record_acknowledged_write(entry.appended_number)

    def on_reply(self, node: Node, answer: ClientReply) -> None:
        """Record a reply to the client."""
        request, value = answer
        if self.pending_requests.pop(request.client, None) is None or value is None:
            return
        if request.number_to_append is None:
            self.surviving_writes = set(value)
            self._record_event(
                "read", n=node.index, lost=len(self.acknowledged_writes - self.surviving_writes)
            )
        elif self._is_durable:
            self._record_acknowledged_write(request.number_to_append)

    def _record_acknowledged_write(self, number: int) -> None:
        self.acknowledged_writes.add(number)
        self._record_event("ok", write=number)

    @property
    def lost_write_count(self) -> int:
        """The number of acknowledged writes that were lost."""
        return len(self.acknowledged_writes - (self.surviving_writes or set()))
