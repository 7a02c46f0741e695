"""Inner loops for the probabilistic extension types: hash functions and bit arrays."""

cdef uint32_t murmur_hash32(const char *at, size_t size, uint32_t seed) noexcept:
    """Return the 32-bit MurmurHash2 of a string."""
    cdef uint32_t factor = 0x5BD1E995u
    cdef uint32_t hashed = seed ^ <uint32_t>size
    cdef uint32_t block
    while size >= 4:
        memcpy(&block, at, 4)
        block *= factor
        block = (block ^ block >> 24) * factor
        hashed = hashed * factor ^ block
        at += 4
        size -= 4
    if size:
        block = 0
        memcpy(&block, at, size)
        hashed = (hashed ^ block) * factor
    hashed = (hashed ^ hashed >> 13) * factor
    return hashed ^ hashed >> 15


def hash32(bytes data not None, uint32_t seed):
    return murmur_hash32(PyBytes_AS_STRING(data), PyBytes_GET_SIZE(data), seed)


def hash64(bytes data not None, uint64_t seed):
    return murmur_hash(PyBytes_AS_STRING(data), PyBytes_GET_SIZE(data), seed)


def bloom_contains(bytearray field not None, uint64_t size, uint64_t count, bytes item not None):
    cdef const char *at = PyByteArray_AS_STRING(field)
    cdef const char *text = PyBytes_AS_STRING(item)
    cdef uint64_t position = murmur_hash(text, PyBytes_GET_SIZE(item), 0xC6A4A7935BD1E995u)
    cdef uint64_t step = murmur_hash(text, PyBytes_GET_SIZE(item), position)
    cdef uint64_t bit
    if not 0 < size <= 8 * <uint64_t>len(field):
        raise ValueError("the field is too short")
    while count:
        bit = position % size
        if not at[bit >> 3] >> (bit & 7) & 1:
            return False
        position += step
        count -= 1
    return True


def bloom_add(bytearray field not None, uint64_t size, uint64_t count, bytes item not None):
    cdef char *at = PyByteArray_AS_STRING(field)
    cdef const char *text = PyBytes_AS_STRING(item)
    cdef uint64_t position = murmur_hash(text, PyBytes_GET_SIZE(item), 0xC6A4A7935BD1E995u)
    cdef uint64_t step = murmur_hash(text, PyBytes_GET_SIZE(item), position)
    cdef uint64_t bit
    cdef bint is_new = False
    if not 0 < size <= 8 * <uint64_t>len(field):
        raise ValueError("the field is too short")
    while count:
        bit = position % size
        if not at[bit >> 3] >> (bit & 7) & 1:
            at[bit >> 3] |= 1 << (bit & 7)
            is_new = True
        position += step
        count -= 1
    return is_new
