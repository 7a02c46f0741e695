"""Geohash arithmetic. See `geohash.py` for the documentation."""

from libc.math cimport asin, cos, fabs, sin, sqrt

cdef enum:
    STEPS_MAX = 26

cdef double DEGREE = 3.141592653589793 / 180.0
cdef double EARTH_RADIUS = 6372797.560856
cdef double MERCATOR_MAX = 20037726.37
cdef double SOUTH_LIMIT = LATITUDE_MINIMUM
cdef double NORTH_LIMIT = LATITUDE_MAXIMUM
cdef uint64_t EVEN_BITS = 0x5555555555555555u

cdef struct Position:
    double longitude
    double latitude

cdef struct ScoreRange:
    double min_score, max_score

cdef struct Box:
    double west
    double east
    double south
    double north


# --- bits -----------------------------------------------------------------------------------------


cdef inline uint64_t interleave_bits(uint64_t value) noexcept:
    """Spread the bits of a 32-bit number over the even bits of a 64-bit word."""
    value = (value | value << 16) & 0x0000FFFF0000FFFFu
    value = (value | value << 8) & 0x00FF00FF00FF00FFu
    value = (value | value << 4) & 0x0F0F0F0F0F0F0F0Fu
    value = (value | value << 2) & 0x3333333333333333u
    return (value | value << 1) & EVEN_BITS


cdef inline uint32_t deinterleave_bits(uint64_t value) noexcept:
    """Extract the even bits of a word. This is the inverse of `interleave_bits`."""
    value &= EVEN_BITS
    value = (value | value >> 1) & 0x3333333333333333u
    value = (value | value >> 2) & 0x0F0F0F0F0F0F0F0Fu
    value = (value | value >> 4) & 0x00FF00FF00FF00FFu
    value = (value | value >> 8) & 0x0000FFFF0000FFFFu
    return <uint32_t>(value | value >> 16)


cdef uint64_t encode_cell(Position at, int steps, double south, double north) noexcept:
    cdef double cells = 1 << steps
    cdef double up = (at.latitude - south) / (north - south) * cells
    cdef double across = (at.longitude + 180.0) / 360.0 * cells
    # The center of a polygon may lie beyond the southern limit.
    return interleave_bits(<uint64_t><int64_t>up) | interleave_bits(<uint64_t><int64_t>across) << 1


cdef Box area_of(uint64_t bits, int steps) noexcept:
    cdef uint32_t x = deinterleave_bits(bits >> 1)
    cdef uint32_t y = deinterleave_bits(bits)
    cdef double cells = 1 << steps
    cdef double height = NORTH_LIMIT - SOUTH_LIMIT
    cdef Box box
    box.west = -180.0 + x / cells * 360.0
    box.east = -180.0 + <uint32_t>(x + 1) / cells * 360.0
    box.south = SOUTH_LIMIT + y / cells * height
    box.north = SOUTH_LIMIT + <uint32_t>(y + 1) / cells * height
    return box


cdef uint64_t to_unsigned(double value) noexcept:
    if -9223372036854775808.0 <= value < 0:
        return <uint64_t><int64_t>value
    if 0 <= value < 18446744073709551616.0:
        return <uint64_t>value
    return 0 if value > 0 else <uint64_t>1 << 63


# --- single positions -----------------------------------------------------------------------------


cdef Position position_of(double score) noexcept:
    cdef Box box = area_of(to_unsigned(score), STEPS_MAX)
    cdef Position position
    position.longitude = min(180.0, max(-180.0, (box.west + box.east) / 2))
    position.latitude = min(NORTH_LIMIT, max(SOUTH_LIMIT, (box.south + box.north) / 2))
    return position


cdef inline double latitude_distance(double latitude, double other) noexcept:
    """Return the distance in meters between two latitudes."""
    return EARTH_RADIUS * fabs(other * DEGREE - latitude * DEGREE)


