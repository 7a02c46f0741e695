"""An extension's `call` behaves identically with the compiled loop and with the pure-Python
loop.
"""

from collections.abc import Iterator
from random import Random
from typing import Any

import pytest

from clustrio.extension import Call, Error, command
from clustrio.node import core
from clustrio.node.data.digest import data_digest
from clustrio.node.persistence.aof_buffer import AofBuffer

from ...support.memory_node import node_without_effect_recording, take_outbox_bytes
from ...support.request_templates import (
    COLLECTION_TEMPLATES,
    REQUEST_TEMPLATES,
    create_node_with_loop,
    parse_templates,
    random_arg,
)

pytestmark = pytest.mark.skipif(not core.IS_COMPILED, reason="there is no compiled core")


@pytest.fixture(scope="module", autouse=True)
def _declare_relay_commands(_own_commands: Iterator[None]) -> None:
    @command("RELAY.ONE word...", "write")
    def relay(call: Call, *words: bytes) -> str:
        """Show what a command returns, which gets numbers as such."""
        numbers: list[Any] = [int(word) if word.isdigit() else word for word in words]
        try:
            return repr(call(*numbers))
        except Error as failure:
            return f"failed: {failure}"

    @command("RELAY.POWER key exponent", "write")
    def power(call: Call, key: bytes, exponent: int) -> int:
        """Store a negative power of two, and return it as it is read again."""
        call("SET", key, -(1 << exponent))
        return int(call("GET", key))


@pytest.mark.parametrize("number", range(4))
def test_extension_call_matches_between_compiled_and_pure_loop(
    seed: int, number: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    rng = Random(f"{seed} {number}")
    templates = parse_templates(REQUEST_TEMPLATES if number < 2 else COLLECTION_TEMPLATES)
    nodes = [
        create_node_with_loop({}, monkeypatch, is_pure_core=is_plain) for is_plain in (False, True)
    ]
    feeds = [AofBuffer(node.clock) for node in nodes]
    for node, feed in zip(nodes, feeds, strict=True):
        if number % 2:
            node.machine.keyspace.effects.add_consumer(feed)
    for _ in range(400):
        args = [random_arg(placeholder, rng) for placeholder in rng.choice(templates)]
        first, second = (node.call("RELAY.ONE", *args) for node in nodes)
        assert first == second, args
        assert b"".join(feeds[0].drain()) == b"".join(feeds[1].drain()), args
    assert data_digest(nodes[0].machine.keyspace) == data_digest(nodes[1].machine.keyspace)


@pytest.mark.parametrize("exponent", [0, 62, 63, 64, 200])
def test_extension_call_runs_native_commands_and_accepts_big_integers(exponent: int) -> None:
    node = node_without_effect_recording()
    for name in (b"SET", b"GET"):
        node.machine.gate.commands_by_original_name[name].function = lambda session, args: (
            b"-ERR Python\r\n"
        )
    request = f"RELAY.POWER a {exponent}\r\n".encode()
    digits = b"-%d" % (1 << exponent)
    # The integers of the protocol have 64 bits.
    reply = b":%b\r\n" % digits if exponent < 64 else b"$%d\r\n%b\r\n" % (len(digits), digits)
    assert node.machine.process_input(node.session, request) == reply


def test_monitor_shows_extension_command_once() -> None:
    node = node_without_effect_recording()
    monitor_client = node.connect()
    monitor_client.call("MONITOR")
    node.call("RELAY.ONE", "PING")
    assert take_outbox_bytes(monitor_client).count(b"RELAY.ONE") == 1
