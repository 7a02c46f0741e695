"""Tests for geospatial commands: polygon searches and extreme coordinates."""

import pytest

from ...support.memory_node import DecodedReply, Failure, MemoryNode

SYNTAX_ERROR = Failure("ERR syntax error")


@pytest.fixture
def node() -> MemoryNode:
    node = MemoryNode()
    node.call("GEOADD", "g", "13.361389", "38.115556", "p", "15.087269", "37.502669", "c")
    node.call("SET", "s", "text")
    node.take_batches()
    return node


BYPOLYGON_CASES: list[tuple[str, DecodedReply]] = [
    # Measured with Valkey 9.1.
    ("GEOSEARCH g BYPOLYGON 4 12 37 16 37 16 38.5 12 38.5 ASC WITHDIST",
     [[b"p", b"68130.5288"], [b"c", b"100176.3363"]]),
    ("GEOSEARCH g BYPOLYGON 3 13 37 16 37 14 39 WITHDIST", [[b"c", b"68853.1583"]]),
    ("GEOSEARCH g BYPOLYGON 3 13 37 16 37", Failure(
        "ERR GEOSEARCH BYPOLYGON must have at least 3 vertices")),
    ("GEOSEARCH g BYPOLYGON 2 13 37 16 37", Failure(
        "ERR GEOSEARCH BYPOLYGON must have at least 3 vertices")),
    ("GEOSEARCH g BYPOLYGON x 13 37 16 37 14 39", Failure("ERR invalid number of vertices")),
    ("GEOSEARCH g BYPOLYGON 2147483648 13 37 16 37 14 39", Failure(
        "ERR invalid number of vertices")),
    ("GEOSEARCHSTORE d g BYPOLYGON 2147483647 13 37 16 37 14 39", Failure(
        "ERR GEOSEARCH BYPOLYGON must have at least 3 vertices")),
    ("GEOSEARCH g BYPOLYGON 3 nan 37 16 37 14 39", Failure("ERR value is not a valid float")),
    # Edges that cross, no area at all, and a polygon that replaces another.
    ("GEOSEARCH g BYPOLYGON 4 12 37 16 39 16 37 12 39 ASC", [b"p", b"c"]),
    ("GEOSEARCH g BYPOLYGON 3 13 37 13 37 13 37", []),
    ("GEOSEARCH g BYPOLYGON 3 13 37 13 37 13 37 BYPOLYGON 3 13 37 16 37 14 39", [b"c"]),
    ("GEOSEARCH g BYPOLYGON 3 200 37 16 37 14 39", Failure(
        "ERR invalid longitude,latitude pair 200.000000,37.000000")),
    ("GEOSEARCH g FROMLONLAT 15 37 BYPOLYGON 3 13 37 16 37 14 39", SYNTAX_ERROR),
    ("GEOSEARCH g BYPOLYGON 3 13 37 16 37 14 39 FROMMEMBER p", SYNTAX_ERROR),
    ("GEOSEARCH g BYPOLYGON 3 13 37 16 37 14 39 BYRADIUS 5 km", SYNTAX_ERROR),
]  # fmt: skip


@pytest.mark.parametrize(("line", "reply"), BYPOLYGON_CASES)
def test_geosearch_bypolygon_returns_expected_results_and_errors(
    node: MemoryNode, line: str, reply: DecodedReply
) -> None:
    assert node.call(*line.split()) == reply


def test_georadius_finds_member_at_longitude_180(node: MemoryNode) -> None:
    # A longitude of exactly 180 makes a score with one bit too many, which searches must respect.
    node.call("GEOADD", "g", "180", "85", "n", "-0.127758", "51.507351", "l")
    assert node.call("GEORADIUS", "g", "180", "-33.5", "1000000", "km")[0] == b"n"
