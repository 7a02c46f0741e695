"""The history of a run: operations, faults, the nodes' views, and the final data.

A history is stored as JSON lines, the first of which describes the whole run. Times are
milliseconds since the start of the load, on a single monotonic clock. An operation's outcome is
"ok" (answered), "fail" (definitely not executed) or "info" (unknown). The history is the checkers'
only input.
"""

import json
from collections.abc import Iterable, Iterator, Mapping
from typing import Final

import attrs
from attrs import Factory, define, frozen

from ...slots.hashing import key_slot
from .plan import BadPlanError, Plan, plan_from_dict

OUTCOME_OK: Final = "ok"
OUTCOME_FAIL: Final = "fail"
OUTCOME_UNKNOWN: Final = "info"

#: A value written or read: an element, nothing, a list, or a list of lists.
OperationValue = None | int | list["OperationValue"]

ACTION_READ: Final = "read"
ACTION_WRITE: Final = "write"
PROBE_WORKLOAD: Final = "probe"


class HistoryError(Exception): ...


def node_name(node: int) -> str:
    """Return a node's name in reports and plans. Names count from 1, and indexes from 0."""
    return f"n{node + 1}"


@frozen
class Operation:
    """A request by a client."""

    client: str
    workload: str
    action: str
    key: str
    value: OperationValue
    start_ms: float
    end_ms: float
    outcome: str
    #: The node that answered, or -1.
    node: int = -1
    error: str = ""
    #: The reply to a write, if it contains information.
    reply: OperationValue = None
    #: The result of WAIT.
    replicas: int | None = None

    @property
    def slot(self) -> int:
        """The slot of its key."""
        return key_slot(self.key.encode())


@frozen
class FaultSpan:
    """The period of a fault."""

    kind: str
    start_ms: float
    end_ms: float
    #: The nodes that are affected.
    nodes: tuple[int, ...]
    #: The nodes that they were separated from, or that received slots.
    peers: tuple[int, ...] = ()
    is_one_way: bool = False
    #: Whether clients could still reach the nodes.
    reaches_clients: bool = True
    slots: tuple[int, ...] = ()
    note: str = ""
    #: False if the step failed or was skipped, which makes the run inconclusive.
    has_happened: bool = True
    #: Whether a failover used FORCE or TAKEOVER, which don't wait for the replica to catch up.
    is_forced: bool = False


@frozen
class NodeViewSpan:
    """What a node reported about itself and the cluster, and for how long."""

    node: int
    start_ms: float
    end_ms: float
    #: `primary`, `replica`, or empty if the node didn't respond.
    role: str
    is_ok: bool = False
    epoch: int = 0
    #: The slot ranges that it claims.
    slots: tuple[tuple[int, int], ...] = ()
    #: A hash of the slot owners as it sees them.
    slot_map_hash: str = ""
    #: The nodes that it considers failed.
    failed: tuple[int, ...] = ()
    #: Whether it holds back all reads and writes, because it may have been replaced.
    holds_requests: bool = False


@frozen
class FinalRead:
    """The value of a key after the recovery."""

    workload: str
    key: str
    value: OperationValue
    #: Whether the key could be read.
    is_known: bool = True
    #: The values on the replicas, by node.
    replica_values: Mapping[str, OperationValue] = Factory(dict)


