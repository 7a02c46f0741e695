"""Insertion, lookup and removal of sorted set members.

A set with more than one block has an index that maps each member to its block. Whatever adds a
member to a block, moves it or removes it must therefore update the index too. An *edge* is a
`Boundary`, which describes a position in the order by a score and a name.
"""

cdef enum:
    # In a set with several blocks, a block is split when it exceeds this size.
    BLOCK_SPLIT_SIZE = 64
    # A block below BLOCK_MIN is merged with a neighbor if together they don't exceed
    # MERGED_BLOCK_MAX.
    BLOCK_MIN = 16
    MERGED_BLOCK_MAX = 40
    # Sets that shrink to this size revert to a single block.
    SINGLE_MAX = 64

# The outcomes of setting a member's score.
cdef enum:
    MEMBER_UNCHANGED = 0
    MEMBER_UPDATED = 1
    MEMBER_ADDED = 2


cdef class ScoreOrder(BlockList):
    """The data structure underlying a sorted set."""

    cdef int _find(self, Slice *text, uint64_t hash, uint32_t *number) noexcept:
        """Return a member's index within its block, or -1. Store the block in `number`."""
        cdef DirectoryEntry *directory_entry
        cdef uint64_t *index_words
        cdef uint64_t index_word
        cdef uint32_t position
        cdef int index
        if not self.group_count:
            number[0] = 0
            return index_in(self.single.at, text, <unsigned char>hash)
        index_word = word_for(text, hash)
        directory_entry = directory_entry_for(&self.index, index_word)
        index_words = words_in(directory_entry.table)
        position = home_in(directory_entry.capacity, index_word)
        while index_words[position]:
            if have_same_hashes(index_words[position], index_word):
                number[0] = block_number_in(index_words[position])
                index = index_in(self.blocks[number[0]].at, text, <unsigned char>hash)
                if index >= 0:
                    return index
            position = position + 1u if position + 1 < directory_entry.capacity else 0
        return -1

    cdef int _put(self, Slice *text, double score) except -1:
        """Set a member's score. Return MEMBER_ADDED, MEMBER_UPDATED or MEMBER_UNCHANGED."""
        cdef uint64_t hash = member_hash(text)
        cdef uint64_t index_word = 0
        cdef uint32_t number
        cdef int index = self._find(text, hash, &number)
        cdef Boundary edge = Boundary(score=score, text=text, is_after=False, ignores_scores=False)
        cdef MemberLocation location
        cdef Slice long_string
        if index >= 0:
            if score == score_in(self.blocks[number].at, index):
                return MEMBER_UNCHANGED
            return self._change_score(&edge, hash, number, index)
        # Allocate everything first, so that a failure leaves the members as they were.
        self._make_gap(&edge, text.size if text.size <= SHORT_MAX else sizeof(Slice), &location)
        if self.group_count:
            index_word = word_for(text, hash)
            reserve_index_word(&self.index, index_word, self.size, &self.used_bytes)
        if text.size <= SHORT_MAX:
            self._insert(&location, score, hash, text.at, text.size, flag=0)
        else:
            long_string = Slice(self._copy_long_string(text.at, text.size), text.size)
            self._insert(&location, score, hash, <char *>&long_string, sizeof(Slice), IS_LONG)
        if self.group_count:
            add_to_index(&self.index, index_word, location.number)
        return MEMBER_ADDED

    cdef int _build(self, ScoredMember *members, int64_t count) except -1:
        """Fill an empty set with sorted members. If this fails, the set must be freed."""
        cdef int64_t start, index
        cdef int size = <int>count if count <= BLOCK_MAX else BLOCK_SPLIT_SIZE
        cdef uint32_t number
        cdef uint64_t index_word
        cdef MemberLocation last
        if not count:
            return 0
        self._fill_with(0, members, size)
        self.size = size
        start = size
        if start < count:
            self._convert_to_multi_block()
        last.group = 0
        last.slot = 0
        while start < count:
            self._make_slot(&last)
            number = self._new_number()
            size = min(count - start, BLOCK_SPLIT_SIZE)
            self._fill_with(number, &members[start], size)
            last.slot += 1
            self._add_slot(self.groups[last.group], last.slot, number)
            self.groups[last.group].total += size
            self.size += size
            for index in range(start, start + size):
                index_word = word_for(&members[index].text, members[index].hash)
                reserve_index_word(&self.index, index_word, self.size, &self.used_bytes)
                add_to_index(&self.index, index_word, number)
            start += size
        return 0

    cdef int _change_score(
            self, Boundary *edge, uint64_t hash, uint32_t number, int index) except -1:
        """Move the member at `index` in block `number` to the position and score of `edge`."""
        cdef MemberLocation location = self._seek(edge)
        cdef char *block
        cdef int start, size
        if location.number == number:
            self._copy_if_borrowed()
            slide_member(self.blocks[number].at, index, location.index, edge.score)
            self._update_min_score(&location)
            return MEMBER_UPDATED
        block = self.blocks[number].at
        start = string_offset_in(block, index)
        size = string_offset_in(block, index + 1) - start
        # Insert before erasing, so that the member isn't lost if an allocation fails.
        self._make_gap(edge, size, &location)
        self._insert(&location, edge.score, hash, texts_in(block) + start, size,
                     end_offset_at(block, index) & IS_LONG)
        move_in_index(&self.index, word_for(edge.text, hash), number, location.number)
        # The insertion may have moved the old block within its group, so find it by the old score.
        edge.score = score_in(block, index)
        location = self._locate(edge, index)
        self._erase(&location, 1)
        return MEMBER_UPDATED

    cdef int _make_gap(self, Boundary *edge, size_t text_bytes, MemberLocation *location) except -1:
        """Find the position for a new member and make room for it."""
        location[0] = self._seek(edge)
        if member_count_of(self.blocks[location.number].at) >= (
                BLOCK_SPLIT_SIZE if self.group_count else BLOCK_MAX):
            self._split(location)
            location[0] = self._seek(edge)
        return self._reserve_member(location.number, text_bytes)

    cdef void _insert(self, MemberLocation *location, double score, uint64_t hash, const char *text,
                      int size, int flag) noexcept:
        """Insert a member where `_make_gap` has made room."""
        cdef char *block = self.blocks[location.number].at
        insert_member(block, location.index, score, <unsigned char>hash, text, size, flag)
        self.size += 1
        if self.group_count:
            self.groups[location.group].total += 1
            self.groups[location.group].sizes[location.slot] += 1
            self._update_min_score(location)

    cdef int _convert_to_multi_block(self) except -1:
        """Convert a single-block set to the layout with groups and an index."""
        cdef RankedBlock *blocks
        cdef BlockGroup **groups
        cdef BlockGroup *group
        cdef int index
        init_index(&self.index, &self.used_bytes)
        blocks = <RankedBlock *>allocate(4 * sizeof(RankedBlock))
        groups = <BlockGroup **>allocate(4 * sizeof(BlockGroup *))
        group = <BlockGroup *>allocate(sizeof(BlockGroup))
        if blocks == NULL or groups == NULL or group == NULL:
            deallocate(blocks)
            deallocate(groups)
            deallocate(group)
            free_index(&self.index, &self.used_bytes)
            raise MemoryError
        blocks[0] = self.single
        groups[0] = group
        self.blocks = blocks
        self.block_capacity = 4
        self.groups = groups
        self.group_capacity = 4
        self.used_bytes += self._multi_block_overhead()
        self.group_count = 1
        group.count = 1
        group.total = self.size
        group.sizes[0] = <unsigned char>self.size
        group.numbers[0] = 0
        group.min_scores[0] = score_in(blocks[0].at, 0)
        for index in range(self.size):
            add_to_index(&self.index, self._word_at(0, index), 0)
        return 0

    cdef int64_t _multi_block_overhead(self) noexcept:
        """Return the memory allocated by `_convert_to_multi_block`, excluding the index."""
        return (allocation_size(self.block_capacity * sizeof(RankedBlock))
                + allocation_size(sizeof(BlockGroup))
                + allocation_size(self.group_capacity * sizeof(BlockGroup *)))

    cdef inline uint64_t _word_at(self, uint32_t number, int index) noexcept:
        """Return `word_for` of the member at `index` in block `number`."""
        cdef Slice text = text_in(self.blocks[number].at, index)
        return word_for(&text, member_hash(&text))

    cdef int _split(self, MemberLocation *location) except -1:
        """Split the full block at `location`, which is invalid afterward.

        At either end of the set, only one member is split off, so that ascending or descending
        inserts leave full blocks behind.
        """
        cdef int count = member_count_of(self.blocks[location.number].at)
        cdef bint is_in_last_block
        if not self.group_count:
            self._copy_if_borrowed()
            self._convert_to_multi_block()
        is_in_last_block = (location.group == self.group_count - 1
                            and location.slot == self.groups[location.group].count - 1)
        if is_in_last_block and location.index == count:
            return self._move_to_new_block(location, start=count - 1, stop=count)
        if location.index == 0:
            return self._move_to_new_block(location, start=0, stop=1)
        return self._move_to_new_block(location, start=count // 2, stop=count)

    cdef int _move_to_new_block(self, MemberLocation *location, int start, int stop) except -1:
        """Move the first or last members of the block at `location` to a new block next to it."""
        cdef uint32_t old = location.number
        cdef uint32_t new
        cdef char *block = self.blocks[old].at
        cdef size_t text_bytes = string_offset_in(block, stop) - string_offset_in(block, start)
        cdef BlockGroup *group
        cdef int index
        self._make_slot(location)
        new = self._new_number()
        try:
            self._fill(new, block, start, stop, stop - start, text_bytes)
        except MemoryError:
            self._free_number(new)
            raise
        for index in range(stop - start):
            move_in_index(&self.index, self._word_at(new, index), old, new)
        remove_members(block, start, stop)
        group = self.groups[location.group]
        group.sizes[location.slot] = member_count_of(block)
        self._update_min_score(location)
        self._add_slot(group, location.slot if start == 0 else location.slot + 1, new)
        self._shrink_block(old)
        return 0

    cdef bint _remove_member(self, Slice *text) except -1:
        """Remove a member and return whether it existed."""
        cdef uint64_t hash = member_hash(text)
        cdef Boundary edge
        cdef MemberLocation location
        location.group = 0
        location.slot = 0
        location.index = self._find(text, hash, &location.number)
        if location.index < 0:
            return False
        self._copy_if_borrowed()
        if self.group_count:
            remove_from_index(&self.index, word_for(text, hash), location.number)
            edge = Boundary(
                score=self._score(&location), text=text, is_after=False, ignores_scores=False)
            location = self._locate(&edge, location.index)
        if self.long_string_count:
            self._free_texts(self.blocks[location.number].at, location.index, location.index + 1)
        self._erase(&location, 1)
        return True

    cdef int remove_rank_range(self, int64_t start, int64_t stop) except -1:
        """Remove the members in a range of ranks."""
        cdef MemberLocation location
        cdef int count, index
        if start < stop:
            self._copy_if_borrowed()
        while start < stop:
            location = self._locate_rank(start)
            count = min(
                stop - start, member_count_of(self.blocks[location.number].at) - location.index)
            if self.group_count:
                for index in range(location.index, location.index + count):
                    remove_from_index(
                        &self.index, self._word_at(location.number, index), location.number)
            if self.long_string_count:
                self._free_texts(
                    self.blocks[location.number].at, location.index, location.index + count)
            self._erase(&location, count)
            stop -= count
        return 0

    cdef void _erase(self, MemberLocation *location, int count) noexcept:
        """Remove members from a block. Their index words and long strings must be removed first."""
        cdef BlockGroup *group
        remove_members(self.blocks[location.number].at, location.index, location.index + count)
        self.size -= count
        if not self.size:
            self._free_all()
        elif not self.group_count:
            self._shrink_block(0)
        else:
            group = self.groups[location.group]
            group.total -= count
            group.sizes[location.slot] -= count
            if group.sizes[location.slot]:
                self._update_min_score(location)
                self._join(location)
            else:
                self._drop_slot(location.group, location.slot)
            if self.size <= SINGLE_MAX and self.group_count == self.groups[0].count == 1:
                self._convert_to_single_block()

    cdef void _join(self, MemberLocation *location) noexcept:
        """Merge a small block with a neighbor."""
        cdef BlockGroup *group = self.groups[location.group]
        cdef int32_t slot = location.slot
        cdef int32_t size = group.sizes[slot]
        if size < BLOCK_MIN:
            if slot + 1 < group.count and size + group.sizes[slot + 1] <= MERGED_BLOCK_MAX:
                self._merge_next_block(location.group, slot)
                return
            if slot and size + group.sizes[slot - 1] <= MERGED_BLOCK_MAX:
                self._merge_next_block(location.group, slot - 1)
                return
        self._shrink_block(location.number)

    cdef void _merge_next_block(self, int32_t group_index, int32_t slot) noexcept:
        """Merge the group's next block into this one, unless allocation fails."""
        cdef BlockGroup *group = self.groups[group_index]
        cdef uint32_t number = group.numbers[slot]
        cdef uint32_t other = group.numbers[slot + 1]
        cdef const char *block = self.blocks[number].at
        cdef const char *more = self.blocks[other].at
        cdef int count = member_count_of(block)
        cdef int added = member_count_of(more)
        cdef int index
        try:
            self._fill(number, block, 0, count, count + added,
                       string_offset_in(block, count) + string_offset_in(more, added))
        except MemoryError:
            return
        for index in range(added):
            move_in_index(&self.index, self._word_at(other, index), other, number)
        append_members(self.blocks[number].at, more, 0, added)
        group.sizes[slot] += added
        self._drop_slot(group_index, slot + 1)

    cdef void _convert_to_single_block(self) noexcept:
        """Convert a set with one remaining block back to the layout without an index."""
        self.single = self.blocks[self.groups[0].numbers[0]]
        self.used_bytes -= self._multi_block_overhead()
        deallocate(self.groups[0])
        deallocate(self.groups)
        deallocate(self.blocks)
        free_index(&self.index, &self.used_bytes)
        self.groups = NULL
        self.group_count = 0
        self.group_capacity = 0
        self.blocks = &self.single
        self.block_count = 1
        self.block_capacity = 1
        self.free_number = 0
