"""Geohash arithmetic for positions, which are stored as sorted set scores.

* A score interleaves 26 bits of longitude and 26 bits of latitude. Unlike standard geohashes, it
  uses the latitude range of Web Mercator.
* A *cell* is the rectangle of all positions whose scores share a prefix. As in Redis, `steps` is
  the number of bits per coordinate in that prefix.
* Calculations use C double arithmetic in the same order as Redis, because that affects the last
  printed digit and which members at the edge of an area match. These functions return NaN or
  infinity wherever C does (in a search with an infinite radius), rather than raising an exception.
"""

import math
from typing import Final, NamedTuple

import attrs

from ...errors import NOT_A_FLOAT, CommandError
from ...values.numbers import parse_float
from ..call.call import Slice
from ..state import LATITUDE_MAXIMUM, LATITUDE_MINIMUM

LONGITUDE_MINIMUM = -180.0
LONGITUDE_MAXIMUM = 180.0
_EARTH_RADIUS_METERS = 6372797.560856
_MERCATOR_MAXIMUM = 20037726.37
_RADIANS_PER_DEGREE = math.pi / 180.0
_BITS_PER_COORDINATE_MAX = 26
_EVEN_BITS = 0x5555555555555555
_UINT64_MASK = 2**64 - 1
_UINT32_MASK = 2**32 - 1

#: The (longitude, latitude) offsets of the neighboring cells, in Redis' order.
_NEIGHBOURS: Final = (
    (0, 1),
    (0, -1),
    (1, 0),
    (-1, 0),
    (1, 1),
    (-1, 1),
    (1, -1),
    (-1, -1),
)


class GeoMatch(NamedTuple):
    """A member within the area of a search."""

    member: bytes
    score: float
    longitude: float
    latitude: float
    #: The distance from the center.
    meters: float


class _Bounds(NamedTuple):
    """The edges of a cell or of an area, in degrees."""

    west: float
    east: float
    south: float
    north: float


# --- single positions ----------------------------------------------------------------------------


def encode_position(
    longitude: float,
    latitude: float,
    south: float = LATITUDE_MINIMUM,
    north: float = LATITUDE_MAXIMUM,
) -> int:
    """Return the score of a valid position. Standard geohashes use other latitude limits."""
    return _encode(longitude, latitude, _BITS_PER_COORDINATE_MAX, south, north)


def decode_position(score: float) -> tuple[float, float]:
    """Return the longitude and latitude that a score encodes. Any number is accepted."""
    bounds = _cell_bounds(_Cell(_to_unsigned(score), _BITS_PER_COORDINATE_MAX))
    return (
        min(LONGITUDE_MAXIMUM, max(LONGITUDE_MINIMUM, (bounds.west + bounds.east) / 2)),
        min(LATITUDE_MAXIMUM, max(LATITUDE_MINIMUM, (bounds.south + bounds.north) / 2)),
    )


def distance_meters(
    longitude: float, latitude: float, other_longitude: float, other_latitude: float
) -> float:
    """Return the great-circle distance between two points, using the haversine formula."""
    v = math.sin((other_longitude * _RADIANS_PER_DEGREE - longitude * _RADIANS_PER_DEGREE) / 2)
    if v == 0.0:
        return _latitude_distance_meters(latitude, other_latitude)
    radians = latitude * _RADIANS_PER_DEGREE
    other_radians = other_latitude * _RADIANS_PER_DEGREE
    u = math.sin((other_radians - radians) / 2)
    a = u * u + math.cos(radians) * math.cos(other_radians) * v * v
    # For antipodal points, rounding may produce a value above 1, for which asin() is undefined.
    return 2.0 * _EARTH_RADIUS_METERS * math.asin(min(1.0, math.sqrt(a)))


def _latitude_distance_meters(latitude: float, other_latitude: float) -> float:
    return _EARTH_RADIUS_METERS * abs(
        other_latitude * _RADIANS_PER_DEGREE - latitude * _RADIANS_PER_DEGREE
    )


def read_position(longitude_text: bytes, latitude_text: bytes) -> tuple[float, float]:
    """Parse and validate a longitude and a latitude from a request."""
    longitude, latitude = parse_float(longitude_text), parse_float(latitude_text)
    if longitude is None or latitude is None:
        raise NOT_A_FLOAT
    if not (
        LONGITUDE_MINIMUM <= longitude <= LONGITUDE_MAXIMUM
        and LATITUDE_MINIMUM <= latitude <= LATITUDE_MAXIMUM
    ):
        pair = "%f,%f" % (longitude, latitude)  # noqa: UP031  C's notation, however large
        raise CommandError(b"ERR invalid longitude,latitude pair " + pair.encode())
    return longitude, latitude


def parse_position_to_score(longitude: Slice, latitude: Slice) -> float:
    """Parse a position from a request and return its score."""
    return float(encode_position(*read_position(longitude, latitude)))


