"""Generates the load of a run in a separate trio thread, and reads the final data.

Each client sends one request at a time at its own rate, and records every outcome. An additional
client per shard, the probe, writes at a high rate to measure unavailability and failover times.
"""

import threading
from collections.abc import Sequence
from typing import Final

import trio
from attrs import define

from ...node.platforms import threads
from ...slots.address import Address
from ...slots.hashing import key_slot
from ..local.errors import LocalServerError
from ..local.shape import slot_ranges
from .client import (
    Command,
    NotExecutedError,
    OutcomeReportingClient,
    UnknownOutcomeError,
    query_node,
)
from .history import (
    ACTION_READ,
    ACTION_WRITE,
    OUTCOME_FAIL,
    OUTCOME_OK,
    OUTCOME_UNKNOWN,
    PROBE_WORKLOAD,
    FinalRead,
    Operation,
    OperationValue,
)
from .observer import NodeObserver
from .plan import Plan, WorkloadPlan
from .recorder import HistoryRecorder
from .workloads import (
    COUNTER_WORKLOAD,
    UniqueElementGenerator,
    Workload,
    WorkloadRequest,
    parse_value_untrusted,
    read_commands,
    value_from_replies,
)

PROBE_PAUSE_S: Final = 0.025
PROBE_TIMEOUT_S: Final = 0.4
#: The pause of a client after an error.
_ERROR_PAUSE_S: Final = 0.02
_STALL_CHECK_INTERVAL_S: Final = 0.05
_STALL_THRESHOLD_S: Final = 0.1
#: The time limit for a request that is redirected several times between slow nodes.
_CLIENT_STOP_TIMEOUT_S: Final = 30.0
_FINAL_READER_COUNT: Final = 8
_FINAL_READ_ATTEMPTS: Final = 20
_REPLICA_READ_BATCH_SIZE: Final = 50


def probe_keys(primaries: int) -> list[str]:
    """Return a key for each shard, based on the initial slot distribution."""
    keys = []
    for slots in slot_ranges(primaries):
        number = 0
        while key_slot(f"probe:{number}".encode()) not in slots or f"probe:{number}" in keys:
            number += 1
        keys.append(f"probe:{number}")
    return keys


@define
class NodeAddresses:
    """Node addresses for clients, and direct addresses that bypass network faults."""

    addresses_for_clients: list[Address]
    unproxied_addresses: list[Address]


