"""A helper for scanning a collection step by step, in either core."""

from typing import Any

from clustrio.node import core

from ...support.memory_node import MemoryNode

_SCAN_COMMAND_BY_TYPE: dict[Any, str] = {
    core.HashValue: "HSCAN",
    core.SetValue: "SSCAN",
    core.ZSetValue: "ZSCAN",
}


def scan_step(node: MemoryNode, value: Any, cursor: int, count: int) -> tuple[int, list[bytes]]:
    """Return the next cursor and a page of members. A compiled collection can only be scanned
    through a command.
    """
    name = _SCAN_COMMAND_BY_TYPE.get(type(value))
    if name is None:
        return (0, [*value]) if value.is_compact else value.scan(cursor, count)
    node.session.db.set(b"scanned", value)
    reply: Any = node.call(name, "scanned", cursor, "COUNT", count)
    return int(reply[0]), reply[1][:: 1 if name == "SSCAN" else 2]
