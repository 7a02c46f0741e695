"""Code shared by all scenarios: test keys, a writing client, node inspection and measurements."""

import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from functools import partial
from itertools import count
from typing import Final

from attrs import frozen

from clustrio.node.cluster_client.nodes import ClusterNodesLine, myself_line, parse_nodes
from clustrio.node.cluster_client.topology import Topology
from clustrio.slots.address import Address
from clustrio.slots.hashing import key_slot
from clustrio.tools.admin.connection import Connection
from clustrio.tools.admin.diagnosis import maybe_read_cluster_plan
from clustrio.tools.admin.failures import AdminError
from clustrio.tools.common.replicas import ReplicationCheckpoint
from clustrio.tools.common.wire import Argument, Reply
from clustrio.tools.dev.workloads.checked import CheckedWorkload, NewKeyPerWriteModel
from clustrio.tools.dev.workloads.clients import RetryingClient
from clustrio.tools.observe.plans import ClusterPlanReply

from ..support.waiting import wait_for
from .deployment import Deployment, Pod

#: After this time, the writer asks other nodes whether its primary has been replaced.
_WRITER_TIMEOUT_S: Final = 0.25
#: Poll infrequently, to leave the CPU to the nodes.
POLL_INTERVAL_S: Final = 0.1
_WRITER_IDS: Final = count()


@frozen
class Measurement:
    """A measured value and its limit. A count must stay within its limit, whereas a time limit is
    only a goal.
    """

    name: str
    value: float
    limit: float | None = None
    is_time: bool = False
    detail: str = ""

    @property
    def exceeds_limit(self) -> bool:
        return self.limit is not None and self.value > self.limit


@frozen
class Shard:
    """The pods that serve some slots, the primary first."""

    line: ClusterNodesLine
    pods: Sequence[Pod]