class LoadGenerator:
    """All clients of a run."""

    def __init__(
        self, plan: Plan, cluster: NodeAddresses, recorder: HistoryRecorder, key_prefix: str = ""
    ) -> None:
        self._plan = plan
        self._node_addresses = cluster
        self._recorder = recorder
        elements = UniqueElementGenerator()
        self.workloads = [
            Workload(number, each, elements, str(plan.seed), key_prefix)
            for number, each in enumerate(plan.workloads)
        ]
        self._element_generator = elements
        self._should_stop = threading.Event()
        self._failure: BaseException | None = None
        self._thread_started_event = threading.Event()
        self._are_clients_done = threading.Event()
        self._trio_token: trio.lowlevel.TrioToken | None = None
        self._thread: threading.Thread | None = None

    # --- called from the thread that injects faults -----------------------------------------------

    def start(self) -> None:
        self._thread = threads.start(self._run, "clustrio-chaos-load")
        self._thread_started_event.wait()

    def stop_clients(self) -> None:
        """Stop sending requests; the observers continue."""
        self._should_stop.set()

    def wait_for_clients(self) -> None:
        """Wait until each client has recorded its last request.

        Otherwise unrecorded changes would look like errors of the cluster.
        """
        if not self._are_clients_done.wait(_CLIENT_STOP_TIMEOUT_S):
            raise LocalServerError("the workload clients did not stop")

    def close(self) -> None:
        """Stop all tasks, and re-raise any error from the thread."""
        self._should_stop.set()
        if self._trio_token is not None:
            try:
                self._trio_token.run_sync_soon(self._nursery.cancel_scope.cancel)
            except trio.RunFinishedError:
                # The thread exited early. Its exception is raised below.
                self._trio_token = None
        if self._thread is not None:
            self._thread.join(timeout=10)
        if self._failure is not None:
            raise self._failure

    # --- called in the load thread ----------------------------------------------------------------

    def _run(self) -> None:
        try:
            trio.run(self._run_tasks)
        except BaseException as failure:
            self._failure = failure
        finally:
            self._thread_started_event.set()
            self._are_clients_done.set()

    async def _run_tasks(self) -> None:
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            self._trio_token = trio.lowlevel.current_trio_token()
            index_of = {
                f"{host}:{port}": i
                for i, (host, port) in enumerate(self._node_addresses.addresses_for_clients)
            }
            for index, address in enumerate(self._node_addresses.unproxied_addresses):
                nursery.start_soon(NodeObserver(index, address, self._recorder, index_of).run)
            nursery.start_soon(self._detect_event_loop_stalls)
            async with trio.open_nursery() as clients:
                for key in probe_keys(self._plan.primaries):
                    clients.start_soon(self._run_probe, key)
                for workload in self.workloads:
                    for number in range(workload.plan.clients):
                        clients.start_soon(self._run_client, workload, number)
                self._thread_started_event.set()
            self._are_clients_done.set()
            await trio.sleep_forever()

    async def _detect_event_loop_stalls(self) -> None:
        """Detect stalls of this event loop, which are not the cluster's fault."""
        while not self._should_stop.is_set():
            started_s = trio.current_time()
            await trio.sleep(_STALL_CHECK_INTERVAL_S)
            late_s = trio.current_time() - started_s - _STALL_CHECK_INTERVAL_S
            if late_s > _STALL_THRESHOLD_S:
                self._recorder.history.stalled_ms += round(late_s * 1000, 1)

    async def _run_client(self, workload: Workload, number: int) -> None:
        name = f"{workload.name}.{number}"
        client = OutcomeReportingClient(
            self._node_addresses.addresses_for_clients,
            self._plan.operation_timeout_ms / 1000,
            f"{self._plan.seed} {name}",
            # Half of the clients stick to a node, because the two kinds find different bugs.
            sticks_to_node=number % 2 == 1,
        )
        pause_s = 1 / workload.plan.rate
        await trio.sleep(pause_s * number / workload.plan.clients)
        due = trio.current_time()
        try:
            while not self._should_stop.is_set():
                step = workload.next_request()
                outcome = await self._send_and_record(client, name, workload.plan, step)
                if outcome == OUTCOME_FAIL:
                    await trio.sleep(_ERROR_PAUSE_S)
                # Don't catch up on requests that were missed during an outage.
                due = max(due + pause_s, trio.current_time())
                await trio.sleep_until(due)
        finally:
            with trio.CancelScope(shield=True):
                await client.aclose()

    async def _send_and_record(
        self, client: OutcomeReportingClient, name: str, plan: WorkloadPlan, step: WorkloadRequest
    ) -> str:
        """Send a request, and record and return its outcome."""
        kind = plan.kind
        start_ms = self._recorder.now_ms()
        value = step.value
        reply = None
        replicas = None
        error = ""
        address = None
        outcome = OUTCOME_OK
        first_key = str(step.commands[-2][1]) if len(step.commands) > 1 else step.key
        waits: list[Command] = []
        if step.action == ACTION_WRITE and plan.wait_replicas:
            waits = [["WAIT", plan.wait_replicas, plan.wait_ms]]
        try:
            replies, address = await client.execute(first_key, step.commands, *waits)
            if waits:
                counted = replies.pop()
                replicas = counted if isinstance(counted, int) else None
            if step.action == ACTION_READ:
                value = value_from_replies(kind, replies)
            elif kind == COUNTER_WORKLOAD:
                reply = parse_value_untrusted(replies[-1])
        except NotExecutedError as refusal:
            error = str(refusal)
            outcome = OUTCOME_FAIL
        except UnknownOutcomeError as unknown:
            error = str(unknown)
            outcome = OUTCOME_UNKNOWN
            address = unknown.address
        self._recorder.on_operation(
            Operation(
                client=name,
                workload=kind,
                action=step.action,
                key=step.key,
                value=value,
                start_ms=start_ms,
                end_ms=self._recorder.now_ms(),
                outcome=outcome,
                node=self._recorder.node_index_of(address),
                error=error,
                reply=reply,
                replicas=replicas,
            )
        )
        return outcome

    async def _run_probe(self, key: str) -> None:
        client = OutcomeReportingClient(
            self._node_addresses.addresses_for_clients,
            PROBE_TIMEOUT_S,
            f"{self._plan.seed} {key}",
            sticks_to_node=False,
        )
        wait_replicas = min((each.wait_replicas for each in self._plan.workloads), default=0)
        plan = WorkloadPlan(PROBE_WORKLOAD, wait_replicas=wait_replicas)
        try:
            while not self._should_stop.is_set():
                element = self._element_generator.next()
                step = WorkloadRequest(ACTION_WRITE, key, element, [["SET", key, element]])
                await self._send_and_record(client, key, plan, step)
                await trio.sleep(PROBE_PAUSE_S)
        finally:
            with trio.CancelScope(shield=True):
                await client.aclose()


