"""Tests of the examples in the extensions guide, loaded in the same way as a user's extension."""

import re
from pathlib import Path

import pytest

import clustrio
from clustrio import extension
from clustrio.node.extensions.loading import load_extension_source

from ...support.memory_node import Failure, MemoryNode

_GUIDE = Path(clustrio.__file__).parent / "docs/pages/develop/extensions.md"


@pytest.fixture(scope="module", autouse=True)
def _load_guide_examples() -> None:
    shop, seen, *_ = re.findall(r"```python\n(.*?)```", _GUIDE.read_text(), re.DOTALL)
    load_extension_source("shop", "shop.py", shop)
    load_extension_source("seen", "seen.py", seen)


def test_extensions_guide_documents_every_public_name() -> None:
    prose = re.sub(r"```.*?```", "", _GUIDE.read_text(), flags=re.DOTALL)
    # A name only counts at the start of a code span, not as an argument or attribute.
    start = re.compile(r"(?:@|raise |(?:\w+ = )?yield )?(\w*)")
    described = {start.findall(code)[0] for code in re.findall(r"`([^`]+)`", prose)}
    assert not set(extension.__all__) - described


def test_extension_command_propagates_commands_that_it_calls() -> None:
    node = MemoryNode()
    node.call("HSET", "stock", "apple", 5)
    node.take_effects()
    assert node.call("STOCK.TAKE", "stock", "apple", 3) == 2
    assert node.take_propagated() == [[b"HINCRBY", b"stock", b"apple", b"-3"]]
    assert node.call("STOCK.TAKE", "stock", "apple", 3) == -1
    assert node.call("STOCK.TAKE", "stock", "apple", "x") == Failure(
        "ERR value is not an integer or out of range"
    )
    assert node.take_propagated() == []


def test_commands_called_by_extension_are_checked_against_client_acl() -> None:
    node = MemoryNode()
    node.call("ACL", "SETUSER", "ann", "on", "nopass", "~*", "+@stock", "+hget")
    ann = node.connect()
    ann.call("AUTH", "ann", "x")
    node.call("HSET", "stock", "apple", 5)
    assert "can't run this command" in ann.call("STOCK.TAKE", "stock", "apple", 3)
    assert ann.call("STOCK.TAKE", "stock", "apple", 9) == -1


def test_extension_command_works_in_scripts_and_transactions() -> None:
    node = MemoryNode()
    node.call("HSET", "stock", "apple", 5)
    node.take_effects()
    script = "return redis.call('STOCK.TAKE', KEYS[1], 'apple', 1) + redis.call('DBSIZE')"
    assert node.call("EVAL", script, 1, "stock") == 5
    replies = node.send(("MULTI",), ("STOCK.TAKE", "stock", "apple", 1), ("EXEC",))
    assert replies[-1] == [3]
    assert node.take_propagated() == 2 * [[b"HINCRBY", b"stock", b"apple", b"-1"]]


def test_extension_type_works_with_generic_key_commands() -> None:
    node = MemoryNode(enable_debug_command="yes")
    assert [node.call("SEEN.ADD", "s", item) for item in "aab"] == [1, 0, 1]
    assert node.take_propagated() == [[b"SEEN.ADD", b"s", b"a"], [b"SEEN.ADD", b"s", b"b"]]
    assert node.call("SEEN.HAS", "s", "a") == 1
    assert node.call("SEEN.HAS", "none", "a") == 0
    assert node.call("TYPE", "s") == "shop-seen"
    assert node.call("SCAN", 0, "TYPE", "SHOP-SEEN") == [b"0", [b"s"]]
    assert node.call("OBJECT", "ENCODING", "s") == b"raw"
    assert node.call("MEMORY", "USAGE", "s") > 120_000
    assert node.call("COPY", "s", "copied") == 1
    assert node.call("RESTORE", "restored", 0, node.call("DUMP", "s")) == "OK"
    node.call("SEEN.ADD", "s", "c")
    own, *others = node.call("DEBUG", "DIGEST-VALUE", "s", "copied", "restored")
    assert others[0] == others[1] != own
    assert node.call("GET", "s") == Failure(
        "WRONGTYPE Operation against a key holding the wrong kind of value"
    )
    node.call("SET", "text", "x")
    assert node.call("SEEN.ADD", "text", "a") == node.call("GET", "s")


def test_module_list_info_and_hello_report_builtin_modules() -> None:
    node = MemoryNode()
    assert [b"name", b"bf", b"ver", 80800] in [module[:4] for module in node.call("MODULE", "LIST")]
    assert b"module:name=bf,ver=" in node.call("INFO", "modules")
    assert b"module:name=vectorset,ver=1," in node.call("INFO", "modules")
    assert node.call("HELLO", 3)[b"modules"][0][b"name"] == b"bf"


def test_extension_command_appears_in_command_docs_getkeys_and_acl_cat() -> None:
    node = MemoryNode()
    assert node.call("COMMAND", "GETKEYS", "SEEN.ADD", "s", "a") == [b"s"]
    assert b"seen.add" in node.call("ACL", "CAT", "seen")
    docs = node.call("COMMAND", "DOCS", "SEEN.ADD")
    assert b"Add an item; return whether it is new" in docs[1]
    node.call("HELLO", 3)
    assert node.call("SEEN.ADD", "s", "a") is True
