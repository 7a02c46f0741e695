"""Chaos plans, which define the cluster, the load, the faults and the expected guarantees.

Plans are read from TOML or JSON. An invalid plan is rejected with the location of the error and the
valid choices. Unknown settings are errors.
"""

import json
import tomllib
from collections.abc import Callable, Mapping, Sequence
from typing import Final

from attrs import Factory, evolve, frozen

from ..discovery.node_names import TARGET_FORMS, is_target
from ..local.fault_kinds import PLANS, FaultSetting, faults_of

WORKLOAD_DESCRIPTIONS: Final[Mapping[str, str]] = {
    "register": "SET and GET of single values",
    "counter": "INCR and GET",
    "append": "RPUSH to lists that only grow, and LRANGE",
    "set": "SADD to sets that only grow, and SMEMBERS",
    "transaction": "MULTI that pushes one element to two lists, and atomic reads of both",
}

#: The parameters of each kind of fault, with their defaults.
FAULT_DEFAULTS: Final = {name: kind.settings for name, kind in faults_of(PLANS).items()}
FAULT_DESCRIPTIONS: Final = {
    name: kind.summary + (f" ({', '.join(kind.settings)})" if kind.settings else "")
    for name, kind in faults_of(PLANS).items()
}
#: Faults that need a second side, and the hint for a plan that omits it.
MISSING_OTHER_SIDE_HINTS: Final[Mapping[str, str]] = {
    "partition": 'name the other side, as in peers = "others"',
    "migrate": 'name the receiving primary, as in peers = "primary:2"',
}
UNTARGETED_FAULTS: Final = ("ring",)
#: The targets that plans have in addition to those of `LocalCluster.node()`.
GROUP_TARGETS: Final = (
    "all",
    "primaries",
    "replicas",
    "random-primary",
    "random-replica",
    "majority",
    "minority",
    "others",
    "clients",
)
#: The kinds that can be chosen at random.
RANDOM_FAULT_KINDS: Final = ("kill", "pause", "partition", "slow", "migrate", "failover")
ANOMALY_TOLERANCE_LEVELS: Final = ("none", "expected", "any")
_DEFAULT_NODE_TIMEOUT_MS: Final = 1000


class BadPlanError(Exception):
    """A plan is invalid. The message includes the location and the reason."""


@frozen
class WorkloadPlan:
    kind: str
    clients: int = 4
    #: Operations per second and client.
    rate: float = 25.0
    #: The number of keys in use at the same time.
    keys: int = 4
    #: After this many writes, a key is replaced by another one.
    writes_per_key: int = 60
    read_fraction: float = 0.4
    #: Each write is followed by WAIT for this number of replicas.
    wait_replicas: int = 0
    wait_ms: int = 200


@frozen
class FaultPlan:
    """A fault: its start, duration and targets."""

    kind: str
    at_s: float
    #: None means until the workload ends. Ignored by faults without a duration.
    for_s: float | None = None
    targets: tuple[str, ...] = ()
    peers: tuple[str, ...] = ()
    settings: Mapping[str, FaultSetting] = Factory(dict)


@frozen
class RandomFaultPlan:
    """Random faults."""

    kinds: tuple[str, ...]
    #: The time between two starts; each fault lasts about as long.
    interval_s: float = 5.0
    #: The time without faults at the start and end.
    quiet_period_s: float = 3.0


@frozen
class Guarantees:
    """The guarantees to check. "expected" tolerates what asynchronous replication allows."""

    lost_writes: str = "expected"
    stale_reads: str = "expected"
    dirty_reads: str = "expected"
    linearizable: bool = False
    split_brain_s: float | None = None
    #: How long an isolated primary may go on acknowledging writes if it is replaced.
    isolated_writes_s: float | None = None
    #: The maximum time without a write for any slot.
    unavailable_s: float | None = None
    failover_s: float | None = None
    failovers_max: int | None = None
    converge_s: float = 15.0


