"""Guarantees of the extension API that the examples in the guide don't cover."""

import math
import sys
import weakref
from collections.abc import Iterator, Sequence
from contextlib import suppress
from threading import Event, Thread
from typing import Any

import pytest

from clustrio.extension import (
    OK,
    Call,
    Error,
    Key,
    SetReply,
    Status,
    Value,
    command,
    now_ms,
    random_generator,
    resp_version,
    unchanged,
)
from clustrio.extension.unstable import size_of
from clustrio.node.config import Config
from clustrio.node.dispatch.session import ClientKind, Session
from clustrio.node.extensions.declaring import ExtensionError
from clustrio.node.extensions.loading import load_extension_source
from clustrio.node.extensions.running import THREAD_STATE
from clustrio.node.persistence.replay import CommandReplayer
from clustrio.node.runtime.extensions import time_limit
from clustrio.node.runtime.extensions.time_limit import ExtensionWatchdog

from ...support.memory_node import START_MS, DecodedSet, Failure, MemoryNode
from ...support.rdb.datasets import encode_dataset_as_commands
from ...support.threads import refuse_new_threads
from ...support.waiting import wait_for


class NumberListValue(Value, name="test-pile", version=2):
    """A custom value type that holds a list of numbers."""

    def __init__(self, numbers: Sequence[float] = ()) -> None:
        self.numbers = [*numbers]

    def save(self) -> list[float]:
        return [len(self.numbers), *self.numbers]

    @classmethod
    def load(cls, parts: Iterator[Any], version: int) -> NumberListValue:
        assert version == 2
        return cls([next(parts) for _ in range(next(parts))])

    def estimate_bytes(self, samples: int) -> int:
        return size_of(self.numbers)


@pytest.fixture(scope="module", autouse=True)
def _declare_test_commands() -> None:
    @command("PILE.PUSH key number...", "write denyoom")
    def push(pile: NumberListValue, numbers: list[int]) -> int:
        """Append numbers. The number 13 raises an exception after a partial write."""
        for number in numbers:
            pile.numbers.append(number)
            if number == 13:
                raise RuntimeError("unlucky")
        return len(pile.numbers) if numbers != [0] else unchanged(0)

    @command("PILE.SUM key", "readonly fast")
    def total(pile: NumberListValue) -> float:
        """Return the sum of the numbers."""
        return sum(pile.numbers)

    @command("PILE.MAKE key [SIZE size] [FILL value] [kind:oneof(EVEN|ODD)] [FORCE]", "write")
    def make(
        key: Key[NumberListValue],
        size: int = 1,
        fill: float = 1,
        kind: str = "-",
        force: bool = False,
    ) -> Status:
        """Create a pile."""
        if key.value is not None and not force:
            raise Error("the pile exists", "BUSY")
        key.value = NumberListValue([fill] * size)
        return OK if kind == "-" else Status(kind.encode())

    @command("PILE.MERGE destination-key numkeys source-key... [TIMES times]", "write")
    def merge(
        target: NumberListValue, count: int, sources: list[NumberListValue | None], times: int = 1
    ) -> int:
        """Add other piles."""
        for source in sources:
            target.numbers += [] if source is None else source.numbers * times
        return len(target.numbers)

    @command("PILE.DROP key...", "write")
    def drop(keys: list[Key[NumberListValue]]) -> int:
        """Delete piles."""
        found = [key for key in keys if key.value is not None]
        for key in found:
            key.value = None
        return len(found)

    @command("PILE.POP key", "write")
    def pop(key: Key[NumberListValue]) -> float:
        """Remove a number, and return its inverse. A zero raises an exception after the write."""
        pile = key.value_or_new()
        number = pile.numbers.pop()
        if not pile.numbers:
            key.delete_after_last_element()
        return 1 / number

    @command("PILE.SHOW what [word...]", "readonly")
    def show(what: bytes, *words: bytes) -> object:
        """Return all kinds of replies."""
        return {
            b"set": SetReply([1, 2]),
            b"map": {"a": [True, None, 1.5, Error("no")]},
            b"node": [now_ms(), resp_version(), random_generator().randrange(1)],
            b"words": [*words],
        }[what]


@pytest.fixture
def node() -> MemoryNode:
    return MemoryNode(enable_debug_command="yes")


