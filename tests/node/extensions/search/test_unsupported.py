"""The options and directives of RediSearch that Clustrio rejects or ignores."""

import pytest

from clustrio.node.config import Config, ConfigError
from clustrio.node.config.declarations import DIRECTIVES
from clustrio.node.config.declarations_ignored import UNSUPPORTED_SEARCH_DIRECTIVES
from clustrio.node.modules.search import requests, schema
from clustrio.tools.dev import REPOSITORY_ROOT

from ....support.memory_node import Failure, MemoryNode


def test_reference_names_every_unsupported_option_and_search_directive() -> None:
    page = (REPOSITORY_ROOT / "docs/pages/reference/search.md").read_text(encoding="utf-8")
    options = schema._UNSUPPORTED_INDEX_OPTIONS | requests._UNSUPPORTED_OPTIONS
    names = [
        *(option.decode() for option in options),
        *(name for name in DIRECTIVES if name.startswith("search-")),
        *UNSUPPORTED_SEARCH_DIRECTIVES,
    ]
    assert [name for name in names if f"`{name}" not in page] == []


@pytest.mark.parametrize(
    ("name", "value"),
    [("search-default-dialect", "2"), ("search-on-timeout", "fail"), ("search-workers", "4")],
)
def test_directive_that_cannot_change_results_is_accepted(name: str, value: str) -> None:
    Config().load(f"{name} {value}")
    node = MemoryNode()
    assert node.call("CONFIG", "SET", name, value) == "OK"
    assert node.call("CONFIG", "GET", name) == [name.encode(), value.encode()]
    # In a mixed cluster, `clustrio cluster sync` would otherwise copy the value to Redis nodes.
    assert name.encode() not in node.call("CONFIG", "GET", "*")


@pytest.mark.parametrize(
    ("name", "value", "reason"),
    [
        ("search-default-dialect", "1", "always uses dialect 2"),
        ("search-default-dialect", "3", "always uses dialect 2"),
        ("search-on-timeout", "return", "never returns partial results"),
        ("search-timeout", "1000", "Pass TIMEOUT"),
        ("search-min-prefix", "1", "could change the results"),
    ],
)
def test_directive_that_could_change_results_is_rejected_with_reason(
    name: str, value: str, reason: str
) -> None:
    with pytest.raises(ConfigError, match=reason):
        Config().load(f"{name} {value}")
    reply = MemoryNode().call("CONFIG", "SET", name, value)
    assert isinstance(reply, Failure)
    assert reason in reply