@frozen
class Plan:
    name: str
    description: str = ""
    duration_s: float = 10.0
    primaries: int = 3
    replicas: int = 1
    #: None means the default, which is raised on a busy machine.
    node_timeout_ms: int | None = None
    seed: int = 0
    options: Mapping[str, str] = Factory(dict)
    workloads: tuple[WorkloadPlan, ...] = ()
    faults: tuple[FaultPlan, ...] = ()
    random_faults: RandomFaultPlan | None = None
    guarantees: Guarantees = Guarantees()
    operation_timeout_ms: int = 1000
    #: See the argument of `LocalCluster`.
    like_redis: bool = True

    @property
    def scheduled_node_timeout_ms(self) -> int:
        """The node timeout that the times of the faults and the limits on outages assume."""
        return self.node_timeout_ms or _DEFAULT_NODE_TIMEOUT_MS

    @property
    def has_fast_failover(self) -> bool:
        """Whether Clustrio nodes may fail over before the node timeout."""
        setting = self.keyword_option("cluster-fast-failover", "no" if self.like_redis else "auto")
        is_durable = self.keyword_option("cluster-durable") == "yes"
        prefers_disk = self.keyword_option("appendfsync") == "always" and not is_durable
        return setting == "yes" or (setting == "auto" and not prefers_disk)

    def keyword_option(self, name: str, default: str = "") -> str:
        """Return a directive's value in lowercase, because servers ignore the case of keywords."""
        return self.options.get(name, default).lower()


#: The default workloads: one of each kind, and one that waits for replicas.
DEFAULT_WORKLOADS: Final = (
    *(WorkloadPlan(kind) for kind in WORKLOAD_DESCRIPTIONS),
    WorkloadPlan("append", clients=2, rate=15.0, wait_replicas=1),
)


# ---- reading -------------------------------------------------------------------------------------


class _PlanTable:
    """A table in a plan, which reports unknown entries."""

    def __init__(self, value: object, where: str) -> None:
        if not isinstance(value, dict):
            raise BadPlanError(f"{where}: expected a table, got {value!r}")
        self._entries: dict[str, object] = dict(value)
        self.error_location = where
        self._known_entry_names: list[str] = []

    def pop_optional[T](self, name: str, convert: Callable[[object, str], T], otherwise: T) -> T:
        """Get an entry, or the default."""
        self._known_entry_names.append(name)
        if name not in self._entries:
            return otherwise
        return convert(self._entries.pop(name), f"{self.error_location}.{name}")

    def pop_required[T](self, name: str, convert: Callable[[object, str], T], hint: str = "") -> T:
        """Get a required entry. `hint` is added to the error if the entry is missing."""
        if name not in self._entries:
            raise BadPlanError(
                f"{self.error_location}: {name} is missing" + (f"; {hint}" if hint else "")
            )
        self._known_entry_names.append(name)
        return convert(self._entries.pop(name), f"{self.error_location}.{name}")

    def reject_unknown_entries(self) -> None:
        """Raise an error if there are unknown entries."""
        for name in self._entries:
            known = ", ".join(sorted(self._known_entry_names))
            raise BadPlanError(
                f"{self.error_location}: unknown entry {name!r}; choose from: {known}"
            )


def _parse_string(value: object, where: str) -> str:
    if not isinstance(value, str):
        raise BadPlanError(f"{where}: expected a string, got {value!r}")
    return value


def _parse_bool(value: object, where: str) -> bool:
    if not isinstance(value, bool):
        raise BadPlanError(f"{where}: expected true or false, got {value!r}")
    return value


def _number_parser(low: float, high: float) -> Callable[[object, str], float]:
    def convert(value: object, where: str) -> float:
        if isinstance(value, bool) or not isinstance(value, int | float):
            raise BadPlanError(f"{where}: expected a number, got {value!r}")
        if not low <= value <= high:
            raise BadPlanError(f"{where}: {value} is not in {low:g}..{high:g}")
        return float(value)

    return convert


