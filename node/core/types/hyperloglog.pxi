"""Register operations and functions for the HyperLogLog commands.

See `core/types/hyperloglog_format.py` for a description of the format. A sparse value consists of
three kinds of runs:

    00nnnnnn             a short run of n + 1 zeros
    01nnnnnn nnnnnnnn    a long run of n + 1 zeros
    1vvvvvnn             a run of n + 1 registers with the value v + 1
"""

cdef enum:
    REGISTERS = 16384
    REGISTER_BITS = 6
    REGISTER_MAX = 63
    # The low bits of an element's hash select a register, and the others determine its value.
    REGISTER_INDEX_BITS = 14
    REGISTER_VALUE_HASH_BITS = 50
    # The sizes of the header and of a whole dense value, in bytes.
    HYLL_HEADER = 16
    HYLL_DENSE = 12304
    # The header's byte for the encoding, and its values.
    HYLL_ENCODING_OFFSET = 4
    DENSE_ENCODING = 0
    SPARSE_ENCODING = 1
    # The header's bit that marks the cached estimate as stale.
    HYLL_STALE_OFFSET = 15
    HYLL_STALE_BIT = 0b10000000

# The sparse encoding.
cdef enum:
    RUN_KIND_MASK = 0b11000000
    LONG_ZERO_RUN = 0b01000000
    ZERO_RUN_LENGTH_MASK = 0b00111111
    SHORT_ZERO_RUN_MAX = 64
    VALUE_RUN_FLAG = 0b10000000
    VALUE_RUN_NUMBER_SHIFT = 2
    VALUE_RUN_NUMBER_MASK = 0b11111
    VALUE_RUN_LENGTH_MASK = 0b11
    VALUE_RUN_LENGTH_MAX = 4
    SPARSE_NUMBER_MAX = 32
    # At worst, raising a register splits a long run of zeros into two, with a value in between.
    SPLIT_RUN_BYTES_MAX = 5
    SPARSE_GROWTH_BYTES_MAX = 3
    JOIN_STEPS_MAX = 5

# The return values of `raise_sparse`.
cdef enum:
    CORRUPT = -1
    UNCHANGED = 0
    RAISED = 1
    TOO_LARGE = 2

cdef extern from * nogil:
    int trailing_zeros "__builtin_ctzll" (unsigned long long word64)


cdef uint64_t murmur_hash(const char *at, size_t size, uint64_t seed=0xADC83B19u) noexcept:
    """Return the MurmurHash64A hash. The default seed is the one that Redis uses for elements."""
    cdef uint64_t factor = 0xC6A4A7935BD1E995u
    cdef uint64_t hashed = seed ^ size * factor
    cdef uint64_t word64
    while size:
        word64 = 0
        memcpy(&word64, at, min(size, <size_t>8))
        if size < 8:
            hashed = (hashed ^ word64) * factor
            break
        word64 *= factor
        hashed = (hashed ^ (word64 ^ word64 >> 47) * factor) * factor
        at += 8
        size -= 8
    hashed = (hashed ^ hashed >> 47) * factor
    return hashed ^ hashed >> 47


cdef inline bint has_sparse_encoding(const char *header) noexcept:
    return header[HYLL_ENCODING_OFFSET] == SPARSE_ENCODING


cdef inline void mark_estimate_stale(char *header) noexcept:
    header[HYLL_STALE_OFFSET] |= <char>HYLL_STALE_BIT


cdef inline bint is_hyperloglog(Slice text) noexcept:
    if text.size < HYLL_HEADER or memcmp(text.at, b"HYLL", 4):
        return False
    if text.at[HYLL_ENCODING_OFFSET] == DENSE_ENCODING:
        return text.size == HYLL_DENSE
    return has_sparse_encoding(text.at)


cdef inline int dense_register(const unsigned char *value, size_t index) noexcept:
    """Return a register, which may span two bytes."""
    cdef const unsigned char *at = value + HYLL_HEADER + index * REGISTER_BITS // 8
    cdef int shift = index * REGISTER_BITS % 8
    cdef int bits = at[0] >> shift
    if shift + REGISTER_BITS > 8:
        bits |= at[1] << (8 - shift)
    return bits & REGISTER_MAX


