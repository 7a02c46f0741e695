"""Random commands and signals against `clustrio up`, after each of which the tools must be right.

The reference is what a plain client sees on the nodes' ports, and none of the tools' own code.
"""

import json
import os
import random
import signal
import socket
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, redirect_stderr, redirect_stdout, suppress
from io import StringIO
from pathlib import Path
from subprocess import run
from typing import Any, NamedTuple

import pytest

from clustrio import LocalCluster
from clustrio.node.cluster_client.nodes import (
    ClusterNodesLine,
    myself_line,
    parse_info_fields,
    parse_nodes,
)
from clustrio.node.platforms import children
from clustrio.slots.hashing import SLOT_COUNT, hash_tag_for_slot
from clustrio.tools.__main__ import main as clustrio
from clustrio.tools.common.wire import CallError, LocalConnection
from clustrio.tools.discovery.remote import RemoteCluster
from clustrio.tools.local.ports import reserve_port

from ...support.waiting import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.posix, pytest.mark.timeout(900)]

#: Each run takes all of these steps, on random nodes. The nightly runs shuffle them. CI keeps this
#: order, in which no admin command has to wait for a frozen node.
STEPS = (
    "sigkill", "meet", "heal_one", "kill", "heal", "reshard", "failover", "wipe",
    "pause", "heal", "del_node", "sigstop", "sigcont", "sigterm",
)  # fmt: skip


class Seen(NamedTuple):
    """What a client sees on the port of a node that responds."""

    own: ClusterNodesLine
    peers: dict[str, ClusterNodesLine]
    is_in_sync: bool
    served_slots: int


