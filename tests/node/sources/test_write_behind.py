"""Tests of write-behind: changes made by clients, and only those, reach the database in batches."""

from random import Random
from typing import Any

import pytest

from clustrio.node.dispatch.session import ClientKind
from clustrio.node.sources.write_behind import WriteBehindQueue, _queue_keys_by_slot
from clustrio.slots.hashing import key_slot

from ...support.memory_node import (
    CommandArg,
    MemoryClient,
    MemoryNode,
    node_without_effect_recording,
)
from .read_through_node import ReadThroughNode


def fetch_unsaved_changes(
    client: MemoryClient, age_ms: int = 0, count: int = 100
) -> dict[bytes, bytes]:
    """Return the unsaved changes that a worker would receive."""
    changes = client.call("SOURCE", "UNSAVED", "user:*", age_ms, count)
    return {key: payload for key, payload, _ in changes}


def node_with_writer() -> ReadThroughNode:
    node = ReadThroughNode()
    assert fetch_unsaved_changes(node.fill_client) == {}
    return node


def test_write_behind_saves_only_latest_value_of_each_key() -> None:
    node = node_with_writer()
    client = node.connect()
    node.send(client, ["SET", "user:1", 1], ["SET", "user:1", 2], ["SET", "other", 3])
    node.send(client, ["MULTI"], ["SET", "user:2", "Bob"], ["EXEC"])
    script = "redis.call('MSET', 'user:3', 'x', 'user:4', '') redis.call('SETRANGE', 'x', 0, 'y')"
    assert node.send(client, ["EVAL", script, 0]) == [None]
    node.send(client, ["DEL", "user:3", "user:5"])
    found = {
        b"user:1": b"=2", b"user:2": b"=Bob", b"user:3": b"", b"user:4": b"=", b"user:5": b"",
    }  # fmt: skip
    assert fetch_unsaved_changes(node.fill_client) == found
    assert fetch_unsaved_changes(node.fill_client, age_ms=1) == {}
    node.send(client, ["SET", "user:2", "new"])
    saved = [arg for key, payload in found.items() for arg in (key, payload, 60_000)]
    assert node.fill_client.call("SOURCE", "SAVED", *saved) == "OK"
    assert fetch_unsaved_changes(node.fill_client) == {b"user:2": b"=new"}
    assert node.send(client, ["PTTL", "user:1"], ["PTTL", "user:2"]) == [60_000, -1]


@pytest.mark.parametrize(
    "requests",
    [
        [["SET", "user:1", "x", "PX", 10], ["SOURCE", "SAVED", "user:1", "=x", 1]],
        [["SOURCE", "FORGET", "user:1"]],
        [["SET", "user:1", "x"], ["FLUSHALL"]],
        [["PEXPIRE", "user:1", 10], ["EXISTS", "user:1"], ["GETEX", "user:1"]],
        [["SELECT", 1], ["SET", "user:1", "x"]],
    ],
)
def test_write_behind_ignores_loads_expirations_flushes_and_other_databases(
    requests: list[list[CommandArg]],
) -> None:
    node = node_with_writer()
    node.get("user:1")
    node.take_work()
    node.fill_load("loaded", 50)
    client = node.connect()
    node.send(client, *requests)
    node.pass_time(100)
    assert node.send(client, ["EXISTS", "user:1"]) == [0] or requests[0][0] == "SELECT"
    assert fetch_unsaved_changes(node.fill_client) == {}


def test_write_behind_saves_copy_destination_but_not_source() -> None:
    node = node_without_effect_recording()
    node.call("SET", "user:1", "maybe old")
    assert fetch_unsaved_changes(node) == {}
    assert node.call("COPY", "user:1", "user:2") == 1
    assert fetch_unsaved_changes(node) == {b"user:2": b"=maybe old"}


def test_write_behind_works_when_writer_registers_before_loader() -> None:
    node = node_without_effect_recording()
    assert fetch_unsaved_changes(node) == {}
    assert node.send(["SOURCE", "SERVE", "BLOCK", 1, "user:*"]) == []
    assert node.connect().call("SET", "user:1", "x") == "OK"
    assert fetch_unsaved_changes(node.connect()) == {b"user:1": b"=x"}


def test_missing_key_is_read_from_unsaved_change_instead_of_database() -> None:
    node = node_with_writer()
    client = node.connect()
    node.send(client, ["SET", "user:1", "x", "PX", 10], ["DEL", "user:2"])
    node.pass_time(100)
    assert node.send(client, ["EXISTS", "user:1"], ["GET", "user:1"]) == [0, b"x"]
    assert node.send(client, ["INCR", "user:2"]) == [1]
    assert node.take_work() == []


def test_rejected_change_is_retried_later_without_blocking_others() -> None:
    node = node_with_writer()
    client = node.connect()
    node.send(client, ["SET", "user:1", "bad"])
    node.pass_time(1)
    node.send(client, ["SET", "user:2", "good"])
    assert node.fill_client.call("SOURCE", "REFUSED", 1_000, "no\nroom", "user:1") == "OK"
    assert fetch_unsaved_changes(node.fill_client, count=1) == {b"user:2": b"=good"}
    node.pass_time(1_000)
    assert fetch_unsaved_changes(node.fill_client) == {b"user:1": b"=bad", b"user:2": b"=good"}


