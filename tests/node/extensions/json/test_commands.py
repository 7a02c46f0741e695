"""What the recorded replies do not show: the other commands, large documents, hostile ones."""

import random
from typing import Any

import pytest

from clustrio.node.dispatch.session import ClientKind
from clustrio.node.extensions import budget
from clustrio.node.formats.rdb.payload import encode_value
from clustrio.node.modules.json import documents, texts, writing
from clustrio.node.modules.json.documents import Document
from clustrio.node.persistence.replay import Replay

from ...harness import Failure, MemoryNode
from .test_texts import random_value


def test_mset_changes_all_documents_or_none(node: MemoryNode) -> None:
    assert node.call("JSON.MSET", "a", "$", '{"x":[0,1]}', "b", ".", "5") == "OK"
    assert isinstance(node.call("JSON.MSET", "a", "$", "1", "none", "$.x", "1"), Failure)
    # The first change removes the place of the second one.
    words = ("a", "$.x", "{}", "a", "$.x[1]", "2", "a", "$.z", "3", "b", "$", "6")
    assert node.call("JSON.MSET", *words) == "OK"
    assert node.call("JSON.MGET", "a", "b", "none", ".") == [b'{"x":{},"z":3}', b"6", None]
    node.call("SET", "text", "1")
    assert node.call("JSON.MGET", "text", "b", "$") == [None, b"[6]"]


def test_a_value_is_not_parsed_if_that_would_take_more_than_maxmemory() -> None:
    node = MemoryNode(maxmemory="16mb")
    assert node.call("JSON.SET", "k", "$", f'["{"x" * 1_000_000}"]') == "OK"
    swelling = "[" + "{}," * 300_000 + "1]"
    for name in ("SET", "MERGE", "ARRAPPEND", "ARRINDEX", "STRAPPEND", "NUMINCRBY"):
        assert "needs more than 16 MB" in node.call(f"JSON.{name}", "k", "$", swelling)


def test_merge_follows_rfc_7396(node: MemoryNode) -> None:
    node.call("JSON.SET", "k", "$", '{"a":{"b":1,"c":[2]},"d":{"b":3}}')
    assert node.call("JSON.MERGE", "k", "$", '{"a":{"b":null,"e":{"f":null}}}') == "OK"
    assert node.call("JSON.MERGE", "k", "$..b", "[4]") == "OK"
    assert node.call("JSON.MERGE", "k", "$.new", '{"g":1}') == "OK"
    assert node.call("JSON.GET", "k") == b'{"a":{"c":[2],"e":{}},"d":{"b":[4]},"new":{"g":1}}'


def test_arrays_in_arrays_are_popped_from_the_inside(node: MemoryNode) -> None:
    node.call("JSON.SET", "k", "$", '{"a":[[1,2,3],[4,5,6]]}')
    assert node.call("JSON.ARRPOP", "k", "$..*") == [b"[4,5]", b"3", b"6", *[None] * 6]
    assert node.call("JSON.GET", "k") == b'{"a":[[1,2]]}'


def test_del_counts_only_outer_values_and_removes_empty_documents(node: MemoryNode) -> None:
    node.call("JSON.SET", "k", "$", '{"a":{"a":1},"b":[0,1,2,3]}')
    assert node.call("JSON.DEL", "k", "$..a") == 1
    assert node.call("JSON.DEL", "k", "$.b[0,2,-1,0]") == 3
    assert node.call("JSON.GET", "k") == b'{"b":[1]}'
    assert node.call("JSON.FORGET", "k", "$.b") == 1
    assert node.call("EXISTS", "k") == 0


def test_integers_never_overflow_silently(node: MemoryNode) -> None:
    node.call("JSON.SET", "k", "$", f"[{2**63 - 1},1,1e308,{2**63}]")
    for path, number in (("$[0]", "1"), ("$[0,1]", "1"), ("$[2]", "1e308")):
        assert isinstance(node.call("JSON.NUMINCRBY", "k", path, number), Failure)
    assert node.call("JSON.NUMMULTBY", "k", "$[1]", "3") == b"[3]"
    assert node.call("JSON.GET", "k") == b"[9223372036854775807,3,1e308,9223372036854775808]"
    node.call("HELLO", 3)
    assert node.call("JSON.GET", "k", "FORMAT", "EXPAND", "$[3]") == [[2.0**63]]


