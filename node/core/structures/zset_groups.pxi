"""The ordered list of a sorted set's blocks.

A set of up to 128 members is a single block. The blocks of a larger set are organized in groups,
which record each block's lowest score and size. Computing a rank therefore only requires summing a
few small arrays, and inserting a block shifts at most the rest of its group.

A block's *number* identifies it for as long as it exists. Its *slot* is its position in its group.
"""

cdef enum:
    GROUP_MAX = 128
    # The size of the object itself.
    ZSET_BYTES = 160

cdef struct RankedBlock:
    char *at
    # The number of bytes allocated. If 0, the block is borrowed and must be copied before writing.
    uint32_t capacity
    # For an unused block number, the next entry in the free list.
    uint32_t next

cdef struct BlockGroup:
    int64_t total
    int32_t count
    uint32_t numbers[GROUP_MAX]
    unsigned char sizes[GROUP_MAX]
    double min_scores[GROUP_MAX]

# A member to be added, with its `member_hash`.
cdef struct ScoredMember:
    Slice text
    double score
    uint64_t hash

# The location of a member: its group, its block within the group, and its index in the block.
cdef struct MemberLocation:
    int32_t group, slot, index
    uint32_t number

cdef const char *NO_MEMBERS = b"\0\0"


cdef class BlockList(Collection):
    """The members of a sorted set by rank. Ranks count from 0 at the lowest score."""

    #: The number of members.
    cdef readonly int64_t size
    # The only block of a small set.
    cdef RankedBlock single
    cdef RankedBlock *blocks
    cdef uint32_t block_count, block_capacity, free_number
    # A set without groups has a single block and no index.
    cdef BlockGroup **groups
    cdef int32_t group_count, group_capacity
    cdef MemberIndex index
    cdef int64_t long_string_count

    def __cinit__(self, *args, **options):
        self._init_empty()

    def __dealloc__(self):
        self._free_all()

    cdef void _init_empty(self) noexcept:
        self.single.at = <char *>NO_MEMBERS
        self.single.capacity = 0
        self.blocks = &self.single
        self.block_count = 1
        self.block_capacity = 1
        self.free_number = 0
        self.size = 0
        self.long_string_count = 0
        self.used_bytes = ZSET_BYTES

    def estimate_bytes(self, samples):
        """Return the memory usage. A small set is stored inline and has no object overhead."""
        return self.used_bytes - (0 if self.group_count else ZSET_BYTES)

    def crumble(self, int64_t count):
        """Free about `count` members of a discarded value, and return the number freed."""
        cdef int64_t before = self.size
        while self.block_count > 1 and before - self.size < count:
            self.block_count -= 1
            self._discard_block(self.block_count)
        if self.block_count == 1:
            self._free_all()
        return before - self.size

    cdef void _discard_block(self, uint32_t number) noexcept:
        """Free a block without updating the groups or the index."""
        cdef RankedBlock *block = &self.blocks[number]
        if block.capacity:
            self.size -= member_count_of(block.at)
            if self.long_string_count:
                self._free_texts(block.at, 0, member_count_of(block.at))
            deallocate(block.at)

    cdef int _free_all(self) noexcept:
        cdef uint32_t number
        cdef int32_t group
        if not self.group_count and not self.single.capacity:
            self._init_empty()
            return 0
        for number in range(self.block_count):
            self._discard_block(number)
        for group in range(self.group_count):
            deallocate(self.groups[group])
        deallocate(self.groups)
        self.groups = NULL
        self.group_count = 0
        self.group_capacity = 0
        free_index(&self.index, &self.used_bytes)
        if self.blocks != &self.single:
            deallocate(self.blocks)
        self._init_empty()
        return 0

    # --- lookup -----------------------------------------------------------------------------------

    cdef inline bint _begins_before(self, BlockGroup *group, int32_t slot, Boundary *edge) noexcept:
        if group.min_scores[slot] != edge.score and not edge.ignores_scores:
            return group.min_scores[slot] < edge.score
        return is_before(self.blocks[group.numbers[slot]].at, 0, edge)

    cdef MemberLocation _seek_block(self, Boundary *edge) noexcept:
        """Return the last block that starts before an edge."""
        cdef MemberLocation location
        cdef int32_t lo = 0
        cdef int32_t hi = self.group_count
        cdef int32_t middle
        cdef BlockGroup *group
        location.group = 0
        location.slot = 0
        location.number = 0
        if hi:
            while hi - lo > 1:
                middle = (lo + hi) // 2
                if self._begins_before(self.groups[middle], 0, edge):
                    lo = middle
                else:
                    hi = middle
            group = self.groups[lo]
            location.group = lo
            lo = 0
            hi = group.count
            while hi - lo > 1:
                middle = (lo + hi) // 2
                if self._begins_before(group, middle, edge):
                    lo = middle
                else:
                    hi = middle
            location.slot = lo
            location.number = group.numbers[lo]
        return location

    cdef MemberLocation _seek(self, Boundary *edge) noexcept:
        """Return the location of an edge, which may be at the end of a block."""
        cdef MemberLocation location = self._seek_block(edge)
        location.index = count_before(self.blocks[location.number].at, edge)
        return location

    cdef MemberLocation _locate(self, Boundary *edge, int index) noexcept:
        """Return the location of a member whose index within its block is already known."""
        cdef MemberLocation location
        edge.is_after = True
        location = self._seek_block(edge)
        location.index = index
        return location

    cdef int64_t _rank(self, MemberLocation *location) noexcept:
        cdef int64_t rank = location.index
        cdef int32_t index
        for index in range(location.group):
            rank += self.groups[index].total
        for index in range(location.slot):
            rank += self.groups[location.group].sizes[index]
        return rank

    cdef MemberLocation _locate_rank(self, int64_t rank) noexcept:
        """Return the location of the member with the given rank, which must exist."""
        cdef MemberLocation location
        cdef BlockGroup *group
        location.group = 0
        location.slot = 0
        location.number = 0
        if self.group_count:
            while rank >= self.groups[location.group].total:
                rank -= self.groups[location.group].total
                location.group += 1
            group = self.groups[location.group]
            while rank >= group.sizes[location.slot]:
                rank -= group.sizes[location.slot]
                location.slot += 1
            location.number = group.numbers[location.slot]
        location.index = <int32_t>rank
        return location

    cdef inline Slice _text(self, MemberLocation *location) noexcept:
        return text_in(self.blocks[location.number].at, location.index)

    cdef inline double _score(self, MemberLocation *location) noexcept:
        return score_in(self.blocks[location.number].at, location.index)

    cdef inline void _step(self, MemberLocation *location, int by) noexcept:
        """Move to the next (1) or previous (-1) member, if there is one."""
        location.index += by
        if not 0 <= location.index < member_count_of(self.blocks[location.number].at):
            self._change_block(location, by)

    cdef void _change_block(self, MemberLocation *location, int by) noexcept:
        if not self.group_count:
            return
        location.slot += by
        if not 0 <= location.slot < self.groups[location.group].count:
            if not 0 <= location.group + by < self.group_count:
                return
            location.group += by
            location.slot = 0 if by > 0 else self.groups[location.group].count - 1
        location.number = self.groups[location.group].numbers[location.slot]
        location.index = 0 if by > 0 else member_count_of(self.blocks[location.number].at) - 1

    # --- blocks -----------------------------------------------------------------------------------

    cdef int _fill(self, uint32_t number, const char *source, int start, int stop, int capacity,
                   size_t text_bytes) except -1:
        """Rebuild a block with the given capacity from a range of `source`, which may be itself."""
        cdef RankedBlock *block = &self.blocks[number]
        # Round up, since the allocator would do so anyway.
        cdef size_t size = allocation_size(block_size(capacity, text_bytes))
        cdef char *copy = <char *>allocate(size)
        if copy == NULL:
            raise MemoryError
        init_block(copy, capacity)
        append_members(copy, source, start, stop)
        self._free_block(block)
        self.used_bytes += allocation_size(size)
        block.at = copy
        block.capacity = <uint32_t>size
        return 0

    cdef int _trim(self, uint32_t number) except -1:
        """Reallocate a block without any spare capacity."""
        cdef const char *at = self.blocks[number].at
        return self._fill(number, at, 0, member_count_of(at), member_count_of(at),
            string_offset_in(at, member_count_of(at)))

    cdef void _free_block(self, RankedBlock *block) noexcept:
        if block.capacity:
            self.used_bytes -= allocation_size(block.capacity)
            deallocate(block.at)
        block.capacity = 0

    cdef inline int _copy_if_borrowed(self) except -1:
        """Copy the block if it is borrowed."""
        return 0 if self.blocks[0].capacity or self.group_count else self._trim(0)

    cdef int _reserve_member(self, uint32_t number, size_t text_bytes) except -1:
        """Make room for one more member in a block."""
        cdef RankedBlock *block = &self.blocks[number]
        cdef int count = member_count_of(block.at)
        cdef size_t texts = string_offset_in(block.at, count) + text_bytes
        if (not block.capacity or count == block_capacity_of(block.at)
                or block_size(block_capacity_of(block.at), texts) > block.capacity):
            self._fill(number, block.at, 0, count, min(BLOCK_MAX, count + 1 + count // 8),
                       texts + texts // 8)
        return 0

    cdef void _shrink_block(self, uint32_t number) noexcept:
        """Shrink a block if much of its capacity is unused."""
        cdef RankedBlock *block = &self.blocks[number]
        cdef int count = member_count_of(block.at)
        if block.capacity > 256 and block_size(
                count, string_offset_in(block.at, count)) < block.capacity // 2:
            try:
                self._trim(number)
            except MemoryError:
                pass  # Keep the oversized block.

    cdef void _free_texts(self, const char *block, int start, int stop) noexcept:
        """Free the out-of-line strings of a range of members."""
        cdef Slice text
        cdef int index
        for index in range(start, stop):
            if end_offset_at(block, index) & IS_LONG:
                text = text_in(block, index)
                self.used_bytes -= allocation_size(text.size)
                self.long_string_count -= 1
                deallocate(<char *>text.at)

    cdef char *_copy_long_string(self, const char *at, size_t size) except NULL:
        """Return an out-of-line copy of a long string for a block to reference."""
        cdef char *copy = <char *>allocate(size)
        if copy == NULL:
            raise MemoryError
        memcpy(copy, at, size)
        self.used_bytes += allocation_size(size)
        self.long_string_count += 1
        return copy

    cdef int _fill_with(self, uint32_t number, ScoredMember *members, int count) except -1:
        """Fill an empty block with the given members, which must be sorted."""
        cdef RankedBlock *block = &self.blocks[number]
        cdef size_t size = 0
        cdef Slice text
        cdef int index
        for index in range(count):
            size += sizeof(Slice) if members[index].text.size > SHORT_MAX else (
                members[index].text.size)
        size = allocation_size(block_size(count, size))
        block.at = <char *>allocate(size)
        if block.at == NULL:
            block.at = <char *>NO_MEMBERS
            raise MemoryError
        block.capacity = <uint32_t>size
        self.used_bytes += allocation_size(size)
        init_block(block.at, count)
        for index in range(count):
            text = members[index].text
            if text.size > SHORT_MAX:
                text.at = self._copy_long_string(text.at, text.size)
                insert_member(block.at, index, members[index].score,
                              <unsigned char>members[index].hash, <char *>&text, sizeof(Slice),
                              IS_LONG)
            else:
                insert_member(block.at, index, members[index].score,
                              <unsigned char>members[index].hash, text.at, text.size, 0)
        return 0

    # --- defragmentation --------------------------------------------------------------------------

    cdef int move_blocks(self, DefragCursor *cursor) except -1:
        cdef uint32_t number
        if not self.group_count:
            self.blocks = &self.single
            self._move_block(&self.single, cursor)
            return 0
        self.blocks = <RankedBlock *>relocated(self.blocks, cursor)
        self.groups = <BlockGroup **>relocated(self.groups, cursor)
        for number in range(resume_index(cursor, self.block_count), self.block_count):
            if not may_visit(cursor):
                return 0
            self._move_block(&self.blocks[number], cursor)
        for number in range(resume_index(cursor, self.group_count), self.group_count):
            if not may_visit(cursor):
                return 0
            self.groups[number] = <BlockGroup *>relocated(self.groups[number], cursor)
        move_index(&self.index, cursor)
        return 0

    cdef void _move_block(self, RankedBlock *block, DefragCursor *cursor) noexcept:
        cdef Slice text
        cdef int index
        block.at = <char *>relocated(block.at, cursor)
        for index in range(member_count_of(block.at) if self.long_string_count else 0):
            if end_offset_at(block.at, index) & IS_LONG:
                text = text_in(block.at, index)
                text.at = <char *>relocated(<char *>text.at, cursor)
                memcpy(texts_in(block.at) + string_offset_in(block.at, index), &text, sizeof(Slice))
            cursor.work -= 1

    # --- copying ----------------------------------------------------------------------------------

    cdef int _copy_to(self, BlockList other) except -1:
        """Copy this set, block by block, into the empty set `other`."""
        cdef uint32_t number
        cdef int count
        cdef const char *at
        cdef bint is_complete = True
        if self.group_count:
            self._copy_groups(other)
        for number in range(self.block_count):
            at = self.blocks[number].at
            count = member_count_of(at)
            if count:
                other._fill(number, at, 0, count, count, string_offset_in(at, count))
        other.size = self.size
        other.long_string_count = self.long_string_count
        for number in range(self.block_count if self.long_string_count else 0):
            is_complete = other._copy_texts(other.blocks[number].at) and is_complete
        if not is_complete:
            raise MemoryError
        return 0

    cdef bint _copy_texts(self, char *block) noexcept:
        """Give a block its own copies of its out-of-line strings. Return False if out of memory."""
        cdef bint is_complete = True
        cdef Slice text
        cdef char *copy
        cdef int index
        for index in range(member_count_of(block)):
            if end_offset_at(block, index) & IS_LONG:
                text = text_in(block, index)
                copy = <char *>allocate(text.size)
                if copy == NULL:
                    is_complete = False
                else:
                    memcpy(copy, text.at, text.size)
                self.used_bytes += allocation_size(text.size)
                text.at = copy
                memcpy(texts_in(block) + string_offset_in(block, index), &text, sizeof(Slice))
        return is_complete

    cdef int _copy_groups(self, BlockList other) except -1:
        """Copy the groups and the index, leaving the blocks empty."""
        cdef uint32_t number
        cdef int32_t group_index
        cdef RankedBlock *blocks = <RankedBlock *>allocate(
            self.block_capacity * sizeof(RankedBlock))
        cdef BlockGroup **groups = <BlockGroup **>allocate_zeros(
            self.group_capacity * sizeof(BlockGroup *))
        if blocks == NULL or groups == NULL:
            deallocate(blocks)
            deallocate(groups)
            raise MemoryError
        for number in range(self.block_count):
            blocks[number] = self.blocks[number]
            blocks[number].at = <char *>NO_MEMBERS
            blocks[number].capacity = 0
        other.blocks = blocks
        other.block_count = self.block_count
        other.block_capacity = self.block_capacity
        other.free_number = self.free_number
        other.groups = groups
        other.group_count = self.group_count
        other.group_capacity = self.group_capacity
        other.used_bytes += (allocation_size(self.block_capacity * sizeof(RankedBlock))
                             + allocation_size(self.group_capacity * sizeof(BlockGroup *))
                             + self.group_count * allocation_size(sizeof(BlockGroup)))
        for group_index in range(self.group_count):
            groups[group_index] = <BlockGroup *>allocate(sizeof(BlockGroup))
            if groups[group_index] == NULL:
                raise MemoryError
            groups[group_index][0] = self.groups[group_index][0]
        return copy_index(&self.index, &other.index, &other.used_bytes)

    # --- groups -----------------------------------------------------------------------------------

    cdef int _make_slot(self, MemberLocation *location) except -1:
        """Ensure that the group at `location` has room for another block."""
        cdef BlockGroup *group = self.groups[location.group]
        cdef BlockGroup *more
        cdef BlockGroup **groups
        cdef int32_t half = GROUP_MAX // 2
        cdef int32_t slot
        cdef int32_t capacity = self.group_capacity + self.group_capacity // 2
        if group.count < GROUP_MAX:
            return 0
        if self.group_count == self.group_capacity:
            groups = <BlockGroup **>reallocate(self.groups, capacity * sizeof(BlockGroup *))
            if groups == NULL:
                raise MemoryError
            self.used_bytes += (allocation_size(capacity * sizeof(BlockGroup *))
                                - allocation_size(self.group_capacity * sizeof(BlockGroup *)))
            self.groups = groups
            self.group_capacity = capacity
        more = <BlockGroup *>allocate(sizeof(BlockGroup))
        if more == NULL:
            raise MemoryError
        self.used_bytes += allocation_size(sizeof(BlockGroup))
        more[0] = group[0]
        more.total = 0
        self._cut_slots(more, 0, half)
        self._cut_slots(group, half, GROUP_MAX)
        for slot in range(more.count):
            more.total += more.sizes[slot]
        group.total -= more.total
        slot = location.group + 1
        memmove(&self.groups[slot + 1], &self.groups[slot],
                (self.group_count - slot) * sizeof(BlockGroup *))
        self.groups[slot] = more
        self.group_count += 1
        if location.slot >= half:
            location.slot -= half
            location.group = slot
        return 0

    cdef void _add_slot(self, BlockGroup *group, int32_t slot, uint32_t number) noexcept:
        """Add a block to a group whose total already includes the block's members."""
        cdef int32_t rest = group.count - slot
        memmove(&group.numbers[slot + 1], &group.numbers[slot], 4 * rest)
        memmove(&group.sizes[slot + 1], &group.sizes[slot], rest)
        memmove(&group.min_scores[slot + 1], &group.min_scores[slot], 8 * rest)
        group.numbers[slot] = number
        group.sizes[slot] = <unsigned char>member_count_of(self.blocks[number].at)
        group.min_scores[slot] = score_in(self.blocks[number].at, 0)
        group.count += 1

    cdef void _cut_slots(self, BlockGroup *group, int32_t start, int32_t stop) noexcept:
        cdef int32_t rest = group.count - stop
        memmove(&group.numbers[start], &group.numbers[stop], 4 * rest)
        memmove(&group.sizes[start], &group.sizes[stop], rest)
        memmove(&group.min_scores[start], &group.min_scores[stop], 8 * rest)
        group.count -= stop - start

    cdef void _drop_slot(self, int32_t group_index, int32_t slot) noexcept:
        """Remove a block from its group."""
        cdef BlockGroup *group = self.groups[group_index]
        self._free_number(group.numbers[slot])
        self._cut_slots(group, slot, slot + 1)
        if not group.count:
            self.used_bytes -= allocation_size(sizeof(BlockGroup))
            deallocate(group)
            self.group_count -= 1
            memmove(&self.groups[group_index], &self.groups[group_index + 1],
                    (self.group_count - group_index) * sizeof(BlockGroup *))

    cdef inline void _update_min_score(self, MemberLocation *location) noexcept:
        if self.group_count:
            self.groups[location.group].min_scores[location.slot] = score_in(
                self.blocks[location.number].at, 0)

    cdef int64_t _new_number(self) except -1:
        """Allocate a block number and return it. The new block is empty."""
        cdef uint32_t number = self.free_number
        cdef uint32_t capacity = self.block_capacity + self.block_capacity // 2
        cdef RankedBlock *blocks
        if number:
            self.free_number = self.blocks[number - 1].next
            return number - 1
        # A set that is loaded, computed or very sparse must not overflow `NUMBER_BITS` either.
        if self.block_count >= self.limits.zset_max_members // 16:
            raise ZSET_TOO_LARGE
        if self.block_count == self.block_capacity:
            blocks = <RankedBlock *>reallocate(self.blocks, capacity * sizeof(RankedBlock))
            if blocks == NULL:
                raise MemoryError
            self.used_bytes += (allocation_size(capacity * sizeof(RankedBlock))
                                - allocation_size(self.block_capacity * sizeof(RankedBlock)))
            self.blocks = blocks
            self.block_capacity = capacity
        number = self.block_count
        self.blocks[number].at = <char *>NO_MEMBERS
        self.blocks[number].capacity = 0
        self.block_count += 1
        return number

    cdef void _free_number(self, uint32_t number) noexcept:
        self._free_block(&self.blocks[number])
        self.blocks[number].at = <char *>NO_MEMBERS
        self.blocks[number].next = self.free_number
        self.free_number = number + 1u
