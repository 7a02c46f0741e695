"""Strings, counters and ranges: replies, limits, pipelines."""

import pytest

from clustrio.node.core import ListValue
from clustrio.node.dispatch.request_stats import RequestStats
from clustrio.node.dispatch.session import ClientKind

from ...support.memory_node import DecodedReply, Failure, MemoryNode

WRONG_TYPE = Failure("WRONGTYPE Operation against a key holding the wrong kind of value")


def test_delifeq_deletes_key_only_if_value_matches(node: MemoryNode) -> None:
    assert node.call("DELIFEQ", "k", "v") == 0
    node.call("SET", "k", "v")
    assert [node.call("DELIFEQ", "k", text) for text in "wvv"] == [0, 1, 0]


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ("BYINT 1 BYFLOAT 1", "syntax error"),
        ("BYINT 1 BYINT 1", "syntax error"),
        ("SATURATE SATURATE", "syntax error"),
        ("NX XX", "syntax error"),
        ("EX 1 PX 1", "syntax error"),
        ("EX", "syntax error"),
        ("PERSIST ENX", "syntax error"),
        ("ENX", "ENX flag requires an expiration"),
        ("EX 0", "invalid expire time in 'increx' command"),
        ("BYINT x", "Increment is not an integer or out of range"),
        ("LBOUND x", "LBOUND is not an integer or out of range"),
        ("BYFLOAT 1 UBOUND x", "UBOUND is not a valid float"),
        ("LBOUND 2 UBOUND 1", "LBOUND can't be greater than UBOUND"),
    ],
)
def test_increx_rejects_invalid_options_without_creating_key(
    node: MemoryNode, options: str, error: str
) -> None:
    assert node.call("INCREX", "k", *options.split()) == Failure(f"ERR {error}")
    assert node.call("EXISTS", "k") == 0


def test_increx_honors_bounds_and_ttl_options(node: MemoryNode) -> None:
    calls: list[tuple[str, DecodedReply]] = [
        ("INCREX k BYFLOAT 0.1 UBOUND 0.05 SATURATE", [b"0.05", b"0.05"]),
        ("SET n 1 EX 50", "OK"),
        ("INCREX n EX 90 ENX", [2, 1]),
        ("TTL n", 50),
        ("INCREX n PERSIST", [3, 1]),
        ("TTL n", -1),
    ]
    for line, reply in calls:
        assert node.call(*line.split()) == reply, line


def test_increx_byfloat_replies_with_doubles_in_resp3(node: MemoryNode) -> None:
    node.call("HELLO", 3)
    assert node.send_undecoded(["INCREX", "k", "BYFLOAT", "0.1"]) == b"*2\r\n,0.1\r\n,0.1\r\n"
    assert node.send_undecoded(["INCREX", "n"]) == b"*2\r\n:1\r\n:1\r\n"


@pytest.mark.parametrize(
    ("line", "keys"),
    [
        ("MSETEX 2 a 1 b 2 EX 3", [b"a", b"b"]),
        ("MSETEX 3 a 1 b 2", Failure("ERR Invalid arguments specified for command")),
    ],
)
def test_command_getkeys_extracts_msetex_keys(
    node: MemoryNode, line: str, keys: DecodedReply
) -> None:
    assert node.call("COMMAND", "GETKEYS", *line.split()) == keys


# --- limits --------------------------------------------------------------------------------------


def test_setrange_from_primary_may_exceed_proto_max_bulk_len() -> None:
    node = MemoryNode(proto_max_bulk_len="1mb")
    node.session.kind = ClientKind.MASTER
    assert node.call("SETRANGE", "k", 1_048_576, "x") == 1_048_577


