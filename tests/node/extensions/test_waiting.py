"""Extension commands that wait with `yield`, and `@watches` callbacks."""

from collections.abc import Iterator

import pytest

from clustrio.extension import Change, Error, Key, Value, command, now_ms, run_in_thread, watches

from ...support.job_runners import install_manual_job_runner
from ...support.memory_node import Failure, MemoryNode


class TextValue(Value, name="test-note"):
    """A custom value type that holds a string."""

    def __init__(self, text: bytes = b"") -> None:
        self.text = text

    def save(self) -> list[bytes]:
        return [self.text]

    @classmethod
    def load(cls, parts: Iterator[bytes], version: int) -> TextValue:
        return cls(next(parts))

    def estimate_bytes(self, samples: int) -> int:
        return len(self.text)


RECORDED_CHANGES: list[Change] = []


@pytest.fixture(scope="module", autouse=True)
def _declare_test_commands() -> None:
    @command("WAIT.SUM key other-key", "write")
    def total(call, key: bytes, other: bytes):  # type: ignore[no-untyped-def]
        """Add two numbers outside of the loop, and store the sum."""
        found = yield run_in_thread(int.__add__, int(call("GET", key) or 0), 5)
        call("SET", other, found)
        return found

    @command("WAIT.WRITE key text", "write")
    def write(key: Key[TextValue], text: bytes):  # type: ignore[no-untyped-def]
        """Write a text in capitals."""
        key.value = TextValue(b"...")
        result = yield run_in_thread(text.upper)
        if key.value is None:
            raise Error("somebody has deleted it")
        key.value.text = result
        return len(result)

    @command("WAIT.BEFORE key text", "write")
    def write_before(key: Key[TextValue], text: bytes):  # type: ignore[no-untyped-def]
        """Write a text, and ignore the key after waiting."""
        key.value = TextValue(text)
        return (yield run_in_thread(len, text))

    @command("WAIT.REFUSE key", "write")
    def refuse(key: Key[TextValue]):  # type: ignore[no-untyped-def]
        """Refuse to change a text."""
        if key.value is not None:
            raise Error("there is one already")
        yield run_in_thread(len, b"")

    @command("WAIT.TIME", "readonly")
    def moment(call):  # type: ignore[no-untyped-def]
        """Catch an exception from a worker thread, and continue."""
        with pytest.raises(ZeroDivisionError):
            yield run_in_thread(int.__floordiv__, 1, 0)
        return now_ms() > 0

    @watches("seen:*")
    def note(change: Change) -> None:
        RECORDED_CHANGES.append(change)


def _change_as_tuple(change: Change) -> tuple[int, bytes | None, object]:
    return change.database, change.key, change.value


def test_other_clients_are_served_while_extension_command_yields(node: MemoryNode) -> None:
    runner = install_manual_job_runner(node)
    other = node.connect()
    node.call("SET", "a", 1)
    assert node.send_undecoded(["WAIT.SUM", "a", "b"], ["GET", "b"]) == b""
    assert other.call("INCR", "a") == 2
    node.take_effects()
    runner.jobs.pop()()
    assert node.take_pushed() == [6]
    assert node.machine.run_backlog(node.session) == b"$1\r\n6\r\n"
    assert node.take_propagated() == [[b"SET", b"b", b"6"]]


def test_yielding_command_does_not_resume_while_writes_are_held(node: MemoryNode) -> None:
    runner = install_manual_job_runner(node)
    other = node.connect()
    node.send_undecoded(["WAIT.SUM", "a", "b"])
    other.call("CLIENT", "PAUSE", 60_000, "WRITE")
    runner.jobs.pop()()
    assert other.call("EXISTS", "b") == 0
    other.call("CLIENT", "UNPAUSE")
    node.tick()
    assert node.take_pushed() == [5]


def test_yielding_command_propagates_modified_value_as_restore(node: MemoryNode) -> None:
    runner = install_manual_job_runner(node)
    replica = MemoryNode()
    assert node.send_undecoded(["WAIT.WRITE", "a", "text"]) == b""
    runner.jobs.pop()()
    assert node.take_pushed() == [4]
    propagated = node.take_propagated()
    assert {args[0] for args in propagated} == {b"RESTORE"}
    for args in propagated:
        replica.call(*args)
    assert replica.call("DUMP", "a") == node.call("DUMP", "a")