def test_only_changes_are_propagated(node: MemoryNode) -> None:
    node.call("JSON.SET", "k", "$", '{"a":[],"b":1}')
    node.call("PEXPIRE", "k", 5000)
    node.take_events()
    for words in (
        ("JSON.GET", "k"),
        ("JSON.MGET", "k", "$"),
        ("JSON.SET", "k", "$.b", "2", "NX"),
        ("JSON.SET", "none", "$", "2", "XX"),
        ("JSON.ARRPOP", "k", "$.a"),
        ("JSON.NUMINCRBY", "k", "$.a", "1"),
        ("JSON.DEL", "k", "$.none"),
        ("JSON.CLEAR", "k", "$.a"),
    ):
        node.call(*words)
        assert node.take_events() == [], words
    node.call("JSON.SET", "k", "$", "2")
    assert node.take_events() == [("d", b"json.set", b"k")]
    assert node.call("PTTL", "k") == 5000


def test_a_dump_can_be_restored(node: MemoryNode) -> None:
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
def test_a_hostile_dump_is_refused(
    node: MemoryNode, monkeypatch: pytest.MonkeyPatch, parts: list[Any], version: int
) -> None:
    monkeypatch.setattr(Document, "save", lambda document: parts)
    monkeypatch.setattr(Document, "module_id", Document.module_id - 3 + version)
    dump = encode_value(Document(b""))
    assert node.call("RESTORE", "k", 0, dump) == Failure("ERR Bad data format")


def deep(levels: int) -> str:
    return "[" * levels + "]" * levels


def test_documents_can_be_nested_only_so_deeply(node: MemoryNode) -> None:
    assert node.call("JSON.SET", "k", "$", deep(texts.DEPTH_MAX)) == "OK"
    outer = texts.WHOLE_DEPTH_MAX - texts.DEPTH_MAX
    inner = "$" + "[0]" * (outer - 1)
    assert node.call("JSON.SET", "k", inner + "[0]", deep(texts.DEPTH_MAX)) == "OK"
    assert node.call("JSON.ARRAPPEND", "k", inner, deep(texts.DEPTH_MAX)) == [2]
    assert node.call("RESTORE", "copy", 0, node.call("DUMP", "k")) == "OK"
    too_deep = Failure("ERR recursion limit exceeded")
    assert node.call("JSON.ARRAPPEND", "k", inner + "[0]", deep(texts.DEPTH_MAX)) == too_deep
    assert node.call("JSON.ARRAPPEND", "k", inner + "[0]", 1, deep(texts.DEPTH_MAX - 1)) == [3]
    # Nothing that is allowed is too deep for a reply or a comparison.
    for words in (("$", "$[0]"), ("INDENT", " ", "$"), ("$[?@ == $[0]]",)):
        assert isinstance(node.call("JSON.GET", "k", *words), bytes)
    assert node.receive(["JSON.RESP", "k", "$"]).startswith(b"*1\r\n*2\r\n+[\r\n")
    assert node.call("JSON.GET", "k", f"$[?{'(' * 1000}@{')' * 1000}]") == too_deep


