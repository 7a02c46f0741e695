"""JSON behavior that the recorded replies don't cover: further commands, large documents and
malicious input.
"""

import random
from typing import Any

import pytest

from clustrio.node.dispatch.session import ClientKind
from clustrio.node.extensions import budget
from clustrio.node.formats.rdb.payload import encode_value
from clustrio.node.modules.json import documents, serialization, writing
from clustrio.node.modules.json.documents import Document
from clustrio.node.persistence.replay import CommandReplayer

from ....support.memory_node import Failure, MemoryNode
from .test_texts import random_value


def test_json_mset_changes_all_documents_or_none(node: MemoryNode) -> None:
    assert node.call("JSON.MSET", "a", "$", '{"x":[0,1]}', "b", ".", "5") == "OK"
    assert isinstance(node.call("JSON.MSET", "a", "$", "1", "none", "$.x", "1"), Failure)
    # The first update removes the array element that the second one refers to.
    args = ("a", "$.x", "{}", "a", "$.x[1]", "2", "a", "$.z", "3", "b", "$", "6")
    assert node.call("JSON.MSET", *args) == "OK"
    assert node.call("JSON.MGET", "a", "b", "none", ".") == [b'{"x":{},"z":3}', b"6", None]
    node.call("SET", "text", "1")
    assert node.call("JSON.MGET", "text", "b", "$") == [None, b"[6]"]


def test_json_value_is_rejected_if_parsing_would_exceed_maxmemory() -> None:
    node = MemoryNode(maxmemory="16mb")
    assert node.call("JSON.SET", "k", "$", f'["{"x" * 1_000_000}"]') == "OK"
    memory_hungry_json = "[" + "{}," * 300_000 + "1]"
    for name in ("SET", "MERGE", "ARRAPPEND", "ARRINDEX", "STRAPPEND", "NUMINCRBY"):
        assert "needs more than 16 MB" in node.call(f"JSON.{name}", "k", "$", memory_hungry_json)


def test_json_merge_follows_rfc_7396(node: MemoryNode) -> None:
    node.call("JSON.SET", "k", "$", '{"a":{"b":1,"c":[2]},"d":{"b":3}}')
    assert node.call("JSON.MERGE", "k", "$", '{"a":{"b":null,"e":{"f":null}}}') == "OK"
    assert node.call("JSON.MERGE", "k", "$..b", "[4]") == "OK"
    assert node.call("JSON.MERGE", "k", "$.new", '{"g":1}') == "OK"
    assert node.call("JSON.GET", "k") == b'{"a":{"c":[2],"e":{}},"d":{"b":[4]},"new":{"g":1}}'


def test_json_arrpop_pops_inner_arrays_before_outer_ones(node: MemoryNode) -> None:
    node.call("JSON.SET", "k", "$", '{"a":[[1,2,3],[4,5,6]]}')
    assert node.call("JSON.ARRPOP", "k", "$..*") == [b"[4,5]", b"3", b"6", *[None] * 6]
    assert node.call("JSON.GET", "k") == b'{"a":[[1,2]]}'


def test_json_del_counts_outermost_matches_and_deletes_empty_document(node: MemoryNode) -> None:
    node.call("JSON.SET", "k", "$", '{"a":{"a":1},"b":[0,1,2,3]}')
    assert node.call("JSON.DEL", "k", "$..a") == 1
    assert node.call("JSON.DEL", "k", "$.b[0,2,-1,0]") == 3
    assert node.call("JSON.GET", "k") == b'{"b":[1]}'
    assert node.call("JSON.FORGET", "k", "$.b") == 1
    assert node.call("EXISTS", "k") == 0


def test_json_numincrby_overflow_returns_error(node: MemoryNode) -> None:
    node.call("JSON.SET", "k", "$", f"[{2**63 - 1},1,1e308,{2**63}]")
    for path, number in (("$[0]", "1"), ("$[0,1]", "1"), ("$[2]", "1e308")):
        assert isinstance(node.call("JSON.NUMINCRBY", "k", path, number), Failure)
    assert node.call("JSON.NUMMULTBY", "k", "$[1]", "3") == b"[3]"
    assert node.call("JSON.GET", "k") == b"[9223372036854775807,3,1e308,9223372036854775808]"
    node.call("HELLO", 3)
    assert node.call("JSON.GET", "k", "FORMAT", "EXPAND", "$[3]") == [[2.0**63]]