@define
class History:
    """The record of a run."""

    plan: Plan
    server: str = ""
    node_count: int = 0
    addresses: list[str] = Factory(list)
    load_end_ms: float = 0.0
    #: The time until all nodes agreed after the last fault; None if they never did.
    converged_ms: float | None = None
    #: How long the clients themselves stalled because the machine was busy.
    stalled_ms: float = 0.0
    #: The reason why the nodes didn't converge, if they didn't.
    convergence_error: str = ""
    operations: list[Operation] = Factory(list)
    faults: list[FaultSpan] = Factory(list)
    views: list[NodeViewSpan] = Factory(list)
    final_reads: list[FinalRead] = Factory(list)
    notes: list[str] = Factory(list)
    #: Describes each crash of a server that no fault explains.
    crashes: list[str] = Factory(list)

    @property
    def node_timeout_ms(self) -> int:
        return self.plan.scheduled_node_timeout_ms

    def reliable_final_reads(self) -> dict[str, FinalRead]:
        """Return the final read of each key whose state is reliable.

        If the cluster didn't recover by the end of the run, a value that is missing on a primary
        may still exist on its replica. In that case, only keys with the same value on all nodes are
        included.
        """
        is_settled = self.converged_ms is not None or not self.plan.replicas
        return {
            final.key: final
            for final in self.final_reads
            if final.is_known
            and (
                is_settled
                or {str(copy) for copy in final.replica_values.values()} == {str(final.value)}
            )
        }

    def final_read_operations(self) -> list[Operation]:
        """Return the reliable final reads as operations that start after all others have ended."""
        start_ms = max((each.end_ms for each in self.operations), default=0.0) + 1
        return [
            Operation(
                "final",
                read.workload,
                ACTION_READ,
                key,
                read.value,
                start_ms,
                start_ms + 1,
                OUTCOME_OK,
            )
            for key, read in self.reliable_final_reads().items()
        ]


#: The kinds of records in a file, and the lists of a history that hold them.
_CLASS_AND_FIELD_BY_RECORD_KIND: Final[Mapping[str, tuple[type, str]]] = {
    "fault": (FaultSpan, "faults"),
    "view": (NodeViewSpan, "views"),
    "operation": (Operation, "operations"),
    "final": (FinalRead, "final_reads"),
}
_HEADER_FIELDS: Final = (
    "server",
    "node_count",
    "addresses",
    "load_end_ms",
    "converged_ms",
    "convergence_error",
    "crashes",
    "stalled_ms",
)


def plan_to_dict(plan: Plan) -> dict[str, object]:
    """Convert a plan to the format that `plan_from_dict` accepts."""
    tables = attrs.asdict(plan, filter=lambda _, value: value is not None)
    tables["workload"] = tables.pop("workloads")
    faults = tables.pop("faults")
    for fault in faults:
        fault.update(fault.pop("settings"))
        for side in ("targets", "peers"):
            selectors = list(fault.pop(side))
            if selectors:
                fault[side] = selectors
    tables["fault"] = list(faults)
    tables["workload"] = list(tables["workload"])
    return tables


def history_to_json_lines(history: History) -> Iterator[str]:
    """Serialize a history as JSON lines."""
    head = {name: getattr(history, name) for name in _HEADER_FIELDS}
    yield json.dumps(
        {"record": "run", "plan": plan_to_dict(history.plan), "notes": history.notes, **head}
    )
    for name, (_, records) in _CLASS_AND_FIELD_BY_RECORD_KIND.items():
        for record in getattr(history, records):
            yield json.dumps({"record": name, **attrs.asdict(record)}, separators=(",", ":"))


def _lists_to_tuples(fields: dict[str, object]) -> dict[str, object]:
    """Convert JSON lists back to tuples."""
    for name in ("nodes", "peers", "failed"):
        if isinstance(fields.get(name), list):
            fields[name] = tuple(fields[name])  # type: ignore[arg-type]
    slots = fields.get("slots")
    if isinstance(slots, list):
        fields["slots"] = tuple(tuple(each) if isinstance(each, list) else each for each in slots)
    return fields


def parse_history_untrusted(lines: Iterable[str]) -> History:
    """Parse a history, raising HistoryError if it is invalid."""
    history: History | None = None
    count = 0
    try:
        for line in lines:
            count += 1
            if not line.strip():
                continue
            fields = json.loads(line)
            name = fields.pop("record")
            if name == "run":
                history = History(plan_from_dict(fields.pop("plan")), **fields)
                continue
            if history is None:
                raise HistoryError("line 1 does not describe the run")
            kind, records = _CLASS_AND_FIELD_BY_RECORD_KIND[name]
            getattr(history, records).append(kind(**_lists_to_tuples(fields)))
    except (ValueError, KeyError, TypeError, AttributeError, BadPlanError) as failure:
        raise HistoryError(f"line {count}: {failure!r}") from None
    if history is None:
        raise HistoryError("the file is empty")
    return history
