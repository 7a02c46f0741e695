"""JSONPath evaluation, and the positions that syntax errors report."""

from typing import Any

import pytest

from clustrio.extension import Error
from clustrio.node.modules.json.paths import parse_path_argument

SHOP_DOCUMENT = {
    "items": [
        {"name": "pen", "price": 2, "tags": ["blue"]},
        {"name": "ink", "price": 9.5, "tags": []},
        {"name": "map", "price": 12, "tags": ["big", "blue"]},
    ],
    "limit": 10,
    "a-b": {"$": 1, "0": 2},
}


def matching_values(path: str, document: Any = SHOP_DOCUMENT) -> list[Any]:
    return parse_path_argument(path.encode()).matching_values(document)


@pytest.mark.parametrize(
    ("path", "values"),
    [
        ("$.items[1].name", ["ink"]),
        ("$.items[-1]['name']", ["map"]),
        ("$.items[3]", []),
        ("$.limit[0]", []),
        ("$.items.name", []),
        ("$.items[0,2].name", ["pen", "map"]),
        ("$.items[::-2].name", ["map", "pen"]),
        ("$..tags[0]", ["blue", "big"]),
        ("$..name", ["pen", "ink", "map"]),
        ("$.items[*].tags[*]", ["blue", "big", "blue"]),
        ("$.items[?@.price < $.limit].name", ["pen", "ink"]),
        ("$.items[?(@.price>2 && !@.tags[1])].name", ["ink"]),
        ("$.items[?length(@.tags) == 0 || count(@.tags[*]) == 2].name", ["ink", "map"]),
        ("$.items[?@.none == @.neither].price", [2, 9.5, 12]),
    ],
)
def test_jsonpath_returns_matching_values_in_order(path: str, values: list[Any]) -> None:
    assert matching_values(path) == values


@pytest.mark.parametrize(
    ("path", "values"),
    [
        (".", [SHOP_DOCUMENT]),
        ("limit", [10]),
        (".items[0].name", ["pen"]),
        ('["limit"]', [10]),
        ("$.a-b.$", [1]),
        ("$.a-b.0", [2]),
        ("$.items.[0].name", ["pen"]),
        ("$.items[?@.tags[*] == 'blue'].name", ["pen", "map"]),
    ],
)
def test_jsonpath_accepts_redisjson_legacy_and_nonstandard_syntax(
    path: str, values: list[Any]
) -> None:
    assert matching_values(path) == values


def test_jsonpath_regex_matches_substrings_and_invalid_regex_matches_nothing() -> None:
    pytest.importorskip("re2")
    assert matching_values("$.items[?@.name =~ 'n'].name") == ["pen", "ink"]
    assert matching_values("$.items[?match(@.name, 'n')].name") == []
    assert matching_values("$.items[?@.name =~ '['].name") == []


@pytest.mark.parametrize(
    ("path", "place"),
    [
        ("", 2),
        ("$.", 2),
        ("$.items[", 8),
        ("$.items[01]", 9),
        ("$.a b", 3),
        ("$[?@.a ==]", 9),
        ("$[?1]", 4),
        ("$['a]", 2),
        ("$[9007199254740993]", 18),
        ("$[?nothing(@)]", 11),
    ],
)
def test_jsonpath_syntax_error_reports_position(path: str, place: int) -> None:
    with pytest.raises(Error, match=f"at position {place}"):
        parse_path_argument(path.encode())
