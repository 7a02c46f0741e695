"""Operations on unpacked HyperLogLog registers (one byte each). See `registers.py`."""


cdef inline bint has_only_zeros(const unsigned char *eight_registers) noexcept:
    cdef uint64_t bits
    memcpy(&bits, eight_registers, 8)
    return not bits


cdef void merge_dense(const unsigned char *at, unsigned char *united) noexcept:
    """Unpack six bytes into eight registers at a time, and keep the higher value of each."""
    cdef unsigned char unpacked[REGISTERS]
    cdef uint64_t bits
    cdef int index
    for index in range(REGISTERS // 8):
        # Start two bytes early, so that the last word doesn't extend beyond the value.
        memcpy(&bits, at + HYLL_HEADER + 6 * index - 2, 8)
        bits = bits >> 16 & 0xFFFFFFULL | bits >> 40 << 32
        bits = bits & 0x00000FFF00000FFFULL | bits << 4 & 0x0FFF00000FFF0000ULL
        bits = bits & 0x003F003F003F003FULL | bits << 2 & 0x3F003F003F003F00ULL
        memcpy(unpacked + 8 * index, &bits, 8)
    for index in range(REGISTERS):
        united[index] = max(united[index], unpacked[index])


def merge_registers(bytes registers not None, bytes value not None):
    cdef const unsigned char *at = <const unsigned char *>PyBytes_AS_STRING(value)
    cdef const unsigned char *end = at + PyBytes_GET_SIZE(value)
    cdef unsigned char united[REGISTERS]
    cdef int index
    cdef int first
    cdef int number = 0
    cdef int stop = 0
    if PyBytes_GET_SIZE(registers) != REGISTERS or not is_hyperloglog(bytes_to_slice(value)):
        return None
    memcpy(united, PyBytes_AS_STRING(registers), REGISTERS)
    if at[HYLL_ENCODING_OFFSET] == DENSE_ENCODING:
        merge_dense(at, united)
        return PyBytes_FromStringAndSize(<char *>united, REGISTERS)
    at += HYLL_HEADER
    while at < end:
        first = stop
        stop += next_run(&at, end, &number)
        if stop > REGISTERS:
            return None
        for index in range(first, stop if number else first):
            united[index] = max(united[index], <unsigned char>number)
    return PyBytes_FromStringAndSize(<char *>united, REGISTERS) if stop == REGISTERS else None


cdef bytes dense_value(const char *header, const unsigned char *registers):
    cdef char value[HYLL_DENSE + 2]
    cdef uint64_t bits
    cdef int index
    memcpy(value, header, HYLL_HEADER)
    value[HYLL_ENCODING_OFFSET] = DENSE_ENCODING
    for index in range(REGISTERS // 8):
        memcpy(&bits, registers + 8 * index, 8)
        bits = bits & 0x003F003F003F003FULL | bits >> 2 & 0x0FC00FC00FC00FC0ULL
        bits = bits & 0x00000FFF00000FFFULL | bits >> 4 & 0x00FFF00000FFF000ULL
        bits = bits & 0xFFFFFFULL | bits >> 32 << 24
        memcpy(value + HYLL_HEADER + 6 * index, &bits, 8)
    return PyBytes_FromStringAndSize(value, HYLL_DENSE)


def store_registers(
        bytes value not None, bytes registers not None, bint is_sparse, int64_t sparse_max_bytes):
    cdef const unsigned char *at = <const unsigned char *>PyBytes_AS_STRING(registers)
    cdef Slice text = bytes_to_slice(value)
    cdef Buffer copy
    cdef int index = 0
    cdef int outcome = UNCHANGED if is_sparse else TOO_LARGE
    if PyBytes_GET_SIZE(registers) != REGISTERS or not is_hyperloglog(text):
        return None
    memset(&copy, 0, sizeof(copy))
    try:
        add(&copy, text.at, text.size)
        mark_estimate_stale(copy.at)
        while index < REGISTERS and outcome in (UNCHANGED, RAISED):
            if at[index]:
                reserve(&copy, SPARSE_GROWTH_BYTES_MAX)
                outcome = raise_sparse(&copy, index, at[index], sparse_max_bytes)
            index += 8 if has_only_zeros(at + (index & ~7)) else 1
        if outcome == TOO_LARGE:
            return dense_value(copy.at, at)
        return None if outcome == CORRUPT else PyBytes_FromStringAndSize(copy.at, copy.size)
    finally:
        free(copy.at)


def register_histogram(bytes registers not None):
    cdef const unsigned char *at = <const unsigned char *>PyBytes_AS_STRING(registers)
    # Neighbors often have the same value. With one table, each increment would wait for the last.
    cdef int counts[4][REGISTER_MAX + 1]
    cdef int first
    cdef int index
    cdef int zeros = 0
    if PyBytes_GET_SIZE(registers) != REGISTERS:
        raise ValueError("wrong number of registers")
    memset(counts, 0, sizeof(counts))
    for first in range(0, REGISTERS, 8):
        if has_only_zeros(at + first):
            zeros += 8
            continue
        for index in range(first, first + 8, 4):
            counts[0][at[index] & REGISTER_MAX] += 1
            counts[1][at[index + 1] & REGISTER_MAX] += 1
            counts[2][at[index + 2] & REGISTER_MAX] += 1
            counts[3][at[index + 3] & REGISTER_MAX] += 1
    counts[0][0] += zeros
    return [counts[0][index] + counts[1][index] + counts[2][index] + counts[3][index]
            for index in range(REGISTER_MAX + 1)]