def test_rejected_changes_appear_in_source_stuck_and_can_be_discarded() -> None:
    node = node_with_writer()
    client = node.connect()
    node.send(client, ["SET", "user:1", "bad"], ["SET", "user:2", "good"], ["DEL", "user:3"])
    node.fill_client.call("SOURCE", "REFUSED", 1_000, "no\nroom", "user:1", "user:3")

    def counts() -> list[str]:
        lines = client.call("INFO", "stats").decode().splitlines()
        return [line.rpartition("_")[2] for line in lines if line.startswith("source_")]

    assert counts() == ["changes:3", "changes:2"]
    stuck = [[b"user:1", b"=bad", b"no room"], [b"user:3", b"", b"no room"]]
    assert sorted(client.call("SOURCE", "STUCK")) == stuck
    assert len(client.call("SOURCE", "STUCK", 1)) == 1
    assert client.call("SOURCE", "DISCARD", "user:1", "other") == 1
    assert counts() == ["changes:2", "changes:1"]
    assert node.send(client, ["GET", "user:1"]) == []
    assert node.take_work() == [b"user:1"], "the database has the old row"


def test_source_unsaved_versions_increase_even_if_clock_goes_back() -> None:
    node = node_with_writer()
    versions = []
    for passed_ms in (0, 0, 5, -1_000):
        node.node.advance(passed_ms)
        node.send(node.connect(), ["SET", "user:1", "x"])
        ((key, _, version),) = node.fill_client.call("SOURCE", "UNSAVED", "user:*", 0, 1)
        versions.append(version)
        node.fill_client.call("SOURCE", "SAVED", key, "=x", 1)
    assert versions == sorted({*versions})


def test_lagging_promoted_replica_does_not_give_stale_change_newer_version() -> None:
    world = WriteBehindSimulation("any")
    old, new = world.node, world.replica
    new.machine.rng.random()  # Otherwise, both draw the same numbers.

    def work(node: MemoryNode) -> dict[bytes, int]:
        changes = node.call("SOURCE", "UNSAVED", "user:*", 0, 10)
        for key, payload, _ in changes:
            node.call("SOURCE", "SAVED", key, payload, 1_000)
        return {payload: version for _, payload, version in changes}

    old.call("SET", "user:1", "first")
    versions = work(old)
    old.call("SET", "user:1", "second")
    world.replicate()
    old.call("SET", "user:1", "third")
    versions |= work(old)
    new.advance(1_000)
    fetch_unsaved_changes(new)
    new.call("SET", "user:2", "other")
    versions |= work(new) | work(new)
    assert b"".join(sorted(versions, key=versions.__getitem__)) == b"=first=second=third=other"


def test_same_value_set_while_promoted_replica_resaves_it_is_saved_again() -> None:
    world = WriteBehindSimulation("any")
    world.replica.machine.rng.random()
    world.node.call("SET", "user:1", "same")
    world.replicate()
    assert fetch_unsaved_changes(world.replica) == {b"user:1": b"=same"}
    world.replica.call("SET", "user:1", "same")
    world.replica.call("SOURCE", "SAVED", "user:1", "=same", 1_000)
    assert fetch_unsaved_changes(world.replica) == {b"user:1": b"=same"}
    world.replica.call("SOURCE", "SAVED", "user:1", "=same", 1_000)
    assert fetch_unsaved_changes(world.replica) == {}


def test_write_to_key_that_maps_to_no_row_is_rejected(node: MemoryNode) -> None:
    node.machine.parts[WriteBehindQueue].declare_target(
        "user:*", accepts_key=lambda key: key != b"user:x"
    )
    refusal = "ERR no row can have the key 'user:x': the source of user:* doesn't accept it"
    assert node.call("SET", "user:x", 1) == refusal
    assert node.call("MSET", "user:1", 1, "user:x", 2) == refusal
    assert node.call("COPY", "user:1", "user:x") == refusal
    assert node.call("DEL", "user:x", "user:2") == 0
    assert fetch_unsaved_changes(node) == {b"user:2": b""}


def test_write_behind_continues_after_client_overwrites_queue_key() -> None:
    node = node_with_writer()
    client = node.connect()
    node.send(client, ["SET", "user:1", "x"])
    for queue in _queue_keys_by_slot()[key_slot(b"user:1")]:
        assert node.send(client, ["SET", queue, "mine"]) == ["OK"]
    assert fetch_unsaved_changes(node.fill_client) == {}
    assert node.send(client, ["SET", "user:1", "y"]) == ["OK"]
    assert fetch_unsaved_changes(node.fill_client) == {b"user:1": b"=y"}


# --- a database that fails, workers that die, and replicas that take over ------------------------