class ClusterUnderTest:
    """A cluster under test."""

    def __init__(
        self,
        deployment: Deployment,
        report: Callable[[Measurement], object],
        key_count: int = 60_000,
        pause_s: float = 0.005,
    ) -> None:
        self.deployment = deployment
        self.keys = [f"key:{number}" for number in range(key_count)]
        self._report = report
        #: The pause between a client's writes.
        self.pause_s = pause_s

    def count(self, name: str, value: int, limit: int | None = 0, detail: str = "") -> None:
        self._report(Measurement(name, value, limit, detail=detail))

    def time(self, name: str, seconds: float, limit: float | None = None) -> None:
        self._report(Measurement(name, seconds, limit, is_time=True))

    @property
    def node_timeout_s(self) -> float:
        return self.deployment.node_timeout_ms / 1000

    @property
    def last_pod_started_at(self) -> float:
        return max(pod.started_at for pod in self.deployment.pods().values())

    # ---- nodes ----

    def connect(self, address: Address, timeout_s: float = 60) -> Connection:
        return Connection(address, self.deployment.access().with_timeout(timeout_s))

    def call(self, address: Address, *args: Argument) -> Reply:
        with self.connect(address) as connection:
            return connection.call(*args)

    def addresses(self) -> list[Address]:
        return [pod.address for pod in self.deployment.pods().values()]

    def lines(self, address: Address) -> dict[str, ClusterNodesLine]:
        with self.connect(address) as connection:
            return parse_nodes(connection.call_str("CLUSTER", "NODES"))

    def info_of_all_nodes(self, section: str) -> Iterator[dict[str, str]]:
        for address in self.addresses():
            with self.connect(address) as connection:
                yield connection.info(section)

    def plans(self) -> Iterator[ClusterPlanReply | None]:
        """Yield each node's plan, or None for a node that doesn't answer."""
        for address in self.addresses():
            try:
                with self.connect(address, 5) as connection:
                    yield maybe_read_cluster_plan(connection)
            except AdminError:
                yield None

    def shards(self) -> list[Shard]:
        lines = {
            pod: myself_line(self.lines(pod.address)) for pod in self.deployment.pods().values()
        }
        return [
            Shard(own, [pod, *(each for each in lines if lines[each].primary_id == own.node_id)])
            for pod, own in lines.items()
            if own.slots
        ]

    def settle(self) -> float:
        """Wait until the cluster has the requested shape and no extra nodes, and return the current
        time.
        """
        setup = self.deployment.setup
        goal = "done", setup.shards, setup.replicas

        def is_settled() -> bool:
            return (
                self.deployment.all_pods_ready()
                and all(
                    plan and (plan.state, plan.shards, plan.replicas) == goal
                    for plan in self.plans()
                )
                and all(
                    len(self.lines(address)) == setup.node_count for address in self.addresses()
                )
            )

        self.wait_for_planner(is_settled)
        return time.time()

    def wait_for_planner(self, condition: Callable[[], bool]) -> None:
        """Wait for a condition, and report the plans of all nodes if it never holds."""
        try:
            wait_for(condition, POLL_INTERVAL_S)
        except AssertionError as failure:
            reasons = {plan and f"{plan.state}: {plan.reason}" for plan in self.plans()}
            raise AssertionError(f"{failure}; the plans are {reasons}") from None

    def check(self) -> None:
        """Run the health checks that follow every scenario."""
        self.settle()
        setup = self.deployment.setup
        shards = self.shards()
        assert [len(shard.pods) for shard in shards] == [setup.replicas + 1] * setup.shards
        crowded = [shard for shard in shards if len({pod.zone for pod in shard.pods}) == 1]
        # Kubernetes may have put too many pods into one zone.
        most = max(Counter(pod.zone for shard in shards for pod in shard.pods).values())
        forced = max(0, most - setup.shards * setup.replicas)
        # Shards of two nodes only exchange members through a spare, and these setups have none.
        limit = None if setup.replicas == 1 else forced
        self.count("shards in a single zone", len(crowded), limit)
        self.count("pods killed", self.deployment.crash_count())
        # The nodes' views of each other may take a moment to converge.
        deadline = time.monotonic() + 10 * self.node_timeout_s
        while (
            result := self.deployment.admin("check", "--json")
        ).code and time.monotonic() < deadline:
            self.settle()
        problems = result.document["problems"]
        self.count("problems found by check", len(problems), detail=str(problems or ""))

    # ---- keys ----

    def send_for_each_key(
        self, keys: Sequence[str], make_command: Callable[[str], list[str]]
    ) -> list[Reply]:
        """Send a command for each key to its primary; the replies are in no particular order."""
        seed = self.addresses()[0]
        topology = Topology([seed])
        by_owner = defaultdict(list)
        topology.update_from_cluster_slots(self.call(seed, "CLUSTER", "SLOTS"), seed.host)
        for key in keys:
            by_owner[topology.owner(key_slot(key.encode()))].append(make_command(key))
        replies = []
        for address, commands in by_owner.items():
            with self.connect(address) as connection:
                replies += connection.call_pipeline(commands)
        return replies

    def fill(self) -> None:
        def is_written() -> bool:
            return set(self.send_for_each_key(self.keys, lambda key: ["SET", key, key * 10])) == {
                b"OK"
            }

        wait_for(is_written)
        for shard in self.shards():
            with self.connect(shard.pods[0].address) as primary:
                checkpoint = ReplicationCheckpoint(primary.call)
                wait_for(partial(checkpoint.is_acknowledged_by, len(shard.pods) - 1))

    def count_missing_keys(self, keys: Sequence[str]) -> int:
        """Wait until the cluster serves all of these keys' slots, and return how many of the keys
        don't exist.
        """
        replies: list[Reply] = []

        def is_answered() -> bool:
            replies[:] = self.send_for_each_key(keys, lambda key: ["EXISTS", key])
            return all(isinstance(reply, int) for reply in replies)

        wait_for(is_answered)
        return replies.count(0)

    def client(self, timeout_s: float = _WRITER_TIMEOUT_S) -> closing[RetryingClient]:
        def seeds() -> list[Address]:
            return [pod.address for pod in self.deployment.pods().values() if pod.is_ready]

        return closing(RetryingClient(seeds, self.deployment.access("app").with_timeout(timeout_s)))

    @contextmanager
    def under_write_load(
        self, *, is_planned: bool = True, may_lose: bool = False
    ) -> Iterator[RetryingClient]:
        """Write from a client until the block has ended and the cluster has settled, then check all
        keys.

        If `is_planned`, the client must get no errors and only short pauses. If `may_lose`, a
        non-durable cluster may lose the latest writes.
        """
        keys = NewKeyPerWriteModel(next(_WRITER_IDS))
        with self.client() as client:
            with CheckedWorkload(
                keys, lambda: client, threads=1, pause_s=self.pause_s, allows_failed_requests=True
            ):
                wait_for(lambda: keys.acknowledged_keys)
                yield client
                self.settle()
            self.count("keys lost", self.count_missing_keys(self.keys))
            limit = None if may_lose and not self.deployment.setup.is_durable else 0
            written = f"of {len(keys.acknowledged_keys)}"
            self.count(
                "writes lost", self.count_missing_keys(keys.acknowledged_keys), limit, written
            )
            errors = client.errors.total()
            detail = str(dict(client.errors) or "")
            self.count("error replies", errors, 0 if is_planned else None, detail)
            self.time("longest pause", keys.longest_write_s, 0.5 if is_planned else None)


@contextmanager
def run_in_thread(work: Callable[[threading.Event], object]) -> Iterator[None]:
    """Run a function in a thread during the block.

    The function must return when the event is set.
    """
    stop_event = threading.Event()
    with ThreadPoolExecutor(1) as pool:
        job = pool.submit(work, stop_event)
        try:
            yield
        finally:
            stop_event.set()
        job.result()
