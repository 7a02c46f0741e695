"""Vector storage and nearest-neighbor search. See `vectors.py` for the documentation.

`nearest` releases the GIL and takes no lock, so the event loop may add and remove rows during a
search. These rules make that safe:

* A block is never moved or freed while the table exists, and a search ignores the rows that were
  appended after it started. It therefore only reads rows that exist.
* `remove` only sets the row's document number to 0, and a search skips such rows.
* `add` may reuse that row, but document numbers only increase. The new number exceeds the search's
  `last_doc_id`, so the search still skips the row.
* If the search has already read the old number, it may return the removed document, with a distance
  computed from a partly overwritten vector. The caller must discard documents that no longer exist.
"""

from libc.float cimport DBL_MIN, FLT_MIN
from libc.math cimport INFINITY, NAN, ldexp, sqrt
from libc.stdint cimport int8_t, int16_t
from libc.stdlib cimport qsort

cdef extern from * nogil:
    """
    typedef float four_floats __attribute__((vector_size(16), aligned(4), may_alias));
    typedef double two_doubles __attribute__((vector_size(16), aligned(8), may_alias));
    """
    ctypedef float Floats "four_floats"
    ctypedef double Doubles "two_doubles"
    int popcount "__builtin_popcountll" (unsigned long long word64)

cdef extern from "Python.h":
    ctypedef struct View "Py_buffer":
        void *at "buf"
        Py_ssize_t size "len"
    int open_view "PyObject_GetBuffer" (object value, View *view, int flags) except -1
    void close_view "PyBuffer_Release" (View *view)

# 128-bit SIMD vectors, the width that every processor supports.
ctypedef fused Lanes:
    Floats
    Doubles

cdef enum:
    # A row holds a document number, followed by a vector zero-padded to a multiple of VECTOR_STEP.
    # VECTOR_START must be less than VECTOR_STEP: `_compare` counts the steps by dividing the size
    # of the whole row, and would otherwise read past the end of the vector.
    VECTOR_START = 16
    # The bytes that `distance_between` reads from each vector per iteration: four `Lanes`.
    VECTOR_STEP = 64
    VECTOR_BLOCK_BYTES = 262144
    # How far ahead of the current row a search prefetches.
    VECTOR_AHEAD_BYTES = 2048

cdef enum:
    # The component types of `parse_vector`. Any other code is read as UINT8, whose code is "B".
    # Cython crashes on a character literal in an enum unless it is cast.
    VECTOR_FLOAT64 = <char>c"d"
    VECTOR_FLOAT32 = <char>c"f"
    VECTOR_FLOAT16 = <char>c"e"
    VECTOR_BFLOAT16 = <char>c"E"
    VECTOR_INT8 = <char>c"b"

cdef struct Neighbor:
    double distance
    int64_t doc_id

cdef struct Neighbors:
    # Whenever the array fills up, only the nearest `count` are kept.
    Neighbor *found
    size_t size, capacity, count
    # A candidate is only added if it sorts before this bound.
    Neighbor farthest


cdef int compare_neighbors(const void *one, const void *other) noexcept nogil:
    cdef const Neighbor *first = <const Neighbor *>one
    cdef const Neighbor *second = <const Neighbor *>other
    if first.distance != second.distance:
        return -1 if first.distance < second.distance else 1
    return (first.doc_id > second.doc_id) - (first.doc_id < second.doc_id)


cdef void keep_nearest(Neighbors *near) noexcept nogil:
    qsort(near.found, near.size, sizeof(Neighbor), compare_neighbors)
    if near.size >= near.count:
        near.size = near.count
        near.farthest = near.found[near.count - 1]