def _integer_parser(low: int, high: int) -> Callable[[object, str], int]:
    def convert(value: object, where: str) -> int:
        number = _number_parser(low, high)(value, where)
        if number != int(number):
            raise BadPlanError(f"{where}: expected an integer, got {value!r}")
        return int(number)

    return convert


def _choice_parser(choices: Sequence[str]) -> Callable[[object, str], str]:
    def convert(value: object, where: str) -> str:
        if value not in choices:
            raise BadPlanError(f"{where}: {value!r} is not one of {', '.join(choices)}")
        return str(value)

    return convert


def _as_optional_parser[T](
    convert: Callable[[object, str], T],
) -> Callable[[object, str], T | None]:
    """Widen a converter's result type for an optional entry."""
    return convert


def _parse_tables(value: object, where: str) -> list[_PlanTable]:
    if not isinstance(value, list):
        raise BadPlanError(f"{where}: expected a list of tables, got {value!r}")
    return [_PlanTable(each, f"{where}[{number}]") for number, each in enumerate(value)]


def _parse_targets(value: object, where: str) -> tuple[str, ...]:
    selectors = [value] if isinstance(value, str | int) else value
    if not isinstance(selectors, list) or not selectors:
        raise BadPlanError(f"{where}: expected a target or a list of targets, got {value!r}")
    return tuple(_parse_target(selector, where) for selector in selectors)


def _parse_target(value: object, where: str) -> str:
    selector = f"node:{value}" if isinstance(value, int) else _parse_string(value, where)
    if selector in GROUP_TARGETS or is_target(selector):
        return selector
    raise BadPlanError(
        f"{where}: unknown target {value!r}; use a node's number, {TARGET_FORMS}, or one of: "
        + ", ".join(GROUP_TARGETS)
    )


def _parse_server_config(value: object, where: str) -> dict[str, str]:
    table = _PlanTable(value, where)
    names = list(value) if isinstance(value, dict) else []
    if "requirepass" in names:
        raise BadPlanError(f"{where}: remove requirepass, because the workloads don't log in")
    options = {name: table.pop_required(name, _parse_config_value) for name in names}
    timeout = options.get("cluster-node-timeout", "0")
    if not timeout.isdecimal():
        raise BadPlanError(
            f"{where}: expected cluster-node-timeout in milliseconds, but got {timeout!r}"
        )
    return options


def _parse_config_value(value: object, where: str) -> str:
    if isinstance(value, bool):
        return "yes" if value else "no"
    if not isinstance(value, str | int):
        raise BadPlanError(f"{where}: expected a string or a number, got {value!r}")
    return str(value)


def _parse_workload(table: _PlanTable) -> WorkloadPlan:
    defaults = WorkloadPlan("register")
    workload = WorkloadPlan(
        kind=table.pop_required("kind", _choice_parser(list(WORKLOAD_DESCRIPTIONS))),
        clients=table.pop_optional("clients", _integer_parser(1, 1000), defaults.clients),
        rate=table.pop_optional("rate", _number_parser(0.1, 10_000), defaults.rate),
        keys=table.pop_optional("keys", _integer_parser(1, 10_000), defaults.keys),
        writes_per_key=table.pop_optional(
            "writes_per_key", _integer_parser(1, 1_000_000), defaults.writes_per_key
        ),
        read_fraction=table.pop_optional(
            "read_fraction", _number_parser(0, 1), defaults.read_fraction
        ),
        wait_replicas=table.pop_optional(
            "wait_replicas", _integer_parser(0, 100), defaults.wait_replicas
        ),
        wait_ms=table.pop_optional("wait_ms", _integer_parser(1, 60_000), defaults.wait_ms),
    )
    table.reject_unknown_entries()
    return workload


def _fault_setting_parser(default: FaultSetting) -> Callable[[object, str], FaultSetting]:
    if isinstance(default, bool):
        return _parse_bool
    if isinstance(default, str):
        return _parse_string
    return _number_parser(0, 1_000_000)