cdef double distance(Position one, Position other) noexcept:
    cdef double v = sin((other.longitude * DEGREE - one.longitude * DEGREE) / 2)
    cdef double u
    cdef double a
    if v == 0.0:
        return latitude_distance(one.latitude, other.latitude)
    u = sin((other.latitude * DEGREE - one.latitude * DEGREE) / 2)
    a = u * u + cos(one.latitude * DEGREE) * cos(other.latitude * DEGREE) * v * v
    return 2.0 * EARTH_RADIUS * asin(min(1.0, sqrt(a)))


# --- searching ------------------------------------------------------------------------------------


cdef uint64_t shifted_coordinate(uint64_t bits, int steps, int by, uint64_t mask) noexcept:
    """Return one coordinate of the cell at offset `by`, wrapping around at the edges."""
    if not by:
        return bits & mask
    mask &= (<uint64_t>1 << 2 * steps) - 1
    if by > 0:
        return (bits | ~mask) + (mask & (0 - mask)) & mask
    return (bits & mask) - (mask & (0 - mask)) & mask


cdef inline uint64_t neighbour_of(uint64_t bits, int steps, int x, int y) noexcept:
    return shifted_coordinate(bits, steps, x, EVEN_BITS << 1) | shifted_coordinate(
        bits, steps, y, EVEN_BITS)


cdef int steps_for(double reach, double latitude) noexcept:
    cdef int steps = 1
    if reach == 0:
        return STEPS_MAX
    while reach < MERCATOR_MAX:
        reach *= 2
        steps += 1
    steps -= 2
    if fabs(latitude) > 66:
        steps -= 1
    if fabs(latitude) > 80:
        steps -= 1
    return max(1, min(STEPS_MAX, steps))


cdef ScoreRange scores_of(uint64_t bits, int steps) noexcept:
    cdef int shift = 2 * (STEPS_MAX - steps)
    cdef ScoreRange found
    found.min_score = <double>(bits << shift)
    found.max_score = <double>((bits + 1) << shift)
    return found


cdef int score_ranges_covering(Position middle, double half_width, double half_height, double reach,
                       ScoreRange *ranges) noexcept:
    """Store up to nine score ranges in `ranges`, and return their count."""
    cdef double up = half_height / EARTH_RADIUS / DEGREE
    cdef double edge = middle.latitude + (-up if middle.latitude < 0 else up)
    cdef double across = half_width / EARTH_RADIUS / cos(edge * DEGREE) / DEGREE
    cdef double west = middle.longitude - across
    cdef double east = middle.longitude + across
    cdef double south = middle.latitude - up
    cdef double north = middle.latitude + up
    cdef int steps = steps_for(reach, middle.latitude)
    cdef int count = 1
    cdef int index
    cdef int x
    cdef int y
    cdef uint64_t cell = encode_cell(middle, steps, SOUTH_LIMIT, NORTH_LIMIT)
    cdef uint64_t other
    cdef uint64_t last = 0
    cdef bint has_last = False
    cdef int *xs = [0, 0, 1, -1, 1, -1, 1, -1]
    cdef int *ys = [1, -1, 0, 0, 1, 1, -1, -1]
    cdef Box box
    if steps > 1 and (
            area_of(neighbour_of(cell, steps, 0, 1), steps).north < north
            or area_of(neighbour_of(cell, steps, 0, -1), steps).south > south
            or area_of(neighbour_of(cell, steps, 1, 0), steps).east < east
            or area_of(neighbour_of(cell, steps, -1, 0), steps).west > west):
        steps -= 1
        cell = encode_cell(middle, steps, SOUTH_LIMIT, NORTH_LIMIT)
    box = area_of(cell, steps)
    ranges[0] = scores_of(cell, steps)
    for index in range(8):
        x, y = xs[index], ys[index]
        if steps >= 2 and (
                (x < 0 and box.west < west) or (x > 0 and box.east > east)
                or (y < 0 and box.south < south) or (y > 0 and box.north > north)):
            continue
        other = neighbour_of(cell, steps, x, y)
        if not has_last or other != last:
            ranges[count] = scores_of(other, steps)
            if ranges[count - 1].max_score == ranges[count].min_score:
                ranges[count - 1].max_score = ranges[count].max_score
            else:
                count += 1
            has_last = True
            last = other
    return count
