"""The index of a large sorted set, which maps each member to its block.

Each member is represented by a 64-bit word: the first 16 bits of its CRC32, 22 bits of a keyed
hash, and its block number. The words are partitioned into small hash tables by CRC32, because ZSCAN
uses that order in both cores. Within a table, the keyed hash determines the position, so clients
can't craft members that are slow to look up.

A full table is split without reading the members, and the directory of tables is doubled if
necessary. No operation therefore has to move more than a few words.
"""

cdef enum:
    PREFIX_BITS = 16
    CODE_BITS = 22
    NUMBER_BITS = 26
    # A larger table is split, unless most tables are small.
    TABLE_WORDS = 128
    SPARSE_WORDS = 32

cdef uint64_t NUMBER_MASK = (<uint64_t>1 << NUMBER_BITS) - 1

cdef struct MemberTable:
    # Followed by `room` words, where 0 marks an empty position.
    uint32_t count, room
    # The number of leading bits that all words have in common.
    uint32_t depth, unused

cdef struct Entrance:
    MemberTable *table
    # A copy of the table's `room`, to avoid reading the table's header.
    uint64_t room

cdef struct MemberIndex:
    # A directory of 2 ** depth entries. Consecutive entries may point to the same table.
    Entrance *tables
    uint32_t depth


cdef inline uint64_t member_hash(Word *text) noexcept:
    return long_hash_of(text.at, text.size, MEMBER_SECRET)


cdef inline uint64_t word_for(Word *text, uint64_t hash) noexcept:
    """Return a member's word without the block number. The keyed hash ends with its tag."""
    return (<uint64_t>(crc32_of(text) >> 16) << 48
            | (hash & (1 << CODE_BITS) - 1) << NUMBER_BITS)


cdef inline uint64_t *words_in(MemberTable *table) noexcept:
    return <uint64_t *>(table + 1)


cdef inline uint32_t home_in(uint64_t room, uint64_t word) noexcept:
    return (word >> NUMBER_BITS & (1 << CODE_BITS) - 1) * room >> CODE_BITS


cdef inline Entrance *entrance_for(MemberIndex *index, uint64_t word) noexcept:
    return &index.tables[word >> 1 >> (63 - index.depth)]


cdef inline MemberTable *table_for(MemberIndex *index, uint64_t word) noexcept:
    return entrance_for(index, word).table


cdef inline size_t table_bytes(uint32_t room) noexcept:
    return sizeof(MemberTable) + 8 * <size_t>room


cdef MemberTable *new_table(uint32_t room, uint32_t depth) noexcept:
    cdef MemberTable *table = <MemberTable *>allocate_zeros(table_bytes(room))
    if table != NULL:
        table.room, table.depth = room, depth
    return table


cdef void add_word(MemberTable *table, uint64_t word) noexcept:
    """Add a word. The table must have an empty position."""
    cdef uint64_t *words = words_in(table)
    cdef uint32_t place = home_in(table.room, word)
    while words[place]:
        place = place + 1u if place + 1 < table.room else 0
    words[place] = word
    table.count += 1


cdef uint64_t *find_word(MemberTable *table, uint64_t word) noexcept:
    """Return the address of a word, which must be in the table."""
    cdef uint64_t *words = words_in(table)
    cdef uint32_t place = home_in(table.room, word)
    while words[place] != word:
        place = place + 1u if place + 1 < table.room else 0
    return &words[place]


cdef inline uint32_t steps_from(uint32_t home, uint32_t place, uint32_t room) noexcept:
    return place - home if place >= home else place + room - home


cdef void remove_word(MemberTable *table, uint64_t word) noexcept:
    """Remove a word, and shift back the words that it had displaced."""
    cdef uint64_t *words = words_in(table)
    cdef uint32_t hole = find_word(table, word) - words, place = hole, home, room = table.room
    while True:
        place = place + 1u if place + 1 < room else 0
        if not words[place]:
            break
        home = home_in(room, words[place])
        if steps_from(home, place, room) >= steps_from(hole, place, room):
            words[hole] = words[place]
            hole = place
    words[hole] = 0
    table.count -= 1


cdef void set_tables(
        MemberIndex *index, uint64_t first, uint64_t count, MemberTable *table) noexcept:
    cdef uint64_t number
    for number in range(first, first + count):
        index.tables[number].table, index.tables[number].room = table, table.room


