"""Compress and expand the values of entries. See `codec.py` and `dictionaries.py`.

A compressed value is the number of its dictionary, its original size in two bytes, and a zstd
block. Entries move between stores and outlive them, so the numbers are unique in the process.
A *coder* is a `DictionaryUsage`: a dictionary, and the statistics of the values that use it.

The zstd module usually exports the library's C functions. Calling them directly is several times
faster for short values, and keeps the GIL. If they can't be found, the module is called instead.
"""

from .store import dictionaries

cdef extern from "system.h":
    void *find_library(const char *path)
    void *find_symbol(void *library, const char *name)

cdef enum:
    COMPRESSED_HEADER = 3
    COMPRESSIBLE_MIN_BYTES = 64
    THAW_ODDS = 16
    WASTED_MAX_BYTES = 262144
    RETRY_ODDS = 16
    CODERS_MAX = 256
    # The headers of a frame and its block, as `DictionaryUsage.expand` writes them.
    FRAME_HEADERS = 12
    # A frame's magic number and descriptor. The descriptor selects the other fields of its header.
    FRAME_HEADER_MIN_BYTES = 5
    LAST_COMPRESSED_BLOCK = 5
    # Enough for the frame of any inline value, even if it doesn't shrink.
    FRAME_BYTES = 66560

cdef struct Zstd:
    void *(*createCCtx)() noexcept
    void *(*createDCtx)() noexcept
    void *(*createCDict)(const char *, size_t, int) noexcept
    void *(*createDDict)(const char *, size_t) noexcept
    size_t (*freeCCtx)(void *) noexcept
    size_t (*freeDCtx)(void *) noexcept
    size_t (*freeCDict)(void *) noexcept
    size_t (*freeDDict)(void *) noexcept
    size_t (*compress_usingCDict)(void *, char *, size_t, const char *, size_t, void *) noexcept
    size_t (*decompress_usingDDict)(void *, char *, size_t, const char *, size_t, void *) noexcept

cdef Zstd zstd
# The working memory of all direct calls, which the GIL protects. It exists while a
# `DictionaryUsage` uses it.
cdef void *COMPRESSION_CONTEXT = NULL
cdef void *DECOMPRESSION_CONTEXT = NULL
cdef int DIRECT_CODERS = 0
cdef char FRAME[FRAME_BYTES]
# Borrowed references, indexed by number. All values of a `DictionaryUsage` together own one
# reference to it.
cdef PyObject *CODERS[CODERS_MAX]


cdef bint find_zstd(bytes path):
    """Look up zstd's C API in an extension module that is already loaded."""
    cdef void *library = find_library(path) if path else NULL
    cdef void **function = <void **>&zstd
    cdef void *found
    if library == NULL:
        return False
    for name in (b"createCCtx", b"createDCtx", b"createCDict", b"createDDict", b"freeCCtx",
                 b"freeDCtx", b"freeCDict", b"freeDDict", b"compress_usingCDict",
                 b"decompress_usingDDict"):
        found = find_symbol(library, b"ZSTD_" + name)
        if found == NULL:
            return False
        function[0] = found
        function += 1
    return True