def test_json_commands_emit_keyspace_events_only_when_data_changes(node: MemoryNode) -> None:
    node.call("JSON.SET", "k", "$", '{"a":[],"b":1}')
    node.call("PEXPIRE", "k", 5000)
    node.take_events()
    for args in (
        ("JSON.GET", "k"),
        ("JSON.MGET", "k", "$"),
        ("JSON.SET", "k", "$.b", "2", "NX"),
        ("JSON.SET", "none", "$", "2", "XX"),
        ("JSON.ARRPOP", "k", "$.a"),
        ("JSON.NUMINCRBY", "k", "$.a", "1"),
        ("JSON.DEL", "k", "$.none"),
        ("JSON.CLEAR", "k", "$.a"),
    ):
        node.call(*args)
        assert node.take_events() == [], args
    node.call("JSON.SET", "k", "$", "2")
    assert node.take_events() == [("d", b"json.set", b"k")]
    assert node.call("PTTL", "k") == 5000


def test_json_document_round_trips_through_dump_and_restore(node: MemoryNode) -> None:
    text = b'{"a":[1.5,"\xc3\xa9"]}'
    node.call("JSON.SET", "k", "$", text)
    assert node.call("RESTORE", "copy", 0, node.call("DUMP", "k")) == "OK"
    assert node.call("JSON.GET", "copy") == text


@pytest.mark.parametrize(
    ("parts", "version"),
    [
        ([], 3),
        ([b'{"a":'], 3),
        ([b'"\xff"'], 3),
        ([5], 3),
        ([b"5", b"6"], 3),
        ([b"[" * 300 + b"]" * 300], 3),
        ([b"[" * 100_000], 3),
        ([b"5", 1, b"index"], 2),
        ([b"5"], 4),
    ],
)
def test_restore_rejects_malformed_json_payload(
    node: MemoryNode, monkeypatch: pytest.MonkeyPatch, parts: list[Any], version: int
) -> None:
    monkeypatch.setattr(Document, "save", lambda document: parts)
    monkeypatch.setattr(Document, "module_id", Document.module_id - 3 + version)
    dump = encode_value(Document(b""))
    assert node.call("RESTORE", "k", 0, dump) == Failure("ERR Bad data format")


def nested_arrays(levels: int) -> str:
    return "[" * levels + "]" * levels


def test_json_nesting_depth_is_limited(node: MemoryNode) -> None:
    assert node.call("JSON.SET", "k", "$", nested_arrays(serialization.INPUT_DEPTH_MAX)) == "OK"
    outer = serialization.DOCUMENT_DEPTH_MAX - serialization.INPUT_DEPTH_MAX
    inner = "$" + "[0]" * (outer - 1)
    assert (
        node.call("JSON.SET", "k", inner + "[0]", nested_arrays(serialization.INPUT_DEPTH_MAX))
        == "OK"
    )
    assert node.call(
        "JSON.ARRAPPEND", "k", inner, nested_arrays(serialization.INPUT_DEPTH_MAX)
    ) == [2]
    assert node.call("RESTORE", "copy", 0, node.call("DUMP", "k")) == "OK"
    too_deep = Failure("ERR recursion limit exceeded")
    assert (
        node.call(
            "JSON.ARRAPPEND", "k", inner + "[0]", nested_arrays(serialization.INPUT_DEPTH_MAX)
        )
        == too_deep
    )
    assert node.call(
        "JSON.ARRAPPEND", "k", inner + "[0]", 1, nested_arrays(serialization.INPUT_DEPTH_MAX - 1)
    ) == [3]
    # A document of the maximum depth can still be serialized and compared.
    for args in (("$", "$[0]"), ("INDENT", " ", "$"), ("$[?@ == $[0]]",)):
        assert isinstance(node.call("JSON.GET", "k", *args), bytes)
    assert node.send_undecoded(["JSON.RESP", "k", "$"]).startswith(b"*1\r\n*2\r\n+[\r\n")
    assert node.call("JSON.GET", "k", f"$[?{'(' * 1000}@{')' * 1000}]") == too_deep


