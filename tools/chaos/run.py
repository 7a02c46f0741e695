"""Executes a plan: starts a cluster, applies load and faults, repairs it, and reads the data.

`run_plan` blocks and returns the history, which `verdict.py` evaluates. The cluster is always
stopped afterwards, even on errors.
"""

import secrets
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Final, Literal

import trio
from attrs import evolve, frozen

from ...node.cluster_client.nodes import parse_nodes
from ...slots.address import Address
from ...slots.hashing import key_slot
from ..local.cluster import LocalCluster, with_internal_options
from ..local.errors import LocalServerError, WaitTimeoutError
from ..local.internal_options import InternalOptions
from ..local.node import Node
from .client import query_node
from .fault_runner import BACKGROUND_FAULTS, FaultRunner, Undo
from .history import History
from .load import LoadGenerator, NodeAddresses, read_final_values
from .plan import Plan, with_node_timeout
from .random_faults import expand_random_faults
from .recorder import HistoryRecorder
from .user_program import UserProgram

#: The load starts before the first fault, and continues after the last one.
LOAD_AFTER_RECOVERY_S: Final = 1.0
_POLL_S: Final = 0.02

ProgressCallback = Callable[[str], None]


def _ignore_progress(line: str) -> None: ...


def run_plan(
    plan: Plan,
    *,
    server: str | Sequence[str] | None = None,
    mix: bool = False,
    mode: str = "processes",
    progress: ProgressCallback = _ignore_progress,
    logs: Path | None = None,
    program: UserProgram | None = None,
    presets: bool = True,
) -> History:
    """Run a plan on a local cluster of Clustrio, of `server`, or of both.

    `logs` is a directory for the node logs. `program` is a program to run during the test.
    Without `presets`, directives that the plan does not name have their defaults.
    """
    plan = expand_random_faults(plan)
    requested_ms = int(plan.options.get("cluster-node-timeout", 0)) or plan.node_timeout_ms
    scheduled_ms = plan.scheduled_node_timeout_ms
    cluster = with_internal_options(
        LocalCluster(
            plan.primaries,
            plan.replicas,
            mode=mode,
            server=server,
            mix=mix,
            like_redis=plan.like_redis,
            node_timeout_ms=requested_ms,
            seed=plan.seed,
            options=plan.options,
        ),
        InternalOptions(uses_test_presets=presets, default_node_timeout_ms=scheduled_ms),
    )
    # Unlike `with cluster`, this doesn't raise an error after a crash, which the history reports.
    with closing(cluster.start()):
        if requested_ms is None and cluster.node_timeout_ms != scheduled_ms:
            progress(
                f"the machine is busy, so the node timeout is {cluster.node_timeout_ms} ms instead "
                f"of {scheduled_ms} ms, and faults take proportionally longer"
            )
            plan = with_node_timeout(plan, cluster.node_timeout_ms)
        plan = evolve(plan, node_timeout_ms=cluster.node_timeout_ms)
        if plan.faults and plan.has_fast_failover and server is None:
            progress("waiting until the nodes are ready for a fast failover")
            cluster.wait_for_fast_failover_ready()
        name = server if isinstance(server, str) else " ".join(server or ())
        label = f"{name} + clustrio" if mix else name or "clustrio"
        try:
            if program is None:
                return _run_on_cluster(plan, cluster, label, progress, lambda: None)
            progress(f"waiting for {program.command[0]} to connect")
            with program.running(cluster):
                history = _run_on_cluster(plan, cluster, label, progress, program.on_fault_ended)
                progress(f"waiting for {program.command[0]} to exit")
            return history
        finally:
            if logs is not None:
                _save_logs(cluster, logs)


def _save_logs(cluster: LocalCluster, directory: Path) -> None:
    directory.mkdir(parents=True, exist_ok=True)
    for node in cluster.nodes:
        (directory / f"node-{node.number}.log").write_text(node.log(), encoding="utf-8")


def _unproxied_address(node: Node) -> Address:
    reply = node.call("CONFIG", "GET", "port")
    if not isinstance(reply, list) or not isinstance(reply[1], bytes):
        raise LocalServerError(f"{node} did not report its port: {reply!r}")
    return Address("127.0.0.1", int(reply[1]))


def _run_on_cluster(
    plan: Plan,
    cluster: LocalCluster,
    label: str,
    progress: ProgressCallback,
    on_fault_ended: Callable[[], None],
) -> History:
    addresses = [Address(node.host, node.port) for node in cluster.nodes]
    node_addresses = NodeAddresses(addresses, [_unproxied_address(node) for node in cluster.nodes])
    history = History(
        plan, label, len(cluster.nodes), [*map(str, node_addresses.addresses_for_clients)]
    )
    recorder = HistoryRecorder(history, node_addresses.addresses_for_clients)
    load = LoadGenerator(plan, node_addresses, recorder)
    fault_runner = FaultRunner(plan, cluster, recorder, lambda: _workload_slots(load))
    with _running_load(load, history, recorder, progress):
        _inject_faults(plan, fault_runner, recorder, progress, on_fault_ended)
        progress(f"{recorder.now_ms() / 1000:6.1f} s  repairing the cluster")
        repaired_ms = recorder.now_ms()
        fault_runner.heal_all()
        _wait_for_convergence(plan, cluster, fault_runner, history)
        if not history.convergence_error:
            history.converged_ms = round(recorder.now_ms() - repaired_ms, 1)
        time.sleep(LOAD_AFTER_RECOVERY_S)
    history.final_reads = trio.run(read_final_values, plan, node_addresses, load.workloads)
    return history