@cython.final
cdef class DictionaryUsage:
    cdef readonly int64_t value_count, saved_bytes
    cdef int number
    cdef Codec codec
    # The dictionary for calls through Python, or None if the C functions are called directly.
    cdef object dictionary
    cdef bint is_direct
    cdef void *compression_dict
    cdef void *decompression_dict

    def __cinit__(self, Codec codec not None, bytes content not None):
        global COMPRESSION_CONTEXT, DECOMPRESSION_CONTEXT, DIRECT_CODERS
        self.codec = codec
        if not find_zstd(dictionaries.zstd_library_path().encode(errors="surrogateescape")):
            self.dictionary = dictionaries.Dictionary(content)
            return
        self.is_direct = True
        DIRECT_CODERS += 1
        if COMPRESSION_CONTEXT == NULL:
            COMPRESSION_CONTEXT = zstd.createCCtx()
        if DECOMPRESSION_CONTEXT == NULL:
            DECOMPRESSION_CONTEXT = zstd.createDCtx()
        self.compression_dict = zstd.createCDict(content, len(content), dictionaries.ZSTD_LEVEL)
        self.decompression_dict = zstd.createDDict(content, len(content))
        if (COMPRESSION_CONTEXT == NULL or DECOMPRESSION_CONTEXT == NULL
                or self.compression_dict == NULL
                or self.decompression_dict == NULL):
            raise MemoryError

    def __dealloc__(self):
        global COMPRESSION_CONTEXT, DECOMPRESSION_CONTEXT, DIRECT_CODERS
        if CODERS[self.number] == <PyObject *>self:
            CODERS[self.number] = NULL
        if self.is_direct:
            zstd.freeCDict(self.compression_dict)
            zstd.freeDDict(self.decompression_dict)
            DIRECT_CODERS -= 1
            if not DIRECT_CODERS:
                zstd.freeCCtx(COMPRESSION_CONTEXT)
                zstd.freeDCtx(DECOMPRESSION_CONTEXT)
                COMPRESSION_CONTEXT = NULL
                DECOMPRESSION_CONTEXT = NULL

    cdef bytes compress(self, Slice value, size_t max_size):
        """Return the stored form of a value, or None unless its block has at most `max_size` bytes.
        """
        cdef size_t size, start, is_one_segment, size_flag, id_flag
        cdef Slice found
        if not self.is_direct:
            block = self.dictionary.compress(PyBytes_FromStringAndSize(value.at, value.size))
            if block is None or <size_t>len(block) > max_size:
                return None
            return self.stored_form(bytes_to_slice(block), value.size)
        size = zstd.compress_usingCDict(
            COMPRESSION_CONTEXT, FRAME, FRAME_BYTES, value.at, value.size, self.compression_dict)
        # An error, which can only be a lack of memory, is a huge number.
        if size > FRAME_BYTES:
            return None
        is_one_segment = FRAME[4] >> 5 & 1
        size_flag = FRAME[4] >> 6 & 3
        id_flag = FRAME[4] & 3
        start = FRAME_HEADER_MIN_BYTES + (1 << id_flag >> 1)  # The dictionary's ID is optional.
        if not is_one_segment:
            start += 1  # The window descriptor.
        if size_flag or is_one_segment:
            start += 1 << size_flag  # The content size.
        if FRAME[start] & 7 != LAST_COMPRESSED_BLOCK or size - start - 3 > max_size:
            return None
        found.at = &FRAME[start + 3]
        found.size = size - start - 3
        return self.stored_form(found, value.size)

    cdef bytes stored_form(self, Slice block, size_t size):
        cdef bytes form = PyBytes_FromStringAndSize(NULL, COMPRESSED_HEADER + block.size)
        cdef char *at = PyBytes_AS_STRING(form)
        at[0] = <char>self.number
        at[1] = <char>size
        at[2] = <char>(size >> 8)
        memcpy(at + COMPRESSED_HEADER, block.at, block.size)
        return form

    cdef bytes expand(self, Slice block, size_t size):
        cdef size_t header = block.size << 3 | LAST_COMPRESSED_BLOCK
        cdef bytes value
        if not self.is_direct:
            return self.dictionary.decompress(PyBytes_FromStringAndSize(block.at, block.size), size)
        value = PyBytes_FromStringAndSize(NULL, size)
        memcpy(FRAME, <const char *>b"\x28\xb5\x2f\xfd\xa0\0\0\0\0", 9)
        FRAME[5] = <char>size
        FRAME[6] = <char>(size >> 8)
        FRAME[9] = <char>header
        FRAME[10] = <char>(header >> 8)
        FRAME[11] = <char>(header >> 16)
        memcpy(FRAME + FRAME_HEADERS, block.at, block.size)
        if zstd.decompress_usingDDict(DECOMPRESSION_CONTEXT, PyBytes_AS_STRING(value), size, FRAME,
                                      FRAME_HEADERS + block.size, self.decompression_dict) != size:
            raise RuntimeError("a compressed value in memory is corrupt")
        return value