class User:
    """Runs commands, and only keeps track of the nodes that it has frozen or removed."""

    def __init__(self, seed: int, *, joins: bool) -> None:
        self.rng = random.Random(seed)
        self.joins = joins
        self.control = RemoteCluster.find()
        self.pids: dict[int, int] = {}
        self.all_pids: set[int] = set()
        self.frozen: set[int] = set()
        self.removed: set[int] = set()
        self.seen: dict[int, Seen] = {}
        self.node_count = 6

    def shell(self, *args: object) -> tuple[int, str]:
        """Run a command in this process, so that a traceback fails the test."""
        with redirect_stdout(StringIO()) as output, redirect_stderr(output):
            code = clustrio([*map(str, args)])
        if args[0] not in ("status", "check", "logs"):
            print("$ clustrio", *args, f"\n{output.getvalue()}", end="", flush=True)
        return code, output.getvalue()

    def succeed(self, *args: object) -> None:
        code, output = self.shell(*args)
        assert code == 0, output

    def administer(self, *args: object) -> bool:
        """Run a command that may be refused, but must not wait in vain."""
        code, output = self.shell(*args, "--yes")
        assert "timed out after" not in output
        return code == 0

    # --- what a client sees -----------------------------------------------------------------------

    @property
    def ports(self) -> dict[int, int]:
        addresses = self.control.addresses
        return {n: int(each.rpartition(":")[2]) for n, each in enumerate(addresses, 1)}

    def look(self) -> dict[int, Seen]:
        seen = {}
        for n, port in self.ports.items():
            if n not in self.frozen:
                with suppress(OSError), closing(LocalConnection(port)) as node:
                    seen[n] = self.look_at(n, node)
        return seen

    def look_at(self, n: int, node: LocalConnection) -> Seen:
        def text(*args: str) -> str:
            reply = node.call(*args)
            assert isinstance(reply, bytes)
            return reply.decode()

        info = parse_info_fields(text("INFO"))
        lines = parse_nodes(text("CLUSTER", "NODES"))
        self.pids[n] = int(info["process_id"])
        self.all_pids.add(self.pids[n])
        own = myself_line(lines)
        served = 0
        if own.slots and n not in self.removed:
            with suppress(CallError):
                node.call("GET", hash_tag_for_slot(own.slots.minimum()))
                served = len(own.slots)
        return Seen(own, lines, info.get("master_link_status", "up") == "up", served)

    @property
    def members(self) -> list[int]:
        return [n for n in self.ports if n not in self.removed]

    @property
    def served_slots(self) -> int:
        return sum(each.served_slots for each in self.seen.values())

    @property
    def is_healthy(self) -> bool:
        return self.served_slots == SLOT_COUNT and all(
            n in self.seen and self.seen[n].is_in_sync for n in self.members
        )

    # --- the comparison ---------------------------------------------------------------------------

    def assert_tools_agree(self) -> None:
        """Wait until the cluster has reacted to the last step, and all tools describe it."""
        last = ""

        def agrees() -> bool:
            nonlocal last
            self.seen = self.look()
            difference = next(self.differences(), "")
            if difference not in ("", last):
                print("   ", last := difference, flush=True)
            return not difference

        wait_for(agrees, poll_s=0.2)

    def differences(self) -> Iterator[str]:
        ports = self.ports
        seen = self.seen
        if len(ports) != self.node_count:
            yield f"there are {len(ports)} nodes instead of {self.node_count}"
        for n in ports.keys() - seen.keys() - self.frozen:
            with socket.socket() as bus:
                if not bus.connect_ex(("127.0.0.1", ports[n] + 10_000)):
                    yield f"the bus port of the dead node {n} is open"
        silent = {ports[n] for n in self.members if n not in seen}
        for n in seen.keys() - self.removed:
            for line in seen[n].peers.values():
                if line.address.port and bool(line.failure_flag) != (line.address.port in silent):
                    yield f"node {n} hasn't noticed the state of {line.address}"
        yield from self.page_differences(self.control.describe())
        yield from self.status_differences()
        yield from self.check_differences()

    def page_differences(self, page: Any) -> Iterator[str]:
        numbers = {each.own.node_id: n for n, each in self.seen.items()}
        for node in page["nodes"]:
            n = node["n"]
            seen = self.seen.get(node["n"])
            fault = None if seen else "pause" if n in self.frozen else "kill"
            if (node["fault"], node.get("removed", False)) != (fault, n in self.removed):
                yield f"the page is wrong about {node}"
            if seen and n not in self.removed:
                ranges = sorted((first, last) for first, last, to in page["slots"] if to == n)
                if ranges != list(seen.own.slots.ranges()):
                    yield f"the page has the wrong slots for node {n}: {ranges}"
                if node["of"] != numbers.get(seen.own.primary_id or "", node["of"]) or (
                    bool(node["of"]) != seen.own.is_replica
                ):
                    yield f"the page has the wrong role for {node}"

    def status_differences(self) -> Iterator[str]:
        code, output = self.shell("status", "--json")
        (status,) = json.loads(output)
        for n, node in enumerate(status["nodes"], 1):
            states = ("ok", "refusing") if n in self.seen else ("down",)
            if node["state"] not in (
                ("removed",) if n in self.removed else ("paused",) if n in self.frozen else states
            ):
                yield f"status is wrong about node {n}: {node}"
        if status.get("served_slots") != self.served_slots:
            yield f"status doesn't report {self.served_slots} served slots"
        if (code == 0) != (self.served_slots == SLOT_COUNT and {*self.members} <= {*self.seen}):
            yield f"status exits with {code}"

    def check_differences(self) -> Iterator[str]:
        # A short timeout saves time on frozen nodes. A false alarm only causes another attempt.
        code, output = self.shell("check", "--connect-timeout", 0.5 if self.frozen else 5)
        if self.seen.keys() - self.removed:
            unserved = SLOT_COUNT - self.served_slots
            start = (
                "the cluster is down"
                if unserved == SLOT_COUNT
                else f"the cluster is partly down: {unserved:,} of"
                if unserved
                else "the cluster serves all"
            )
            if not output.startswith(start):
                yield f"check doesn't start with {start!r}: {output}"
        # A self-managing cluster also fails the check while it has steps left to take.
        if (code == 0) != (self.is_healthy and "  plan: " not in output):
            yield f"check exits with {code}: {output}"

    # --- the steps --------------------------------------------------------------------------------

    def any_node(self) -> int:
        return self.rng.choice(list(self.ports))

    def any_primary(self) -> int:
        owners = [n for n, each in self.seen.items() if each.own.slots]
        return self.rng.choice(owners) if owners else self.any_node()

    def will_fail_over(self, n: int) -> bool:
        owners = [each for each in self.seen.values() if each.served_slots]
        if not (self.is_healthy and len(owners) > 2 and self.seen.get(n) in owners):
            return False
        return any(
            self.seen[each].own.primary_id == self.seen[n].own.node_id for each in self.members
        )

    def inject(self, verb: str) -> None:
        n = self.any_primary() if self.rng.random() < 0.7 else self.any_node()
        if self.will_fail_over(n):
            self.succeed(verb, n, "--wait")
        elif n in self.seen:
            self.succeed(verb, n)
        elif self.shell(verb, n)[0]:
            return
        (self.frozen.add if verb == "pause" else self.frozen.discard)(n)

    def kill(self) -> None:
        self.inject("kill")

    def pause(self) -> None:
        self.inject("pause")

    def heal(self) -> None:
        self.succeed("heal", "--wait")
        self.frozen.clear()

    def heal_one(self) -> None:
        n = self.rng.choice([n for n in self.ports if n not in self.seen] or [1])
        self.succeed("heal", n)
        self.frozen.discard(n)

    def meet(self) -> None:
        role = [] if self.joins or self.rng.random() < 0.3 else ["--replica-of", self.any_primary()]
        has_joined = self.administer("meet", *role)
        assert has_joined or self.served_slots < SLOT_COUNT
        self.node_count += has_joined

    def del_node(self) -> None:
        n = self.any_node()
        # A self-managing cluster takes a silent node back when it returns, so that is no removal.
        if self.joins and n not in self.seen:
            return
        if self.administer("cluster", "del-node", n, "--allow-no-replica"):
            self.removed.add(n)

    def reshard(self) -> None:
        self.administer("reshard", "--to", self.any_primary(), "--slots", 10, "--allow-no-replica")

    def failover(self) -> None:
        self.administer("failover", self.rng.choice(["--to", "--from"]), self.any_node())

    def wipe(self) -> None:
        # A shard that loses its last disk waits for an operator, so only wipe a healthy cluster.
        if not self.joins or self.is_healthy:
            assert (self.shell("wipe", self.any_node())[0] == 0) == self.joins

    def send(self, number: signal.Signals, candidates: set[int]) -> int | None:
        if not candidates:
            return None
        n = self.rng.choice(sorted(candidates))
        print(f"$ kill -{number.name} (node {n})", flush=True)
        os.kill(self.pids[n], number)
        if number in (signal.SIGKILL, signal.SIGTERM):
            wait_for(lambda: not children.is_alive(self.pids[n]))
        return n

    def sigkill(self) -> None:
        self.frozen -= {self.send(signal.SIGKILL, {*self.seen, *self.frozen})}

    def sigterm(self) -> None:
        self.send(signal.SIGTERM, {*self.seen})

    def sigstop(self) -> None:
        if n := self.send(signal.SIGSTOP, {*self.seen}):
            self.frozen.add(n)

    def sigcont(self) -> None:
        self.frozen -= {self.send(signal.SIGCONT, self.frozen)}