# --- final reads ----------------------------------------------------------------------------------


async def read_final_values(
    plan: Plan, cluster: NodeAddresses, workloads: Sequence[Workload]
) -> list[FinalRead]:
    """Read all keys that were ever used, from their primaries and replicas."""
    keys_to_read = [
        (workload.plan.kind, key) for workload in workloads for key in workload.key_names
    ]
    keys_to_read += [(PROBE_WORKLOAD, key) for key in probe_keys(plan.primaries)]
    values: dict[str, OperationValue] = {}
    replica_values: dict[str, dict[str, OperationValue]] = {}
    queue = list(keys_to_read)

    async def read_some(number: int) -> None:
        client = OutcomeReportingClient(
            cluster.addresses_for_clients, 2.0, f"final {number}", sticks_to_node=False
        )
        while queue:
            kind, key = queue.pop()
            found = await _read_with_retries(client, kind, key)
            if found is not None:
                values[key] = found[0]
        await client.aclose()

    async with trio.open_nursery() as nursery:
        for number in range(_FINAL_READER_COUNT):
            nursery.start_soon(read_some, number)
    async with trio.open_nursery() as nursery:
        for index, address in enumerate(cluster.unproxied_addresses):
            nursery.start_soon(_read_replica_values, index, address, keys_to_read, replica_values)
    return [
        FinalRead(kind, key, values.get(key), key in values, replica_values.get(key, {}))
        for kind, key in keys_to_read
    ]


def _base_workload_kind(kind: str) -> str:
    return "register" if kind == PROBE_WORKLOAD else kind


async def _read_with_retries(
    client: OutcomeReportingClient, kind: str, key: str
) -> tuple[OperationValue] | None:
    commands = read_commands(_base_workload_kind(kind), key)
    first_key = str(commands[-2][1]) if len(commands) > 1 else key
    for _ in range(_FINAL_READ_ATTEMPTS):
        try:
            replies, _ = await client.execute(first_key, commands)
            return (value_from_replies(kind, replies),)
        except NotExecutedError, UnknownOutcomeError:
            await trio.sleep(0.1)
    return None


async def _read_replica_values(
    index: int,
    address: Address,
    keys_to_read: Sequence[tuple[str, str]],
    replica_values: dict[str, dict[str, OperationValue]],
) -> None:
    """Read keys from a node if it is a replica, skipping keys of other shards."""
    for first in range(0, len(keys_to_read), _REPLICA_READ_BATCH_SIZE):
        batch = keys_to_read[first : first + _REPLICA_READ_BATCH_SIZE]
        simple = [
            (kind, key)
            for kind, key in batch
            if len(read_commands(_base_workload_kind(kind), key)) == 1
        ]
        commands = [read_commands(_base_workload_kind(kind), key)[0] for kind, key in simple]
        replies = await query_node(address, [["READONLY"], ["ROLE"], *commands], 2.0)
        role = replies[1] if replies else None
        if not isinstance(role, list) or role[0] != b"slave":
            return
        for (kind, key), reply in zip(simple, replies[2:], strict=True):
            if not isinstance(reply, Exception):
                replica_values.setdefault(key, {})[str(index)] = value_from_replies(kind, [reply])