@cython.final
cdef class Codec:
    cdef readonly DictionaryUsage current_dictionary
    cdef public int64_t compress_above_used_bytes, decompress_below_used_bytes
    cdef public int64_t uncompressed_written_bytes, uncompressed_written_max_bytes
    cdef public bint compresses_everything
    cdef public int64_t candidate_input_bytes, candidate_output_bytes
    cdef public int64_t compressions, decompressions, hot_decompressions
    cdef public int64_t compressing_ns, decompressing_ns
    cdef int64_t wasted_bytes, skipped_count

    def __init__(self, timer):
        self.uncompressed_written_max_bytes = 1 << 62

    def set_dictionary(self, bytes content):
        cdef DictionaryUsage coder = None
        cdef int number = 0
        if content is not None:
            coder = DictionaryUsage(self, content)
            # No Python code may run from here on, or another thread could take the same number.
            while CODERS[number] != NULL:
                number += 1
                if number == CODERS_MAX:
                    return False
            coder.number = number
            CODERS[number] = <PyObject *>coder
        self.current_dictionary = coder
        self.wasted_bytes = 0
        return True

    def usage_stats(self):
        cdef int64_t count = 0
        cdef int64_t value_count = 0
        cdef int64_t saved_bytes = 0
        cdef int number
        for number in range(CODERS_MAX):
            if CODERS[number] != NULL and (<DictionaryUsage>CODERS[number]).codec is self:
                count += 1
                value_count += (<DictionaryUsage>CODERS[number]).value_count
                saved_bytes += (<DictionaryUsage>CODERS[number]).saved_bytes
        return count, value_count, saved_bytes

    cdef inline bint is_candidate(self, size_t size) noexcept:
        return size >= COMPRESSIBLE_MIN_BYTES or self.compresses_everything

    cdef bint should_defer_compression(self) noexcept:
        if self.wasted_bytes < WASTED_MAX_BYTES:
            return False
        self.skipped_count += 1
        return self.skipped_count % RETRY_ODDS != 0

    cdef bytes compress(self, Slice value):
        cdef int64_t size = value.size
        cdef int64_t started
        cdef bytes form
        started = now_ns()
        form = self.current_dictionary.compress(value, max(0, size - size // 8 - COMPRESSED_HEADER))
        self.compressions += 1
        self.compressing_ns += now_ns() - started
        if form is not None:
            self.wasted_bytes = max(0, self.wasted_bytes - RETRY_ODDS * (size - len(form)))
        elif self.compresses_everything:
            form = self.current_dictionary.stored_form(value, size)
        else:
            self.wasted_bytes = min(self.wasted_bytes + size, 2 * WASTED_MAX_BYTES)
        return form


# --- entries --------------------------------------------------------------------------------------


cdef inline DictionaryUsage coder_of(Entry *entry):
    return <DictionaryUsage>CODERS[<uint8_t>value_of(entry)[0]]


cdef inline size_t expanded_size(Entry *entry) noexcept:
    """Return the size of an inline value as clients see it."""
    if not entry.shape & COMPRESSED:
        return value_size(entry)
    return <uint8_t>value_of(entry)[1] | <size_t><uint8_t>value_of(entry)[2] << 8


cdef void count_compressed(Entry *entry, int more) noexcept:
    """Count a compressed entry that was created (1) or is about to be freed (-1)."""
    cdef DictionaryUsage coder = coder_of(entry)
    if not coder.value_count:
        Py_INCREF(coder)
    coder.value_count += more
    coder.saved_bytes += more * (<int64_t>expanded_size(entry) - <int64_t>value_size(entry))
    if not coder.value_count:
        Py_DECREF(coder)


cdef inline bytes contents_of(Entry *entry):
    """Return a copy of an inline value, expanded if necessary."""
    if entry.shape & COMPRESSED:
        return expand_entry(entry)
    return PyBytes_FromStringAndSize(value_of(entry), value_size(entry))


cdef bytes expand_entry(Entry *entry):
    cdef DictionaryUsage coder = coder_of(entry)
    cdef Slice block = Slice(
        value_of(entry) + COMPRESSED_HEADER, value_size(entry) - COMPRESSED_HEADER)
    cdef int64_t started
    if block.size == expanded_size(entry):
        return PyBytes_FromStringAndSize(block.at, block.size)
    started = now_ns()
    value = coder.expand(block, expanded_size(entry))
    coder.codec.decompressions += 1
    coder.codec.decompressing_ns += now_ns() - started
    return value
