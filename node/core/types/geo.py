"""Geospatial searches and replies for the pure-Python core.

A search covers nine cells (see `geohash.py`) and collects members cell by cell.
"""

import math
from collections.abc import Sequence
from itertools import compress
from operator import attrgetter
from typing import Final

import attrs

from ...values.polygons import POSITIONS_PER_LATITUDE_BAND, PolygonEdges
from ..call.call import Call, Slice
from .geohash import (
    GeoMatch,
    decode_position,
    distance_meters,
    encode_position,
    members_in_box,
    members_in_circle,
    read_position,
    score_ranges_covering,
)
from .zsets import ZSetValue

_RADIANS_PER_DEGREE = math.pi / 180.0
_HASH_LENGTH = 11
_HASH_ALPHABET = b"0123456789bcdefghjkmnpqrstuvwxyz"

#: The shapes of search areas.
CIRCLE: Final = 1
BOX: Final = 2
POLYGON: Final = 3


# --- replies -------------------------------------------------------------------------------------


def geohash_text(score: float) -> bytes:
    """Return the standard geohash for a score. Its eleventh character is always 0."""
    bits = encode_position(*decode_position(score), -90.0, 90.0)
    indexes = [bits >> 52 - 5 * position & 0x1F for position in range(1, _HASH_LENGTH)]
    return bytes([_HASH_ALPHABET[index] for index in indexes]) + b"0"


def format_distance(distance: float) -> bytes:
    """Format a distance, rounded half to even to four decimal places."""
    scaled = round(distance * 10000.0)
    whole, fraction = divmod(scaled, 10000)
    return b"%d.%04d" % (whole, fraction)


def reply_geohash(call: Call, score: float) -> None:
    """Reply with the geohash of a position."""
    call.reply_bulk(geohash_text(score))


def reply_distance(call: Call, distance: float) -> None:
    """Reply with a distance."""
    call.reply_bulk(format_distance(distance))


def reply_position(call: Call, score: float) -> None:
    """Reply with a longitude and a latitude."""
    call.reply_array(2)
    for degrees in decode_position(score):
        call.reply_double(degrees)


def meters_between(score: float, other: float) -> float:
    """Return the distance in meters between the positions that two scores encode."""
    return distance_meters(*decode_position(score), *decode_position(other))


# --- areas ---------------------------------------------------------------------------------------


@attrs.frozen(slots=True)
class Circle:
    """A circular search area. The radius is in units of `unit_meters`."""

    center: tuple[float, float]
    radius: float
    unit_meters: float = 1.0

    def half_sides_meters(self) -> tuple[float, float]:
        """Return half the width and half the height of the bounding box."""
        radius_meters = self.unit_meters * self.radius
        return radius_meters, radius_meters

    def max_distance_meters(self) -> float:
        """Return the maximum distance from the center to any point in the area."""
        return self.radius * self.unit_meters

    def members_inside(
        self, members: list[bytes], scores: list[float], limit: int
    ) -> list[GeoMatch]:
        """Return the members within the area, up to `limit` (0 for no limit)."""
        return members_in_circle(members, scores, self.center, self.max_distance_meters(), limit)


@attrs.frozen(slots=True)
class Rectangle:
    """A rectangular search area. The width and height are in units of `unit_meters`."""

    center: tuple[float, float]
    width: float
    height: float
    unit_meters: float = 1.0

    def half_sides_meters(self) -> tuple[float, float]:
        """Return half the width and half the height."""
        return self.unit_meters * (self.width / 2), self.unit_meters * (self.height / 2)

    def max_distance_meters(self) -> float:
        """Return the distance from the center to the corners."""
        half_width = self.width / 2
        half_height = self.height / 2
        return math.sqrt(half_width * half_width + half_height * half_height) * self.unit_meters

    def members_inside(
        self, members: list[bytes], scores: list[float], limit: int
    ) -> list[GeoMatch]:
        """Return the members within the area, up to `limit` (0 for no limit)."""
        sides_meters = self.width * self.unit_meters, self.height * self.unit_meters
        return members_in_box(members, scores, self.center, sides_meters, limit)


