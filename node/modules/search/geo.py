"""Geographic positions, written as `longitude,latitude`."""

from collections.abc import Mapping
from math import asin, cos, degrees, radians, sin, sqrt
from typing import Final

from ....extension import parse_float

GeoPosition = tuple[float, float]

#: The same radius that GEODIST uses.
_EARTH_RADIUS_M: Final = 6372797.560856
_LATITUDE_MAX: Final = 85.05112878
METERS_PER_UNIT: Final[Mapping[bytes, float]] = {
    b"m": 1,
    b"km": 1000,
    b"mi": 1609.34,
    b"ft": 0.3048,
}


def parse_position(text: bytes) -> GeoPosition:
    """Parse a position. Raise ValueError if it is invalid."""
    longitude, latitude = map(parse_float, text.replace(b",", b" ").split(maxsplit=2))
    return validate_geo_position(longitude, latitude)


def validate_geo_position(longitude: float | None, latitude: float | None) -> GeoPosition:
    """Return the coordinates as a position. Raise ValueError if they are invalid."""
    if longitude is None or latitude is None:
        raise ValueError("the value is not a geographic position")
    if not (abs(longitude) <= 180 and abs(latitude) <= _LATITUDE_MAX):
        raise ValueError("the coordinates are out of range")
    return longitude, latitude


def distance_m(one: GeoPosition, other: GeoPosition) -> float:
    """Return the great-circle distance in meters."""
    east = sin(radians(other[0] - one[0]) / 2)
    north = sin(radians(other[1] - one[1]) / 2)
    square = north**2 + cos(radians(one[1])) * cos(radians(other[1])) * east**2
    return 2 * _EARTH_RADIUS_M * asin(min(1, sqrt(square)))


def latitude_range(center: GeoPosition, radius_m: float) -> tuple[float, float]:
    """Return the latitude range that covers a circle, with a margin for rounding."""
    radius_degrees = degrees(radius_m / _EARTH_RADIUS_M) + 1e-9
    return center[1] - radius_degrees, center[1] + radius_degrees