def _parse_fault(table: _PlanTable, duration_s: float) -> FaultPlan:
    kind = table.pop_required("kind", _choice_parser(list(FAULT_DEFAULTS)))
    is_targeted = kind not in UNTARGETED_FAULTS
    settings = {
        name: table.pop_optional(name, _fault_setting_parser(default), default)
        for name, default in FAULT_DEFAULTS[kind].items()
    }
    fault = FaultPlan(
        kind=kind,
        at_s=table.pop_required("at_s", _number_parser(0, duration_s)),
        for_s=table.pop_optional("for_s", _as_optional_parser(_number_parser(0, duration_s)), None),
        targets=table.pop_required("targets", _parse_targets) if is_targeted else (),
        peers=table.pop_required("peers", _parse_targets, MISSING_OTHER_SIDE_HINTS[kind])
        if kind in MISSING_OTHER_SIDE_HINTS
        else (),
        settings=settings,
    )
    if float(settings.get("loss", 0.0)) > 1:
        raise BadPlanError(f"{table.error_location}.loss: must be between 0 and 1")
    if kind == "isolate" and settings["one_way"] and not settings["rejects"]:
        raise BadPlanError(
            f"{table.error_location}.one_way: needs rejects = true; to drop packets in one "
            "direction, use the kind 'partition'"
        )
    table.reject_unknown_entries()
    return fault


def _parse_random_faults(value: object, where: str) -> RandomFaultPlan:
    table = _PlanTable(value, where)
    random_plan = RandomFaultPlan(
        kinds=table.pop_required("kinds", _parse_fault_kinds),
        interval_s=table.pop_optional(
            "interval_s", _number_parser(0.5, 3600), RandomFaultPlan(()).interval_s
        ),
        quiet_period_s=table.pop_optional(
            "quiet_period_s", _number_parser(0, 3600), RandomFaultPlan(()).quiet_period_s
        ),
    )
    table.reject_unknown_entries()
    return random_plan


def _parse_fault_kinds(value: object, where: str) -> tuple[str, ...]:
    if not isinstance(value, list) or not value:
        raise BadPlanError(f"{where}: expected a list of fault kinds, got {value!r}")
    return tuple(_choice_parser(RANDOM_FAULT_KINDS)(each, where) for each in value)


def _parse_guarantees(value: object, where: str) -> Guarantees:
    table = _PlanTable(value, where)
    defaults = Guarantees()
    tolerance = _choice_parser(ANOMALY_TOLERANCE_LEVELS)
    seconds = _number_parser(0, 3600)
    guarantees = Guarantees(
        lost_writes=table.pop_optional("lost_writes", tolerance, defaults.lost_writes),
        stale_reads=table.pop_optional("stale_reads", tolerance, defaults.stale_reads),
        dirty_reads=table.pop_optional("dirty_reads", tolerance, defaults.dirty_reads),
        linearizable=table.pop_optional("linearizable", _parse_bool, defaults.linearizable),
        split_brain_s=table.pop_optional("split_brain_s", _as_optional_parser(seconds), None),
        isolated_writes_s=table.pop_optional(
            "isolated_writes_s", _as_optional_parser(seconds), None
        ),
        unavailable_s=table.pop_optional("unavailable_s", _as_optional_parser(seconds), None),
        failover_s=table.pop_optional("failover_s", _as_optional_parser(seconds), None),
        failovers_max=table.pop_optional(
            "failovers_max", _as_optional_parser(_integer_parser(0, 1000)), None
        ),
        converge_s=table.pop_optional("converge_s", seconds, defaults.converge_s),
    )
    table.reject_unknown_entries()
    return guarantees


