"""Runs the examples in `examples.txt` on real nodes, so that the reference shows real replies.

* Each line is the example for its first command. ` ; ` separates commands.
* Commands before ` | ` are setup. A line that ends with `|` is setup for the rest of its paragraph.
* Commands go to node 1. The prefix `@2` selects another node, and `@other` another client.
* The prefix `!` expects an error; any other error aborts the program.
* `$reply` is the previous reply, `$reply.2` its second element, `$port2` the port of node 2, and
  `$id2` its node ID.
* `NAME # Reason.` marks a command for which no example can be shown.
* Each example starts with new connections and no data. Other state carries over.
"""

import contextlib
import re
import socket
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import Final

from attrs import frozen

from clustrio.node.cluster_client.replies import ReplyReader, TypedReply
from clustrio.tools.cli.command_syntax import find_command, full_command_name
from clustrio.tools.cli.replies import format_pretty, format_raw, quote_bytes, reply_text
from clustrio.tools.dev.server_process import CLUSTRIO_SERVER_COMMAND, ServerProcess
from clustrio.tools.local.cluster import LocalCluster, without_relay
from clustrio.tools.local.shape import HOST

_EXAMPLES_PATH: Final = Path(__file__).with_name("examples.txt")
_STEP_PATTERN: Final = re.compile(r"(?:@(?P<client>\w+) )?(?P<expects_error>! )?(?P<command>.+)")
_VARIABLE_PATTERN: Final = re.compile(r"\$(?:reply(?:\.\d)?|(?:port|id)\d)")
#: Longer replies and lines are truncated. The site wraps the remaining text.
_REPLY_LINES_MAX: Final = 14
_REPLY_COLUMNS_MAX: Final = 160
_TIMEOUT_S: Final = 120.0


@frozen
class Example:
    """One line of the file: its section, and its commands or the reason why it has none."""

    name: str
    section: str
    steps: Sequence[str]
    skip_reason: str


def read_examples() -> Iterator[Example]:
    """Yield the examples in the order in which they run."""
    section = ""
    shared = ""
    for line in _EXAMPLES_PATH.read_text(encoding="utf-8").splitlines():
        if not line:
            shared = ""
        elif line.startswith("["):
            section = line.strip("[]")
        elif line.endswith(" |"):
            shared = line.removesuffix(" |")
        elif not line.startswith("#"):
            commands, _, skip_reason = line.partition(" # ")
            own, _, shown = commands.rpartition(" | ")
            spec, _ = find_command(_parse_step(shown)["command"].split())
            if spec is None:
                raise SystemExit(f"{_EXAMPLES_PATH.name}: there is no such command: {shown}")
            steps = " ; ".join(filter(None, (shared, own, shown))).split(" ; ")
            yield Example(
                full_command_name(spec), section, [] if skip_reason else steps, skip_reason
            )


def _parse_step(step: str) -> re.Match[str]:
    found = _STEP_PATTERN.fullmatch(step)
    assert found is not None
    return found


def transcripts_by_command() -> Mapping[str, str]:
    """Return a Markdown transcript of each command's example."""
    examples = list(read_examples())
    texts = {}
    for section, start in (("servers", _running_servers), ("cluster", _running_cluster)):
        with start() as variables:
            for example in (each for each in examples if each.section == section):
                texts[example.name] = example.skip_reason or record_transcript(
                    example.steps, variables
                )
    return texts


@contextlib.contextmanager
def _running_servers() -> Iterator[Mapping[str, str]]:
    with tempfile.TemporaryDirectory() as directory:
        users = Path(directory, "users.acl")
        configuration = Path(directory, "redis.conf")
        users.touch()
        configuration.write_text(f'aclfile "{users}"\nrepl-diskless-sync-delay 0\n')
        with (
            ServerProcess((*CLUSTRIO_SERVER_COMMAND, str(configuration))) as first,
            ServerProcess(
                CLUSTRIO_SERVER_COMMAND, ("--appendonly", "yes", "--appendfsync", "always")
            ) as second,
        ):
            yield {"$port1": str(first.port), "$port2": str(second.port)}


@contextlib.contextmanager
def _running_cluster() -> Iterator[Mapping[str, str]]:
    with without_relay(LocalCluster(2, 1, node_timeout_ms=60_000)) as cluster:
        ports = {f"$port{node.number}": str(node.port) for node in cluster}
        yield ports | {f"$id{node.number}": node.node_id for node in cluster}


def record_transcript(steps: Sequence[str], variables: Mapping[str, str]) -> str:
    """Run commands, and return a block of code that shows them with their replies."""
    lines = []
    reply = TypedReply(b"_", None)
    with contextlib.ExitStack() as stack:

        @cache
        def client(name: str) -> _Client:
            port = variables[f"$port{name if name.isdigit() else 1}"]
            return stack.enter_context(contextlib.closing(_Client(int(port))))

        client("1").flush_keys_and_functions()
        for step in map(_parse_step, steps):
            name = step["client"] or "1"
            command = _substitute_variables(step["command"], reply, variables)
            prompt = {"1": "", "other": "another client"}.get(name, f"node {name}")
            lines.append(f"{prompt}> {command}")
            client(name).send(command)
            if client(name).is_closed():
                if not command.startswith("SHUTDOWN"):
                    raise SystemExit(f"{_EXAMPLES_PATH.name}: {command}: the connection was closed")
                lines.append("(the server closes the connection)")
            else:
                reply = client(name).read_reply()
                if reply.is_error != bool(step["expects_error"]):
                    raise SystemExit(
                        f"{_EXAMPLES_PATH.name}: {command}: unexpected reply {format_pretty(reply)}"
                    )
                lines += _format_reply(reply)
    return "\n".join(["```{.text .replies}", *lines, "```"])


def _substitute_variables(command: str, reply: TypedReply, variables: Mapping[str, str]) -> str:
    def value(found: re.Match[str]) -> str:
        name, _, index = found[0].partition(".")
        if name != "$reply":
            return variables[name]
        part = reply.items[int(index) - 1] if index else reply
        return (
            reply_text(part)
            if re.fullmatch(rb"[\w:]+", format_raw(part))
            else quote_bytes(format_raw(part))
        )

    return _VARIABLE_PATTERN.sub(value, command)


def _format_reply(reply: TypedReply) -> list[str]:
    is_text = (
        reply.type_byte == b"$"
        and format_raw(reply).endswith(b"\n")
        and format_raw(reply).isascii()
    )
    lines = (reply_text(reply).strip() if is_text else format_pretty(reply)).splitlines()
    if len(lines) > _REPLY_LINES_MAX:
        lines[_REPLY_LINES_MAX - 1 :] = ["..."]
    return [
        each if len(each) <= _REPLY_COLUMNS_MAX else f"{each[:_REPLY_COLUMNS_MAX]}..."
        for each in lines
    ]


class _Client:
    """A connection that doesn't follow redirects or reconnect."""

    def __init__(self, port: int) -> None:
        self._socket = socket.create_connection((HOST, port), _TIMEOUT_S)
        self.read_reply = ReplyReader(receive=lambda: self._socket.recv(65536)).read

    def send(self, command: str) -> None:
        self._socket.sendall(f"{command}\r\n".encode())

    def is_closed(self) -> bool:
        """Wait for a reply or EOF, and return whether the connection was closed."""
        return not self._socket.recv(1, socket.MSG_PEEK)

    def flush_keys_and_functions(self) -> None:
        # A server that has become a replica rejects both, but no later example stores data on it.
        for command in ("FLUSHALL", "FUNCTION FLUSH"):
            self.send(command)
            self.read_reply()

    def close(self) -> None:
        self._socket.close()