def test_extension_command_accepts_options_in_any_order(node: MemoryNode) -> None:
    assert node.call("PILE.MAKE", "a", "odd", "fill", "2.5", "SIZE", 4) == "ODD"
    assert node.call("PILE.SUM", "a") == b"10"
    assert node.call("PILE.MAKE", "a") == Failure("BUSY the pile exists")
    assert node.call("PILE.MAKE", "a", "FORCE") == "OK"
    for args in (["SIZE"], ["SIZE", "x"], ["NOPE"], ["FORCE", "FORCE"]):
        assert node.call("PILE.MAKE", "b", *args).startswith("ERR ")
    assert node.call("EXISTS", "b") == 0


def test_multi_key_extension_command_emits_event_only_for_destination(node: MemoryNode) -> None:
    node.call("PILE.PUSH", "a", 1, 2)
    node.take_effects()
    assert node.call("PILE.MERGE", "t", 3, "a", "none", "a", "TIMES", 2) == 8
    propagated, events = node.take_effects()
    assert len(propagated) == 1
    assert events == [("d", b"pile.merge", b"t")]
    assert node.call("PILE.MERGE", "t", 9, "a") == Failure("ERR syntax error")
    assert node.call("PILE.DROP", "a", "none", "t") == 2
    assert node.call("DBSIZE") == 0
    assert node.call("PILE.SUM", "a") == Failure("ERR no such key")


def test_extension_command_returning_unchanged_creates_no_key(node: MemoryNode) -> None:
    assert node.call("PILE.PUSH", "a", 0) == 0
    assert node.call("EXISTS", "a") == 0
    assert node.take_effects() == ([], [])


def test_extension_return_values_are_encoded_as_resp3_types(node: MemoryNode) -> None:
    node.call("HELLO", 3)
    assert node.call("PILE.SHOW", "set") == DecodedSet([1, 2])
    assert node.call("PILE.SHOW", "map") == {b"a": [True, None, 1.5, Failure("ERR no")]}
    assert node.call("PILE.SHOW", "node") == [START_MS, 3, 0]
    assert node.call("PILE.SHOW", "words", "a", "b") == [b"a", b"b"]


def test_replica_stays_consistent_after_extension_raises_mid_write(node: MemoryNode) -> None:
    other = MemoryNode(enable_debug_command="yes")
    node.call("PILE.PUSH", "a", 1)
    node.machine.gate._context.log.exception = lambda text, failure: None  # type: ignore
    assert node.call("PILE.PUSH", "a", 12, 13, 14).startswith("ERR internal error")
    assert node.call("PILE.PUSH", "new", 13).startswith("ERR internal error")
    for request in node.take_propagated():
        other.call(*request)
    assert node.call("PILE.SUM", "a") == other.call("PILE.SUM", "a") == 26
    assert node.call("DBSIZE") == other.call("DBSIZE") == 1


def test_replica_stays_consistent_if_extension_modifies_and_replaces_a_value_and_raises(
    node: MemoryNode,
) -> None:
    other = MemoryNode(enable_debug_command="yes")
    node.call("PILE.MAKE", "a", "FILL", 0)
    node.machine.gate._context.log.exception = lambda text, failure: None  # type: ignore
    assert node.call("PILE.POP", "a").startswith("ERR internal error")
    for request in node.take_propagated():
        other.call(*request)
    assert node.call("DUMP", "a") == other.call("DUMP", "a")


def test_extension_exception_does_not_abort_replication_replay(node: MemoryNode) -> None:
    node.machine.gate._context.log.exception = lambda text, failure: None  # type: ignore
    replay = node.machine.parts.construct(CommandReplayer, ClientKind.MASTER)
    for line in (b"PILE.PUSH a 1", b"PILE.PUSH a 13", b"PILE.PUSH a 2"):
        replay.apply(line.split())
    assert replay.failed_count == 1
    assert node.call("PILE.SUM", "a") == 16


def test_aof_rewrite_without_rdb_preamble_preserves_extension_value(node: MemoryNode) -> None:
    node.call("PILE.PUSH", "a", -1, 2)
    node.call("PEXPIRE", "a", 5000)
    other = MemoryNode()
    other.machine.process_input(
        other.session, b"".join(encode_dataset_as_commands(node.machine.keyspace))
    )
    assert other.call("PILE.SUM", "a") == 1
    assert other.call("PTTL", "a") == 5000


