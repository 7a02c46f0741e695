"""Limits on the Python calls for which routine requests of tools keep other clients waiting."""

import cProfile
import socket
from collections.abc import Callable

import pytest

from clustrio.node.commands import command_table
from clustrio.node.core import IS_COMPILED
from clustrio.node.http.metrics import INFO_SECTIONS, render_metrics
from clustrio.node.runtime.clients.dataplane import DataPlane

from ..support.clustered_node import node_serving_slots
from ..support.memory_node import MemoryNode, decode_replies, is_blocked, take_outbox_bytes


def _count_calls(function: Callable[..., object], *args: object) -> int:
    with cProfile.Profile() as profile:
        function(*args)
    # Built-in functions have a name instead of code. Python 3.15 ignores `builtins=False`.
    return sum(each.callcount for each in profile.getstats() if not isinstance(each.code, str))


def _node_with_scheduler() -> MemoryNode:
    node = MemoryNode()
    node.machine.chores.on_wake = lambda: None
    return node


@pytest.mark.parametrize("request_text", ["COMMAND", "COMMAND INFO", "COMMAND DOCS"])
def test_first_command_table_is_built_in_small_steps_and_then_cached(request_text: str) -> None:
    for function in vars(command_table).values():
        if hasattr(function, "cache_clear"):
            function.cache_clear()
    node = _node_with_scheduler()
    request = request_text.split()
    counts = [_count_calls(node.send_undecoded, request)]
    while is_blocked(node):
        counts.append(_count_calls(node.machine.chores["replies"].step, lambda: True))
    assert max(counts) < 4000
    reply = take_outbox_bytes(node)
    assert reply == node.send_undecoded(request)
    assert _count_calls(node.send_undecoded, request) < 100
    if len(request) > 1:
        assert reply == node.send_undecoded([*request, *node.machine.gate.commands_by_name])


def test_waiting_clients_get_the_command_table_although_the_first_one_disconnects() -> None:
    node = _node_with_scheduler()
    first = node.connect()
    others = [node.connect(), node.connect_resp3(), node.connect()]
    for client in (first, *others):
        assert client.send(["COMMAND"]) == []
    node.machine.chores["replies"].step(lambda: True)
    node.machine.disconnect_client(first.session)
    node.machine.chores.run_until(bool)
    for client in others:
        assert take_outbox_bytes(client) == client.send_undecoded(["COMMAND"]) != b""


def test_transaction_gets_the_first_command_table_without_waiting() -> None:
    node = _node_with_scheduler()
    *_, (table,) = node.send(["MULTI"], ["COMMAND"], ["EXEC"])
    assert len(table) == node.call("COMMAND", "COUNT")


def test_client_that_stops_sending_gets_the_first_command_table_and_later_replies() -> None:
    node = MemoryNode()
    for name in node.machine.gate.commands_by_name.keys() - {b"COMMAND", b"PING"}:
        del node.machine.gate.commands_by_name[name]
    plane = DataPlane(node.machine)
    (client, server) = socket.socketpair()
    with client, client.makefile("rb") as stream:
        plane.add_client(server)
        client.sendall(b"COMMAND\r\nPING\r\n")
        client.shutdown(socket.SHUT_WR)
        while plane.connections:
            plane.serve_until(0)
            node.machine.chores.run_next()
            plane.flush_woken_clients()
        plane.close_all()
        table, pong = decode_replies(stream.read())
    assert (len(table), pong) == (2, "PONG")
    assert node.machine.chores["replies"].step_count


@pytest.mark.skipif(not IS_COMPILED, reason="the pure-Python core makes calls for each slot")
@pytest.mark.parametrize(
    ("sections", "calls_max"), [((), 500), (INFO_SECTIONS, 600), (("all",), 2500)]
)
def test_info_of_a_large_database_needs_few_calls(
    sections: tuple[str, ...], calls_max: int
) -> None:
    node = MemoryNode()
    assert node.call("MSET", *range(6000)) == "OK"
    assert _count_calls(node.send_undecoded, ["INFO", *sections]) < calls_max


def test_sections_of_a_scrape_contain_all_metrics() -> None:
    node = node_serving_slots(range(16384))
    node.send(["SET", "k", "v"], ["INCR", "k"], ["INFO"])
    scraped, complete = (
        [line.split()[0] for line in render_metrics(reply.decode()).splitlines()]
        for reply in node.send(["INFO", *INFO_SECTIONS], ["INFO", "ALL"])
    )
    assert scraped == complete
