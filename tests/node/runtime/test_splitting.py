"""Tests of splitting a request across nodes or slots, and of merging the replies."""

from random import Random

import pytest

from clustrio.node.commands import load_families
from clustrio.node.dispatch.registry import Command, build_commands, declared_commands, walk_specs
from clustrio.node.errors import CommandError
from clustrio.node.runtime.forwarding.splitting import (
    RequestPlan,
    applies_to_all_nodes,
    can_block,
    split,
    split_transaction,
)
from clustrio.slots.hashing import key_slot

load_families()
COMMANDS = build_commands()
PRIMARIES = [0, 5461, 10923]


def parse_command(line: str) -> tuple[Command, list[bytes]]:
    args = line.encode().split()
    command = COMMANDS[args[0]]
    return command.subcommands.get(args[1] if len(args) > 1 else b"", command), args


def split_line(line: str) -> RequestPlan:
    return split(*parse_command(line), PRIMARIES, Random(1))


def slots_and_commands(plan: RequestPlan) -> list[tuple[int | None, str]]:
    return [(part.slot, b" ".join(part.commands[0]).decode()) for part in plan.parts]


def test_mget_within_one_slot_is_not_split() -> None:
    plan = split_line("MGET {a}1 {a}2")
    assert slots_and_commands(plan) == [(key_slot(b"a"), "MGET {a}1 {a}2")]
    assert plan.merge_replies([b"*1\r\n_\r\n"]) == b"*1\r\n_\r\n"


@pytest.mark.parametrize(
    ("newest", "entry_id"),
    [(b"*1\r\n*2\r\n$3\r\n7-1\r\n*0\r\n", "7-1"), (b"*0\r\n", "0"), (b"-NOPERM no\r\n", "$")],
)
def test_forwarded_xread_is_sent_with_an_id_in_place_of_dollar(
    newest: bytes, entry_id: str
) -> None:
    plan = split_line("XREAD BLOCK 0 STREAMS {a}1 {a}2 5-5 $")
    assert slots_and_commands(plan) == [(key_slot(b"a"), "XREVRANGE {a}2 + - COUNT 1")]
    read = plan.merge_replies([newest])
    assert isinstance(read, RequestPlan)
    assert slots_and_commands(read)[0][1] == f"XREAD BLOCK 0 STREAMS {{a}}1 {{a}}2 5-5 {entry_id}"


def test_split_mget_returns_values_in_key_order() -> None:
    plan = split_line("MGET a b {a}2 c a")
    assert slots_and_commands(plan) == [
        (key_slot(b"a"), "MGET a {a}2 a"),
        (key_slot(b"b"), "MGET b"),
        (key_slot(b"c"), "MGET c"),
    ]
    replies = [b"*3\r\n$1\r\nA\r\n$-1\r\n$1\r\nA\r\n", b"*1\r\n$1\r\nB\r\n", b"*1\r\n$1\r\nC\r\n"]
    assert (
        plan.merge_replies(replies) == b"*5\r\n$1\r\nA\r\n$1\r\nB\r\n$-1\r\n$1\r\nC\r\n$1\r\nA\r\n"
    )


def test_split_mset_keeps_each_value_with_its_key() -> None:
    plan = split_line("MSET a 1 b 2 {a}3 3")
    assert slots_and_commands(plan) == [
        (key_slot(b"a"), "MSET a 1 {a}3 3"),
        (key_slot(b"b"), "MSET b 2"),
    ]
    assert plan.merge_replies([b"+OK\r\n", b"+OK\r\n"]) == b"+OK\r\n"
    assert plan.merge_replies([b"+OK\r\n", b"-OOM no\r\n"]) == b"-OOM no\r\n"
    with pytest.raises(CommandError, match="wrong number of arguments for 'mset'"):
        split_line("MSET a 1 b")


@pytest.mark.parametrize("name", ["DEL", "UNLINK", "EXISTS", "TOUCH"])
def test_split_multi_key_command_sums_integer_replies(name: str) -> None:
    plan = split_line(f"{name} a b c")
    assert len(plan.parts) == 3
    assert plan.merge_replies([b":1\r\n", b":0\r\n", b":1\r\n"]) == b":2\r\n"


@pytest.mark.parametrize(
    "line", ["MSETNX a 1 b 2", "SINTER a b", "RENAME a b", "MSETEX 2 a 1 b 2 NX", "PFCOUNT a b"]
)
def test_unsplittable_command_goes_to_one_node_and_suggests_hash_tag(line: str) -> None:
    plan = split_line(line)
    assert slots_and_commands(plan) == [(key_slot(b"a"), line)]
    assert plan.merge_replies([b":1\r\n"]) == b":1\r\n"
    advice = plan.merge_replies([b"-CROSSSLOT Keys in request ...\r\n"])
    assert isinstance(advice, bytes)
    assert b"common hash tag" in advice


