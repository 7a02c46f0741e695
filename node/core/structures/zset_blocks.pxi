"""Sorted set blocks: up to 128 ordered members in a single allocation.

    count, capacity, tags, ends of texts, scores, texts

Each array has `capacity` elements. A tag is one byte of a member's hash, which lets `memchr` find a
member without reading the others. A long string is allocated out of line, and the block stores a
`Slice` that points to it.

The arrays are unaligned because a small sorted set is stored inside its key's entry.
"""

cdef enum:
    BLOCK_MAX = 128
    BLOCK_HEAD = 2
    # The overhead per member: a score, an end offset and a tag.
    MEMBER_BYTES = 11
    # Longer strings are stored out of line, so that the end offsets of 128 strings fit in 15 bits.
    SHORT_MAX = 255
    IS_LONG = 0x8000

cdef struct Boundary:
    # An *edge* between members: just before the member with this score and name, or just after it
    # if `is_after` is set. If `text` is NULL, all members with this score are on the same side.
    double score
    Slice *text
    bint is_after, ignores_scores


cdef inline int member_count_of(const char *block) noexcept:
    return <unsigned char>block[0]


cdef inline int block_capacity_of(const char *block) noexcept:
    return <unsigned char>block[1]


cdef inline char *tags_in(const char *block) noexcept:
    return <char *>block + BLOCK_HEAD


cdef inline char *ends_in(const char *block) noexcept:
    return <char *>block + BLOCK_HEAD + block_capacity_of(block)


cdef inline char *scores_in(const char *block) noexcept:
    return <char *>block + BLOCK_HEAD + 3 * block_capacity_of(block)


cdef inline char *texts_in(const char *block) noexcept:
    return <char *>block + BLOCK_HEAD + MEMBER_BYTES * block_capacity_of(block)


cdef inline double score_in(const char *block, int index) noexcept:
    cdef double score
    memcpy(&score, scores_in(block) + 8 * index, 8)
    return score


cdef inline uint16_t end_offset_at(const char *block, int index) noexcept:
    """Return a string's end offset, including the IS_LONG flag, or 0 for index -1."""
    cdef uint16_t end = 0
    if index >= 0:
        memcpy(&end, ends_in(block) + 2 * index, 2)
    return end


cdef inline void set_end_offset(char *block, int index, uint16_t end) noexcept:
    memcpy(ends_in(block) + 2 * index, &end, 2)


cdef inline int string_offset_in(const char *block, int index) noexcept:
    """Return the start offset of a member's string, relative to the first string."""
    return end_offset_at(block, index - 1) & ~IS_LONG


cdef inline Slice text_in(const char *block, int index) noexcept:
    cdef int start = string_offset_in(block, index)
    cdef uint16_t end = end_offset_at(block, index)
    cdef Slice text
    text.at = texts_in(block) + start
    text.size = (end & ~IS_LONG) - start
    if end & IS_LONG:
        memcpy(&text, text.at, sizeof(Slice))
    return text


cdef inline size_t block_size(int capacity, size_t text_bytes) noexcept:
    return BLOCK_HEAD + MEMBER_BYTES * capacity + text_bytes


# --- lookup ---------------------------------------------------------------------------------------


cdef inline int compare_slices(Slice *one, Slice *other) noexcept nogil:
    cdef int order = memcmp(one.at, other.at, min(one.size, other.size))
    return order if order else (one.size > other.size) - (one.size < other.size)


cdef inline bint is_before(const char *block, int index, Boundary *edge) noexcept:
    """Return whether a member sorts before an edge."""
    cdef double score = score_in(block, index)
    cdef Slice text
    cdef int order
    if score != edge.score and not edge.ignores_scores:
        return score < edge.score
    if edge.text == NULL:
        return edge.is_after
    text = text_in(block, index)
    order = compare_slices(&text, edge.text)
    return order < 0 or (order == 0 and edge.is_after)