def test_a_path_cannot_multiply_a_large_value(
    node: MemoryNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(budget, "_BYTES_MIN", 0)
    monkeypatch.setattr(budget, "_BYTES_WITHOUT_MAXMEMORY", 8000)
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


def test_a_large_document_does_not_seem_to_grow_forever(
    node: MemoryNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(documents, "LARGE_BYTES", 0)
    node.call("JSON.SET", "k", "$", '{"a":1}')
    before = node.call("MEMORY", "USAGE", "k")
    for number in range(100):
        node.call("JSON.SET", "k", "$.a", number % 10)
    assert node.call("MEMORY", "USAGE", "k") < before + 20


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


def random_command(choose: random.Random) -> list[Any]:
    path, value = choose.choice(PATHS), texts.write(random_value(choose, 2))
    place = choose.randint(-3, 3)
    return choose.choice(
        [
            ["JSON.SET", "k", path, value],
            ["JSON.SET", "k", path, value, choose.choice(["NX", "XX"])],
            ["JSON.MERGE", "k", path, value],
            ["JSON.MSET", "k", path, value, "k", choose.choice(PATHS), value],
            ["JSON.DEL", "k", path],
            ["JSON.CLEAR", "k", path],
            ["JSON.NUMINCRBY", "k", path, choose.choice(["1", "-0.5", "1e308"])],
            ["JSON.STRAPPEND", "k", path, '"x"'],
            ["JSON.TOGGLE", "k", path],
            ["JSON.ARRAPPEND", "k", path, value, "1"],
            ["JSON.ARRINSERT", "k", path, place, value],
            ["JSON.ARRPOP", "k", path, place],
            ["JSON.ARRTRIM", "k", path, place, place + 2],
            ["JSON.ARRINDEX", "k", path, value],
        ]
    )


def test_large_documents_stay_parsed_without_a_difference(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    choose = random.Random(f"{seed} json commands")
    small, large, replica = MemoryNode(), MemoryNode(), MemoryNode()
    small.call("HELLO", 3)
    large.call("HELLO", 3)
    for _ in range(300):
        command = random_command(choose)
        monkeypatch.setattr(documents, "LARGE_BYTES", 1 << 30)
        reply, text = small.call(*command), small.call("JSON.GET", "k")
        for words in small.take_propagated():
            replica.call(*words)
        monkeypatch.setattr(documents, "LARGE_BYTES", 0)
        assert large.call(*command) == reply, command
        if choose.random() < 0.3:
            assert large.call("JSON.GET", "k") == text, command
        if text is not None:
            assert texts.write(texts.parse(text, texts.WHOLE_DEPTH_MAX)) == text
    digest = small.call("DEBUG", "DIGEST")
    assert large.call("DEBUG", "DIGEST") == replica.call("DEBUG", "DIGEST") == digest


def test_replicas_pop_what_clients_of_resp3_popped(node: MemoryNode) -> None:
    node.call("HELLO", 3)
    node.call("JSON.SET", "k", "$", "[1,2,3]")
    assert node.call("JSON.ARRPOP", "k", "FORMAT", "EXPAND", "$") == [3]
    assert _replica_of(node).call("JSON.GET", "k") == b"[1,2]"


def test_copies_stay_equal_if_a_change_is_interrupted(
    node: MemoryNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    def put(root: list[Any], *others: object) -> None:
        root[0]["a"] = 2
        raise TimeoutError

    node.call("JSON.SET", "k", "$", '{"a":1,"b":"%s"}' % ("x" * documents.LARGE_BYTES))
    node.call("PEXPIRE", "k", 5000)
    with monkeypatch.context() as patch:
        patch.setattr(writing, "_put", put)
        patch.setattr(node.log, "exception", lambda text, failure: None)
        assert node.call("JSON.SET", "k", "$.*", "2").startswith("ERR internal error")
    node.call("JSON.SET", "k", "$.c", "3")
    assert node.call("JSON.GET", "k", "a", "c") == b'{"a":1,"c":3}'
    assert node.call("PTTL", "k") == 5000
    assert _replica_of(node).call("JSON.GET", "k") == node.call("JSON.GET", "k")


def _replica_of(node: MemoryNode) -> MemoryNode:
    """Another node that has done what this one has propagated."""
    replica = MemoryNode()
    replay = replica.machine.parts.make(Replay, ClientKind.MASTER)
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
def test_arithmetic_with_large_integers_and_powers(
    node: MemoryNode, name: str, number: int, operand: float, reply: bytes | str
) -> None:
    node.call("JSON.SET", "k", "$", number)
    assert node.call(f"JSON.NUM{name}BY", "k", "$", operand) == reply


def test_packed_arrays_are_refused(node: MemoryNode) -> None:
    assert "FPHA is not supported" in node.call("JSON.SET", "k", "$", "[1.5]", "FPHA", "FP32")
