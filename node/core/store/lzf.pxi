"""LZF compression. `lzf.py` describes the format."""

cdef enum:
    LZF_LITERALS_MAX = 32
    LZF_MATCH_MAX = 264
    LZF_DISTANCE_MAX = 8192


cdef Py_ssize_t lzf_decompress_into(
        const unsigned char **source, const unsigned char *end, char *text,
                       size_t written, size_t max_bytes) noexcept:
    """Decompress complete tokens into a buffer of `max_bytes` bytes that holds `written` bytes
    already.

    Advance `source` and return the new length of the text, or return -1 if the data is corrupt.
    """
    cdef const unsigned char *at = source[0]
    cdef size_t length, distance, size
    while at < end:
        length = at[0] >> 5
        if length == 0:
            size = at[0] + 2
        elif length == 7:
            size = 3
        else:
            size = 2
        if size > <size_t>(end - at):
            break
        if length == 0:
            if size - 1 > max_bytes - written:
                return -1
            memcpy(text + written, at + 1, size - 1)
            written += size - 1
        else:
            length += 2 + (at[1] if length == 7 else 0)
            distance = (<size_t>(at[0] & 31) << 8 | at[size - 1]) + 1
            if distance > written or length > max_bytes - written:
                return -1
            while length:
                text[written] = text[written - distance]
                written += 1
                length -= 1
        at += size
    source[0] = at
    return written


def lzf_decompress(bytes data not None, size_t max_bytes, bytes window not None):
    cdef const unsigned char *start = <const unsigned char *>PyBytes_AS_STRING(data)
    cdef const unsigned char *at = start
    cdef Py_ssize_t before = PyBytes_GET_SIZE(window)
    cdef Py_ssize_t written
    # Don't allocate more than the data can fill: the longest match takes three bytes.
    max_bytes = min(max_bytes, <size_t>PyBytes_GET_SIZE(data) * (LZF_MATCH_MAX // 3))
    cdef bytes text = PyBytes_FromStringAndSize(NULL, before + max_bytes)
    memcpy(PyBytes_AS_STRING(text), PyBytes_AS_STRING(window), before)
    written = lzf_decompress_into(
        &at, start + PyBytes_GET_SIZE(data), PyBytes_AS_STRING(text), before,
                     before + max_bytes)
    if written < 0:
        return b"", -1
    return text[before:written], at - start


cdef unsigned char *put_literals(unsigned char *to, const unsigned char *at, size_t size) noexcept:
    cdef size_t length
    while size:
        length = min(size, <size_t>LZF_LITERALS_MAX)
        to[0] = length - 1
        memcpy(to + 1, at, length)
        to += length + 1
        at += length
        size -= length
    return to


cdef inline uint32_t lzf_slot(const unsigned char *at, int bits) noexcept:
    return <uint32_t>((at[0] | at[1] << 8 | at[2] << 16) * <uint64_t>0x9E3779B1u) >> 32 - bits


cdef size_t lzf_compress_into(
        const unsigned char *text, size_t size, unsigned char *packed) noexcept:
    """Compress a string, and return the length of the result."""
    cdef uint32_t table[1 << 13]
    cdef int bits = 13 if size > 2048 else 10
    cdef unsigned char *to = packed
    cdef size_t at = 0
    cdef size_t done = 0
    cdef size_t earlier
    cdef size_t length
    cdef size_t longest
    cdef size_t distance
    cdef size_t recent
    cdef uint32_t slot
    memset(table, 0, sizeof(uint32_t) << bits)
    while at + 3 <= size:
        slot = lzf_slot(text + at, bits)
        earlier = table[slot]
        table[slot] = <uint32_t>at
        if not 0 < at - earlier <= LZF_DISTANCE_MAX or memcmp(text + earlier, text + at, 3):
            at += 1 + min((at - done) >> 6, <size_t>16)
            continue
        to = put_literals(to, text + done, at - done)
        length = 3
        longest = min(size - at, <size_t>LZF_MATCH_MAX)
        while length + 8 <= longest and not memcmp(text + earlier + length, text + at + length, 8):
            length += 8
        while length < longest and text[earlier + length] == text[at + length]:
            length += 1
        distance = at - earlier - 1
        to[0] = min(length - 2, <size_t>7) << 5 | distance >> 8
        if length >= 9:
            to += 1
            to[0] = length - 9
        to[1] = distance & 255
        to += 2
        at += length
        done = at
        for recent in range(at - 2, min(at, size - 2)):
            table[lzf_slot(text + recent, bits)] = <uint32_t>recent
    return put_literals(to, text + done, size - done) - packed


def lzf_compress(bytes text not None):
    cdef size_t size = PyBytes_GET_SIZE(text)
    # Each full run of literals adds a byte. A match saves at least one, which covers the shorter
    # run before it, so only the last run adds one more.
    cdef bytes space = PyBytes_FromStringAndSize(NULL, size + size // LZF_LITERALS_MAX + 1)
    cdef char *packed = PyBytes_AS_STRING(space)
    size = lzf_compress_into(<const unsigned char *>PyBytes_AS_STRING(text), size,
                       <unsigned char *>packed)
    return PyBytes_FromStringAndSize(packed, size)
