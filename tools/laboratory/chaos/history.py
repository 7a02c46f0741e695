"""What happened in a run: operations, faults, the nodes' reports, and what was left at the end.

On disk, a history has one JSON object per line; the first describes the run as a whole. Times are
milliseconds since the start of the load, from one monotonic clock. The outcome of an operation is
"ok" (answered), "fail" (certainly not executed) or "info" (unknown). Checkers read nothing else.
"""

import json
from collections.abc import Iterable, Iterator, Mapping
from typing import Final

import attrs
from attrs import Factory, define, frozen

from ....slots.hashing import key_slot
from .plan import BadPlanError, Plan, plan_from

OK: Final = "ok"
FAIL: Final = "fail"
INFO: Final = "info"

#: A value written or read: an element, nothing, a list, or a list of lists.
Value = None | int | list["Value"]

READ: Final = "read"
WRITE: Final = "write"
PROBE: Final = "probe"


class HistoryError(Exception): ...


def node_name(node: int) -> str:
    """How reports and plans name a node: from 1 on. Histories have its index."""
    return f"n{node + 1}"


@frozen
class Operation:
    """A request by a client."""

    client: str
    workload: str
    action: str
    key: str
    value: Value
    start_ms: float
    end_ms: float
    outcome: str
    #: The node that answered, or -1.
    node: int = -1
    error: str = ""
    #: The reply to a write, if it contains information.
    reply: Value = None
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
    others: tuple[int, ...] = ()
    is_one_way: bool = False
    #: Whether clients could still reach the nodes.
    reaches_clients: bool = True
    slots: tuple[int, ...] = ()
    note: str = ""


@frozen
class ViewSpan:
    """What a node reported about itself and the cluster, and for how long."""

    node: int
    start_ms: float
    end_ms: float
    #: `primary`, `replica`, or empty while it didn't answer.
    role: str
    is_ok: bool = False
    epoch: int = 0
    #: The slot ranges that it claims.
    slots: tuple[tuple[int, int], ...] = ()
    #: A hash of the slot owners as it sees them.
    owners: str = ""
    #: The nodes that it considers failed.
    failed: tuple[int, ...] = ()


@frozen
class FinalRead:
    """The value of a key after the recovery."""

    workload: str
    key: str
    value: Value
    #: Whether the key could be read.
    is_known: bool = True
    #: The values on the replicas, by node.
    copies: Mapping[str, Value] = Factory(dict)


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
    #: If they didn't agree, the reason.
    complaint: str = ""
    operations: list[Operation] = Factory(list)
    faults: list[FaultSpan] = Factory(list)
    views: list[ViewSpan] = Factory(list)
    finals: list[FinalRead] = Factory(list)
    notes: list[str] = Factory(list)

    @property
    def timeout_ms(self) -> int:
        return self.plan.node_timeout_ms

    def settled_finals(self) -> dict[str, FinalRead]:
        """What is left of each key that can be judged.

        If the cluster didn't recover by the end of the run, a value that is missing on a primary
        may still be on its replica. So only keys with the same value on all nodes are included.
        """
        return {
            final.key: final
            for final in self.finals
            if final.is_known
            and (
                self.converged_ms is not None
                or not self.plan.replicas
                or {str(copy) for copy in final.copies.values()} == {str(final.value)}
            )
        }


#: The kinds of records in a file, and the lists of a history that hold them.
_KINDS: Final[Mapping[str, tuple[type, str]]] = {
    "fault": (FaultSpan, "faults"),
    "view": (ViewSpan, "views"),
    "operation": (Operation, "operations"),
    "final": (FinalRead, "finals"),
}
_HEAD: Final = (
    "server",
    "node_count",
    "addresses",
    "load_end_ms",
    "converged_ms",
    "stalled_ms",
    "complaint",
)


def plan_tables(plan: Plan) -> dict[str, object]:
    """A plan in the form that `plan_from` accepts."""
    tables = attrs.asdict(plan, filter=lambda _, value: value is not None)
    tables["workload"] = tables.pop("workloads")
    faults = tables.pop("faults")
    for fault in faults:
        fault.update(fault.pop("settings"))
        for side in ("targets", "towards"):
            words = list(fault.pop(side))
            if words:
                fault[side] = words
    tables["fault"] = list(faults)
    tables["workload"] = list(tables["workload"])
    return tables


def lines_of(history: History) -> Iterator[str]:
    """The history as lines of JSON."""
    head = {name: getattr(history, name) for name in _HEAD}
    yield json.dumps(
        {"record": "run", "plan": plan_tables(history.plan), "notes": history.notes, **head}
    )
    for name, (_, records) in _KINDS.items():
        for record in getattr(history, records):
            yield json.dumps({"record": name, **attrs.asdict(record)}, separators=(",", ":"))


def _frozen_lists(fields: dict[str, object]) -> dict[str, object]:
    """Convert lists, which JSON has in place of tuples."""
    for name in ("nodes", "others", "failed"):
        if isinstance(fields.get(name), list):
            fields[name] = tuple(fields[name])  # type: ignore[arg-type]
    slots = fields.get("slots")
    if isinstance(slots, list):
        fields["slots"] = tuple(tuple(each) if isinstance(each, list) else each for each in slots)
    return fields


def parse_history_untrusted(lines: Iterable[str]) -> History:
    """Parse a history; raises HistoryError."""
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
                history = History(plan_from(fields.pop("plan")), **fields)
                continue
            if history is None:
                raise HistoryError("line 1 does not describe the run")
            kind, records = _KINDS[name]
            getattr(history, records).append(kind(**_frozen_lists(fields)))
    except (ValueError, KeyError, TypeError, AttributeError, BadPlanError) as failure:
        raise HistoryError(f"line {count}: {failure!r}") from None
    if history is None:
        raise HistoryError("the file is empty")
    return history