def start_cluster(*options: str) -> None:
    for _ in range(20):
        free = reserve_port()
        free.release()
        command = [sys.executable, "-m", "clustrio.tools", "up", "--detach", "--no-page"]
        started = run(
            [*command, "--port", str(free.port), *options], capture_output=True, check=False
        )
        # One of the following ports may be taken.
        if b"in use" not in started.stderr:
            break
    assert started.returncode == 0, started.stderr


@pytest.mark.parametrize(
    "offset", [0, *(pytest.param(each, marks=pytest.mark.nightly) for each in range(1, 30))]
)
def test_tools_agree_with_a_client_after_random_commands_and_signals(
    seed: int, offset: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.delenv("REDIS_URL", raising=False)
    # `wipe` only works in a self-managing cluster, and `del-node` only in the others.
    joins = offset % 4 == 3
    start_cluster(*["--join"] * joins)
    user = User(seed + offset, joins=joins)
    try:
        user.assert_tools_agree()
        with LocalCluster.attach() as cluster:
            for key in "abc":
                cluster.primary_of(key).call("SET", key, "value")
        for name in [*(user.rng.sample(STEPS, len(STEPS)) if offset else STEPS), "heal"]:
            step: Callable[[], None] = getattr(user, name)
            step()
            user.assert_tools_agree()
        assert "Traceback" not in user.shell("logs")[1]
    finally:
        user.succeed("down")
    wait_for(lambda: not any(map(children.is_alive, user.all_pids)))
