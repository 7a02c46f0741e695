"""Arrays (*rows*) of blocks sorted by ID, used for stream nodes and pending entries."""

cdef extern from *:
    """
    typedef unsigned __int128 StreamId;
    """
    # The upper half holds the milliseconds and the lower half the sequence number. Cython treats
    # this as a 64-bit type, so expressions that combine both halves need a `<StreamId>(...)` cast.
    ctypedef unsigned long long StreamId

cdef enum:
    # The number of pending entries in a block.
    BLOCK_RECORDS = 64

cdef StreamId LARGEST_ID = ~<StreamId>0

cdef struct IdBlock:
    # The ID of the block's first entry, which may have been deleted.
    StreamId first
    char *at
    uint32_t capacity, count
    # For stream nodes only: the bytes in use, the number of deleted entries, the number of listpack
    # elements, and the offset of the first live entry.
    uint32_t size, deleted, elements, start

# The blocks start at an offset in the array, as streams grow at one end and shrink at the other.
cdef struct BlockArray:
    IdBlock *blocks
    uint32_t start, count, capacity

# Every record starts with its ID.
cdef struct PendingEntry:
    StreamId id
    int64_t delivered_at_ms, delivery_count
    PyObject *consumer  # The group's dict also references it.


cdef inline IdBlock *block_at(BlockArray *row, int64_t index) noexcept:
    return row.blocks + row.start + index


cdef void *resize(void *at, size_t before, size_t size, int64_t *used_bytes) except NULL:
    """Resize an allocation like `realloc`, and update `used_bytes`."""
    at = reallocate(at, size)
    if at == NULL:
        raise MemoryError
    used_bytes[0] += <int64_t>allocation_size(size) - (
        <int64_t>allocation_size(before) if before else 0)
    return at


cdef uint32_t count_blocks_up_to(BlockArray *row, StreamId entry_id) noexcept:
    """Return the number of blocks whose first ID is at most `entry_id`."""
    cdef IdBlock *blocks = row.blocks + row.start
    cdef uint32_t lo = 0
    cdef uint32_t hi = row.count
    cdef uint32_t middle
    if hi and blocks[hi - 1].first <= entry_id:
        return hi
    while lo < hi:
        middle = (lo + hi) // 2
        if blocks[middle].first <= entry_id:
            lo = middle + 1
        else:
            hi = middle
    return lo


cdef IdBlock *insert_block(
        BlockArray *row, uint32_t index, StreamId first, size_t capacity,
        int64_t *used_bytes) except NULL:
    """Insert an empty block before `index`."""
    cdef IdBlock block
    cdef uint32_t more
    if row.start + row.count == row.capacity:
        if row.start > row.count // 2:
            memmove(row.blocks, row.blocks + row.start, row.count * sizeof(IdBlock))
            row.start = 0
        else:
            more = row.capacity + row.capacity // 2 + 1
            row.blocks = <IdBlock *>resize(
                row.blocks, row.capacity * sizeof(IdBlock), more * sizeof(IdBlock), used_bytes)
            row.capacity = more
    memset(&block, 0, sizeof(IdBlock))
    block.first = first
    block.capacity = <uint32_t>capacity
    block.at = <char *>resize(NULL, 0, capacity, used_bytes)
    memmove(block_at(row, index + 1), block_at(row, index), (row.count - index) * sizeof(IdBlock))
    row.count += 1
    block_at(row, index)[0] = block
    return block_at(row, index)


cdef int remove_blocks(
        BlockArray *row, uint32_t index, uint32_t count, int64_t *used_bytes) noexcept:
    cdef uint32_t number
    cdef uint32_t behind = row.count - index - count
    for number in range(index, index + count):
        used_bytes[0] -= allocation_size(block_at(row, number).capacity)
        deallocate(block_at(row, number).at)
    if index < behind:
        memmove(block_at(row, count), block_at(row, 0), index * sizeof(IdBlock))
        row.start += count
    else:
        memmove(block_at(row, index), block_at(row, index + count), behind * sizeof(IdBlock))
    row.count -= count
    return 0


cdef int clear_row(BlockArray *row, int64_t *used_bytes) noexcept:
    if row.blocks != NULL:
        remove_blocks(row, 0, row.count, used_bytes)
        used_bytes[0] -= allocation_size(row.capacity * sizeof(IdBlock))
        deallocate(row.blocks)
    memset(row, 0, sizeof(BlockArray))
    return 0