# --- searching -----------------------------------------------------------------------------------


def members_in_circle(
    members: list[bytes],
    scores: list[float],
    center: tuple[float, float],
    radius_meters: float,
    limit: int = 0,
) -> list[GeoMatch]:
    """Return the members within a circle, up to `limit` (0 for no limit)."""
    found: list[GeoMatch] = []
    for member, score in zip(members, scores, strict=True):
        longitude, latitude = decode_position(score)
        meters = distance_meters(*center, longitude, latitude)
        if not meters > radius_meters:
            found.append(GeoMatch(member, score, longitude, latitude, meters))
            if len(found) == limit:
                break
    return found


def members_in_box(
    members: list[bytes],
    scores: list[float],
    center: tuple[float, float],
    sides_meters: tuple[float, float],
    limit: int = 0,
) -> list[GeoMatch]:
    """Return the members within a box, up to `limit` (0 for no limit)."""
    found: list[GeoMatch] = []
    width, height = sides_meters
    center_longitude, center_latitude = center
    for member, score in zip(members, scores, strict=True):
        longitude, latitude = decode_position(score)
        if (
            _latitude_distance_meters(latitude, center_latitude) > height / 2
            or distance_meters(longitude, latitude, center_longitude, latitude) > width / 2
        ):
            continue
        meters = distance_meters(*center, longitude, latitude)
        found.append(GeoMatch(member, score, longitude, latitude, meters))
        if len(found) == limit:
            break
    return found


def score_ranges_covering(
    center: tuple[float, float], half_sides_meters: tuple[float, float], reach_meters: float
) -> list[tuple[float, float]]:
    """Return the score ranges [start, stop) of the cells that cover an area.

    The order and the rules for skipping cells match Redis, as both affect unsorted replies.
    """
    _, latitude = center
    area = _bounding_box(center, half_sides_meters)
    cell = _cell_of(center, estimate_bits_per_coordinate(reach_meters, latitude))
    if cell.bits_per_coordinate > 1 and _is_cell_too_small(cell, area):
        cell = _cell_of(center, cell.bits_per_coordinate - 1)
    bounds = _cell_bounds(cell)
    ranges = [_score_range(cell)]
    # Cells can repeat for a very large area. Redis only skips consecutive duplicates.
    last: _Cell | None = None
    for x, y in _NEIGHBOURS:
        if cell.bits_per_coordinate > 1 and _is_neighbor_outside(bounds, x, y, area):
            continue
        neighbour = cell.neighbor(x, y)
        if neighbour != last:
            start, end = _score_range(neighbour)
            if ranges[-1][1] == start:
                # Merge adjacent ranges. This yields the same members in the same order.
                start, _ = ranges.pop()
            ranges.append((start, end))
            last = neighbour
    return ranges


def _is_neighbor_outside(cell_bounds: _Bounds, x: int, y: int, area: _Bounds) -> bool:
    """Return whether the area ends within a cell, in the direction of one of its neighbors."""
    return (
        (x < 0 and cell_bounds.west < area.west)
        or (x > 0 and cell_bounds.east > area.east)
        or (y < 0 and cell_bounds.south < area.south)
        or (y > 0 and cell_bounds.north > area.north)
    )


def _bounding_box(center: tuple[float, float], half_sides_meters: tuple[float, float]) -> _Bounds:
    longitude, latitude = center
    half_width, half_height = half_sides_meters
    latitude_delta = half_height / _EARTH_RADIUS_METERS / _RADIANS_PER_DEGREE
    # The edge nearer the pole spans more degrees, because a degree of longitude is shorter there.
    edge = latitude + (-latitude_delta if latitude < 0 else latitude_delta)
    longitude_delta = (
        half_width
        / _EARTH_RADIUS_METERS
        / _cosine(edge * _RADIANS_PER_DEGREE)
        / _RADIANS_PER_DEGREE
    )
    return _Bounds(
        west=longitude - longitude_delta,
        east=longitude + longitude_delta,
        south=latitude - latitude_delta,
        north=latitude + latitude_delta,
    )


def estimate_bits_per_coordinate(reach_meters: float, latitude: float) -> int:
    """Return the number of bits per coordinate at which nine cells cover an area."""
    if reach_meters == 0:
        return _BITS_PER_COORDINATE_MAX
    steps = 1
    while reach_meters < _MERCATOR_MAXIMUM:
        reach_meters *= 2
        steps += 1
    steps -= 2
    # Cells get narrower toward the poles.
    if abs(latitude) > 66:
        steps -= 1
    if abs(latitude) > 80:
        steps -= 1
    return max(1, min(_BITS_PER_COORDINATE_MAX, steps))


