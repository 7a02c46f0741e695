"""An embedded server keeps running while the debugger of VS Code has stopped the application."""

import json
import subprocess
import sys
from collections.abc import Iterator
from itertools import count
from pathlib import Path
from typing import IO, Any, Final

import pytest

from clustrio.node.platforms import children

pytestmark = [pytest.mark.slow, pytest.mark.nightly]

APPLICATION: Final = """import clustrio
server = clustrio.Server(options={"extension": "greeting.py"}).start()
client = server.client(socket_timeout=60, retry=None)
cluster = clustrio.LocalCluster(1, 0, mode="processes").start().client(socket_timeout=60)
cache = clustrio.Cache("memory:").blocking
cache.set("key", "value", ttl=600)
client.execute_command("GREET")
"""
EXTENSION: Final = '''from clustrio.extension import command
@command("GREET", "readonly")
def greet(call) -> str:
    """Greet the client."""
    return "hello"
'''


class Debugger:
    """A client for the Debug Adapter Protocol."""

    def __init__(self, requests: IO[bytes], messages: IO[bytes]) -> None:
        self._requests = requests
        self._messages = messages
        self._numbers = count(1)
        self._backlog: list[dict[str, Any]] = []

    def send(self, command: str, **arguments: object) -> int:
        number = next(self._numbers)
        request = {"seq": number, "type": "request", "command": command, "arguments": arguments}
        body = json.dumps(request).encode()
        self._requests.write(b"Content-Length: %d\r\n\r\n%b" % (len(body), body))
        self._requests.flush()
        return number

    def receive(self, field: str, value: object) -> Any:
        """Return the body of the next message in which a field has this value."""
        while not (found := [each for each in self._backlog if each.get(field) == value]):
            length = int(self._messages.readline().partition(b":")[2])
            self._messages.readline()
            self._backlog.append(json.loads(self._messages.read(length)))
            assert self._backlog[-1].get("event") != "exited", self._backlog
        self._backlog.remove(found[0])
        return found[0].get("body")

    def call(self, command: str, **arguments: object) -> Any:
        return self.receive("request_seq", self.send(command, **arguments))

    def wait_for_breakpoint(self) -> tuple[int, dict[str, Any]]:
        """Return the thread that has stopped, and its innermost frame."""
        thread = self.receive("event", "stopped")["threadId"]
        return thread, self.call("stackTrace", threadId=thread)["stackFrames"][0]


@pytest.fixture
def debugger() -> Iterator[Debugger]:
    command = [sys.executable, "-m", "debugpy.adapter"]
    with children.start(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as adapter:
        assert adapter.stdin is not None
        assert adapter.stdout is not None
        debugger = Debugger(adapter.stdin, adapter.stdout)
        debugger.call("initialize", adapterID="python", pathFormat="path")
        yield debugger
        debugger.send("disconnect", terminateDebuggee=True)


def test_servers_reply_at_a_breakpoint_and_extensions_can_have_their_own(
    debugger: Debugger, tmp_path: Path
) -> None:
    files = {tmp_path / "main.py": APPLICATION, tmp_path / "greeting.py": EXTENSION}
    for path, text in files.items():
        path.write_bytes(text.encode())
    debugger.send("launch", program=str(tmp_path / "main.py"), cwd=str(tmp_path), subProcess=False)
    debugger.receive("event", "initialized")
    for path, text in files.items():
        last_line = {"line": text.count("\n")}
        debugger.call("setBreakpoints", source={"path": str(path)}, breakpoints=[last_line])
    debugger.send("configurationDone")

    thread, frame = debugger.wait_for_breakpoint()
    expression = "client.ping(), cluster.set('key', 1), cache.get('key')"
    reply = debugger.call("evaluate", expression=expression, frameId=frame["id"], context="repl")
    assert reply["result"] == "(True, True, 'value')"
    debugger.send("continue", threadId=thread)

    _, frame = debugger.wait_for_breakpoint()
    assert frame["name"] == "greet"