cdef void move_row(BlockArray *row, DefragCursor *cursor) noexcept:
    cdef uint32_t number
    row.blocks = <IdBlock *>relocated(row.blocks, cursor)
    for number in range(resume_index(cursor, row.count), row.count):
        if not may_visit(cursor):
            return
        block_at(row, number).at = <char *>relocated(block_at(row, number).at, cursor)


# --- records --------------------------------------------------------------------------------------


cdef uint32_t count_records_below(IdBlock *block, StreamId entry_id, size_t width) noexcept:
    """Return the number of records in a block whose ID is less than `entry_id`."""
    cdef uint32_t lo = 0
    cdef uint32_t hi = block.count
    cdef uint32_t middle
    while lo < hi:
        middle = (lo + hi) // 2
        if (<StreamId *>(block.at + middle * width))[0] < entry_id:
            lo = middle + 1
        else:
            hi = middle
    return lo


cdef char *first_record_from(BlockArray *row, StreamId entry_id, size_t width) noexcept:
    """Return the first record whose ID is at least `entry_id`, or NULL if there is none."""
    cdef uint32_t number = max(count_blocks_up_to(row, entry_id), 1u) - 1
    cdef uint32_t index
    if number < row.count:
        index = count_records_below(block_at(row, number), entry_id, width)
        if index < block_at(row, number).count:
            return block_at(row, number).at + index * width
        if number + 1 < row.count:
            return block_at(row, number + 1).at
    return NULL


cdef char *record_of(BlockArray *row, StreamId entry_id, size_t width) noexcept:
    """Return the record with the given ID, or NULL."""
    cdef char *record = first_record_from(row, entry_id, width)
    return record if record != NULL and (<StreamId *>record)[0] == entry_id else NULL


cdef char *insert_record(
        BlockArray *row, StreamId entry_id, size_t width, int64_t *used_bytes) except NULL:
    """Insert a record with a new ID. Its other fields are left uninitialized."""
    cdef uint32_t number = max(count_blocks_up_to(row, entry_id), 1u) - 1
    cdef uint32_t index, half, capacity
    cdef IdBlock *block
    cdef IdBlock *other
    if not row.count:
        insert_block(row, 0, entry_id, 4 * width, used_bytes)
    block = block_at(row, number)
    index = count_records_below(block, entry_id, width)
    if block.count == BLOCK_RECORDS:
        # New entries are usually appended. In that case, keep the full block intact.
        half = BLOCK_RECORDS if number == row.count - 1 and index == BLOCK_RECORDS else (
            BLOCK_RECORDS // 2)
        other = insert_block(row, number + 1, entry_id, BLOCK_RECORDS * width, used_bytes)
        block = block_at(row, number)
        if half < BLOCK_RECORDS:
            other.first = (<StreamId *>(block.at + half * width))[0]
            other.count = BLOCK_RECORDS - half
            memcpy(other.at, block.at + half * width, other.count * width)
            block.count = half
        if index > half or half == BLOCK_RECORDS:
            block = other
            index -= half
    elif block.count * width == block.capacity:
        capacity = 2 * block.capacity
        block.at = <char *>resize(block.at, block.capacity, capacity, used_bytes)
        block.capacity = capacity
    memmove(block.at + (index + 1) * width, block.at + index * width,
            (block.count - index) * width)
    block.count += 1
    block.first = min(block.first, entry_id)
    (<StreamId *>(block.at + index * width))[0] = entry_id
    return block.at + index * width


cdef int remove_record(
        BlockArray *row, StreamId entry_id, size_t width, int64_t *used_bytes) noexcept:
    """Remove a record, which must exist."""
    cdef uint32_t number = count_blocks_up_to(row, entry_id) - 1
    cdef IdBlock *block = block_at(row, number)
    cdef uint32_t index = count_records_below(block, entry_id, width)
    cdef char *at
    block.count -= 1
    memmove(block.at + index * width, block.at + (index + 1) * width,
            (block.count - index) * width)
    if not block.count:
        remove_blocks(row, number, 1, used_bytes)
    elif 4 * block.count * width < block.capacity:
        at = <char *>reallocate(block.at, block.capacity // 2)
        if at != NULL:
            used_bytes[0] -= allocation_size(block.capacity) - allocation_size(block.capacity // 2)
            block.capacity = block.capacity // 2
            block.at = at
    return 0
