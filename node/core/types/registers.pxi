"""Operations on unpacked HyperLogLog registers (one byte each)."""


def merge_registers(bytes registers not None, bytes value not None):
    cdef const unsigned char *at = <const unsigned char *>PyBytes_AS_STRING(value)
    cdef const unsigned char *end = at + PyBytes_GET_SIZE(value)
    cdef const unsigned char *before = <const unsigned char *>PyBytes_AS_STRING(registers)
    cdef unsigned char united[REGISTERS]
    cdef int index = 0, number = 0, stop = 0
    if PyBytes_GET_SIZE(registers) != REGISTERS or not is_hyperloglog(
            Slice(<const char *>at, end - at)):
        return None
    if not at[4]:
        for index in range(REGISTERS):
            united[index] = max(before[index], <unsigned char>dense_register(at, index))
        return PyBytes_FromStringAndSize(<char *>united, REGISTERS)
    at += HYLL_HEADER
    while at < end:
        stop += next_run(&at, end, &number)
        if stop > REGISTERS:
            return None
        while index < stop:
            united[index] = max(before[index], <unsigned char>number)
            index += 1
    return PyBytes_FromStringAndSize(<char *>united, REGISTERS) if stop == REGISTERS else None


def register_histogram(bytes registers not None):
    cdef const unsigned char *at = <const unsigned char *>PyBytes_AS_STRING(registers)
    cdef int counts[REGISTER_MAX + 1]
    cdef Py_ssize_t index
    memset(counts, 0, sizeof(counts))
    for index in range(PyBytes_GET_SIZE(registers)):
        counts[at[index] & REGISTER_MAX] += 1
    return [number for number in counts]