@contextmanager
def _running_load(
    load: LoadGenerator, history: History, recorder: HistoryRecorder, progress: ProgressCallback
) -> Iterator[None]:
    """Run the load during the block, and wait for its last requests."""
    load.start()
    try:
        yield
        load.stop_clients()
        history.load_end_ms = recorder.now_ms()
        load.wait_for_clients()
    finally:
        load.close()
    progress(f"{recorder.now_ms() / 1000:6.1f} s  checking the data")


def _workload_slots(load: LoadGenerator) -> list[int]:
    names = [name for workload in load.workloads for name in list(workload.key_names)]
    return [key_slot(name.encode()) for name in names]


@frozen
class _Step:
    at_s: float
    action: Literal["start", "end"]
    #: The position of the fault in the plan.
    fault_index: int


def _schedule_steps(plan: Plan) -> list[_Step]:
    """Return the steps in order. A fault that lasts until the end of the load has no "end" step."""
    starts = [_Step(fault.at_s, "start", index) for index, fault in enumerate(plan.faults)]
    starts.sort(key=lambda step: step.at_s)
    ends = []
    for start in starts:
        for_s = plan.faults[start.fault_index].for_s
        if for_s is not None and start.at_s + for_s < plan.duration_s:
            ends.append(_Step(start.at_s + for_s, "end", start.fault_index))
    # The sort is stable, so a start precedes any end at the same time, including its own.
    return sorted(starts + ends, key=lambda step: step.at_s)


def _inject_faults(
    plan: Plan,
    fault_runner: FaultRunner,
    recorder: HistoryRecorder,
    progress: ProgressCallback,
    on_fault_ended: Callable[[], None],
) -> None:
    """Start and end the faults on time, and wait for the end of the load."""
    undo_by_active_fault: dict[int, Undo] = {}
    for step in _schedule_steps(plan):
        fault = plan.faults[step.fault_index]
        label = f"{fault.kind} {', '.join(fault.targets)}".strip()
        _sleep_until(step.at_s, recorder)
        clock = f"{recorder.now_ms() / 1000:6.1f} s"
        if step.action == "start":
            progress(f"{clock}  {label}")
            undo_by_active_fault[step.fault_index] = fault_runner.start_fault(fault)
        else:
            if fault.kind not in BACKGROUND_FAULTS:  # These end when their work is done.
                progress(f"{clock}  end of {label}")
            undo = undo_by_active_fault.pop(step.fault_index)
            undo()
            on_fault_ended()
    _sleep_until(plan.duration_s, recorder)
    for undo in undo_by_active_fault.values():
        undo()
        on_fault_ended()


def _sleep_until(moment_s: float, recorder: HistoryRecorder) -> None:
    while (remaining_s := moment_s - recorder.now_ms() / 1000) > 0:
        time.sleep(min(remaining_s, _POLL_S) if remaining_s < 1 else remaining_s - 0.5)


def _wait_for_convergence(
    plan: Plan, cluster: LocalCluster, fault_runner: FaultRunner, history: History
) -> None:
    """Wait for the nodes to converge, and finish interrupted slot migrations."""
    deadline_s = time.monotonic() + plan.guarantees.converge_s
    moves_slots = any(fault.kind == "migrate" for fault in plan.faults)
    try:
        cluster.wait_for_ok(plan.guarantees.converge_s)
        while (
            moves_slots and fault_runner.finish_slot_migrations() and time.monotonic() < deadline_s
        ):
            time.sleep(_POLL_S)
        cluster.wait_for_ok(max(deadline_s - time.monotonic(), 0.5))
    except WaitTimeoutError as failure:
        history.convergence_error = str(failure)


# --- existing clusters ----------------------------------------------------------------------------


def run_load_on_existing_cluster(
    plan: Plan,
    address: Address,
    *,
    progress: ProgressCallback = _ignore_progress,
    during: Callable[[], None] = lambda: None,
) -> History:
    """Run only the load of a plan, on an existing cluster, and at least until `during` returns."""
    if plan.faults:
        raise LocalServerError(
            "faults cannot be injected into an external cluster; running the workload only"
        )
    node_addresses = trio.run(_find_nodes, address)
    history = History(
        plan, f"cluster at {address}", len(node_addresses.addresses_for_clients),
        [*map(str, node_addresses.addresses_for_clients)],
    )  # fmt: skip
    recorder = HistoryRecorder(history, node_addresses.addresses_for_clients)
    # The checkers would report the values of an earlier run as writes that nobody made.
    key_prefix = f"chaos-{secrets.token_hex(4)}:"
    load = LoadGenerator(plan, node_addresses, recorder, key_prefix)
    with _running_load(load, history, recorder, progress):
        during()
        _sleep_until(plan.duration_s, recorder)
    history.converged_ms = 0.0
    history.final_reads = trio.run(read_final_values, plan, node_addresses, load.workloads)
    return history


async def _find_nodes(address: Address) -> NodeAddresses:
    replies = await query_node(address, [["CLUSTER", "NODES"]], 5.0)
    if not replies or not isinstance(replies[0], bytes):
        raise LocalServerError(f"no cluster answers at {address}")
    lines = parse_nodes(replies[0].decode(), address.host)
    addresses = [line.address for line in lines.values()]
    return NodeAddresses(addresses, addresses)
