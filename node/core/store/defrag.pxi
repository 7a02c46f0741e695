"""Active defragmentation: move entries, tables and blocks out of marked pages.

Exactly one pointer refers to each chunk. A pass finds these pointers by visiting every key,
although for most keys it only needs to check the address. No addresses are kept between steps, so
the store may change freely in between. Any chunks missed as a result are left for the next pass.
"""

cdef extern from "Python.h":
    Py_ssize_t refcount_of "Py_REFCNT" (PyObject *value)

cdef enum:
    # Work is measured in table words scanned. These are the relative costs of other operations.
    VISIT_WORK = 8
    MOVE_WORK = 32

cdef struct DefragCursor:
    # The resume position: a slot, a hash, and the number of blocks already visited in the
    # collections of all keys with that hash. The next step starts by copying `done` to `skipped`.
    uint32_t slot, hash
    uint64_t done
    # State of the current step: the number of blocks to skip, whether it has visited a block,
    # whether it stopped inside a collection, and its remaining work budget.
    uint64_t skipped
    bint has_advanced, is_interrupted_in_collection
    int64_t work
    # For tests: also move chunks that aren't in a marked page.
    bint moves_all


cdef inline void *relocated(void *at, DefragCursor *cursor) noexcept:
    """Move a chunk if its page is marked, and return its current address.

    Memory outside the pages is never moved, and neither is a chunk if allocation fails.
    """
    if is_in_page(at) and (flags_at(at) & MARKED or cursor.moves_all):
        return move_chunk(at, cursor)
    return at


cdef void *move_chunk(void *at, DefragCursor *cursor) noexcept:
    cdef SizeClass *size = size_class_at(at)
    cdef void *other = take_chunk(size)
    cdef size_t length = permitted(at, size.bytes)
    if other == NULL:
        return at
    permit(other, length)
    memcpy(other, at, length)
    if cursor.moves_all:
        memset(at, 0xDD, length)
    deallocate(at)
    HEAP.moved += size.bytes
    HEAP.moves += 1
    cursor.work -= MOVE_WORK + size.bytes // 16
    return other


cdef inline uint64_t resume_index(DefragCursor *cursor, uint64_t count) noexcept:
    """Return the index of the first of `count` blocks that earlier steps haven't visited.

    Call `may_visit` before visiting each of the remaining blocks.
    """
    cdef uint64_t first = min(count, cursor.skipped)
    cursor.skipped -= first
    return first


cdef inline bint may_visit(DefragCursor *cursor) noexcept:
    """Account for one more block. Return False if the step has used up its budget."""
    cursor.is_interrupted_in_collection = cursor.work <= 0 and cursor.has_advanced
    if not cursor.is_interrupted_in_collection:
        cursor.work -= VISIT_WORK
        cursor.done += 1
        cursor.has_advanced = True
    return not cursor.is_interrupted_in_collection


# --- keys -----------------------------------------------------------------------------------------


cdef bint defrag_step(AccessStats store, DefragCursor *cursor) except -1:
    """Run one step and return whether work remains. The cursor resets after the last slot."""
    cdef uint32_t number = store.next_non_empty_slot(cursor.slot)
    cursor.has_advanced = False
    while number < SLOT_COUNT:
        if number != cursor.slot:
            cursor.slot = number
            cursor.hash = 0
            cursor.done = 0
        if not defrag_slot(store, &store.slots[number], cursor):
            return True
        number = store.next_non_empty_slot(number + 1)
    cursor.slot = 0
    cursor.hash = 0
    cursor.done = 0
    return False


cdef bint defrag_slot(AccessStats store, Slot *slot, DefragCursor *cursor) except -1:
    """Defragment a slot. Return False if the step ended before the last key."""
    cdef uint64_t start = cursor.hash
    cdef Slot *table
    cursor.skipped = cursor.done
    while start <= HASH_MASK:
        table = slot
        while table.is_split:
            table.table_words = <uint64_t *>relocated(table.table_words, cursor)
            table = part_for(table, start)
        if not defrag_table(store, table, start, cursor):
            return False
        start = hash_after(table, start)
    return True


cdef bint defrag_table(
        AccessStats store, Slot *slot, uint64_t first, DefragCursor *cursor) except -1:
    """Defragment an unsplit table and its keys, starting at the hash `first`."""
    cdef uint32_t index, hash
    cdef uint64_t table_word
    slot.table_words = <uint64_t *>relocated(slot.table_words, cursor)
    cursor.work -= VISIT_WORK
    for index in range(home_of(slot, first), slot.capacity):
        table_word = slot.table_words[index]
        hash = table_word >> HASH_SHIFT
        if not table_word or hash < first:
            continue
        if hash != cursor.hash:
            cursor.hash = hash
            cursor.done = 0
            cursor.skipped = 0
            if cursor.work <= 0:
                return False
        cursor.work -= 1
        if flags_at(entry_of(table_word)) or cursor.moves_all:
            if not defrag_key(store, &slot.table_words[index], cursor):
                return False
    return True


cdef bint defrag_key(AccessStats store, uint64_t *table_word, DefragCursor *cursor) except -1:
    """Defragment a key. Return False if the step ended inside its collection."""
    cdef Entry *old = entry_of(table_word[0])
    cdef Entry *entry = <Entry *>relocated(old, cursor)
    cdef uint64_t change = (<uint64_t>old ^ <uint64_t>entry) >> ADDRESS_BITS
    cdef ObjectRef reference
    cdef int index
    if change:
        for index in range(store.pool_count):
            if store.pool[index].table_word == table_word[0]:
                store.pool[index].table_word ^= change
        table_word[0] ^= change
    cursor.work -= VISIT_WORK
    if not entry.shape & OBJECT:
        return True
    mark_page_has_objects(entry)
    reference = reference_of(entry)
    # Don't move a collection that has other references, since it may be in use.
    if refcount_of(reference.value) > 1 or not isinstance(<object>reference.value, Collection):
        return True
    reference.value = <PyObject *>relocated(reference.value, cursor)
    memcpy(value_of(entry), &reference, sizeof(ObjectRef))
    cursor.is_interrupted_in_collection = False
    (<Collection>reference.value).move_blocks(cursor)
    return not cursor.is_interrupted_in_collection