def test_json_write_to_many_matches_is_limited_by_memory_budget(
    node: MemoryNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(budget, "_MIN_MEMORY_LIMIT_BYTES", 0)
    monkeypatch.setattr(budget, "_DEFAULT_MEMORY_LIMIT_BYTES", 8000)
    node.call("JSON.SET", "k", "$", '{"a":["x","x"],"b":[[],[]]}')
    large = f'"{"x" * 600}"'
    for name, path in (
        ("JSON.SET", "$.a[*]"),
        ("JSON.MERGE", "$.a[*]"),
        ("JSON.STRAPPEND", "$.a[*]"),
        ("JSON.ARRAPPEND", "$.b[*]"),
    ):
        assert "needs more than" in node.call(name, "k", path, large)
        assert not isinstance(node.call(name, "k", path.replace("*", "0"), large), Failure)


def test_memory_usage_of_large_json_stays_stable_across_overwrites(
    node: MemoryNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(documents, "PARSE_CACHE_MIN_DOCUMENT_BYTES", 0)
    node.call("JSON.SET", "k", "$", '{"a":1}')
    before = node.call("MEMORY", "USAGE", "k")
    for number in range(100):
        node.call("JSON.SET", "k", "$.a", number % 10)
    assert node.call("MEMORY", "USAGE", "k") < before + 20


@pytest.mark.parametrize(
    "command",
    [
        "JSON.SET k $.a 1",
        "JSON.MSET k $.a 1",
        "JSON.MERGE k $.a 1",
        'JSON.MERGE k $ {"a":null}',
        'JSON.MERGE k $ {"a":{"b":1}}',
        "JSON.DEL k $.a",
        "JSON.CLEAR k $.a",
        "JSON.ARRPOP k $.a",
        "JSON.ARRTRIM k $.a 0 0",
    ],
)
def test_memory_usage_of_large_json_drops_when_most_of_it_is_removed(
    node: MemoryNode, command: str
) -> None:
    large_string = "x" * documents.PARSE_CACHE_MIN_DOCUMENT_BYTES
    node.call("JSON.SET", "k", "$", f'{{"a":[0,"{large_string}"],"b":1}}')
    node.call(*command.split())
    assert node.call("MEMORY", "USAGE", "k") < 1000


# --- any commands --------------------------------------------------------------------------------

PATHS = (
    "$",
    ".",
    "$.a",
    "$..a",
    "$.*",
    "$..*",
    "$[0]",
    "$[0,1]",
    "$..[-1]",
    "$.b[?@]",
    ".b",
    "$.c.d",
)


def random_command(rng: random.Random) -> list[Any]:
    path = rng.choice(PATHS)
    value = serialization.serialize(random_value(rng, 2))
    index = rng.randint(-3, 3)
    return rng.choice(
        [
            ["JSON.SET", "k", path, value],
            ["JSON.SET", "k", path, value, rng.choice(["NX", "XX"])],
            ["JSON.MERGE", "k", path, value],
            ["JSON.MSET", "k", path, value, "k", rng.choice(PATHS), value],
            ["JSON.DEL", "k", path],
            ["JSON.CLEAR", "k", path],
            ["JSON.NUMINCRBY", "k", path, rng.choice(["1", "-0.5", "1e308"])],
            ["JSON.STRAPPEND", "k", path, '"x"'],
            ["JSON.TOGGLE", "k", path],
            ["JSON.ARRAPPEND", "k", path, value, "1"],
            ["JSON.ARRINSERT", "k", path, index, value],
            ["JSON.ARRPOP", "k", path, index],
            ["JSON.ARRTRIM", "k", path, index, index + 2],
            ["JSON.ARRINDEX", "k", path, value],
        ]
    )


@pytest.mark.slow
def test_json_commands_match_on_parsed_and_serialized_documents(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    rng = random.Random(f"{seed} json commands")
    small = MemoryNode()
    large = MemoryNode()
    replica = MemoryNode()
    small.call("HELLO", 3)
    large.call("HELLO", 3)
    for _ in range(300):
        command = random_command(rng)
        monkeypatch.setattr(documents, "PARSE_CACHE_MIN_DOCUMENT_BYTES", 1 << 30)
        reply = small.call(*command)
        text = small.call("JSON.GET", "k")
        for args in small.take_propagated():
            replica.call(*args)
        monkeypatch.setattr(documents, "PARSE_CACHE_MIN_DOCUMENT_BYTES", 0)
        assert large.call(*command) == reply, command
        if rng.random() < 0.3:
            assert large.call("JSON.GET", "k") == text, command
        if text is not None:
            assert (
                serialization.serialize(serialization.parse(text, serialization.DOCUMENT_DEPTH_MAX))
                == text
            )
    digest = small.call("DEBUG", "DIGEST")
    assert large.call("DEBUG", "DIGEST") == replica.call("DEBUG", "DIGEST") == digest


def test_json_arrpop_with_resp3_format_option_replicates_correctly(node: MemoryNode) -> None:
    node.call("HELLO", 3)
    node.call("JSON.SET", "k", "$", "[1,2,3]")
    assert node.call("JSON.ARRPOP", "k", "FORMAT", "EXPAND", "$") == [3]
    assert _replay_on_new_replica(node).call("JSON.GET", "k") == b"[1,2]"


def test_interrupted_json_write_keeps_primary_and_replica_equal(
    node: MemoryNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    def put(root: list[Any], *others: object) -> None:
        root[0]["a"] = 2
        raise TimeoutError

    node.call(
        "JSON.SET", "k", "$", '{"a":1,"b":"%s"}' % ("x" * documents.PARSE_CACHE_MIN_DOCUMENT_BYTES)
    )
    node.call("PEXPIRE", "k", 5000)
    with monkeypatch.context() as patch:
        patch.setattr(writing, "_store_at_locations", put)
        patch.setattr(node.log, "exception", lambda text, failure: None)
        assert node.call("JSON.SET", "k", "$.*", "2").startswith("ERR internal error")
    node.call("JSON.SET", "k", "$.c", "3")
    assert node.call("JSON.GET", "k", "a", "c") == b'{"a":1,"c":3}'
    assert node.call("PTTL", "k") == 5000
    assert _replay_on_new_replica(node).call("JSON.GET", "k") == node.call("JSON.GET", "k")


def _replay_on_new_replica(node: MemoryNode) -> MemoryNode:
    """Return a new node that has applied the commands that `node` propagated."""
    replica = MemoryNode()
    replay = replica.machine.parts.construct(CommandReplayer, ClientKind.MASTER)
    for request in node.take_propagated():
        replay.apply(request)
    return replica


@pytest.mark.parametrize(
    ("name", "number", "operand", "reply"),
    [
        ("INCR", 1 << 63, 1, b"[9223372036854775809]"),
        ("INCR", (1 << 64) - 1, 1, "ERR numeric overflow"),
        ("POW", 3, 4, b"[81]"),
        ("POW", 4, 0.5, b"[2.0]"),
        ("POW", 2, -1, b"[0.5]"),
        ("POW", -1, 10**18 + 1, b"[-1]"),
        ("POW", 2, 10**18, "ERR numeric overflow"),
        ("POW", -4, 0.5, "ERR result is not a number"),
    ],
)
def test_json_numincrby_and_numpowby_handle_large_integers_and_overflow(
    node: MemoryNode, name: str, number: int, operand: float, reply: bytes | str
) -> None:
    node.call("JSON.SET", "k", "$", number)
    assert node.call(f"JSON.NUM{name}BY", "k", "$", operand) == reply


def test_json_set_rejects_fpha_option(node: MemoryNode) -> None:
    assert "FPHA is not supported" in node.call("JSON.SET", "k", "$", "[1.5]", "FPHA", "FP32")