def test_extension_values_count_toward_maxmemory() -> None:
    node = MemoryNode(maxmemory="100kb")
    assert node.call("PILE.MAKE", "a", "SIZE", 10_000) == "OK"
    assert node.call("PILE.PUSH", "a", 1).startswith("OOM")


def test_restore_of_corrupt_extension_value_loads_or_fails_cleanly(node: MemoryNode) -> None:
    node.call("PILE.PUSH", "a", 1)
    payload = node.call("DUMP", "a")
    node.call("DEBUG", "SET-SKIP-CHECKSUM-VALIDATION", 1)
    for position in range(1, len(payload) - 10):
        for byte in (0, 255, payload[position] ^ 1):
            corrupt = payload[:position] + bytes([byte]) + payload[position + 1 :]
            assert node.call("RESTORE", "b", 0, corrupt, "REPLACE") in (
                "OK",
                Failure("ERR Bad data format"),
            )


_IMPORTS = "from clustrio.extension import Value, command\n"
ERRORS_BY_INVALID_SOURCE = {
    "def f(:": r"SyntaxError: .*line 2",
    "import nowhere": r"ModuleNotFoundError: .*\(line 2: import nowhere\)",
    "@command('X.A key')\ndef a(call): 'A.'": "X.A: the function needs a parameter for each",
    "@command('X.A key')\nasync def a(call, key): 'A.'": "X.A: a command cannot be `async`",
    "@command('X.A key [b]')\ndef a(call, key, b): 'A.'": "b needs a default",
    "@command('X.A key')\ndef a(call, key): ...": "the command X.A has no docstring",
    "@command('GET key')\ndef a(call, key): 'A.'": r"the command GET already exists \(line 2: ",
    "class A(Value, name='short'): ...": "a type name must have exactly nine characters",
    "class A(Value, name='test-none'): ...": "A is missing the method save",
}


@pytest.mark.parametrize("source", ERRORS_BY_INVALID_SOURCE)
def test_invalid_extension_source_raises_descriptive_error(source: str) -> None:
    with pytest.raises(ExtensionError, match=ERRORS_BY_INVALID_SOURCE[source]):
        load_extension_source("mistake", "mistake.py", _IMPORTS + source)


def test_extension_state_is_isolated_between_nodes_in_different_threads() -> None:
    @command("PILE.MEET key", "write")
    def meet(pile: NumberListValue) -> int:
        """Change a value while a node in another thread reports that its command changed
        nothing.
        """
        thread = Thread(target=other.call, args=("PILE.PUSH", "b", 0))
        thread.start()
        thread.join()
        pile.numbers.append(1)
        return resp_version()

    node = MemoryNode()
    other = MemoryNode()
    node.call("HELLO", 3)
    assert node.call("PILE.MEET", "a") == 3
    assert node.take_propagated() == [[b"PILE.MEET", b"a"]]
    assert node.call("PILE.SUM", "a") == 1


_TIME_LIMIT_ERROR = "ERR the command was stopped after 'extension-time-limit'"


def test_time_limit_lets_called_command_finish_but_rejects_later_calls() -> None:
    @command("PILE.LOOP key", "write")
    def loop(call: Call, key: bytes) -> None:
        """Change a key, whatever happens."""
        for number in range(9):
            with suppress(TimeoutError):
                call("SET", key, number)
        call("GET", key)

    def set_slowly(session: Session, args: list[bytes]) -> bytes:
        session.db.set(args[1], args[2])
        if args[2] == b"3":
            guard._overdue_command_number = THREAD_STATE.running_command.command_serial
            guard._on_signal(sys._getframe())
        session.db.record_change(args[1], "$", b"set")
        return b"+OK\r\n"

    guard = ExtensionWatchdog(Config())
    node = MemoryNode()
    node.machine.gate.commands_by_original_name[b"SET"].function = set_slowly
    assert node.call("PILE.LOOP", "a") == _TIME_LIMIT_ERROR
    assert node.call("GET", "a") == b"3"
    assert [b"SET", b"a", b"3"] in node.take_propagated()


