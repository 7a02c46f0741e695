"""Inner loops for the bitmap commands. See `bits.py`."""

cdef extern from *:
    """
    typedef uint64_t WordPair __attribute__((vector_size(16)));
    """
    # Two words, which SSE2 or NEON processes at once. Cython treats this as an ordinary integer.
    ctypedef unsigned long long WordPair


cdef inline WordPair load_pair(Slice text, size_t start) noexcept:
    """Return 16 bytes of a string, which is padded with zeros."""
    cdef WordPair pair
    if start + 16 <= text.size:
        memcpy(&pair, text.at + start, 16)
    else:
        pair = load_last_pair(text, start)
    return pair


cdef WordPair load_last_pair(Slice text, size_t start) noexcept:
    cdef WordPair pair
    memset(&pair, 0, 16)
    if start < text.size:
        memcpy(&pair, text.at + start, text.size - start)
    return pair


cdef int64_t count_set_bits(Slice text) noexcept:
    cdef WordPair pair, sums
    cdef size_t start = 0
    cdef size_t stop
    cdef size_t index
    cdef int64_t count = 0
    while start < text.size:
        # Each byte of `sums` counts the bits at its position, and has room for 31 rounds.
        memset(&sums, 0, 16)
        stop = min(start + 31 * 16, text.size)
        while start < stop:
            pair = load_pair(text, start)
            start += 16
            pair -= pair >> 1 & 0x5555555555555555ULL
            pair = (pair & 0x3333333333333333ULL) + (pair >> 2 & 0x3333333333333333ULL)
            sums += (pair + (pair >> 4)) & 0x0F0F0F0F0F0F0F0FULL
        for index in range(16):
            count += (<uint8_t *>&sums)[index]
    return count


cdef int64_t count_leading_bytes(Slice text, int64_t byte) noexcept:
    cdef char run[256]
    cdef size_t count = 0
    memset(run, <int>byte, 256)
    while count + 256 <= text.size and not memcmp(text.at + count, run, 256):
        count += 256
    while count < text.size and text.at[count] == run[0]:
        count += 1
    return count


cdef Slice slice_of_string(value) except *:
    if type(value) is bytearray:
        return Slice(PyByteArray_AS_STRING(value), len(value))
    return Slice(PyBytes_AS_STRING(<bytes?>value), len(value))


def combine_bits(left, right, bint if_left, bint if_both, bint if_right):
    cdef Slice one = slice_of_string(left)
    cdef Slice other = slice_of_string(right)
    cdef size_t start = 0
    cdef size_t size = max(one.size, other.size)
    cdef bytes result = PyBytes_FromStringAndSize(NULL, size)
    cdef char *to = PyBytes_AS_STRING(result)
    cdef uint64_t left_mask = -<int64_t>if_left
    cdef uint64_t right_mask = -<int64_t>if_right
    cdef uint64_t both_mask = -<int64_t>if_both ^ left_mask ^ right_mask
    cdef WordPair a, b, last
    while start < size:
        a = load_pair(one, start)
        b = load_pair(other, start)
        a = a & left_mask ^ b & right_mask ^ a & b & both_mask
        if start + 16 <= size:
            memcpy(to + start, &a, 16)
        else:
            last = a
            memcpy(to + start, &last, size - start)
        start += 16
    return result
