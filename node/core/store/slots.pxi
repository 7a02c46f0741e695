"""The layout of a slot's hash table, and iteration over it in hash order.

Keys that share a hash tag all belong to one slot, so a slot can hold millions of keys. Their hashes
can also be very uneven, because SCAN and active expiration delete keys in hash order. In a single
table, the remaining keys would pile up far from their homes, and resizing would block the node.

A table that is too large or too crowded is therefore *split* into 16 parts by the next four bits of
the hash. Each part is a table that grows, shrinks and splits independently. Splitting doesn't
change the order of the keys, so the cursors of SCAN, snapshots and defragmentation remain valid.
"""

cdef enum:
    PART_BITS = 4
    PARTS = 16
    # A full table with this many keys is split. Without hash tags, that takes 67 million keys.
    TABLE_KEYS_MAX = 4096
    # It is also split when a new key is this far from its home, which evenly spread keys never are.
    DISPLACEMENT_MAX = 128
    # The parts are joined again when they hold this few keys in total.
    JOIN_THRESHOLD_KEYS = 64

# The table of a slot, or one of its parts.
cdef struct Slot:
    # An array of `capacity` words or, if the table is split, of `capacity` parts.
    uint64_t *table_words
    uint32_t count, homes, capacity
    # `shift` is the number of leading hash bits that all keys of a part have in common. `mark` is
    # only used in the slot itself.
    uint8_t mark, shift, is_split

# An iterator over the words of a slot. Inserting or removing a key invalidates `table`.
cdef struct SlotIterator:
    Slot *slot
    Slot *table
    # The lowest hash to return from `table`, and the next index to read.
    uint64_t start
    uint32_t index


cdef inline Slot *parts_of(Slot *slot) noexcept:
    return <Slot *>slot.table_words


cdef inline Slot *part_for(Slot *slot, uint64_t hash) noexcept:
    """Return the part of a split table that covers a hash."""
    return parts_of(slot) + (hash >> (HASH_BITS - PART_BITS - slot.shift) & (PARTS - 1))


cdef inline Slot *table_of(Slot *slot, uint64_t hash) noexcept:
    """Return the unsplit table that covers a hash. In most slots, this is the slot itself."""
    while slot.is_split:
        slot = part_for(slot, hash)
    return slot


cdef inline uint32_t home_of(Slot *table, uint64_t hash) noexcept:
    return <uint32_t>((hash << table.shift & HASH_MASK) * table.homes >> HASH_BITS)


cdef inline uint64_t hash_after(Slot *table, uint64_t hash) noexcept:
    """Return the first hash beyond a table, given any hash that the table covers."""
    return (hash | <uint64_t>HASH_MASK >> table.shift) + 1


cdef inline SlotIterator walk_from(Slot *slot, uint64_t start) noexcept:
    """Return an iterator over the words with a hash of at least `start`."""
    cdef SlotIterator walk
    walk.slot = slot
    walk.start = start
    walk.table = table_of(slot, start)
    walk.index = home_of(walk.table, start)
    return walk


cdef inline bint next_table(SlotIterator *walk) noexcept:
    """Advance to the next table of the slot. Return False if there is none."""
    cdef uint64_t start = hash_after(walk.table, walk.start)
    if start > HASH_MASK:
        return False
    walk[0] = walk_from(walk.slot, start)
    return True


cdef inline uint64_t next_word(SlotIterator *walk) noexcept:
    """Return the next word, or 0 at the end of the slot."""
    cdef uint64_t table_word
    while True:
        while walk.index < walk.table.capacity:
            table_word = walk.table.table_words[walk.index]
            walk.index += 1
            if table_word and table_word >> HASH_SHIFT >= walk.start:
                return table_word
        if not next_table(walk):
            return 0


cdef inline Entry *next_entry(SlotIterator *walk) noexcept:
    """Return the next entry, or NULL at the end of the slot."""
    return entry_of(next_word(walk))


cdef size_t table_memory(Slot *slot) noexcept:
    """Return the memory usage of a table and its parts, excluding the entries."""
    cdef size_t size = allocation_size(PARTS * sizeof(Slot))
    cdef int index
    if not slot.is_split:
        return allocation_size(slot.capacity * <size_t>8)
    for index in range(PARTS):
        size += table_memory(parts_of(slot) + index)
    return size


cdef void free_table(Slot *slot) noexcept:
    """Free a table and its parts, but not the entries."""
    cdef int index
    if slot.is_split:
        for index in range(PARTS):
            free_table(parts_of(slot) + index)
    deallocate(slot.table_words)


cdef size_t copy_words(Slot *slot, uint64_t *target) noexcept:
    """Copy the `slot.count` words of a table and its parts in order, and return their number."""
    cdef size_t index
    cdef size_t count = 0
    for index in range(slot.capacity):
        if slot.is_split:
            count += copy_words(parts_of(slot) + index, target + count)
        elif slot.table_words[index]:
            target[count] = slot.table_words[index]
            count += 1
    return count


cdef bint fill_table(Slot *table, const uint64_t *table_words, uint32_t size) noexcept:
    """Allocate a table for its `homes` and fill it with sorted words, which may include gaps.

    Return False if there isn't enough memory.
    """
    cdef uint32_t index
    cdef uint32_t last = 0
    for index in range(size):
        if table_words[index]:
            last = max(last, home_of(table, table_words[index] >> HASH_SHIFT)) + 1
    # The more words overflow beyond the last home, the more are likely to follow.
    last = max(last, table.homes)
    last += 2 + (last - table.homes) // 4
    table.table_words = <uint64_t *>allocate_zeros(last * <size_t>8)
    if table.table_words == NULL:
        return False
    table.capacity = last
    last = 0
    for index in range(size):
        if table_words[index]:
            last = max(last, home_of(table, table_words[index] >> HASH_SHIFT))
            table.table_words[last] = table_words[index]
            last += 1
    return True


cdef bint fill_parts(Slot *split, Slot *table) noexcept:
    """Distribute the words of a table to the empty parts of `split`. See `fill_table`."""
    cdef Slot *part
    cdef uint32_t first
    cdef uint32_t end = 0
    cdef int number
    for number in range(PARTS):
        part = parts_of(split) + number
        first = end
        part.shift = split.shift + PART_BITS
        while end < table.capacity and (
                not table.table_words[end]
                or part_for(split, table.table_words[end] >> HASH_SHIFT) == part):
            if table.table_words[end]:
                part.count += 1
            end += 1
        if part.count:
            part.homes = grown_size(part.count, HASH_MASK // 2)
            if not fill_table(part, table.table_words + first, end - first):
                return False
    return True


cdef inline uint32_t grown_size(uint32_t homes, uint64_t hash) noexcept:
    """Return a size that is 19% to 31% larger, depending on the hash of the new key.

    Keys fill the slots evenly. With a fixed factor, all tables would grow or split at the same
    time, and a single pipeline would pay for hundreds of them.
    """
    return homes + homes // 4 - homes // 16 + <uint32_t>(homes // 8 * hash >> HASH_BITS) + 4
