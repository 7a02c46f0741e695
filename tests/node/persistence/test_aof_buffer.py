"""Tests for the commands that reach the AOF when they are appended directly to its buffer, without
recording effects.
"""

from clustrio.node.formats.aof_reader import AofReader
from clustrio.node.persistence.aof_buffer import AofBuffer

from ...support.memory_node import START_MS, MemoryNode, node_without_effect_recording


def node_with_aof_buffer() -> tuple[MemoryNode, AofBuffer]:
    """Return a node whose only effect consumer is an AOF buffer, together with that buffer."""
    node = node_without_effect_recording()
    buffer = AofBuffer(node.machine.clock)
    node.machine.keyspace.effects.add_consumer(buffer)
    return node, buffer


def take_logged_commands(buffer: AofBuffer) -> list[bytes]:
    return [b" ".join(each) for each in AofReader().feed(b"".join(buffer.drain()))]


def test_aof_buffer_writes_select_on_each_database_change() -> None:
    node, buffer = node_with_aof_buffer()
    other = node.connect()
    other.call("SELECT", 3)
    for number in range(3):
        node.call("SET", "a", number)
        node.call("SET", "b", number)
        other.call("SET", "c", number)
    assert take_logged_commands(buffer) == [
        command
        for number in range(3)
        for command in (
            b"SELECT 0",
            b"SET a %d" % number,
            b"SET b %d" % number,
            b"SELECT 3",
            b"SET c %d" % number,
        )
    ]


def test_aof_buffer_preserves_command_order() -> None:
    node, buffer = node_with_aof_buffer()
    node.call("SET", "a", 1)
    node.call("SET", "a", 2)
    node.send(("MULTI",), ("INCR", "a"), ("INCR", "a"), ("EXEC",))
    node.call("SET", "b", 1, "PX", 1000)
    node.call("SET", "c", 1)
    node.send(*[("SET", f"many:{number}", 1) for number in range(8)])
    node.call("SET", "d", 1)
    node.advance(1001)
    node.call("GET", "b")
    node.call("SET", "e", 1)
    assert take_logged_commands(buffer) == [
        b"SELECT 0",
        b"SET a 1",
        b"SET a 2",
        b"MULTI",
        b"INCR a",
        b"INCR a",
        b"EXEC",
        b"SET b 1 PXAT %d" % (START_MS + 1000),
        b"SET c 1",
        *(b"SET many:%d 1" % number for number in range(8)),
        b"SET d 1",
        b"DEL b",
        b"SET e 1",
    ]


def test_listener_sees_the_pending_data_of_a_batch() -> None:
    node, buffer = node_with_aof_buffer()
    sizes_bytes: list[int] = []
    buffer.set_pending_data_listener(lambda: sizes_bytes.append(buffer.size_bytes))
    node.call("EVAL", "redis.call('SELECT', 1) redis.call('SET', 'a', 1)", 0)
    assert buffer.size_bytes
    assert sizes_bytes == [buffer.size_bytes]


def test_new_aof_file_starts_with_select() -> None:
    node, buffer = node_with_aof_buffer()
    node.call("SET", "a", 1)
    node.call("SET", "a", 2)
    buffer.drain()
    buffer.start_file()
    node.call("SET", "a", 3)
    assert take_logged_commands(buffer) == [b"SELECT 0", b"SET a 3"]


def test_aof_buffer_writes_timestamps_as_soon_as_they_are_enabled() -> None:
    node, buffer = node_with_aof_buffer()
    node.call("SET", "a", 1)
    node.call("SET", "a", 2)
    buffer.drain()
    buffer.writes_timestamps = True
    node.call("SET", "a", 3)
    assert b"".join(buffer.drain()).startswith(b"#TS:%d\r\n" % (START_MS // 1000))


def test_second_aof_buffer_gets_all_writes_after_it_is_attached() -> None:
    node, buffer = node_with_aof_buffer()
    node.call("SET", "a", 1)
    node.call("SET", "a", 2)
    second = AofBuffer(node.machine.clock)
    node.machine.keyspace.effects.add_consumer(second)
    node.call("SET", "a", 3)
    node.call("SET", "a", 4)
    assert take_logged_commands(second) == [b"SELECT 0", b"SET a 3", b"SET a 4"]
    node.machine.keyspace.effects.remove_consumer(buffer)
    node.call("SET", "a", 5)
    node.call("SET", "a", 6)
    assert take_logged_commands(second) == [b"SET a 5", b"SET a 6"]
    assert take_logged_commands(buffer)[-1] == b"SET a 4"


def test_aof_buffer_position_counts_flushed_and_pending_bytes() -> None:
    node, buffer = node_with_aof_buffer()
    node.call("SET", "a", 1)
    node.call("SET", "a", 2)
    taken = len(b"".join(buffer.drain()))
    assert buffer.total_appended_bytes == buffer.total_drained_bytes == taken
    node.call("SET", "a", 3)
    assert buffer.total_appended_bytes == taken + buffer.size_bytes
    assert not buffer.is_empty
