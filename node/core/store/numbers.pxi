"""Arrays for code shared by both cores. Only the pure-Python version checks bounds."""


@cython.final
cdef class NumberArray:
    cdef double *floats
    cdef int64_t *integers
    cdef uint32_t *uint32s

    def __cinit__(self, size_t size_bytes):
        self.uint32s = <uint32_t *>calloc(max(size_bytes, 1), 1)
        if self.uint32s == NULL:
            raise MemoryError
        self.floats = <double *>self.uint32s
        self.integers = <int64_t *>self.uint32s

    def __dealloc__(self):
        free(self.uint32s)