cdef inline double distance_between(
        const Lanes *one, const Lanes *other, size_t steps, bint is_l2, const char *ahead
) noexcept nogil:
    # Use several accumulators so that each addition doesn't have to wait for the previous one.
    cdef Lanes[4] sums
    cdef Lanes a, b, c, d
    cdef float rounded
    memset(sums, 0, sizeof(sums))
    while steps:
        prefetch(ahead)
        if is_l2:
            a = one[0] - other[0]
            b = one[1] - other[1]
            c = one[2] - other[2]
            d = one[3] - other[3]
            a = a * a
            b = b * b
            c = c * c
            d = d * d
        else:
            a = one[0] * other[0]
            b = one[1] * other[1]
            c = one[2] * other[2]
            d = one[3] * other[3]
        sums[0] += a
        sums[1] += b
        sums[2] += c
        sums[3] += d
        one += 4
        other += 4
        ahead += VECTOR_STEP
        steps -= 1
    a = (sums[0] + sums[1]) + (sums[2] + sums[3])
    cdef const float *floats = <const float *>&a
    cdef const double *doubles = <const double *>&a
    if Lanes is Floats:
        rounded = floats[0] + floats[1] + floats[2] + floats[3]
        return rounded if is_l2 else <float>1 - rounded
    else:
        return doubles[0] + doubles[1] if is_l2 else 1 - (doubles[0] + doubles[1])


cdef inline size_t component_bytes(char kind) noexcept:
    if kind == VECTOR_FLOAT64:
        return 8
    if kind == VECTOR_FLOAT32:
        return 4
    return 2 if kind == VECTOR_FLOAT16 or kind == VECTOR_BFLOAT16 else 1


cdef float float_of_half(uint32_t bits) noexcept:
    """Decode an IEEE 754 half-precision float: 1 sign bit, 5 exponent bits and 10 mantissa bits."""
    cdef int exponent = bits >> 10 & 31
    cdef int mantissa = bits & 1023
    cdef double size
    if exponent == 31:
        size = NAN if mantissa else INFINITY
    else:
        size = ldexp(mantissa | 1024, exponent - 25) if exponent else ldexp(mantissa, -24)
    return -size if bits >> 15 else size


cdef void widen(float *components, const uint8_t *at, size_t count, char kind) noexcept:
    """Convert little-endian components of 1 or 2 bytes to 32-bit floats."""
    cdef uint32_t bits
    cdef size_t index
    for index in range(count):
        if kind == VECTOR_FLOAT16:
            components[index] = float_of_half(at[2 * index] | at[2 * index + 1] << 8)
        elif kind == VECTOR_BFLOAT16:  # These are the upper 16 bits of a 32-bit float.
            bits = <uint32_t>(at[2 * index] | at[2 * index + 1] << 8) << 16
            memcpy(components + index, &bits, 4)
        else:
            components[index] = at[index] - (256 if kind == VECTOR_INT8 and at[index] > 127 else 0)


cdef void normalize(cython.floating *components, size_t count, double norm_min) noexcept:
    """Scale a vector to length 1, unless it is zero. `norm_min` is FLT_MIN or DBL_MIN."""
    cdef double length = 0
    cdef cython.floating rounded
    cdef size_t index
    for index in range(count):
        length += <double>components[index] * components[index]
    length = sqrt(length)
    # RediSearch rounds the norm first. Do the same unless that overflows or underflows.
    rounded = length
    length = rounded if norm_min <= rounded < INFINITY else length or 1
    for index in range(count):
        components[index] = components[index] / length