class WriteBehindSimulation:
    """A primary with a replica, a worker, and a database."""

    def __init__(self, seed: str) -> None:
        self.rng = Random(seed)
        self.node, self.replica = MemoryNode(), MemoryNode()
        self.client = self.node.connect()
        self.rows: dict[bytes, int] = {}
        #: The last confirmed version of each key. The database must never revert to an older
        #: version.
        self.versions: dict[bytes, tuple[int, bool]] = {}
        self.written: dict[bytes, int] = {}
        self.last_version = 0
        fetch_unsaved_changes(self.node)

    def replicate(self) -> None:
        """Send the primary's propagated commands to the replica."""
        link = self.replica.connect()
        link.session.kind = ClientKind.MASTER
        for args in self.node.take_propagated():
            link.send_undecoded(args)

    def change_random_key(self) -> None:
        key = b"user:%d" % self.rng.randrange(5)
        self.last_version += 1
        is_deleted = self.rng.random() < 0.3
        self.client.call(
            *(["DEL", key] if is_deleted else ["SET", key, self.last_version, "PX", 50])
        )
        self.versions[key] = (self.last_version, is_deleted)

    def save(self) -> str:
        """Run one round of a worker, which may fail or crash partway. Return a violation or an
        empty string.
        """
        changes = fetch_unsaved_changes(self.node, count=3)
        if self.rng.random() < 0.2:
            return ""
        saved: list[Any] = []
        for key, payload in changes.items():
            version = int(payload[1:] or 0)
            if version and version < self.written.get(key, 0):
                return f"{key!r} went back"
            self.written[key] = version or self.written.get(key, 0)
            self.rows[key] = version
            saved += [key, payload, 1_000]
            if self.rng.random() < 0.3:
                self.change_random_key()
        if saved and self.rng.random() < 0.8:
            self.node.call("SOURCE", "SAVED", *saved)
        return ""

    def fail_over(self) -> None:
        self.replicate()
        self.node, self.replica = self.replica, MemoryNode()
        self.replica.clock.now_ms = self.node.clock.now_ms
        self.client = self.node.connect()
        fetch_unsaved_changes(self.node)
        for key in (b"user:%d" % number for number in range(5)):
            self.client.call("GET", key)
        self.full_sync()

    def full_sync(self) -> None:
        """Copy all data to a new replica."""
        database = self.node.machine.keyspace.database(0)
        self.node.take_propagated()
        for key in [key for key, _ in database.unexpired_items()]:
            self.replica.call("RESTORE", key, 0, self.node.call("DUMP", key), "REPLACE")
        self.replica.take_propagated()


def run_simulation(seed: str) -> str:
    """Return the first violation, or an empty string."""
    world = WriteBehindSimulation(seed)
    for _ in range(60):
        draw = world.rng.random()
        if draw < 0.5:
            world.change_random_key()
        elif draw < 0.55:
            world.fail_over()
        elif draw < 0.6:
            for node in (world.node, world.replica):
                node.advance(30)
                node.tick()
        elif violation := world.save():
            return violation
    for _ in range(100):
        changes = fetch_unsaved_changes(world.node)
        if not changes:
            break
        args: list[Any] = []
        for key, payload in changes.items():
            world.rows[key] = int(payload[1:] or 0)
            args += [key, payload, 1_000]
        world.node.call("SOURCE", "SAVED", *args)
    for key, (version, is_deleted) in world.versions.items():
        if world.rows.get(key) != (0 if is_deleted else version):
            return f"the database has an old {key!r}"
    return ""


@pytest.mark.slow
def test_simulated_write_behind_saves_all_changes_in_order(seed: int) -> None:
    for number in range(8):
        assert not run_simulation(f"{seed}.{number}"), f"seed {seed}.{number}"


def mark_saved_without_comparing(self: WriteBehindQueue, session: Any, changes: Any) -> None:
    """Mark a change as saved without checking whether the key has changed again since."""
    again: list[Any] = [(key, self._unsaved_payload(session, key), ms) for key, _, ms in changes]
    ORIGINAL_SAVED_METHOD(self, session, [each for each in again if each[1] is not None])


ORIGINAL_SAVED_METHOD = WriteBehindQueue.mark_saved


def drop_change(*_: object) -> None:
    """Discard a change instead of recording it."""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "bug"),
    [("mark_saved", mark_saved_without_comparing), ("_enqueue_change", drop_change)],
)
def test_write_behind_simulation_detects_injected_bugs(
    monkeypatch: pytest.MonkeyPatch, method: str, bug: object
) -> None:
    monkeypatch.setattr(WriteBehindQueue, method, bug)
    assert any(run_simulation(str(number)) for number in range(20))


@pytest.mark.parametrize("command", ["COPY", "RENAMENX"])
def test_copy_and_renamenx_do_not_write_destination_that_is_being_loaded(command: str) -> None:
    node = node_with_writer()
    client = node.connect()
    node.send(client, ["SET", "user:1", "Ann"], ["SOURCE", "FORGET", "user:1"])
    assert node.send(client, [command, "user:1", "user:2"]) == []
    assert fetch_unsaved_changes(node.fill_client) == {b"user:1": b"=Ann"}
    assert node.take_work() == [b"user:2"]
    node.fill_load("Bob")
    assert node.replies(client) == [0]
    assert fetch_unsaved_changes(node.fill_client) == {b"user:1": b"=Ann"}