def test_cluster_wide_commands_go_to_all_primaries_and_merge_replies() -> None:
    assert slots_and_commands(split_line("DBSIZE")) == [(slot, "DBSIZE") for slot in PRIMARIES]
    assert split_line("KEYS *").merge_replies(
        [b"*1\r\n+a\r\n", b"*0\r\n", b"*2\r\n+b\r\n+c\r\n"]
    ) == (b"*3\r\n+a\r\n+b\r\n+c\r\n")
    exists = split_line("SCRIPT EXISTS x y")
    assert (
        exists.merge_replies([b"*2\r\n:1\r\n:0\r\n", b"*2\r\n:1\r\n:1\r\n"])
        == b"*2\r\n:1\r\n:0\r\n"
    )
    kill = split_line("SCRIPT KILL")
    assert kill.merge_replies([b"-NOTBUSY no\r\n", b"+OK\r\n"]) == b"+OK\r\n"
    assert kill.merge_replies([b"-NOTBUSY no\r\n"] * 2) == b"-NOTBUSY no\r\n"


def test_split_randomkey_returns_key_from_nonempty_node() -> None:
    plan = split_line("RANDOMKEY")
    assert plan.merge_replies([b"$-1\r\n", b"$1\r\na\r\n", b"$-1\r\n"]) == b"$1\r\na\r\n"
    assert plan.merge_replies([b"_\r\n", b"$1\r\na\r\n", b"_\r\n"]) == b"$1\r\na\r\n"
    assert plan.merge_replies([b"$-1\r\n"] * 3) == b"$-1\r\n"


def test_cluster_wide_scan_finishes_each_primary_in_turn() -> None:
    cursor = "0"
    visited = []
    node_cursors = iter([b"7", b"0", b"0", b"9", b"0"])
    while True:
        plan = split_line(f"SCAN {cursor} COUNT 5")
        visited += slots_and_commands(plan)
        keys = b"*10\r\n" + b"+key\r\n" * 10
        reply = plan.merge_replies([b"*2\r\n$1\r\n" + next(node_cursors) + b"\r\n" + keys])
        assert isinstance(reply, bytes)
        cursor = reply.split(b"\r\n")[2].decode()
        if cursor == "0":
            break
    assert visited == [
        (0, "SCAN 0 COUNT 5"),
        (0, "SCAN 7 COUNT 5"),
        (5461, "SCAN 0 COUNT 5"),
        (10923, "SCAN 0 COUNT 5"),
        (10923, "SCAN 9 COUNT 5"),
    ]


def test_cluster_wide_scan_merges_small_results_into_one_reply() -> None:
    first = split_line("SCAN 0")
    second = first.merge_replies([b"*2\r\n$1\r\n0\r\n*1\r\n+a\r\n"])
    assert isinstance(second, RequestPlan)
    third = second.merge_replies([b"*2\r\n$1\r\n0\r\n*0\r\n"])
    assert isinstance(third, RequestPlan)
    assert slots_and_commands(second) + slots_and_commands(third) == [
        (5461, "SCAN 0"),
        (10923, "SCAN 0"),
    ]
    assert third.merge_replies([b"*2\r\n$1\r\n0\r\n*1\r\n+b\r\n"]) == (
        b"*2\r\n$1\r\n0\r\n*2\r\n+a\r\n+b\r\n"
    )


@pytest.mark.parametrize("cursor", ["x", "-1", "1" * 5000])
def test_cluster_wide_scan_rejects_invalid_cursor(cursor: str) -> None:
    with pytest.raises(CommandError, match="invalid cursor"):
        split_line(f"SCAN {cursor}")


def test_forwarded_transaction_must_use_single_slot() -> None:
    requests = [parse_command("SET {a}1 x"), parse_command("TIME"), parse_command("GET {a}2")]
    plan = split_transaction(requests, [b"a"])
    (part,) = plan.parts
    assert part.slot == key_slot(b"a")
    assert [b" ".join(args) for args in part.commands] == [
        b"MULTI",
        b"SET {a}1 x",
        b"TIME",
        b"GET {a}2",
        b"EXEC",
    ]
    with pytest.raises(CommandError, match="CROSSSLOT"):
        split_transaction(requests, [b"b"])
    with pytest.raises(CommandError, match="another node"):
        split_transaction([parse_command("SELECT 1")], [])


def test_only_keyspace_and_script_commands_are_sent_to_all_nodes() -> None:
    found = {
        spec.full_name for spec in walk_specs(declared_commands()) if applies_to_all_nodes(spec)
    }
    assert found == {
        "dbsize",
        "flushall",
        "flushdb",
        "keys",
        "randomkey",
        "scan",
        "wait",
        "waitaof",
        "script|exists",
        "script|flush",
        "script|kill",
        "script|load",
        "memory|purge",
        "function|delete",
        "function|flush",
        "function|kill",
        "function|load",
        "function|restore",
    }
    assert can_block(COMMANDS[b"BLPOP"].spec)
    assert can_block(COMMANDS[b"WAIT"].spec)
    assert not can_block(COMMANDS[b"GET"].spec)