class Polygon:
    """A search area whose edges are straight on a map. Distances are from its center."""

    def __init__(self, vertices: Sequence[tuple[float, float]]) -> None:
        # As in Valkey, the center is the mean of the vertices in 3D space.
        x = 0.0
        y = 0.0
        z = 0.0
        for longitude, latitude in vertices:
            across = longitude * _RADIANS_PER_DEGREE
            up = latitude * _RADIANS_PER_DEGREE
            x += math.cos(up) * math.cos(across)
            y += math.cos(up) * math.sin(across)
            z += math.sin(up)
        self.center = (
            math.atan2(y, x) / _RADIANS_PER_DEGREE,
            math.atan2(z, math.hypot(x, y)) / _RADIANS_PER_DEGREE,
        )
        self._max_distance_meters = max(
            distance_meters(*self.center, *vertex) for vertex in vertices
        )
        self.edges = PolygonEdges(vertices)

    def half_sides_meters(self) -> tuple[float, float]:
        """Return half the width and half the height of a box that encloses the area."""
        return self._max_distance_meters, self._max_distance_meters

    def max_distance_meters(self) -> float:
        """Return the distance from the center to the farthest vertex."""
        return self._max_distance_meters

    def members_inside(
        self, members: list[bytes], scores: list[float], limit: int
    ) -> list[GeoMatch]:
        """Return the members within the area, up to `limit` (0 for no limit)."""
        found: list[GeoMatch] = []
        # Use larger batches for polygons with many edges, to amortize the cost of visiting each
        # edge.
        size = max(POSITIONS_PER_LATITUDE_BAND, self.edges.count)
        for start in range(0, len(members), size):
            part = slice(start, start + size)
            some = members_in_circle(members[part], scores[part], self.center, math.inf)
            positions = [(each.longitude, each.latitude) for each in some]
            found += compress(some, self.edges.inside_flags(positions))
            if limit and len(found) >= limit:
                return found[:limit]
        return found


# --- searching -----------------------------------------------------------------------------------


class GeoSearch:
    """The options of a geospatial search and, after `run`, its results."""

    def __init__(self) -> None:
        #: How the center was specified, or 0 if it hasn't been yet.
        self.center_kind = 0
        #: The shape of the area, or 0 if not set yet. For a circle, `width` is the radius.
        self.shape = 0
        self.width = 0.0
        self.height = 0.0
        #: The length of the unit, in meters.
        self.unit_meters = 1.0
        #: The maximum number of results (0 for no limit), and whether any matches are acceptable
        #: rather than only the nearest.
        self.limit = 0
        self.has_any_option = False
        #: The sort order: 1 for nearest first, -1 for farthest first, 0 for unsorted.
        self.sort_direction = 0
        #: The fields to include in the reply, and whether to store distances instead of positions.
        self.shows_distance = False
        self.shows_hash = False
        self.shows_coordinates = False
        self.stores_distance = False
        self._center = (0.0, 0.0)
        self._polygon_vertices: list[tuple[float, float]] = []
        self._polygon: Polygon | None = None
        self._matches: list[GeoMatch] = []

    def set_center(self, longitude: Slice, latitude: Slice) -> None:
        """Set the center from the coordinates in a request."""
        self._center = read_position(longitude, latitude)

    def set_center_from_score(self, score: float) -> None:
        """Set the center to the position of a member."""
        self._center = decode_position(score)

    def begin_polygon(self) -> None:
        """Start a new polygon, discarding any previous vertices."""
        self._polygon_vertices = []

    def add_vertex(self, longitude: Slice, latitude: Slice) -> None:
        """Add a vertex to the polygon."""
        self._polygon_vertices.append(read_position(longitude, latitude))

    def end_polygon(self) -> None:
        """Finish the polygon and make it the search area."""
        self.shape = POLYGON
        self._polygon = Polygon(self._polygon_vertices)

    def _area(self) -> Circle | Rectangle | Polygon:
        if self._polygon is not None:
            return self._polygon
        if self.shape == BOX:
            return Rectangle(self._center, self.width, self.height, self.unit_meters)
        return Circle(self._center, self.width, self.unit_meters)

    def run(self, zset: ZSetValue) -> None:
        """Run the search on a sorted set."""
        if not zset:
            return
        area = self._area()
        pairs = [
            pair
            for min_score, max_score in score_ranges_covering(
                area.center, area.half_sides_meters(), area.max_distance_meters()
            )
            for pair in zset.pairs(
                zset.rank_of_score(min_score, is_after=False),
                zset.rank_of_score(max_score, is_after=False),
            )
        ]
        members = [member for member, _ in pairs]
        scores = [score for _, score in pairs]
        found = area.members_inside(members, scores, self.limit if self.has_any_option else 0)
        if self.sort_direction or (self.limit and not self.has_any_option):
            # A limit without a sort order implies the nearest members.
            found.sort(key=attrgetter("meters"), reverse=self.sort_direction < 0)
        self._matches = found[: self.limit] if self.limit else found

    @property
    def result_count(self) -> int:
        """The number of members found."""
        return len(self._matches)

    def result_member(self, index: int) -> Slice:
        """Return the name of a result."""
        return self._matches[index].member

    def result_score(self, index: int) -> float:
        """Return the score of a result, which encodes its position."""
        return self._matches[index].score

    def geohash_as_integer(self, index: int) -> int:
        """Return the score of a result as an integer."""
        return int(self.result_score(index))

    def result_distance(self, index: int) -> float:
        """Return the distance of a result from the center, in the requested unit."""
        return self._matches[index].meters / self.unit_meters