cdef inline void set_dense_register(unsigned char *value, size_t index, int number) noexcept:
    cdef unsigned char *at = value + HYLL_HEADER + index * REGISTER_BITS // 8
    cdef int shift = index * REGISTER_BITS % 8
    at[0] = <unsigned char>(at[0] & ~(REGISTER_MAX << shift) | number << shift)
    if shift + REGISTER_BITS > 8:
        at[1] = <unsigned char>(at[1] & ~(REGISTER_MAX >> (8 - shift)) | number >> (8 - shift))


cdef inline int value_run_length(int run) noexcept:
    return (run & VALUE_RUN_LENGTH_MASK) + 1


cdef inline int next_run(const unsigned char **at, const unsigned char *end, int *number) noexcept:
    """Read a run of equal registers from a sparse value, and return its length.

    For a truncated run, the length exceeds `REGISTERS`, which ends the caller's loop.
    """
    cdef int first = at[0][0]
    cdef int second
    at[0] += 1
    if first & VALUE_RUN_FLAG:
        number[0] = (first >> VALUE_RUN_NUMBER_SHIFT & VALUE_RUN_NUMBER_MASK) + 1
        return value_run_length(first)
    number[0] = 0
    if not first & LONG_ZERO_RUN:
        return first + 1
    if at[0] == end:
        return REGISTERS + 1
    second = at[0][0]
    at[0] += 1
    return ((first & ZERO_RUN_LENGTH_MASK) << 8 | second) + 1


cdef inline int write_run(unsigned char *at, int number, int length) noexcept:
    """Write a run, which may be empty, and return the number of bytes written."""
    if not length:
        return 0
    if number:
        at[0] = VALUE_RUN_FLAG | (number - 1) << VALUE_RUN_NUMBER_SHIFT | length - 1
    elif length <= SHORT_ZERO_RUN_MAX:
        at[0] = length - 1
    else:
        at[0] = LONG_ZERO_RUN | (length - 1) >> 8
        at[1] = (length - 1) & 0xFF
        return 2
    return 1


cdef inline bint can_join_runs(int first, int second) noexcept:
    """Return whether two runs have the same nonzero value, and fit into one."""
    return (first & VALUE_RUN_FLAG
            and first >> VALUE_RUN_NUMBER_SHIFT == second >> VALUE_RUN_NUMBER_SHIFT
            and value_run_length(first) + value_run_length(second) <= VALUE_RUN_LENGTH_MAX)


cdef void join_runs(Buffer *value, size_t position) noexcept:
    """Merge adjacent runs of equal value, using the same number of steps as Redis."""
    cdef unsigned char *at = <unsigned char *>value.at
    cdef int step
    for step in range(JOIN_STEPS_MAX):
        if position + 1 >= value.size:
            return
        if can_join_runs(at[position], at[position + 1]):
            at[position + 1] += value_run_length(at[position])
            value.size -= 1
            memmove(at + position, at + position + 1, value.size - position)
        else:
            position += 2 if at[position] & RUN_KIND_MASK == LONG_ZERO_RUN else 1


