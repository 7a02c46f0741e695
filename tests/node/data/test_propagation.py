"""Encoding of the propagated command stream: SELECT only when needed, and transactions stay
atomic.
"""

import pytest

from clustrio.node.data.effects import EffectBatch, PropagatedCommand, PropagationTarget
from clustrio.node.data.propagation import CommandStream, encode_command
from clustrio.node.resp.encoder import LARGE_STRING_BYTES

from ...support.memory_node import CommandArg, MemoryNode


def batch(*commands: tuple[int, list[bytes]]) -> EffectBatch:
    return EffectBatch(tuple(PropagatedCommand(*command) for command in commands), (), (), ())


def encoded_args(chunks: list[bytes]) -> list[bytes]:
    (data,) = chunks
    return [line for line in data.split(b"\r\n") if line and line[:1] not in b"*$"]


def test_command_stream_encodes_nothing_for_empty_batch() -> None:
    assert CommandStream(PropagationTarget.AOF).encode(batch()) == []


def test_command_stream_emits_select_first_and_on_database_change() -> None:
    stream = CommandStream(PropagationTarget.AOF)
    assert encoded_args(stream.encode(batch((0, [b"DEL", b"a"])))) == [
        b"SELECT",
        b"0",
        b"DEL",
        b"a",
    ]
    assert encoded_args(stream.encode(batch((0, [b"DEL", b"b"])))) == [b"DEL", b"b"]
    assert encoded_args(stream.encode(batch((3, [b"DEL", b"c"])))) == [
        b"SELECT",
        b"3",
        b"DEL",
        b"c",
    ]
    stream.reset_selected_database()
    assert encoded_args(stream.encode(batch((3, [b"DEL", b"d"])))) == [
        b"SELECT",
        b"3",
        b"DEL",
        b"d",
    ]


def test_command_stream_wraps_batch_in_one_multi_across_databases() -> None:
    stream = CommandStream(PropagationTarget.AOF)
    data = stream.encode(batch((0, [b"INCR", b"a"]), (1, [b"INCR", b"b"])))
    assert encoded_args(data) == [
        b"MULTI", b"SELECT", b"0", b"INCR", b"a", b"SELECT", b"1", b"INCR", b"b", b"EXEC",
    ]  # fmt: skip
    assert stream.selected_database == 1


def test_command_stream_does_not_copy_large_arguments() -> None:
    value = bytes(LARGE_STRING_BYTES)
    commands = [[b"MSET", b"a", value, b"b", value], [b"DEL", b"c"]]
    chunks = CommandStream(PropagationTarget.AOF).encode(batch(*((0, each) for each in commands)))
    assert [chunk is value for chunk in chunks] == [False, True, False, True, False]
    expected = ([b"MULTI"], [b"SELECT", b"0"], *commands, [b"EXEC"])
    assert b"".join(chunks) == b"".join(map(encode_command, expected))


def test_command_stream_omits_multi_for_non_atomic_batch() -> None:
    commands = tuple(PropagatedCommand(database, [b"DEL", b"a"]) for database in (0, 0, 1))
    data = CommandStream(PropagationTarget.AOF).encode(
        EffectBatch(commands, (), (), (), is_one=False)
    )
    assert encoded_args(data) == [
        b"SELECT", b"0", b"DEL", b"a", b"DEL", b"a", b"SELECT", b"1", b"DEL", b"a",
    ]  # fmt: skip


@pytest.mark.parametrize("words", [("SCAN", 0, "COUNT", 100), ("RANDOMKEY",), None])
def test_expired_key_deletions_are_propagated_without_transaction(
    words: tuple[CommandArg, ...] | None,
) -> None:
    node = MemoryNode()
    for key in ("a", "b"):
        node.call("SET", key, "v", "PX", 1)
    node.advance(2)
    node.take_batches()
    if words is None:
        node.tick()
    else:
        node.call(*words)
    (batch,) = node.take_batches()
    assert len(batch.commands) == 2
    assert not batch.is_atomic
