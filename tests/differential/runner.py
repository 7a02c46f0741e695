"""Runs the same steps on two servers, and finds the shortest history that makes them differ.

A run consists of episodes. An episode starts with empty servers, sends its steps to both in
pipelined batches, compares each reply, and finally compares the entire data sets. A failure
therefore depends only on the steps of one episode, which `shrink` then minimizes.
"""

import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Final

from clustrio.tools.local.node import Node

from ..support.generation.requests import Step
from ..support.raw import CLOSED, TIMED_OUT, RawClient, Reply
from ..support.servers import ListeningPort, ServerProcess, client_of
from .dataset import dump_dataset
from .shrink import shrink

BATCH_STEPS: Final = 100
#: The time limit for shrinking a history.
SHRINK_SECONDS: Final = 20.0
#: A run stops after this many differences.
DIFFERENCES_MAX: Final = 6
_CONNECTION_FAILURES: Final = (CLOSED, TIMED_OUT)


@dataclass(frozen=True, slots=True)
class Difference:
    """Where two servers disagree after a history of steps."""

    history: Sequence[Step]
    subject: str
    ours: str
    theirs: str

    @property
    def size(self) -> tuple[int, int]:
        """The number of commands and the total number of arguments, for comparing histories."""
        return len(self.history), sum(len(step.command) for step in self.history)

    @property
    def command_name(self) -> bytes:
        """The command after which the servers differ."""
        return self.history[-1].command[0].upper()

    def describe(self) -> str:
        """Format the difference, with commands that can be pasted into redis-cli."""
        lines = [f"{len(self.history)} commands:"]
        lines += ["  " + format_command(step.command) for step in self.history]
        lines += [
            f"differ in {self.subject}:",
            f"  clustrio: {self.ours}",
            f"  redis:    {self.theirs}",
        ]
        return "\n".join(lines)


def format_command(args: Sequence[bytes]) -> str:
    """Format a command in redis-cli's syntax."""
    return " ".join(_quoted(arg) for arg in args)


def _quoted(text: bytes) -> str:
    if text and all(0x21 <= byte <= 0x7E and byte not in b"\"'\\" for byte in text):
        return text.decode()
    return '"' + "".join(_escaped(byte) for byte in text) + '"'


def _escaped(byte: int) -> str:
    if byte in b'"\\':
        return "\\" + chr(byte)
    return chr(byte) if 0x20 <= byte <= 0x7E else f"\\x{byte:02x}"


class _KeyspaceEventRecorder:
    """Records a server's keyspace events and its number of changes.

    The number of changes determines when a `save` point is reached. Most commands count the
    elements that they added, modified or removed, rather than one per call.
    """

    def __init__(self, server: ServerProcess | Node | ListeningPort) -> None:
        self._client = client_of(server)
        self._client.call("CONFIG", "SET", "notify-keyspace-events", "AEn")
        self._changes = _count_changes(self._client)
        self._client.call("PSUBSCRIBE", "*")

    def __enter__(self) -> _KeyspaceEventRecorder:
        return self

    def __exit__(self, *failure: object) -> None:
        self._client.close()

    def events(self, client: RawClient) -> list[str]:
        """Return the events and the number of changes since the previous call."""
        client.call("PUBLISH", "now", "")
        received = []
        while True:
            _, _, channel, key = self._client.read().items
            if channel.value == b"now":
                break
            received.append(format_command([channel.text, key.text]))
        changes = _count_changes(client)
        received.append(f"{changes - self._changes} changes")
        self._changes = changes
        return received


def _may_change_without_counting(args: Sequence[bytes]) -> bool:
    """Redis doesn't count the removal of references to a deleted entry as a change."""
    return {arg.upper() for arg in args} >= {b"XDELEX", b"DELREF"}


def _count_changes(client: RawClient) -> int:
    info = client.call("INFO", "persistence").text
    return int(info.partition(b"changes_since_last_save:")[2].split()[0])