cdef int raise_sparse(Buffer *value, int index, int new_value, int64_t limit) noexcept:
    """Increase a register of a sparse value. The buffer must have room for it to grow."""
    cdef const unsigned char *start = <const unsigned char *>value.at
    cdef const unsigned char *at = start + HYLL_HEADER
    cdef const unsigned char *end = start + value.size
    cdef const unsigned char *run = at
    cdef const unsigned char *previous = at
    cdef unsigned char runs[SPLIT_RUN_BYTES_MAX]
    cdef int first = 0
    cdef int length = 0
    cdef int number = 0
    cdef int size
    cdef int growth
    if new_value > SPARSE_NUMBER_MAX:
        return TOO_LARGE
    while first + length <= index:
        if at == end:
            return CORRUPT
        first += length
        previous = run
        run = at
        length = next_run(&at, end, &number)
    if length > REGISTERS:
        return CORRUPT
    if number >= new_value:
        return UNCHANGED
    # Split the run into the registers before `index`, the raised register, and those after it.
    size = write_run(runs, number, index - first)
    size += write_run(runs + size, new_value, 1)
    size += write_run(runs + size, number, first + length - index - 1)
    growth = size - <int>(at - run)
    if growth > 0 and <int64_t>value.size + growth > limit:
        return TOO_LARGE
    memmove(<char *>run + size, at, end - at)
    memcpy(<char *>run, runs, size)
    value.size += growth
    join_runs(value, previous - start)
    return RAISED


cdef bint make_dense(Buffer *value) except -1:
    """Convert a sparse value to the dense encoding. Return False if it is corrupt."""
    cdef unsigned char dense[HYLL_DENSE]
    cdef const unsigned char *at = <const unsigned char *>value.at + HYLL_HEADER
    cdef const unsigned char *end = <const unsigned char *>value.at + value.size
    cdef int index
    cdef int first
    cdef int number = 0
    cdef int stop = 0
    memset(dense, 0, HYLL_DENSE)
    memcpy(dense, value.at, HYLL_HEADER)
    dense[HYLL_ENCODING_OFFSET] = DENSE_ENCODING
    while at < end:
        first = stop
        stop += next_run(&at, end, &number)
        if stop > REGISTERS:
            return False
        for index in range(first, stop if number else first):
            set_dense_register(dense, index, number)
    value.size = 0
    add(value, <char *>dense, HYLL_DENSE)
    return stop == REGISTERS


cdef int64_t add_elements(Call call, Slice text) except -2:
    """Add the request's elements, and return the number of changes, or `CORRUPT`.

    A dense value is modified in place. A sparse value is copied first, as it may be corrupt.
    """
    cdef bint is_copy = call.is_key_missing or has_sparse_encoding(text.at)
    cdef bint is_editable = is_copy
    cdef Buffer *copy = &call.text
    cdef int64_t changes = 0
    cdef int64_t limit = call.store.encoding_limits.hll_sparse_max_bytes
    cdef uint64_t hashed
    cdef int arg_index, index, new_value, outcome
    if call.is_key_missing:
        # An empty sparse value: the header, and a single run of 16384 zeros.
        text = Slice(b"HYLL\1\0\0\0\0\0\0\0\0\0\0\0\x7f\xff", HYLL_HEADER + 2)
        changes += 1
    if is_copy:
        copy.size = 0
        reserve(copy, text.size + SPARSE_GROWTH_BYTES_MAX * <size_t>call.arg_count)
        add(copy, text.at, text.size)
        text.at = copy.at
    for arg_index in range(2, call.arg_count):
        hashed = murmur_hash(call.args[arg_index].at, call.args[arg_index].size)
        index = hashed & (REGISTERS - 1)
        new_value = 1 + trailing_zeros(
            hashed >> REGISTER_INDEX_BITS | <uint64_t>1 << REGISTER_VALUE_HASH_BITS)
        if has_sparse_encoding(text.at):
            outcome = raise_sparse(copy, index, new_value, limit)
            if outcome == CORRUPT or (outcome == TOO_LARGE and not make_dense(copy)):
                return CORRUPT
            if outcome == RAISED:
                changes += 1
            text.at = copy.at
        if (not has_sparse_encoding(text.at)
                and dense_register(<const unsigned char *>text.at, index) < new_value):
            if not is_editable:
                text = call.editable_string(text, text.size)
                is_editable = True
            set_dense_register(<unsigned char *>text.at, index, new_value)
            changes += 1
    if changes:
        mark_estimate_stale(<char *>text.at)
        if is_copy:
            call._swap_string(Slice(copy.at, copy.size), PLAIN_STRING, copy.size)
        call.record_string_edit(b"pfadd", changes)
    return changes