def plan_from_dict(value: object) -> Plan:
    """Build a plan from parsed TOML or JSON, raising BadPlanError if it is invalid."""
    table = _PlanTable(value, "plan")
    defaults = Plan("")
    no_tables: list[_PlanTable] = []
    duration_s = table.pop_optional("duration_s", _number_parser(0.5, 86_400), defaults.duration_s)
    plan = Plan(
        name=table.pop_required("name", _parse_string),
        description=table.pop_optional("description", _parse_string, defaults.description),
        duration_s=duration_s,
        primaries=table.pop_optional("primaries", _integer_parser(1, 1000), defaults.primaries),
        replicas=table.pop_optional("replicas", _integer_parser(0, 10), defaults.replicas),
        node_timeout_ms=table.pop_optional(
            "node_timeout_ms", _as_optional_parser(_integer_parser(100, 600_000)), None
        ),
        seed=table.pop_optional("seed", _integer_parser(0, 2**32 - 1), defaults.seed),
        like_redis=table.pop_optional("like_redis", _parse_bool, defaults.like_redis),
        options=table.pop_optional("options", _parse_server_config, {}),
        workloads=tuple(
            map(_parse_workload, table.pop_optional("workload", _parse_tables, no_tables))
        )
        or DEFAULT_WORKLOADS,
        faults=tuple(
            _parse_fault(each, duration_s)
            for each in table.pop_optional("fault", _parse_tables, no_tables)
        ),
        random_faults=table.pop_optional(
            "random_faults", _as_optional_parser(_parse_random_faults), None
        ),
        guarantees=table.pop_optional("guarantees", _parse_guarantees, defaults.guarantees),
        operation_timeout_ms=table.pop_optional(
            "operation_timeout_ms", _integer_parser(10, 60_000), defaults.operation_timeout_ms
        ),
    )
    table.reject_unknown_entries()
    _check_targets(plan)
    return plan


def _check_targets(plan: Plan) -> None:
    count = plan.primaries * (1 + plan.replicas)
    for number, fault in enumerate(plan.faults):
        for selector in (*fault.targets, *fault.peers):
            kind, _, index = selector.partition(":")
            limit = count if kind == "node" else plan.primaries
            if kind != "key" and index and not 1 <= int(index) <= limit:
                raise BadPlanError(
                    f"plan.fault[{number}]: there is no {selector}; the cluster only has {limit}"
                )


def parse_plan_untrusted(text: str, *, is_json: bool = False) -> Plan:
    """Parse the text of a plan, raising BadPlanError if it is invalid."""
    try:
        return plan_from_dict(json.loads(text) if is_json else tomllib.loads(text))
    except (json.JSONDecodeError, tomllib.TOMLDecodeError) as failure:
        raise BadPlanError(f"invalid {'JSON' if is_json else 'TOML'}: {failure}") from None


def with_duration(plan: Plan, duration_s: float) -> Plan:
    """Change a plan's duration. Faults keep their length and relative position."""
    share = duration_s / plan.duration_s
    faults = tuple(evolve(fault, at_s=fault.at_s * share) for fault in plan.faults)
    return evolve(plan, duration_s=duration_s, faults=faults)


def with_node_timeout(plan: Plan, node_timeout_ms: int) -> Plan:
    """Change a plan's node timeout, and scale its faults and outage limits proportionally."""
    share = node_timeout_ms / plan.scheduled_node_timeout_ms
    guarantees = plan.guarantees

    def more(limit_s: float | None) -> float | None:
        return None if limit_s is None else limit_s * share

    guarantees = evolve(
        guarantees,
        unavailable_s=more(guarantees.unavailable_s),
        failover_s=more(guarantees.failover_s),
    )
    # Otherwise, a fault could end before the other nodes have noticed it.
    faults = tuple(evolve(f, at_s=f.at_s * share, for_s=more(f.for_s)) for f in plan.faults)
    plan = evolve(plan, faults=faults, duration_s=plan.duration_s * (share if faults else 1))
    return evolve(plan, node_timeout_ms=node_timeout_ms, guarantees=guarantees)