cdef int enlarge_table(MemberIndex *index, uint64_t word, int64_t *used_bytes) except -1:
    cdef MemberTable *old = table_for(index, word)
    cdef MemberTable *table = new_table(old.room + old.room // 4 + 8, old.depth)
    cdef uint64_t *words = words_in(old)
    cdef uint32_t place, shift = index.depth - old.depth
    if table == NULL:
        raise MemoryError
    for place in range(old.room):
        if words[place]:
            add_word(table, words[place])
    set_tables(index, word >> 1 >> (63 - old.depth) << shift, <uint64_t>1 << shift, table)
    used_bytes[0] += allocated(table_bytes(table.room)) - allocated(table_bytes(old.room))
    deallocate(old)
    return 0


cdef int double_tables(MemberIndex *index, int64_t *used_bytes) except -1:
    cdef uint64_t count = <uint64_t>1 << index.depth, number
    cdef Entrance *tables = <Entrance *>allocate(2 * count * sizeof(Entrance))
    if tables == NULL:
        raise MemoryError
    for number in range(count):
        tables[2 * number] = tables[2 * number + 1] = index.tables[number]
    deallocate(index.tables)
    used_bytes[0] += allocated(2 * count * sizeof(Entrance)) - allocated(count * sizeof(Entrance))
    index.tables = tables
    index.depth += 1
    return 0


cdef int split_table(MemberIndex *index, uint64_t word, int64_t *used_bytes) except -1:
    """Split a table on the next bit of its words."""
    cdef MemberTable *old = table_for(index, word)
    cdef MemberTable *halves[2]
    cdef uint32_t counts[2]
    cdef uint64_t *words = words_in(old)
    cdef uint32_t place, shift = 63 - old.depth
    cdef uint64_t first
    if old.depth == index.depth:
        double_tables(index, used_bytes)
    counts[0] = counts[1] = 0
    for place in range(old.room):
        counts[words[place] >> shift & 1] += words[place] != 0
    for place in range(2):
        halves[place] = new_table(counts[place] + counts[place] // 2 + 8, old.depth + 1)
    if halves[0] == NULL or halves[1] == NULL:
        deallocate(halves[0])
        deallocate(halves[1])
        raise MemoryError
    for place in range(old.room):
        if words[place]:
            add_word(halves[words[place] >> shift & 1], words[place])
    first = word >> 1 >> shift << (index.depth - old.depth)
    shift = index.depth - old.depth - 1
    for place in range(2):
        set_tables(index, first + (<uint64_t>place << shift), <uint64_t>1 << shift, halves[place])
        used_bytes[0] += allocated(table_bytes(halves[place].room))
    used_bytes[0] -= allocated(table_bytes(old.room))
    deallocate(old)
    return 0


cdef int make_place(MemberIndex *index, uint64_t word, int64_t size, int64_t *used_bytes) except -1:
    """Ensure that there is room to add `word` to an index that holds `size` words."""
    cdef MemberTable *table = table_for(index, word)
    while table.count >= table.room - table.room // 5:
        if (table.count >= TABLE_WORDS and table.depth < PREFIX_BITS
                and size >> table.depth > SPARSE_WORDS):
            split_table(index, word, used_bytes)
        else:
            enlarge_table(index, word, used_bytes)
        table = table_for(index, word)
    return 0


cdef void free_index(MemberIndex *index, int64_t *used_bytes) noexcept:
    cdef uint64_t number = 0
    cdef MemberTable *table
    if index.tables == NULL:
        return
    while number < <uint64_t>1 << index.depth:
        table = index.tables[number].table
        number += <uint64_t>1 << (index.depth - table.depth)
        used_bytes[0] -= allocated(table_bytes(table.room))
        deallocate(table)
    used_bytes[0] -= allocated(sizeof(Entrance) << index.depth)
    deallocate(index.tables)
    index.tables, index.depth = NULL, 0


cdef void move_index(MemberIndex *index, DefragCursor *cursor) noexcept:
    cdef uint64_t count = <uint64_t>1 << index.depth, number, shared
    cdef MemberTable *table
    index.tables = <Entrance *>relocated(index.tables, cursor)
    for number in range(resume(cursor, count), count):
        if not may_visit(cursor):
            return
        table = <MemberTable *>relocated(index.tables[number].table, cursor)
        if table != index.tables[number].table:
            shared = <uint64_t>1 << (index.depth - table.depth)
            set_tables(index, number & ~(shared - 1), shared, table)


cdef int begin_index(MemberIndex *index, int64_t *used_bytes) except -1:
    """Initialize an empty index."""
    cdef MemberTable *table = new_table(2 * TABLE_WORDS, 0)
    index.tables, index.depth = <Entrance *>allocate(sizeof(Entrance)), 0
    if index.tables == NULL or table == NULL:
        deallocate(index.tables)
        deallocate(table)
        index.tables = NULL
        raise MemoryError
    set_tables(index, 0, 1, table)
    used_bytes[0] += allocated(sizeof(Entrance)) + allocated(table_bytes(table.room))
    return 0


cdef int copy_index(MemberIndex *index, MemberIndex *copy, int64_t *used_bytes) except -1:
    """Copy an index into `copy`, which must not have any tables yet."""
    cdef uint64_t number = 0, count
    cdef MemberTable *table
    cdef MemberTable *other
    copy.tables = <Entrance *>allocate(sizeof(Entrance) << index.depth)
    if copy.tables == NULL:
        raise MemoryError
    used_bytes[0] += allocated(sizeof(Entrance) << index.depth)
    copy.depth = index.depth
    while number < <uint64_t>1 << index.depth:
        table, count = index.tables[number].table, 1
        count <<= index.depth - table.depth
        other = <MemberTable *>allocate(table_bytes(table.room))
        if other == NULL:
            break
        memcpy(other, table, table_bytes(table.room))
        set_tables(copy, number, count, other)
        used_bytes[0] += allocated(table_bytes(table.room))
        number += count
    if number == <uint64_t>1 << index.depth:
        return 0
    while number:
        table = copy.tables[number - 1].table
        number -= <uint64_t>1 << (index.depth - table.depth)
        deallocate(table)
    deallocate(copy.tables)
    copy.tables = NULL
    raise MemoryError
