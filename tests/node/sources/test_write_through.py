"""Tests of write-through: clients wait until the database has stored their changes."""

from typing import Any

import pytest

from ...support.memory_node import CommandArg, MemoryNode
from .read_through_node import ReadThroughNode


class WriteThroughNode(ReadThroughNode):
    """A node whose clients wait until a worker has saved their changes."""

    def __init__(self) -> None:
        super().__init__()
        self.writer = self.node.connect()
        self.write()

    def write(self) -> None:
        """Send SOURCE UNSAVED from the worker to request changes."""
        args: list[CommandArg] = [
            "SOURCE",
            "UNSAVED",
            "WAIT",
            1_000,
            "BLOCK",
            5_000,
            "user:*",
            0,
            10,
        ]
        self._buffer_replies(self.writer.session.id, self.writer.send_undecoded(args))

    def take_changes(self) -> dict[bytes, bytes]:
        """Return the changes that the worker has received."""
        found = [each for reply in self.replies(self.writer) for each in reply or ()]
        return {key: payload for key, payload, _ in found}

    def save(self, changes: dict[bytes, bytes]) -> None:
        """Report the changes as saved, and request more."""
        args: list[Any] = [arg for each in changes.items() for arg in (*each, 60_000)]
        assert self.fill_client.call("SOURCE", "SAVED", *args) == "OK"
        self.write()


@pytest.mark.parametrize("is_observed", [False, True])
@pytest.mark.parametrize(
    ("requests", "changed"),
    [
        ([["SET", "user:1", "x"]], {b"user:1": b"=x"}),
        ([["MSET", "user:1", "x", "user:2", "y"]], {b"user:1": b"=x", b"user:2": b"=y"}),
        ([["DEL", "user:1"]], {b"user:1": b""}),
        ([["EVAL", "return redis.call('SET', KEYS[1], 'x')", 1, "user:1"]], {b"user:1": b"=x"}),
    ],
)
def test_write_through_replies_only_after_change_is_saved(
    requests: list[list[CommandArg]], changed: dict[bytes, bytes], *, is_observed: bool
) -> None:
    node = WriteThroughNode()
    node.node.set_effect_recording(is_observed)
    client, other = node.connect(), node.connect()
    if requests[0][0] == "EVAL":
        assert node.send(client, *requests) == []
        assert node.take_work() == [b"user:1"]
        node.fill_load("old")
        assert node.replies(client) == []
    else:
        assert node.send(client, *requests, ["PING"]) == []
    assert node.send(other, ["SET", "other", "x"]) == ["OK"], "nobody else waits"
    assert node.take_changes() == changed
    node.save(changed)
    (reply, *_) = node.replies(client)
    assert reply == (0 if requests[0][0] == "DEL" else "OK")


def test_write_through_exec_waits_until_all_changes_are_saved() -> None:
    node = WriteThroughNode()
    client = node.connect()
    queued: list[list[CommandArg]] = [
        ["SET", "user:1", "x"],
        ["SET", "user:2", "y"],
        ["STRLEN", "x"],
    ]
    assert node.send(client, ["MULTI"], *queued, ["EXEC"]) == ["OK", *["QUEUED"] * 3]
    assert node.take_changes() == {b"user:1": b"=x", b"user:2": b"=y"}
    node.save({b"user:1": b"=x"})
    assert node.replies(client) == []
    node.save({b"user:2": b"=y"})
    assert node.replies(client) == [["OK", "OK", 0]]


def test_write_through_confirms_overwritten_change_when_newer_one_is_saved() -> None:
    node = WriteThroughNode()
    clients = [node.connect() for _ in range(4)]
    node.send(clients[0], ["SET", "user:1", 0])
    assert node.take_changes() == {b"user:1": b"=0"}
    for number in (1, 2, 3):
        node.send(clients[number], ["SET", "user:1", number])
    node.save({b"user:1": b"=0"})
    assert [node.replies(client) for client in clients] == [["OK"], [], [], []]
    assert node.take_changes() == {b"user:1": b"=3"}
    node.save({b"user:1": b"=3"})
    assert [node.replies(client) for client in clients] == [[], ["OK"], ["OK"], ["OK"]]


def test_savefailed_error_distinguishes_rejection_from_timeout() -> None:
    node = WriteThroughNode()
    client = node.connect()
    assert node.send(client, ["SET", "user:1", "x"]) == []
    node.fill_client.call("SOURCE", "REFUSED", 100, "it is full", "user:1")
    (reply,) = node.replies(client)
    assert reply.startswith("SAVEFAILED the database rejected the change: it is full.")
    assert node.send(client, ["GET", "user:1"], ["SET", "user:1", "y"]) == [b"x"]
    node.pass_time(1_000)
    (reply,) = node.replies(client)
    assert reply.startswith("SAVEFAILED the database has not confirmed it yet.")
    node.node.machine.disconnect_client(client.session)
    node.save({b"user:1": b"=y"})


def test_write_through_does_not_delay_keys_outside_source_pattern() -> None:
    node = MemoryNode()
    node.call("SOURCE", "UNSAVED", "WAIT", 10, "user:*", 0, 1)
    assert node.call("SET", "other", 1) == "OK"
    assert node.send(["MULTI"], ["INCR", "other"], ["EXEC"]) == ["OK", "QUEUED", [2]]
