"""The request path described in the documentation must match the functions that a request actually
calls.
"""

import re
import socket
import sys
from collections.abc import Iterator
from itertools import groupby
from pathlib import Path
from types import FrameType

import pytest

from clustrio.node.core import IS_COMPILED
from clustrio.node.persistence.aof_buffer import AofBuffer
from clustrio.node.platforms import polling
from clustrio.node.runtime.clients.dataplane import DataPlane

from ..support.memory_node import MemoryNode
from ..support.profiling import is_reporting_slow_command
from ..support.raw import encode_command

LOOP_README = Path(__file__).parents[2] / "node/core/loop/README.md"
NODE_DIRECTORY = Path(__file__).parents[2] / "node"


def trace_request(plane: DataPlane, request: list[bytes]) -> Iterator[tuple[str, str]]:
    """Yield the file and name of each function in the node package that one request calls."""
    client, server = socket.socketpair()
    with client:
        plane.add_client(server)
        client.sendall(encode_command([b"PING"]))
        assert plane.serve_until(0)
        client.sendall(encode_command(request))
        seen: list[tuple[str, str]] = []

        def note(frame: FrameType, event: str, argument: object) -> None:
            path = Path(frame.f_code.co_filename).resolve()
            is_node_call = event == "call" and path.is_relative_to(NODE_DIRECTORY.resolve())
            if is_node_call and not is_reporting_slow_command(frame):
                name = frame.f_code.co_qualname.replace(".<locals>", "")
                seen.append((path.relative_to(NODE_DIRECTORY.resolve()).as_posix(), name))

        before = sys.getprofile()
        sys.setprofile(note)
        try:
            plane.serve_until(0)
        finally:
            sys.setprofile(before)
        assert client.recv(100) == b"+PONG\r\n+OK\r\n" or request[0] == b"GET"
        plane.close_all()
    yield from seen


def add_replica_and_aof(node: MemoryNode) -> None:
    """Attach a replica and an AOF buffer to the node."""
    machine = node.machine
    machine.keyspace.effects.add_consumer(AofBuffer(machine.clock))
    replica = node.connect()
    replica.send_undecoded(["REPLCONF", "listening-port", "1"])
    replica.send_undecoded(["PSYNC", "?", "-1"])
    machine.replication.on_full_sync_snapshot_started(machine.replication.replicas[:])
    machine.replication.put_replica_online(machine.replication.replicas[0])
    machine.clients.pop_sessions_to_process()
    replica.session.outbox.clear()


@pytest.mark.skipif(not IS_COMPILED, reason="the pure-Python core takes another path")
@pytest.mark.skipif(
    polling.POLLING_API_NAME != "epoll", reason="the README lists the path with epoll"
)
@pytest.mark.parametrize("name", ["GET", "SET"])
def test_loop_readme_matches_traced_request_path(name: str) -> None:
    node = MemoryNode()
    node.call("SET", "key", "value")
    node.set_effect_recording(False)
    if name == "SET":
        add_replica_and_aof(node)
    request = [name.encode(), b"key", b"value"][: 2 + (name == "SET")]
    steps = trace_request(DataPlane(node.machine), request)
    path = "".join(
        f"{file}: {', '.join(function for _, function in functions)}\n"
        for file, functions in groupby(steps, key=lambda step: step[0])
    )
    listed = re.search(
        rf"<!-- path: {name} -->\n```text\n(.*?)```", LOOP_README.read_text(), re.DOTALL
    )
    assert listed is not None
    assert path == listed[1]


def test_loop_readme_names_only_existing_core_functions() -> None:
    listed = re.search(r"<!-- core: GET -->\n```text\n(.*?)```", LOOP_README.read_text(), re.DOTALL)
    assert listed is not None
    core = "".join(path.read_text() for path in (NODE_DIRECTORY / "core").rglob("*.p[yx][xi]"))
    for name in re.findall(r"^ *(\w+)", listed[1], re.MULTILINE):
        assert re.search(rf"def .*\b{name}\(", core), name


def test_lifecycle_of_a_set_names_only_existing_functions() -> None:
    page = (NODE_DIRECTORY / "README.md").read_text("utf-8")
    section = page.partition("## Lifecycle of a SET")[2].partition("\n## ")[0]
    traces = "".join(re.findall(r"```text\n(.*?)```", section, re.DOTALL))
    paths = [*NODE_DIRECTORY.rglob("*.py"), *NODE_DIRECTORY.glob("core/*/*.pxi")]
    source = "".join(path.read_text("utf-8") for path in paths)
    names = set(re.findall(r"^ *(?:[A-Z]\w+\.)?(\w+)", traces, re.MULTILINE))
    assert len(names) > 10
    assert names <= set(re.findall(r"def [^(\n]*?(\w+)\(", source))
