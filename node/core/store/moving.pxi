"""Moves entries, tables and blocks out of marked pages.

Exactly one pointer leads to each piece. A tour finds these pointers by visiting all keys; for most,
it only looks at the address. It keeps no address between its steps, so anything may change then.
What it misses because of that stays for the next tour.
"""

cdef extern from "Python.h":
    Py_ssize_t references_to "Py_REFCNT" (PyObject *value)

cdef enum:
    # The work of a step is counted in words of a table. Other things take this many times as long.
    VISIT_WORK = 8
    MOVE_WORK = 32

cdef struct Tour:
    # Where it continues: a slot, a hash, and how many blocks of keys with it are done.
    uint32_t slot, hash
    uint64_t done
    # The running step: the blocks to skip, whether it has visited any, whether it has stopped in a
    # collection, and what it may still do.
    uint64_t skipped
    bint has_advanced, is_cut
    int64_t work
    # For tests: also what is not in a marked page.
    bint moves_all


cdef inline void *relocated(void *at, Tour *tour) noexcept:
    """The new address of a piece. Anything else stays where it is, as does all without memory."""
    if is_in_page(at) and (flags_at(at) & MARKED or tour.moves_all):
        return move_piece(at, tour)
    return at


cdef void *move_piece(void *at, Tour *tour) noexcept:
    cdef Size *size = size_at(at)
    cdef void *other = take_piece(size)
    cdef size_t length = permitted(at, size.bytes)
    if other == NULL:
        return at
    permit(other, length)
    memcpy(other, at, length)
    if tour.moves_all:
        memset(at, 0xDD, length)
    deallocate(at)
    HEAP.moved += size.bytes
    HEAP.moves += 1
    tour.work -= MOVE_WORK + size.bytes // 16
    return other


cdef inline uint64_t resume(Tour *tour, uint64_t count) noexcept:
    """The first of some blocks that earlier steps have not visited. Call `may_visit` for each."""
    cdef uint64_t first = min(count, tour.skipped)
    tour.skipped -= first
    return first


cdef inline bint may_visit(Tour *tour) noexcept:
    """Count another block; False if the step is over."""
    tour.is_cut = tour.work <= 0 and tour.has_advanced
    if not tour.is_cut:
        tour.work -= VISIT_WORK
        tour.done += 1
        tour.has_advanced = True
    return not tour.is_cut


# --- the keys -------------------------------------------------------------------------------------


cdef bint continue_tour(AccessStats store, Tour *tour) except -1:
    """Do a step; returns whether there is more. After the last slot, a new tour begins."""
    cdef uint32_t number = store.next_filled(tour.slot)
    tour.has_advanced = False
    while number < SLOT_COUNT:
        if number != tour.slot:
            tour.slot, tour.hash, tour.done = number, 0, 0
        if not tour_slot(store, &store.slots[number], tour):
            return True
        number = store.next_filled(number + 1)
    tour.slot = tour.hash = tour.done = 0
    return False


cdef bint tour_slot(AccessStats store, Slot *slot, Tour *tour) except -1:
    """Returns False if the step has ended before the last key."""
    cdef uint32_t index, hash, first = tour.hash
    cdef uint64_t word
    slot.words = <uint64_t *>relocated(slot.words, tour)
    tour.skipped = tour.done
    tour.work -= VISIT_WORK
    for index in range(home_of(slot, first), slot.room):
        word = slot.words[index]
        hash = word >> HASH_SHIFT
        if not word or hash < first:
            continue
        if hash != tour.hash:
            tour.hash, tour.done, tour.skipped = hash, 0, 0
            if tour.work <= 0:
                return False
        tour.work -= 1
        if flags_at(entry_of(word)) or tour.moves_all:
            if not tour_key(store, &slot.words[index], tour):
                return False
    return True


cdef bint tour_key(AccessStats store, uint64_t *word, Tour *tour) except -1:
    """Returns False if the step has ended in its collection."""
    cdef Entry *old = entry_of(word[0])
    cdef Entry *entry = <Entry *>relocated(old, tour)
    cdef uint64_t change = (<uint64_t>old ^ <uint64_t>entry) >> ADDRESS_BITS
    cdef Reference reference
    cdef int index
    if change:
        for index in range(store.pool_count):
            if store.pool[index].word == word[0]:
                store.pool[index].word ^= change
        word[0] ^= change
    tour.work -= VISIT_WORK
    if not entry.shape & OBJECT:
        return True
    note_reference(entry)
    reference = reference_of(entry)
    # Whoever else holds a collection may be in the middle of reading it.
    if references_to(reference.value) > 1 or not isinstance(<object>reference.value, Collection):
        return True
    reference.value = <PyObject *>relocated(reference.value, tour)
    memcpy(value_of(entry), &reference, sizeof(Reference))
    tour.is_cut = False
    (<Collection>reference.value).move_blocks(tour)
    return not tour.is_cut
