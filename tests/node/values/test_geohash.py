"""Tests of geohash positions, distances and polygon searches, partly compared with a real Redis
server.
"""

import math
import random
from itertools import pairwise

import pytest

from clustrio.node.core import LATITUDE_MINIMUM
from clustrio.node.core.types.geo import Polygon, format_distance, geohash_text
from clustrio.node.core.types.geohash import decode_position, distance_meters, encode_position
from clustrio.node.values.numbers import format_double_shortest

from .conftest import RedisOracle


@pytest.mark.redis_model
def test_geohash_of_boundary_positions_and_invalid_scores_matches_redis(
    oracle: RedisOracle,
) -> None:
    oracle("FLUSHALL")
    positions = [(x, y) for x in (-180.0, 0.0, 180.0) for y in (LATITUDE_MINIMUM, 0.0, 85.05112878)]
    for number, (longitude, latitude) in enumerate(positions):
        oracle("GEOADD", "g", repr(longitude), repr(latitude), number)
        reply = oracle("ZSCORE", "g", number)
        assert isinstance(reply, bytes)
        assert float(reply) == encode_position(longitude, latitude)
    forged = ["0", "-1", "1e30", "-1e30", "inf", "-inf", "9223372036854775808", "0.5", "1e19"]
    for text in forged:
        oracle("ZADD", "g", text, "f")
        position = decode_position(float(text))
        coordinates = [format_double_shortest(degrees) for degrees in position]
        assert oracle("GEOPOS", "g", "f") == [coordinates], text
        assert oracle("GEOHASH", "g", "f") == [geohash_text(float(text))], text
        other = decode_position(encode_position(0.0, 0.0))
        expected = format_distance(distance_meters(*other, *position))
        assert oracle("GEODIST", "g", "4", "f") == expected, text


Position = tuple[float, float]


def positions_inside_polygon(corners: list[Position], positions: list[Position]) -> list[Position]:
    scores = [float(encode_position(*position)) for position in positions]
    found = Polygon(corners).members_inside([b"m"] * len(positions), scores, 0)
    return [(longitude, latitude) for _, _, longitude, latitude, _ in found]


def test_self_intersecting_polygon_uses_even_odd_rule() -> None:
    star: list[Position] = [(0, 3), (2, -3), (-3, 1), (3, 1), (-2, -3)]
    inside = decode_position(encode_position(0, 2))
    assert positions_inside_polygon(star, [(0, 0), (0, 2), (0, 4)]) == [inside]


def is_inside(corners: list[Position], longitude: float, latitude: float) -> bool:
    """Return whether an odd number of edges lie to the east of a position."""
    to_the_east = [
        (y > latitude) != (next_y > latitude)
        and longitude < (next_x - x) * (latitude - y) / (next_y - y) + x
        for (x, y), (next_x, next_y) in pairwise([corners[-1], *corners])
    ]
    return sum(to_the_east) % 2 == 1


@pytest.mark.parametrize("count", [3, 9, 50, 700])
def test_polygon_search_matches_naive_ray_casting(count: int) -> None:
    rng = random.Random(count)
    # Many members share a position or a latitude, also with corners.
    positions = [
        decode_position(encode_position(rng.randrange(20), 40 + rng.randrange(200) / 10))
        for _ in range(1000)
    ]
    corners = [(rng.uniform(0, 20), rng.uniform(40, 60)) for _ in range(count)]
    corners[::2] = positions[: len(corners[::2])]
    for _, latitude in positions[: count // 9]:
        # An edge that is nearly horizontal.
        corners += [(0.0, latitude), (20.0, math.nextafter(latitude, 90.0))]
    expected = [position for position in positions if is_inside(corners, *position)]
    assert positions_inside_polygon(corners, positions) == expected


def test_polygon_search_does_not_compare_every_edge_with_every_member() -> None:
    comparisons = 0

    class Latitude(float):
        """The latitude of a corner, which notices when a position is compared with an edge."""

        def __rsub__(self, latitude: float) -> float:
            nonlocal comparisons
            comparisons += 1
            return latitude - float(self)

    rng = random.Random(1)
    positions = [(rng.uniform(0, 20), rng.uniform(40, 60)) for _ in range(2000)]
    zigzag: list[Position] = [
        (rng.uniform(0, 20), Latitude(40 + each % 2 * 20)) for each in range(1000)
    ]
    positions_inside_polygon(zigzag, positions)
    assert 0 < comparisons < 2000 * 1000 / 10
