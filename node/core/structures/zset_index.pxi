"""The index of a large sorted set, which maps each member to its block.

Each member is represented by a 64-bit word: the first 16 bits of its CRC32, 22 bits of a keyed
hash, and its block number plus one, so that no word is 0. The words are partitioned into small hash
tables by CRC32, because ZSCAN uses that order in both cores. Within a table, the keyed hash
determines the position, so clients can't craft members that are slow to look up.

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
    # Followed by `capacity` words, where 0 marks an empty position.
    uint32_t count, capacity
    # The number of leading bits that all words have in common.
    uint32_t depth, unused

cdef struct DirectoryEntry:
    MemberTable *table
    # A copy of the table's `capacity`, to avoid reading the table's header.
    uint64_t capacity

cdef struct MemberIndex:
    # A directory of 2 ** depth entries. Consecutive entries may point to the same table.
    DirectoryEntry *tables
    uint32_t depth


cdef inline uint64_t member_hash(Slice *text) noexcept:
    return siphash64(text.at, text.size, MEMBER_SECRET)


cdef inline uint64_t word_for(Slice *text, uint64_t hash) noexcept:
    """Return a member's word without the block number. The keyed hash ends with its tag."""
    return (<uint64_t>(crc32_of(text) >> 16) << 48
            | (hash & (1 << CODE_BITS) - 1) << NUMBER_BITS)


cdef inline uint64_t with_block_number(uint64_t member_word, uint32_t number) noexcept:
    """Return the complete word of a member, given the result of `word_for`."""
    return member_word | number + 1


cdef inline uint32_t block_number_in(uint64_t index_word) noexcept:
    return <uint32_t>(index_word & NUMBER_MASK) - 1


cdef inline bint have_same_hashes(uint64_t index_word, uint64_t other) noexcept:
    """Return whether two words are equal apart from their block numbers."""
    return not (index_word ^ other) >> NUMBER_BITS


cdef inline uint64_t crc_prefix_in(uint64_t index_word) noexcept:
    """Return the first `PREFIX_BITS` bits of a member's CRC32."""
    return index_word >> (64 - PREFIX_BITS)


cdef inline uint64_t *words_in(MemberTable *table) noexcept:
    return <uint64_t *>(table + 1)


cdef inline uint32_t home_in(uint64_t capacity, uint64_t index_word) noexcept:
    return (index_word >> NUMBER_BITS & (1 << CODE_BITS) - 1) * capacity >> CODE_BITS


cdef inline DirectoryEntry *directory_entry_for(MemberIndex *index, uint64_t index_word) noexcept:
    return &index.tables[index_word >> 1 >> (63 - index.depth)]


cdef inline MemberTable *table_for(MemberIndex *index, uint64_t index_word) noexcept:
    return directory_entry_for(index, index_word).table


cdef inline size_t table_bytes(uint32_t capacity) noexcept:
    return sizeof(MemberTable) + 8 * <size_t>capacity


cdef MemberTable *new_table(uint32_t capacity, uint32_t depth) noexcept:
    cdef MemberTable *table = <MemberTable *>allocate_zeros(table_bytes(capacity))
    if table != NULL:
        table.capacity = capacity
        table.depth = depth
    return table


cdef void add_word(MemberTable *table, uint64_t index_word) noexcept:
    """Add a word. The table must have an empty position."""
    cdef uint64_t *index_words = words_in(table)
    cdef uint32_t position = home_in(table.capacity, index_word)
    while index_words[position]:
        position = position + 1u if position + 1 < table.capacity else 0
    index_words[position] = index_word
    table.count += 1


cdef uint64_t *find_word(MemberTable *table, uint64_t index_word) noexcept:
    """Return the address of a word, which must be in the table."""
    cdef uint64_t *index_words = words_in(table)
    cdef uint32_t position = home_in(table.capacity, index_word)
    while index_words[position] != index_word:
        position = position + 1u if position + 1 < table.capacity else 0
    return &index_words[position]


cdef inline uint32_t probe_distance(uint32_t home, uint32_t position, uint32_t capacity) noexcept:
    return position - home if position >= home else position + capacity - home