cdef int count_before(const char *block, Boundary *edge) noexcept:
    """Return the number of members that sort before an edge."""
    cdef int lo = 0
    cdef int hi = member_count_of(block)
    cdef int middle
    while lo < hi:
        middle = (lo + hi) // 2
        if is_before(block, middle, edge):
            lo = middle + 1
        else:
            hi = middle
    return lo


cdef int index_in(const char *block, Slice *text, unsigned char tag) noexcept:
    """Return the index of a member, or -1 if it isn't in the block."""
    cdef const char *tags = tags_in(block)
    cdef const char *end = tags + member_count_of(block)
    cdef const char *at = <const char *>memchr(tags, tag, end - tags)
    cdef Slice other
    while at != NULL:
        other = text_in(block, at - tags)
        if other.size == text.size and not memcmp(other.at, text.at, text.size):
            return at - tags
        at = <const char *>memchr(at + 1, tag, end - at - 1)
    return -1


# --- modification ---------------------------------------------------------------------------------


cdef void init_block(char *block, int capacity) noexcept:
    block[0] = 0
    block[1] = <char>capacity


cdef void append_members(char *block, const char *other, int start, int stop) noexcept:
    """Append a range of members from another block. The block must have room."""
    cdef int count = member_count_of(block)
    cdef int first = string_offset_in(other, start)
    cdef int end = string_offset_in(block, count)
    cdef int index
    memcpy(scores_in(block) + 8 * count, scores_in(other) + 8 * start, 8 * (stop - start))
    memcpy(tags_in(block) + count, tags_in(other) + start, stop - start)
    memcpy(texts_in(block) + end, texts_in(other) + first, string_offset_in(other, stop) - first)
    for index in range(stop - start):
        set_end_offset(
            block, count + index, <uint16_t>(end_offset_at(other, start + index) + end - first))
    block[0] = <char>(count + stop - start)


cdef void insert_member(char *block, int index, double score, unsigned char tag, const char *text,
                        int size, int flag) noexcept:
    """Insert a member whose string occupies `size` bytes. The block must have room."""
    cdef int count = member_count_of(block)
    cdef int start = string_offset_in(block, index)
    cdef int other
    cdef char *target = texts_in(block) + start
    memmove(target + size, target, string_offset_in(block, count) - start)
    memcpy(target, text, size)
    target = tags_in(block) + index
    memmove(target + 1, target, count - index)
    target[0] = <char>tag
    target = scores_in(block) + 8 * index
    memmove(target + 8, target, 8 * (count - index))
    memcpy(target, &score, 8)
    for other in range(count, index, -1):
        set_end_offset(block, other, <uint16_t>(end_offset_at(block, other - 1) + size))
    set_end_offset(block, index, <uint16_t>(start + size | flag))
    block[0] = <char>(count + 1)


cdef void remove_members(char *block, int start, int stop) noexcept:
    cdef int count = member_count_of(block)
    cdef int first = string_offset_in(block, start)
    cdef int end = string_offset_in(block, stop)
    cdef int index
    cdef char *target = texts_in(block)
    memmove(target + first, target + end, string_offset_in(block, count) - end)
    target = tags_in(block)
    memmove(target + start, target + stop, count - stop)
    target = scores_in(block)
    memmove(target + 8 * start, target + 8 * stop, 8 * (count - stop))
    for index in range(stop, count):
        set_end_offset(
            block, start + index - stop, <uint16_t>(end_offset_at(block, index) - (end - first)))
    block[0] = <char>(count - (stop - start))


cdef void slide_member(char *block, int index, int new_index, double score) noexcept:
    """Change a member's score and move it to the position returned by `count_before`."""
    cdef char text[SHORT_MAX]
    cdef int start = string_offset_in(block, index)
    cdef int size = string_offset_in(block, index + 1) - start
    cdef int flag = end_offset_at(block, index) & IS_LONG
    cdef unsigned char tag = tags_in(block)[index]
    if new_index > index:
        new_index -= 1
    if new_index == index:
        memcpy(scores_in(block) + 8 * index, &score, 8)
        return
    memcpy(text, texts_in(block) + start, size)
    remove_members(block, index, index + 1)
    insert_member(block, new_index, score, tag, text, size, flag)