@attrs.frozen(slots=True)
class _Cell:
    """The positions whose geohash starts with `bits`."""

    bits: int
    bits_per_coordinate: int

    def neighbor(self, x: int, y: int) -> _Cell:
        """Return the cell `x` cells east and `y` cells north, wrapping around at the edges."""
        return _Cell(
            self._step_coordinate_bits(x, _EVEN_BITS << 1)
            | self._step_coordinate_bits(y, _EVEN_BITS),
            self.bits_per_coordinate,
        )

    def _step_coordinate_bits(self, by: int, mask: int) -> int:
        if not by:
            # A longitude of exactly 180 overflows into an extra bit. Keep that bit unless the cell
            # moves east or west.
            return self.bits & mask
        mask &= (1 << 2 * self.bits_per_coordinate) - 1
        if by > 0:
            # Set the other coordinate's bits so that carries propagate through them.
            return (self.bits | ~mask) + (mask & -mask) & mask
        return (self.bits & mask) - (mask & -mask) & mask


def _cell_of(center: tuple[float, float], steps: int) -> _Cell:
    return _Cell(_encode(*center, steps, LATITUDE_MINIMUM, LATITUDE_MAXIMUM), steps)


def _is_cell_too_small(cell: _Cell, area: _Bounds) -> bool:
    """Return whether the nine cells might not reach the edges of the bounding box."""
    return (
        _cell_bounds(cell.neighbor(0, 1)).north < area.north
        or _cell_bounds(cell.neighbor(0, -1)).south > area.south
        or _cell_bounds(cell.neighbor(1, 0)).east < area.east
        or _cell_bounds(cell.neighbor(-1, 0)).west > area.west
    )


def _score_range(cell: _Cell) -> tuple[float, float]:
    shift = 2 * (_BITS_PER_COORDINATE_MAX - cell.bits_per_coordinate)
    return (
        float(cell.bits << shift & _UINT64_MASK),
        float((cell.bits + 1) << shift & _UINT64_MASK),
    )


# --- bits ----------------------------------------------------------------------------------------


def _encode(longitude: float, latitude: float, steps: int, south: float, north: float) -> int:
    cells = 1 << steps
    latitude_offset = (latitude - south) / (north - south) * cells
    longitude_offset = (longitude - LONGITUDE_MINIMUM) / (LONGITUDE_MAXIMUM - LONGITUDE_MINIMUM)
    return (
        _interleave_bits(int(latitude_offset))
        | _interleave_bits(int(longitude_offset * cells)) << 1
    )


def _cell_bounds(cell: _Cell) -> _Bounds:
    x, y = _deinterleave_bits(cell.bits >> 1), _deinterleave_bits(cell.bits)
    cells = 1 << cell.bits_per_coordinate
    width = LONGITUDE_MAXIMUM - LONGITUDE_MINIMUM
    height = LATITUDE_MAXIMUM - LATITUDE_MINIMUM
    # Redis adds the 1 in 32-bit arithmetic.
    return _Bounds(
        west=LONGITUDE_MINIMUM + x / cells * width,
        east=LONGITUDE_MINIMUM + (x + 1 & _UINT32_MASK) / cells * width,
        south=LATITUDE_MINIMUM + y / cells * height,
        north=LATITUDE_MINIMUM + (y + 1 & _UINT32_MASK) / cells * height,
    )


_INTERLEAVE_SHIFTS_AND_MASKS = (
    (16, 0x0000FFFF0000FFFF),
    (8, 0x00FF00FF00FF00FF),
    (4, 0x0F0F0F0F0F0F0F0F),
    (2, 0x3333333333333333),
    (1, _EVEN_BITS),
)


def _interleave_bits(value: int) -> int:
    """Spread the bits of a 32-bit number over the even bits of a 64-bit word."""
    for shift, mask in _INTERLEAVE_SHIFTS_AND_MASKS:
        value = (value | value << shift) & mask
    return value


def _deinterleave_bits(value: int) -> int:
    """Extract the even bits of a word. This is the inverse of `_interleave_bits`."""
    value &= _EVEN_BITS
    for (shift, _), (_, mask) in zip(
        reversed(_INTERLEAVE_SHIFTS_AND_MASKS), _DEINTERLEAVE_SHIFTS_AND_MASKS, strict=True
    ):
        value = (value | value >> shift) & mask
    return value


_DEINTERLEAVE_SHIFTS_AND_MASKS = (*reversed(_INTERLEAVE_SHIFTS_AND_MASKS[:-1]), (0, _UINT32_MASK))


def _to_unsigned(value: float) -> int:
    """Convert a double to uint64 as x86-64 does, including the cases undefined in C."""
    if -(2.0**63) <= value < 2.0**64:
        return int(value) & _UINT64_MASK
    return 0 if value > 0 else 1 << 63


def _cosine(angle: float) -> float:
    return math.cos(angle) if math.isfinite(angle) else math.nan
