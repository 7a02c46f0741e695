"""The commands that need no Python.

Each function does the same as the Python function for its command, in the usual cases. If it meets
anything else (an expired key, a collection, an option, an error), it returns `FOR_PYTHON` before it
has changed anything, and the Python function does all the work. So these functions contain no error
messages.
"""

cdef enum Outcome:
    FAILED = -1
    # Nothing has happened yet.
    FOR_PYTHON = 0
    READ = 1
    # The request is propagated as it was received.
    CHANGED = 2
    # The function itself has added what is propagated.
    ENCODED = 3

cdef enum:
    # Slots with more keys are scanned in several steps.
    SCANNED_KEYS = 256

ctypedef Outcome (*Native)(Loop loop, Store store, int count) except FAILED


cdef bint parse_int(const char *at, size_t size, int64_t *number) noexcept:
    """Parse an integer as Redis defines it: no spaces, plus signs or leading zeros, 64 bits."""
    cdef bint is_negative = size > 0 and at[0] == c"-"
    cdef size_t index = is_negative
    cdef uint64_t value = 0, limit = (<uint64_t>1 << 63) - (not is_negative)
    if size == index or size > 20 or (at[index] == c"0" and size > 1):
        return False
    while index < size:
        if not c"0" <= at[index] <= c"9" or value > ((<uint64_t>1 << 63) // 10):
            return False
        value = value * 10 + <uint64_t>(at[index] - 48)
        index += 1
    if value > limit:
        return False
    number[0] = <int64_t>(0 - value) if is_negative else <int64_t>value
    return True


cdef Outcome native_ping(Loop loop, Store store, int count) except FAILED:
    if count != 1:
        return FOR_PYTHON
    add(&loop.replies, b"+PONG\r\n", 7)
    return READ


cdef int add_bulk_number(Buffer *buffer, int64_t number) except -1:
    cdef char text[24]
    cdef int size = digits(text + 24, number)
    return add_bulk(buffer, text + 24 - size, size)


cdef inline bint add_numbers(int64_t *number, int64_t more) noexcept:
    """Add to a number; False if the result has more than 64 bits."""
    if (more > 0 and number[0] > (<int64_t>9223372036854775807) - more) or (
            more < 0 and number[0] < NO_END - more):
        return False
    number[0] += more
    return True


cdef Outcome native_scan(Loop loop, Store store, int count) except FAILED:
    """Return keys that have not expired; like `scan_database` without any filter."""
    cdef Word *words = loop.words
    cdef int64_t cursor = 0, left = 10
    cdef uint64_t threshold
    cdef uint32_t slot
    cdef char text[24]
    cdef int size
    cdef list found = []
    if (not parse_int(words[1].at, words[1].size, &cursor) or cursor < 0 or count not in (2, 4)
            or (count == 4 and not (is_word(&words[2], b"COUNT")
                                    and parse_int(words[3].at, words[3].size, &left)))
            or not 0 < left <= QUICK_PIECES):
        return FOR_PYTHON
    slot, threshold = store.next_filled(cursor % SLOT_COUNT), cursor // SLOT_COUNT
    if slot != cursor % SLOT_COUNT:
        threshold = 0
    while slot < SLOT_COUNT and left > 0:
        threshold, keys = store.scan_slot(slot, threshold, max(left, SCANNED_KEYS))
        found += keys
        left -= len(keys)
        if threshold:
            break
        slot = store.next_filled(slot + 1)
    if store.lifetime_count:
        for key in found:
            if store.find_object(key).is_expired:
                return FOR_PYTHON
    size = digits(text + 24, threshold * SLOT_COUNT + slot if slot < SLOT_COUNT else 0)
    add(&loop.replies, b"*2\r\n", 4)
    add_bulk(&loop.replies, text + 24 - size, size)
    add_number(&loop.replies, c"*", len(found))
    for key in found:
        add_object(&loop.replies, key)
    return READ
