"""Point-in-polygon tests. A position is inside if an odd number of edges lie to its east.

With thousands of positions and edges, testing every pair takes a minute. Instead, positions are
divided into bands of similar latitude, and edges into groups of similar slope. When projected along
a group's slope, most positions in a band are clearly on one side of an edge, so only the few
remaining positions need an exact test.
"""

from bisect import bisect_left
from collections.abc import Sequence
from itertools import pairwise
from typing import Final

#: Longitude and latitude.
Position = tuple[float, float]
#: The slope (degrees of longitude per degree of latitude), the lowest and highest latitude, one
#: endpoint, and the vector to the other endpoint.
_Edge = tuple[float, float, float, float, float, float, float]

#: The number of positions in a band.
POSITIONS_PER_LATITUDE_BAND: Final = 256
#: The number of edges in a group.
_EDGES_PER_SLOPE_GROUP: Final = 512
#: Clamp slopes, which could be infinite for nearly horizontal edges.
_SLOPE_MAXIMUM: Final = 1e9
#: An upper bound on the rounding error when projecting a position along a slope of 1.
_ROUNDING_MARGIN: Final = 1e-9


class PolygonEdges:
    """The edges of a polygon, which may cross each other."""

    def __init__(self, corners: Sequence[Position]) -> None:
        # Skip horizontal edges, which are never counted as east of a position.
        edges = sorted(
            _make_edge(*start, *end)
            for start, end in pairwise([corners[-1], *corners])
            if start[1] != end[1]
        )
        self._edge_groups = [
            edges[first : first + _EDGES_PER_SLOPE_GROUP]
            for first in range(0, len(edges), _EDGES_PER_SLOPE_GROUP)
        ]
        self.count = len(edges)

    def inside_flags(self, positions: Sequence[Position]) -> bytearray:
        """Return one byte per position: 1 if it's inside the polygon, otherwise 0."""
        are_inside = bytearray(len(positions))
        by_latitude = sorted(range(len(positions)), key=lambda index: positions[index][1])
        for first in range(0, len(positions), POSITIONS_PER_LATITUDE_BAND):
            band = by_latitude[first : first + POSITIONS_PER_LATITUDE_BAND]
            for edges in self._edge_groups:
                parities = _crossing_parities([positions[index] for index in band], edges)
                for index, parity in zip(band, parities, strict=True):
                    are_inside[index] ^= parity
        return are_inside


def _make_edge(x: float, y: float, next_x: float, next_y: float) -> _Edge:
    width, height = next_x - x, next_y - y
    slope = max(-_SLOPE_MAXIMUM, min(_SLOPE_MAXIMUM, width / height))
    return slope, min(y, next_y), max(y, next_y), x, y, width, height


def _crossing_parities(band: list[Position], edges: list[_Edge]) -> bytearray:
    """Return the parity of the number of edges to the east of each position.

    `band` must be sorted from south to north.
    """
    south = band[0][1]
    north = band[-1][1]
    slope = edges[len(edges) // 2][0]
    margin = _ROUNDING_MARGIN * (1 + abs(slope))
    offsets = [longitude - slope * latitude for longitude, latitude in band]
    west_to_east = sorted(range(len(band)), key=offsets.__getitem__)
    offsets.sort()
    # Item n is 1 if an odd number of edges are to the east of exactly the n westernmost positions.
    parity_flips = bytearray(len(band) + 1)
    for _, low, high, x, y, width, height in edges:
        if high <= south or low > north:
            continue
        bottom = south if south > low else low
        top = north if north < high else high
        west = width * (bottom - y) / height + x - slope * bottom
        east = width * (top - y) / height + x - slope * top
        if west > east:
            west, east = east, west
        first, last = bisect_left(offsets, west - margin), bisect_left(offsets, east + margin)
        if low <= south and north < high:
            parity_flips[first] ^= 1
        else:
            first = 0
        for rank in range(first, last):
            longitude, latitude = band[west_to_east[rank]]
            # Use the same arithmetic as Valkey, to get the same results for positions on an edge.
            if low <= latitude < high and longitude < width * (latitude - y) / height + x:
                parity_flips[rank] ^= 1
                parity_flips[rank + 1] ^= 1
    parities = bytearray(len(band))
    parity = 0
    for rank in reversed(range(len(band))):
        parity ^= parity_flips[rank + 1]
        parities[west_to_east[rank]] = parity
    return parities