cdef void remove_word(MemberTable *table, uint64_t index_word) noexcept:
    """Remove a word, and shift back the words that it had displaced."""
    cdef uint64_t *index_words = words_in(table)
    cdef uint32_t hole = find_word(table, index_word) - index_words
    cdef uint32_t position = hole
    cdef uint32_t home
    cdef uint32_t capacity = table.capacity
    while True:
        position = position + 1u if position + 1 < capacity else 0
        if not index_words[position]:
            break
        home = home_in(capacity, index_words[position])
        if probe_distance(home, position, capacity) >= probe_distance(hole, position, capacity):
            index_words[hole] = index_words[position]
            hole = position
    index_words[hole] = 0
    table.count -= 1


cdef inline void add_to_index(MemberIndex *index, uint64_t member_word, uint32_t number) noexcept:
    """Record a member's block. Its table must have room; see `reserve_index_word`."""
    add_word(table_for(index, member_word), with_block_number(member_word, number))


cdef inline void move_in_index(
        MemberIndex *index, uint64_t member_word, uint32_t old, uint32_t new) noexcept:
    """Record that a member has moved from block `old` to block `new`."""
    cdef MemberTable *table = table_for(index, member_word)
    cdef uint64_t *index_word = find_word(table, with_block_number(member_word, old))
    index_word[0] = with_block_number(member_word, new)


cdef inline void remove_from_index(
        MemberIndex *index, uint64_t member_word, uint32_t number) noexcept:
    remove_word(table_for(index, member_word), with_block_number(member_word, number))


cdef void set_tables(
        MemberIndex *index, uint64_t first, uint64_t count, MemberTable *table) noexcept:
    cdef uint64_t number
    for number in range(first, first + count):
        index.tables[number].table = table
        index.tables[number].capacity = table.capacity