class ServerPair:
    """Clustrio and a real server, side by side."""

    compares_events = False

    def __init__(
        self,
        ours: ServerProcess | Node | ListeningPort,
        theirs: ServerProcess,
        *,
        compares_events: bool = False,
    ) -> None:
        self.servers = (ours, theirs)
        #: Whether keyspace events are compared too.
        self.compares_events = compares_events
        self.compared_count = 0

    def reset(self, protocol: int) -> tuple[RawClient, RawClient]:
        """Flush both servers, restarting any that has died, and return a new connection to each."""
        clients = []
        for server in self.servers:
            if isinstance(server, ServerProcess) and not server.is_running():
                server.restart()
            client = client_of(server, protocol)
            client.call("FLUSHALL")
            client.call("DEBUG", "SET-ACTIVE-EXPIRE", "0")
            clients.append(client)
        return clients[0], clients[1]

    def run_episode(self, steps: Sequence[Step], protocol: int) -> Difference | None:
        """Run one episode, and return the first difference with the history that led to it."""
        ours, theirs = self.reset(protocol)
        with ours, theirs, ExitStack() as stack:
            listeners = (
                [
                    (stack.enter_context(_KeyspaceEventRecorder(server)), client)
                    for server, client in zip(self.servers, (ours, theirs), strict=True)
                ]
                if self.compares_events
                else []
            )
            for start in range(0, len(steps), BATCH_STEPS):
                batch = steps[start : start + BATCH_STEPS]
                commands = [step.command for step in batch]
                pairs = zip(ours.pipeline(commands), theirs.pipeline(commands), strict=True)
                for position, (step, (our, their)) in enumerate(zip(batch, pairs, strict=True)):
                    if not replies_match(step, our, their):
                        history = steps[: start + position + 1]
                        return Difference(history, "the last reply", repr(our), repr(their))
                self.compared_count += len(batch)
                events = [listener.events(client) for listener, client in listeners]
                if any(map(_may_change_without_counting, commands)):
                    events = [each[:-1] for each in events]
                if events and events[0] != events[1]:
                    history = steps[: start + len(batch)]
                    return Difference(history, "the events of keys", *map(str, events))
        return self.compare_data(steps)

    def compare_data(self, steps: Sequence[Step]) -> Difference | None:
        """Compare all keys of all databases."""
        dumps = []
        for server in self.servers:
            with client_of(server) as client:
                dumps.append(dump_dataset(client))
        ours, theirs = dumps
        for aspect in sorted({*ours, *theirs}):
            left, right = ours.get(aspect, "no such key"), theirs.get(aspect, "no such key")
            if left != right:
                what = f"database {aspect[0]}, key {_quoted(aspect[1])}, {aspect[2]}"
                return Difference(steps, what, str(left), str(right))
        return None

    def shrink_difference(self, found: Difference, protocol: int) -> Difference:
        """Return the shortest history found that still makes the servers differ."""
        deadline_s = time.monotonic() + SHRINK_SECONDS
        best = found

        def differs(steps: Sequence[Step]) -> bool:
            nonlocal best
            difference = self.run_episode(steps, protocol)
            if difference is not None and difference.size <= best.size:
                best = difference
            return difference is not None

        def time_is_up() -> bool:
            return time.monotonic() > deadline_s

        shrink(found.history, differs, time_is_up)
        for position in range(len(best.history) - 1, -1, -1):
            _shrink_arguments(best.history, position, differs, time_is_up)
        return best


def _shrink_arguments(
    history: Sequence[Step],
    position: int,
    differs: Callable[[Sequence[Step]], bool],
    time_is_up: Callable[[], bool],
) -> None:
    """Take arguments away from one command of a history, as long as it still differs."""
    if position >= len(history):
        return
    step = history[position]

    def differs_with(arguments: Sequence[bytes]) -> bool:
        shorter = Step([step.command[0], *arguments], step.agreement)
        return differs([*history[:position], shorter, *history[position + 1 :]])

    shrink(step.command[1:], differs_with, time_is_up)


def replies_match(step: Step, ours: Reply, theirs: Reply) -> bool:
    """Return whether the two replies match according to the step's comparator."""
    if ours in _CONNECTION_FAILURES or theirs in _CONNECTION_FAILURES:
        # No generated command is supposed to close the connection.
        return False
    return ours == theirs or step.agreement(step.command, ours, theirs)


StepGenerator = Callable[[int], list[Step]]


def find_differences(
    pair: ServerPair, draw: StepGenerator, count: int, episode_steps: int = 500
) -> list[Difference]:
    """Run episodes until `count` steps are done, and return one shrunk difference per command.

    The run continues for a while after the first difference, so that one run can report several.
    """
    found: dict[bytes, Difference] = {}
    deadline_s = float("inf")
    played = 0
    episode = 0
    while played < count and len(found) < DIFFERENCES_MAX and time.monotonic() < deadline_s:
        steps = draw(min(episode_steps, count - played))
        protocol = 3 if episode % 2 else 2
        difference = pair.run_episode(steps, protocol)
        if difference is not None and difference.command_name not in found:
            shortest = pair.shrink_difference(difference, protocol)
            found[difference.command_name] = shortest
            found[shortest.command_name] = shortest
            deadline_s = min(deadline_s, time.monotonic() + SHRINK_SECONDS)
        played += len(steps)
        episode += 1
    return list({id(difference): difference for difference in found.values()}.values())
