"""Glob pattern matching, and the results of one step of a collection scan."""

from ..values.glob import glob_table
from ..values.scanning import matcher_and_slot_range

cdef extern from "system.h":
    void *memmem(const void *text, size_t size, const void *part, size_t part_size)

cdef enum:
    # Longer patterns may contain more `*` wildcards than Redis allows.
    SIMPLE_PATTERN_MAX = 256


cdef bint matches_star_pattern(Slice pattern, Slice text) noexcept:
    """Return whether a string matches a pattern whose only special character is `*`.

    This is the compiled counterpart of `values.glob`, which would need a Python object and a
    function call for each key.
    """
    cdef const char *part = pattern.at
    cdef const char *last = pattern.at + pattern.size
    cdef const char *star = <const char *>memchr(part, c"*", pattern.size)
    cdef const char *at = text.at
    cdef const char *end = text.at + text.size
    if star == NULL:
        return slices_equal(pattern, text)
    if not text.size:
        return pattern.size == 1
    if end - at < star - part or memcmp(at, part, star - part):
        return False
    while True:
        at = at + (star - part)
        part = star + 1
        star = <const char *>memchr(part, c"*", last - part)
        if star == NULL:
            return end - at >= last - part and not memcmp(end - (last - part), part, last - part)
        at = <const char *>memmem(at, end - at, part, star - part)
        if at == NULL:
            return False


cdef bint matches_glob_table(Slice table, Slice text) noexcept:
    """Return whether a string matches the result of `glob_table`, which must not be empty."""
    cdef const char *row = table.at
    cdef const char *end = table.at + table.size
    # After a mismatch, the last star takes one more byte.
    cdef const char *after_star = NULL
    cdef size_t index = 0
    cdef size_t star_end = 0
    while index < text.size:
        if row < end and row[0] == c"*":
            row += 256
            after_star = row
            star_end = index
        elif row < end and row[<uint8_t>text.at[index]]:
            row += 256
            index += 1
        elif after_star == NULL or after_star == end:
            return after_star == end
        else:
            row = after_star
            star_end += 1
            index = star_end
    return row == end or (row + 256 == end and row[0] == c"*")


@cython.final
@cython.no_gc
cdef class ScanResults:
    """The strings that match a pattern, collected for a reply or in a list."""

    # `pattern` is set if `*` is its only wildcard, `table` for other patterns, and the predicate
    # `matches` for long ones. If none is set, everything matches.
    cdef Slice pattern
    cdef bytes table
    cdef object matches
    # Whether members are returned without their values.
    cdef bint omits_values
    # For a reply, the store's `member_order_seed`.
    cdef uint32_t member_order_seed
    # The number of members examined and the number of strings collected.
    cdef uint64_t seen, count
    # The strings are appended to `strings` if it is set, and otherwise to `encoded`, as RESP.
    cdef list strings
    cdef Buffer encoded

    def __dealloc__(self):
        free(self.encoded.at)

    cdef int set_pattern(self, Slice pattern) except -1:
        """Set the pattern to filter by. It must outlive this object."""
        if pattern.size > SIMPLE_PATTERN_MAX:
            self.matches = matcher_and_slot_range(copy_to_bytes(&pattern))[0]
        elif has_special_characters(pattern):
            self.table = glob_table(copy_to_bytes(&pattern))
        else:
            self.pattern = pattern
        return 0

    cdef inline bint wants(self, Slice text) except -1:
        if self.pattern.at != NULL:
            return matches_star_pattern(self.pattern, text)
        if self.table is not None:
            return matches_glob_table(bytes_to_slice(self.table), text)
        return self.matches is None or self.matches(copy_to_bytes(&text))

    cdef bint offer(self, Slice member) except -1:
        """Add a member if it matches, and return whether its value should be added next."""
        self.seen += 1
        if not self.wants(member):
            return False
        self.take(member)
        return not self.omits_values

    cdef inline int take(self, Slice text) except -1:
        """Collect a member or its value. It is copied, because `text` may be a scratch buffer."""
        self.count += 1
        if self.strings is not None:
            return self._append_string(text)
        return add_bulk(&self.encoded, text.at, text.size)

    cdef int _append_string(self, Slice text) except -1:
        self.strings.append(copy_to_bytes(&text))
        return 0


cdef bint has_special_characters(Slice pattern) noexcept:
    cdef char each
    for each in pattern.at[:pattern.size]:
        if each in (c"?", c"[", c"\\"):
            return True
    return False
