"""One random run: form a cluster, inject faults under load, let it recover, and check it."""

import signal
import traceback
from collections.abc import Iterable, Iterator, Mapping, Sequence
from random import Random
from typing import Final, NoReturn

from attrs import define

from ..verdict import NotConverged, Outcome, Violation
from .clients import Argument, Operation
from .cluster import Cluster, Node
from .faults import Faults
from .history import Record, Workload, anomalies
from .ledger import Ledger, is_settled
from .swarm import Settings

#: Most faults are injected just after a node has logged one of these, because bugs hide there.
_CRITICAL_MOMENTS: Final = (
    "Slot migration", "Plan: ", "Durable shard", "sync: ", "rewrit", "Full resync", "ailover",
)  # fmt: skip
_OLD_KEY_COUNT: Final = 24
_LOG_KEYS: Final = tuple(f"log:{number}" for number in range(8))
#: The time for recovery. It covers the minute for which a forgotten node is banned, and the minute
#: for which the planner skips a step that has failed repeatedly.
_RECOVERY_S: Final = 150
_CPU_LIMIT_S: Final = 120


@define(eq=False)
class RunOutcome(Outcome):
    """The result of a run. `details` has the merged log, if it was requested."""

    write_count: int = 0
    fingerprint: str = ""


class Run(Cluster):
    """A cluster that runs one seed."""

    def __init__(self, seed: int, settings: Settings) -> None:
        self._settings = settings
        self._faults: Faults | None = None
        self._ledger: Ledger | None = None
        #: The fault that waits for a critical moment.
        self._armed: str | None = None
        shards, replicas = settings.shapes[0]
        spares = settings.node_count - shards * (replicas + 1)
        super().__init__(seed, shards, replicas, spares, **settings.directives)
        self.latency_s = settings.latency_s
        self.outcome = RunOutcome(seed)

    def go(self, *, keeps_log: bool) -> RunOutcome:
        """Run all phases, and return the outcome."""
        # Windows has no such timer, but it can't run this simulator either.
        signal.signal(signal.SIGPROF, _give_up)  # type: ignore[attr-defined,unused-ignore]
        timer = signal.ITIMER_PROF  # type: ignore[attr-defined,unused-ignore]
        signal.setitimer(timer, _CPU_LIMIT_S)  # type: ignore[attr-defined,unused-ignore]
        outcome = self.outcome
        with outcome.judging():
            try:
                self._run_phases()
            finally:
                # A crash explains any other failure, so it takes precedence.
                self._check_crashes()
        outcome.simulated_ms, outcome.fingerprint = int(self.now * 1000), self.fingerprint
        if keeps_log:
            outcome.details = "\n".join([*self.log, outcome.details]).rstrip()
        return outcome

    def _run_phases(self) -> None:
        timeout_s = self._settings.timeout_s
        if not self.until_shaped(30 + 4 * timeout_s):
            raise NotConverged("forming", self._status())
        old_keys = self.fill(_OLD_KEY_COUNT)
        self._ledger = ledger = Ledger(self, self._settings, [*old_keys, *_LOG_KEYS])
        per_second = 24 / timeout_s**0.5
        workload = Workload(self, _LOG_KEYS, per_second, clients=4, read_share=0.4)
        self._faults = faults = Faults(self, self._settings, ledger, workload)
        self.spawn(self._observe(ledger, faults))
        self.spawn(self._write_other_types(faults))
        self._inject_faults(faults)
        workload.stop()
        self._recover(faults)
        values = self._read(old_keys, _LOG_KEYS)
        _require_none("data loss", ledger.losses(values))
        if self._settings.is_durable:
            logs = {key: values[key] for key in _LOG_KEYS}
            _require_none("linearizability", anomalies(workload.records, logs))
        else:
            writes = [each for each in workload.acknowledged if each.key not in ledger.stranded]
            _require_none("split brain", _late_writes(writes, values, timeout_s + 1))
        self._check_writable(old_keys)
        self._check_replicas()
        self.outcome.write_count = len(workload.acknowledged)
        self.outcome.checker = "passed"
        self.outcome.text = f"{self.outcome.write_count} acknowledged writes"

    # --- load and faults --------------------------------------------------------------------------

    def _observe(self, ledger: Ledger, faults: Faults) -> Operation[None]:
        while not faults.is_stopped:
            ledger.observe()
            yield 0.4 * self._settings.timeout_s**0.5

    def _write_other_types(self, faults: Faults) -> Operation[None]:
        """Send commands with TTLs, random results and large values, which replicas must match."""
        client, rng = self.new_client(), Random(f"writes {self.seed}")
        while not faults.is_stopped:
            number, ttl_ms = rng.randrange(8), rng.choice([100, 2000, 10**7])
            commands: Sequence[tuple[str, str, *tuple[Argument, ...]]] = (
                ("SET", f"string:{number}", "x" * rng.choice([1, 20_000]), "PX", ttl_ms),
                ("HSETEX", f"hash:{number}", "PX", ttl_ms, "FIELDS", 1, rng.randrange(3), 1),
                ("INCR", f"counter:{number}"),
                ("PEXPIRE", f"counter:{number}", ttl_ms),
                ("RPUSH", f"list:{number}", number),
                ("SADD", f"set:{number}", rng.randrange(9)),
                ("SPOP", f"set:{number}"),
                ("XADD", f"stream:{number}", "MAXLEN", 5, "*", "field", number),
            )
            yield from client.call(*rng.choice(commands))
            yield 0.2 * self._settings.timeout_s**0.5

    def _inject_faults(self, faults: Faults) -> None:
        rng, kinds, timeout_s = faults.rng, self._settings.faults, self._settings.timeout_s
        self.run(0.5)
        for _ in range(10 if timeout_s < 5 else 3):
            node = rng.choice(self.nodes)
            if rng.random() < 0.5 and node.plan[0] == "done":
                faults.reshape(node)
            if kinds and (self._armed or rng.random() < 0.4):
                faults.inject(self._armed or rng.choice(kinds), node.primary or node)
            self._armed = rng.choice(kinds) if kinds else None
            self.run(rng.choice([0.2, 0.7, 1.5, 2.5]) * timeout_s)
        faults.is_stopped = True
        self.note("app", "== no more faults")

    def on_log_line(self, node: Node, line: str) -> None:
        if self._ledger is not None and "were set aside in" in line:
            self._ledger.note_set_aside(node)
        faults = self._faults
        if faults is None or self._armed is None:
            return
        is_critical = any(moment in line for moment in _CRITICAL_MOMENTS)
        if is_critical and faults.rng.random() < (0.6 if "Slot" in line else 0.2):
            rng, kind, self._armed = faults.rng, self._armed, None
            victim = rng.choice([node, node, node.primary or node, rng.choice(self.nodes)])
            self.at(self.now + self.latency_s * rng.uniform(0, 8), faults.inject, kind, victim)

    # --- checks -----------------------------------------------------------------------------------

    def _recover(self, faults: Faults) -> None:
        """Wait until the cluster reports that it is healthy, and has done so for a second."""
        if not self.until(lambda: faults.are_over or faults.unexpected_exits, _RECOVERY_S):
            raise NotConverged("restart", self._status())
        for node in self.nodes:
            node.disk.repair()
        # After a manual failover, the planner leaves the layout alone for ten minutes. Declaring
        # the shape again is the documented way to end that.
        has_manual_changes = bool(self.logged("== CLUSTER FAILOVER"))
        deadline = self.now + _RECOVERY_S + 10 * self._settings.timeout_s
        while not self._stays_settled(faults):
            if self.now > deadline:
                raise NotConverged("recovery", self._status())
            for node in self.nodes if has_manual_changes else ():
                if "ten minutes" in node.plan[1]:
                    node.call("CLUSTER", "SHAPE", *faults.shape)
                    break
            self.run(0.25)

    def _stays_settled(self, faults: Faults) -> bool:
        if self.crashes or faults.unexpected_exits:
            exits = (f"{node} exited with code {code}" for node, code in faults.unexpected_exits)
            raise Violation("exit", next(exits, "a node crashed"))
        if not (faults.are_over and is_settled(self.nodes)):
            return False
        return not self.until(lambda: not is_settled(self.nodes), 1) and self.has_shape()

    def _status(self) -> str:
        plans = dict.fromkeys(": ".join(node.plan) for node in self.nodes)
        unready = [f"{node} isn't ready: {node.unready}" for node in self.nodes if node.unready]
        return "; ".join([*plans, *unready]) or "cluster_state isn't ok"

    def _read(self, *groups: Sequence[str]) -> dict[str, bytes]:
        self.client = self.new_client()
        values = {key: self.call("GET", key) or b"" for keys in groups for key in keys}
        _require_none("health", _errors("GET", values))
        return values

    def _check_writable(self, keys: Sequence[str]) -> None:
        _require_none("health", _errors("SET", {key: self.call("SET", key, 1) for key in keys}))

    def _check_replicas(self) -> None:
        def differing() -> list[str]:
            pairs = [(node, node.primary) for node in self.nodes if node.primary]
            return [f"{a} differs from {b}" for a, b in pairs if a.digest() != b.digest()]

        if not self.until(lambda: not differing(), 30):
            _require_none("convergence", differing())

    def _check_crashes(self) -> None:
        for name, crash in self.crashes[:1]:
            self.outcome.details = "".join(traceback.format_exception(crash))
            while isinstance(crash, BaseExceptionGroup):
                crash = crash.exceptions[0]
            raise Violation("crash", f"{name} raised {crash!r}")


def _late_writes(
    writes: Sequence[Record], values: Mapping[str, bytes], window_s: float
) -> Iterator[str]:
    """Find lost writes that a node acknowledged long after another one had replaced it."""
    kept = [write for write in writes if write.is_in(values[write.key])]
    for lost in (write for write in writes if not write.is_in(values[write.key])):
        for other in kept:
            is_rival = other.key == lost.key and other.length > lost.length - len(lost.text)
            if is_rival and other.node != lost.node and other.ended_s + window_s < lost.started_s:
                yield f"{lost} was lost, and was acknowledged long after {other}"
                break


def _errors(command: str, replies: Mapping[str, object]) -> Iterator[str]:
    for key, reply in replies.items():
        if isinstance(reply, Exception):
            yield f"all health checks pass, but {command} {key} fails: {reply}"


def _require_none(invariant: str, violations: Iterable[str]) -> None:
    if found := list(violations):
        raise Violation(invariant, found[0] + (f" (and {len(found) - 1} more)" * (len(found) > 1)))


def _give_up(*signal_arguments: object) -> NoReturn:
    raise NotConverged("time limit", f"the run took more than {_CPU_LIMIT_S} s of CPU time")