@cython.final
cdef class Vectors:
    cdef readonly size_t row_bytes
    cdef size_t dimensions, block_rows
    # The number of rows that have ever been used, including those that are free again.
    cdef size_t row_count
    cdef bint is_wide, is_l2, is_cosine
    # The addresses of the blocks, which never move.
    cdef Buffer blocks
    cdef list free_row_indexes

    def __cinit__(self, uint16_t dimensions, bytes metric not None, *, bint is_wide):
        cdef size_t size = dimensions * (8 if is_wide else 4)
        self.dimensions = dimensions
        self.is_wide = is_wide
        self.free_row_indexes = []
        self.is_l2 = metric == b"L2"
        self.is_cosine = metric == b"COSINE"
        self.row_bytes = VECTOR_START + (size + VECTOR_STEP - 1) // VECTOR_STEP * VECTOR_STEP
        self.block_rows = 1 + VECTOR_BLOCK_BYTES // self.row_bytes

    def __dealloc__(self):
        cdef size_t index
        for index in range(self.blocks.size // sizeof(char *)):
            free((<char **>self.blocks.at)[index])
        release(&self.blocks)

    @staticmethod
    def import_numpy():
        pass

    def parse_vector(self, bytes data not None, bytes kind not None):
        cdef char code = PyBytes_AS_STRING(kind)[0]
        cdef size_t size = component_bytes(code)
        if <size_t>len(data) != size * self.dimensions or self.is_wide != (size == 8):
            raise ValueError("the vector's length or element type does not match the index")
        cdef bytes vector = PyBytes_FromStringAndSize(NULL, self.row_bytes - VECTOR_START)
        cdef char *at = PyBytes_AS_STRING(vector)
        memset(at, 0, self.row_bytes - VECTOR_START)
        if size >= 4:
            memcpy(at, PyBytes_AS_STRING(data), size * self.dimensions)
        else:
            widen(<float *>at, <const uint8_t *>PyBytes_AS_STRING(data), self.dimensions, code)
        if self.is_cosine and self.is_wide:
            normalize(<double *>at, self.dimensions, DBL_MIN)
        elif self.is_cosine:
            normalize(<float *>at, self.dimensions, FLT_MIN)
        return vector

    cdef const char *_components_of(self, bytes vector) except NULL:
        if <size_t>len(vector) != self.row_bytes - VECTOR_START:
            raise ValueError("the vector's length or element type does not match the index")
        return PyBytes_AS_STRING(vector)

    cdef inline char *_row(self, char **blocks, uint32_t row_index) noexcept nogil:
        cdef uint32_t rows = self.block_rows
        return blocks[row_index // rows] + row_index % rows * self.row_bytes

    def add(self, int64_t doc_id, bytes vector not None):
        cdef const char *components = self._components_of(vector)
        cdef size_t row_index = (
            self.free_row_indexes.pop() if self.free_row_indexes else self.row_count)
        cdef char *row
        if row_index == self.blocks.size // sizeof(char *) * self.block_rows:
            reserve(&self.blocks, sizeof(char *))
            row = <char *>malloc(self.block_rows * self.row_bytes)
            if row == NULL:
                raise MemoryError
            add(&self.blocks, <const char *>&row, sizeof(char *))
        row = self._row(<char **>self.blocks.at, row_index)
        (<int64_t *>row)[0] = doc_id
        memcpy(row + VECTOR_START, components, self.row_bytes - VECTOR_START)
        self.row_count = max(self.row_count, row_index + 1)
        return row_index

    def remove(self, size_t row_index):
        if row_index >= self.row_count:
            raise IndexError("there is no such row")
        (<int64_t *>self._row(<char **>self.blocks.at, row_index))[0] = 0
        self.free_row_indexes.append(row_index)

    def nearest(
            self, bytes vector not None, bytes row_indexes, int64_t last_doc_id, count,
            double radius):
        cdef const char *query = self._components_of(vector)
        cdef size_t row_count = self.row_count
        cdef size_t index
        cdef size_t size = row_count if row_indexes is None else len(row_indexes) // 4
        cdef const uint32_t *selected_rows = (
            NULL if row_indexes is None else <const uint32_t *>PyBytes_AS_STRING(row_indexes))
        # Copy the block addresses, because the event loop may add blocks during the search.
        cdef bytes blocks = PyBytes_FromStringAndSize(self.blocks.at, self.blocks.size)
        cdef char **addresses = <char **>PyBytes_AS_STRING(blocks)
        cdef Neighbors near
        near.size = 0
        near.count = size if count is None else min(count, size)
        if not near.count:
            return {}
        near.capacity = 2 * near.count
        # Ties are sorted by document number, so this bound admits documents exactly at the radius.
        near.farthest = Neighbor(radius, last_doc_id + 1)
        near.found = <Neighbor *>malloc(near.capacity * sizeof(Neighbor))
        if near.found == NULL:
            raise MemoryError
        try:
            with nogil:
                self._compare(&near, query, addresses, row_count, selected_rows, size, last_doc_id)
                keep_nearest(&near)
            return {
                near.found[index].doc_id: near.found[index].distance for index in range(near.size)}
        finally:
            free(near.found)

    cdef void _compare(
            self, Neighbors *near, const char *query, char **blocks, size_t row_count,
            const uint32_t *selected_rows, size_t size, int64_t last_doc_id) noexcept nogil:
        """Add the nearest of the `size` selected rows to `near`. NULL selects all rows."""
        cdef size_t steps = self.row_bytes // VECTOR_STEP  # The remainder is VECTOR_START.
        cdef size_t index
        cdef size_t row_index
        cdef size_t rows_ahead = 1 + VECTOR_AHEAD_BYTES // self.row_bytes
        cdef const char *row
        cdef const char *ahead
        cdef Neighbor each
        for index in range(size):
            row_index = index if selected_rows == NULL else selected_rows[index]
            if row_index >= row_count:
                continue
            row = self._row(blocks, row_index)
            each.doc_id = (<const int64_t *>row)[0]
            if not 0 < each.doc_id <= last_doc_id:
                continue  # The row is free, or its document is newer than the search.
            row_index = min(index + rows_ahead, size - 1)
            ahead = self._row(blocks,
                min(row_index if selected_rows == NULL else selected_rows[row_index],
                    row_count - 1))
            prefetch(ahead + self.row_bytes - 1)
            row += VECTOR_START
            if self.is_wide:
                each.distance = distance_between(
                    <const Doubles *>row, <const Doubles *>query, steps, self.is_l2, ahead)
            else:
                each.distance = distance_between(
                    <const Floats *>row, <const Floats *>query, steps, self.is_l2, ahead)
            if each.distance != each.distance:  # NaN can't be sorted.
                each.distance = INFINITY
            if compare_neighbors(&each, &near.farthest) < 0:
                near.found[near.size] = each
                near.size += 1
                if near.size == near.capacity:
                    keep_nearest(near)


# --- quantized vectors (one byte or bit per dimension) --------------------------------------------

cdef inline int64_t dot_product_int8(
        const int8_t *one, const int16_t *other, size_t size) noexcept nogil:
    """Return the dot product. Fixed-size loops and 16-bit operands allow vectorization."""
    cdef int64_t total = 0
    cdef int32_t part
    cdef size_t index
    while size >= 64:
        part = 0
        for index in range(64):
            part += one[index] * other[index]
        total += part
        one += 64
        other += 64
        size -= 64
    for index in range(size):
        total += one[index] * other[index]
    return total


cdef inline int64_t hamming_distance(
        const int8_t *one, const int8_t *other, size_t size) noexcept nogil:
    cdef uint64_t first, second
    cdef int64_t total = 0
    cdef size_t index
    for index in range(size // 8):
        memcpy(&first, one + 8 * index, 8)
        memcpy(&second, other + 8 * index, 8)
        total += popcount(first ^ second)
    return total


def dot_products_with_rows(rows, bytes row not None, *, bint are_bits):
    cdef View view
    cdef size_t size = len(row)
    cdef size_t index
    cdef const int8_t *query = <const int8_t *>PyBytes_AS_STRING(row)
    cdef bytes widened = PyBytes_FromStringAndSize(NULL, size * sizeof(int16_t))
    cdef int16_t *wide = <int16_t *>PyBytes_AS_STRING(widened)
    cdef const int8_t *at
    cdef float *results
    for index in range(size):
        wide[index] = query[index]
    open_view(rows, &view, 0)
    try:
        if not size or view.size % size or (are_bits and size % 8):
            raise ValueError("the row length is invalid for these vectors")
        result = PyBytes_FromStringAndSize(NULL, view.size // size * sizeof(float))
        at = <const int8_t *>view.at
        results = <float *>PyBytes_AS_STRING(result)
        with nogil:
            for index in range(view.size // size):
                results[index] = (
                    hamming_distance(at, query, size) if are_bits
                    else dot_product_int8(at, wide, size))
                at += size
        return result
    finally:
        close_view(&view)