def test_proto_max_bulk_len_does_not_allow_strings_that_a_snapshot_cannot_hold(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    assert MemoryNode(proto_max_bulk_len="8gb").session.context.config.string_max_bytes < 1 << 32
    monkeypatch.setattr("clustrio.node.config.store.STRING_MAX_BYTES", 1 << 21)
    node = MemoryNode(proto_max_bulk_len="8gb")
    assert node.call("SETRANGE", "k", (1 << 21) - 1, "x") == 1 << 21
    assert "string exceeds maximum allowed size" in str(node.call("APPEND", "k", "x"))


def test_string_is_stored_as_bytes_until_modified_in_place(node: MemoryNode) -> None:
    db = node.session.db
    for line, kind in (
        ("SET k v", bytes),
        ("APPEND k w", bytearray),
        ("APPEND k x", bytearray),
        ("SET k 1", bytes),
        ("SETRANGE k 0 2", bytearray),
        ("INCR k", bytes),
        ("APPEND new v", bytes),
    ):
        node.call(*line.split())
        assert type(db.lookup_no_touch(line.split()[1].encode())) is kind, line


def test_string_commands_use_resp3_nulls_and_maps(node: MemoryNode) -> None:
    node.session.use_protocol(3)
    assert node.send_undecoded(("GET", "k")) == b"_\r\n"
    assert node.send_undecoded(("MGET", "k")) == b"*1\r\n_\r\n"
    node.call("SET", "k", "ab")
    assert node.call("LCS", "k", "k", "IDX") == {b"matches": [[[0, 1], [0, 1]]], b"len": 2}


def test_get_and_mget_return_long_values_intact(node: MemoryNode) -> None:
    for length in (0, 1023, 1024, 100_000):
        node.call("SET", "k", b"\r\n" * (length // 2))
        expected = b"\r\n" * (length // 2)
        assert node.call("GET", "k") == expected
        assert node.call("MGET", "k", "k") == [expected, expected]


# --- pipelines of one command --------------------------------------------------------------------


def test_pipelined_gets_return_correct_replies_and_update_stats(node: MemoryNode) -> None:
    node.set_effect_recording(False)
    db = node.session.db
    node.call("SET", "short", "v")
    node.call("SET", "long", "v" * 2000)
    node.call("APPEND", "edited", "a")
    node.call("APPEND", "edited", "b")
    db.set(b"other", ListValue([b"not a string"]))
    keys = ["short", "none", "long", "edited", "other", "short", "none"]
    hits = db.hits
    misses = db.misses
    replies = node.send(*[("GET", key) for key in keys])
    assert replies == [b"v", None, b"v" * 2000, b"ab", WRONG_TYPE, b"v", None]
    assert (db.hits - hits, db.misses - misses) == (5, 2)
    assert node.machine.parts[RequestStats].error_counts["WRONGTYPE"] == 1


def test_pipelined_sets_apply_in_order_clear_ttl_and_count_changes(node: MemoryNode) -> None:
    node.set_effect_recording(False)
    node.call("SET", "k0", "old", "EX", 10)
    effects = node.machine.keyspace.effects
    dirty_before = effects.dirty
    assert node.send(*[("SET", f"k{number % 7}", number) for number in range(10)]) == ["OK"] * 10
    assert node.call("MGET", *[f"k{number}" for number in range(7)]) == [
        b"%d" % number for number in (7, 8, 9, 3, 4, 5, 6)
    ]
    assert node.session.db.expiry(b"k0") is None
    assert effects.dirty - dirty_before == 10


@pytest.mark.parametrize("name", ["GET", "SET"])
def test_pipeline_of_gets_or_sets_handles_one_request_with_different_arity(
    node: MemoryNode, name: str
) -> None:
    node.set_effect_recording(False)
    usual = (name, "k", "v")[: 2 if name == "GET" else 3]
    odd = {"GET": ("GET",), "SET": ("SET", "k", "w", "GET")}[name]
    replies = node.send(*[usual] * 7, odd, *[usual] * 7)
    assert len(replies) == 15
    assert (
        replies[7]
        == {
            "GET": Failure("ERR wrong number of arguments for 'get' command"),
            "SET": b"v",
        }[name]
    )
    assert replies[:7] == replies[8:]


def test_pipelined_sets_are_propagated_individually(node: MemoryNode) -> None:
    node.send(*[("SET", "k", number) for number in range(8)])
    assert node.take_propagated() == [[b"SET", b"k", b"%d" % number] for number in range(8)]


def test_resp_integer_as_argument_is_protocol_error_and_closes_connection(node: MemoryNode) -> None:
    node.set_effect_recording(False)
    request = b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$1\r\nv\r\n"
    odd = b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n:1\r\n"
    replies = node.machine.process_input(node.session, request * 7 + odd)
    assert replies == b"+OK\r\n" * 7 + b"-ERR Protocol error: expected '$', got ':'\r\n"
    assert node.session.closes_after_reply


def test_lcs_reports_first_invalid_option(node: MemoryNode) -> None:
    reply = node.call("LCS", "a", "b", "MINMATCHLEN", "1.5", "unknown")
    assert reply == Failure("ERR value is not an integer or out of range")