cdef int enlarge_table(MemberIndex *index, uint64_t index_word, int64_t *used_bytes) except -1:
    cdef MemberTable *old = table_for(index, index_word)
    cdef MemberTable *table = new_table(old.capacity + old.capacity // 4 + 8, old.depth)
    cdef uint64_t *index_words = words_in(old)
    cdef uint32_t position
    cdef uint32_t shift = index.depth - old.depth
    if table == NULL:
        raise MemoryError
    for position in range(old.capacity):
        if index_words[position]:
            add_word(table, index_words[position])
    set_tables(index, index_word >> 1 >> (63 - old.depth) << shift, <uint64_t>1 << shift, table)
    used_bytes[0] += allocation_size(table_bytes(table.capacity)) - allocation_size(
        table_bytes(old.capacity))
    deallocate(old)
    return 0


cdef int double_tables(MemberIndex *index, int64_t *used_bytes) except -1:
    cdef uint64_t count = <uint64_t>1 << index.depth
    cdef uint64_t number
    cdef DirectoryEntry *tables = <DirectoryEntry *>allocate(2 * count * sizeof(DirectoryEntry))
    if tables == NULL:
        raise MemoryError
    for number in range(count):
        tables[2 * number] = index.tables[number]
        tables[2 * number + 1] = index.tables[number]
    deallocate(index.tables)
    used_bytes[0] += allocation_size(2 * count * sizeof(DirectoryEntry)) - allocation_size(
        count * sizeof(DirectoryEntry))
    index.tables = tables
    index.depth += 1
    return 0


cdef int split_table(MemberIndex *index, uint64_t index_word, int64_t *used_bytes) except -1:
    """Split a table on the next bit of its words."""
    cdef MemberTable *old = table_for(index, index_word)
    cdef MemberTable *halves[2]
    cdef uint32_t counts[2]
    cdef uint64_t *index_words = words_in(old)
    cdef uint32_t position
    cdef uint32_t shift = 63 - old.depth
    cdef uint64_t first
    if old.depth == index.depth:
        double_tables(index, used_bytes)
    counts[0] = 0
    counts[1] = 0
    for position in range(old.capacity):
        # Branch-free, because the CPU can't predict which positions are used.
        counts[index_words[position] >> shift & 1] += index_words[position] != 0
    for position in range(2):
        halves[position] = new_table(counts[position] + counts[position] // 2 + 8, old.depth + 1)
    if halves[0] == NULL or halves[1] == NULL:
        deallocate(halves[0])
        deallocate(halves[1])
        raise MemoryError
    for position in range(old.capacity):
        if index_words[position]:
            add_word(halves[index_words[position] >> shift & 1], index_words[position])
    first = index_word >> 1 >> shift << (index.depth - old.depth)
    shift = index.depth - old.depth - 1
    for position in range(2):
        set_tables(
            index, first + (<uint64_t>position << shift), <uint64_t>1 << shift, halves[position])
        used_bytes[0] += allocation_size(table_bytes(halves[position].capacity))
    used_bytes[0] -= allocation_size(table_bytes(old.capacity))
    deallocate(old)
    return 0


cdef int reserve_index_word(
        MemberIndex *index, uint64_t index_word, int64_t size, int64_t *used_bytes) except -1:
    """Ensure that there is room to add `index_word` to an index that holds `size` words."""
    cdef MemberTable *table = table_for(index, index_word)
    while table.count >= table.capacity - table.capacity // 5:
        if (table.count >= TABLE_WORDS and table.depth < PREFIX_BITS
                and size >> table.depth > SPARSE_WORDS):
            split_table(index, index_word, used_bytes)
        else:
            enlarge_table(index, index_word, used_bytes)
        table = table_for(index, index_word)
    return 0


cdef void free_index(MemberIndex *index, int64_t *used_bytes) noexcept:
    cdef uint64_t number = 0
    cdef MemberTable *table
    if index.tables == NULL:
        return
    while number < <uint64_t>1 << index.depth:
        table = index.tables[number].table
        number += <uint64_t>1 << (index.depth - table.depth)
        used_bytes[0] -= allocation_size(table_bytes(table.capacity))
        deallocate(table)
    used_bytes[0] -= allocation_size(sizeof(DirectoryEntry) << index.depth)
    deallocate(index.tables)
    index.tables = NULL
    index.depth = 0


cdef void move_index(MemberIndex *index, DefragCursor *cursor) noexcept:
    cdef uint64_t count = <uint64_t>1 << index.depth
    cdef uint64_t number
    cdef uint64_t shared
    cdef MemberTable *table
    index.tables = <DirectoryEntry *>relocated(index.tables, cursor)
    for number in range(resume_index(cursor, count), count):
        if not may_visit(cursor):
            return
        table = <MemberTable *>relocated(index.tables[number].table, cursor)
        if table != index.tables[number].table:
            shared = <uint64_t>1 << (index.depth - table.depth)
            set_tables(index, number & ~(shared - 1), shared, table)


cdef int init_index(MemberIndex *index, int64_t *used_bytes) except -1:
    """Initialize an empty index."""
    cdef MemberTable *table = new_table(2 * TABLE_WORDS, 0)
    index.tables = <DirectoryEntry *>allocate(sizeof(DirectoryEntry))
    index.depth = 0
    if index.tables == NULL or table == NULL:
        deallocate(index.tables)
        deallocate(table)
        index.tables = NULL
        raise MemoryError
    set_tables(index, 0, 1, table)
    used_bytes[0] += allocation_size(sizeof(DirectoryEntry)) + allocation_size(
        table_bytes(table.capacity))
    return 0


cdef int copy_index(MemberIndex *index, MemberIndex *copy, int64_t *used_bytes) except -1:
    """Copy an index into `copy`, which must not have any tables yet."""
    cdef uint64_t number = 0
    cdef uint64_t count
    cdef MemberTable *table
    cdef MemberTable *other
    copy.tables = <DirectoryEntry *>allocate(sizeof(DirectoryEntry) << index.depth)
    if copy.tables == NULL:
        raise MemoryError
    used_bytes[0] += allocation_size(sizeof(DirectoryEntry) << index.depth)
    copy.depth = index.depth
    while number < <uint64_t>1 << index.depth:
        table = index.tables[number].table
        count = 1
        count <<= index.depth - table.depth
        other = <MemberTable *>allocate(table_bytes(table.capacity))
        if other == NULL:
            break
        memcpy(other, table, table_bytes(table.capacity))
        set_tables(copy, number, count, other)
        used_bytes[0] += allocation_size(table_bytes(table.capacity))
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