def test_key_deleted_while_command_yields_is_not_recreated(node: MemoryNode) -> None:
    runner = install_manual_job_runner(node)
    other = node.connect()
    node.send_undecoded(["WAIT.WRITE", "a", "text"])
    other.call("DEL", "a")
    runner.jobs.pop()()
    assert node.take_pushed() == [Failure("ERR somebody has deleted it")]
    assert node.call("EXISTS", "a") == 0


@pytest.mark.parametrize("change", [("DEL", "a"), ("SET", "a", "new")])
def test_key_changed_while_command_yields_is_not_restored_on_replica(
    node: MemoryNode, change: tuple[str, ...]
) -> None:
    runner = install_manual_job_runner(node)
    node.send_undecoded(["WAIT.BEFORE", "a", "text"])
    node.connect().call(*change)
    runner.jobs.pop()()
    assert node.take_pushed() == [4]
    replica = MemoryNode()
    for args in node.take_propagated():
        replica.call(*args)
    assert replica.call("DUMP", "a") == node.call("DUMP", "a")


def test_yielding_command_is_not_resumed_after_client_disconnects(node: MemoryNode) -> None:
    runner = install_manual_job_runner(node)
    other = node.connect()
    other.send_undecoded(["WAIT.SUM", "a", "b"])
    node.machine.disconnect_client(other.session)
    runner.jobs.pop()()
    assert node.call("EXISTS", "b") == 0


def test_yielding_command_cannot_write_after_node_becomes_replica(node: MemoryNode) -> None:
    runner = install_manual_job_runner(node)
    node.send_undecoded(["WAIT.SUM", "a", "b"])
    node.connect().call("REPLICAOF", "127.0.0.1", "1")
    runner.jobs.pop()()
    assert "READONLY" in node.take_pushed()[0]


def test_yielding_command_runs_synchronously_in_transaction(node: MemoryNode) -> None:
    install_manual_job_runner(node)
    assert node.send(["MULTI"], ["WAIT.SUM", "a", "b"], ["EXEC"])[-1] == [5]


def test_yielding_command_that_raises_error_propagates_nothing(node: MemoryNode) -> None:
    node.call("WAIT.WRITE", "note", "text")
    node.take_batches()
    assert node.call("WAIT.REFUSE", "note") == Failure("ERR there is one already")
    assert node.take_batches() == []


def test_worker_thread_exception_is_raised_at_yield(node: MemoryNode) -> None:
    assert node.call("WAIT.TIME") == 1


def test_watch_callback_receives_changed_key_and_new_value(node: MemoryNode) -> None:
    RECORDED_CHANGES.clear()
    node.call("HSET", "seen:a", "field", "text")
    node.call("SET", "other", "text")
    node.call("RENAME", "seen:a", "seen:b")
    node.call("WAIT.WRITE", "seen:c", "x")
    node.call("DEL", "seen:b")
    value = {b"field": b"text"}
    assert [*map(_change_as_tuple, RECORDED_CHANGES[:3])] == [
        (0, b"seen:a", value),
        (0, b"seen:a", None),
        (0, b"seen:b", value),
    ]
    assert isinstance(RECORDED_CHANGES[3].value, TextValue)
    assert _change_as_tuple(RECORDED_CHANGES[-1]) == (0, b"seen:b", None)


def test_watch_callback_receives_reset_and_all_keys_after_load(node: MemoryNode) -> None:
    node.call("SET", "seen:a", "1")
    RECORDED_CHANGES.clear()
    node.machine.loading.begin(0, "a file")
    node.machine.loading.end()
    assert [*map(_change_as_tuple, RECORDED_CHANGES)] == [(0, None, None), (0, b"seen:a", b"1")]
    RECORDED_CHANGES.clear()
    node.call("FLUSHALL")
    assert [*map(_change_as_tuple, RECORDED_CHANGES)] == [(0, None, None)]