def test_extension_time_limit_stops_infinite_loop_in_threaded_node() -> None:
    @command("PILE.FOREVER calls", "readonly")
    def loop(call: Call, calls: int) -> None:
        """Never end."""
        while True:
            if calls:
                call("PING")

    @command("PILE.QUICK", "readonly")
    def quick(call: Call) -> int:
        """Return immediately."""
        return 1

    def run() -> None:
        config = Config()
        config.load("extension-time-limit 1\n")
        THREAD_STATE.running_command.watchdog = ExtensionWatchdog(config)
        THREAD_STATE.running_command.is_run_time_monitored = False
        node = MemoryNode()
        # If the watchdog can't be started, the function still runs, and the next one tries again.
        with refuse_new_threads():
            replies.append(node.call("PILE.QUICK"))
        replies.extend(node.call("PILE.FOREVER", calls) for calls in (0, 1))

    replies: list[object] = []
    thread = Thread(target=run, daemon=True)
    thread.start()
    thread.join(60)
    assert replies == [1, _TIME_LIMIT_ERROR, _TIME_LIMIT_ERROR]


def test_extension_time_limit_counts_only_cpu_time() -> None:
    @command("PILE.DOZE", "readonly")
    def doze(call: Call) -> int:
        """Sleep for several times the time limit, like a process on a busy machine."""
        for _ in range(6):
            Event().wait(0.05)
        return 1

    def run() -> None:
        config = Config()
        config.load("extension-time-limit 100\n")
        THREAD_STATE.running_command.watchdog = ExtensionWatchdog(config)
        THREAD_STATE.running_command.is_run_time_monitored = False
        replies.append(MemoryNode().call("PILE.DOZE"))

    replies: list[object] = []
    thread = Thread(target=run, daemon=True)
    thread.start()
    thread.join(60)
    assert replies == [1]


def test_extension_watchdog_holds_no_reference_to_deleted_value(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    @command("PILE.WATCHED key", "write")
    def watched(pile: NumberListValue) -> int:
        """Run until the watchdog has sampled this function."""
        piles.append(weakref.ref(pile))
        pile.numbers.append(1)
        running = THREAD_STATE.running_command
        wait_for(
            lambda: (
                running.watchdog
                and running.watchdog.slow_function_line_number(running.command_serial)
            )
        )
        return 1

    def run() -> None:
        config = Config()
        config.load("extension-time-limit 0\n")
        THREAD_STATE.running_command.watchdog = ExtensionWatchdog(config)
        THREAD_STATE.running_command.is_run_time_monitored = False
        node = MemoryNode()
        replies.extend(node.call(name, "a") for name in ("PILE.WATCHED", "DEL"))

    # The watchdog would also release the value by exiting.
    monkeypatch.setattr(time_limit, "_WATCHDOG_IDLE_TIMEOUT_S", math.inf)
    piles: list[weakref.ref[NumberListValue]] = []
    replies: list[object] = []
    thread = Thread(target=run, daemon=True)
    thread.start()
    thread.join(60)
    assert replies == [1, 1]
    wait_for(lambda: piles[0]() is None)


@pytest.mark.parametrize("version", [2, 3])
def test_extension_replies_with_newlines_or_big_integers_are_valid_resp(version: int) -> None:
    def big(number: int) -> bytes:
        digits = b"%d" % number
        return b"(%b\r\n" % digits if version == 3 else b"$%d\r\n%b\r\n" % (len(digits), digits)

    cases = [
        (Status(b"a\r\n+b"), b"$5\r\na\r\n+b\r\n"),
        (Status(b"a\n"), b"$2\r\na\n\r\n"),
        (Status(b"a\r"), b"$2\r\na\r\r\n"),
        (Error("a\r\n+b"), b"-ERR a  +b\r\n"),
        *((number, b":%d\r\n" % number) for number in (2**63 - 1, -(2**63))),
        *((number, big(number)) for number in (2**63, -(2**63) - 1)),
    ]

    @command(f"PILE.ODD{version} place is_nested", "readonly")
    def odd(call: Call, place: int, is_nested: int) -> object:
        """Return an odd value."""
        return [cases[place][0]] if is_nested else cases[place][0]

    node = MemoryNode()
    node.call("HELLO", version)
    for place, (_, reply) in enumerate(cases):
        assert node.send_undecoded([f"PILE.ODD{version}", place, 0]) == reply
        assert node.send_undecoded([f"PILE.ODD{version}", place, 1]) == b"*1\r\n" + reply
