"""Insertion, lookup and removal of sorted set members.

A set with more than one block has an index that maps each member to its block.
"""

cdef enum:
    # In a set with several blocks, a block is split when it exceeds this size.
    LISTED_MAX = 64
    # A block below BLOCK_MIN is merged with a neighbor if together they don't exceed JOINED_MAX.
    BLOCK_MIN = 16
    JOINED_MAX = 40
    # Sets that shrink to this size revert to a single block.
    SINGLE_MAX = 64


cdef class ScoreOrder(BlockList):
    """The data structure underlying a sorted set."""

    cdef int _find(self, Word *text, uint64_t hash, uint32_t *number) noexcept:
        """Return a member's index within its block, or -1. Store the block in `number`."""
        cdef Entrance *entrance
        cdef uint64_t *words
        cdef uint64_t word
        cdef uint32_t place
        cdef int index
        if not self.group_count:
            number[0] = 0
            return index_in(self.single.at, text, <unsigned char>hash)
        word = word_for(text, hash)
        entrance = entrance_for(&self.index, word)
        words, place = words_in(entrance.table), home_in(entrance.room, word)
        while words[place]:
            if not (words[place] ^ word) >> NUMBER_BITS:
                number[0] = <uint32_t>(words[place] & NUMBER_MASK) - 1
                index = index_in(self.blocks[number[0]].at, text, <unsigned char>hash)
                if index >= 0:
                    return index
            place = place + 1u if place + 1 < entrance.room else 0
        return -1

    cdef int _put(self, Word *text, double score) except -1:
        """Set a member's score. Return 2 if it was added, 1 if updated, and 0 if unchanged."""
        cdef uint64_t hash = member_hash(text), word = 0
        cdef uint32_t number
        cdef int index = self._find(text, hash, &number)
        cdef Edge edge
        cdef MemberPlace spot
        cdef Word kept = text[0]
        edge.score, edge.text, edge.is_after, edge.ignores_scores = score, text, False, False
        if index >= 0:
            if score == score_in(self.blocks[number].at, index):
                return 0
            return self._change_score(&edge, hash, number, index)
        self._open(&edge, min(text.size, sizeof(Word) if text.size > SHORT_MAX else SHORT_MAX),
                   &spot)
        if self.group_count:
            word = word_for(text, hash)
            make_place(&self.index, word, self.size, &self.used_bytes)
        if text.size <= SHORT_MAX:
            self._insert(&spot, score, hash, text.at, text.size, 0)
        else:
            kept.at = self._keep_text(text.at, text.size)
            self._insert(&spot, score, hash, <char *>&kept, sizeof(Word), IS_LONG)
        if self.group_count:
            add_word(table_for(&self.index, word), word | spot.number + 1)
        return 2

    cdef int _build(self, ScoredMember *members, int64_t count) except -1:
        """Fill an empty set with sorted members. If this fails, the set must be freed."""
        cdef int64_t start, index
        cdef int size = <int>count if count <= BLOCK_MAX else LISTED_MAX
        cdef uint32_t number
        cdef uint64_t word
        cdef MemberPlace last
        if not count:
            return 0
        self._fill_with(0, members, size)
        self.size = start = size
        if start < count:
            self._list_blocks()
        last.group = last.slot = 0
        while start < count:
            self._make_slot(&last)
            number, size = self._new_number(), min(count - start, LISTED_MAX)
            self._fill_with(number, &members[start], size)
            last.slot += 1
            self._add_slot(self.groups[last.group], last.slot, number)
            self.groups[last.group].total += size
            self.size += size
            for index in range(start, start + size):
                word = word_for(&members[index].text, members[index].hash)
                make_place(&self.index, word, self.size, &self.used_bytes)
                add_word(table_for(&self.index, word), word | number + 1)
            start += size
        return 0

    cdef int _change_score(self, Edge *edge, uint64_t hash, uint32_t number, int index) except -1:
        """Move a member to the position and score given by `edge`."""
        cdef MemberPlace spot = self._seek(edge)
        cdef char *block
        cdef uint64_t word
        cdef int start, size
        if spot.number == number:
            self._own()
            slide_member(self.blocks[number].at, index, spot.index, edge.score)
            self._note_floor(&spot)
            return 1
        block = self.blocks[number].at
        start = place_in(block, index)
        size = place_in(block, index + 1) - start
        # Insert before erasing, so that the member isn't lost if an allocation fails.
        self._open(edge, size, &spot)
        self._insert(&spot, edge.score, hash, texts_in(block) + start, size,
                     end_at(block, index) & IS_LONG)
        word = word_for(edge.text, hash)
        find_word(table_for(&self.index, word), word | number + 1)[0] = word | spot.number + 1
        edge.score = score_in(block, index)
        spot = self._locate(edge, index)
        self._erase(&spot, 1)
        return 1

    cdef int _open(self, Edge *edge, size_t text_bytes, MemberPlace *spot) except -1:
        """Find the position for a new member and make room for it."""
        spot[0] = self._seek(edge)
        if count_in(self.blocks[spot.number].at) >= (LISTED_MAX if self.group_count else BLOCK_MAX):
            self._split(spot)
            spot[0] = self._seek(edge)
        return self._make_room(spot.number, text_bytes)

    cdef void _insert(self, MemberPlace *spot, double score, uint64_t hash, const char *text,
                      int size, int flag) noexcept:
        """Insert a member where `_open` has made room."""
        insert_member(self.blocks[spot.number].at, spot.index, score, <unsigned char>hash, text,
                      size, flag)
        self.size += 1
        if self.group_count:
            self.groups[spot.group].total += 1
            self.groups[spot.group].sizes[spot.slot] += 1
            self._note_floor(spot)

    cdef int _list_blocks(self) except -1:
        """Convert a single-block set to the layout with groups and an index."""
        cdef RankedBlock *blocks
        cdef BlockGroup **groups
        cdef BlockGroup *group
        cdef int index
        begin_index(&self.index, &self.used_bytes)
        blocks = <RankedBlock *>allocate(4 * sizeof(RankedBlock))
        groups = <BlockGroup **>allocate(4 * sizeof(BlockGroup *))
        group = <BlockGroup *>allocate(sizeof(BlockGroup))
        if blocks == NULL or groups == NULL or group == NULL:
            deallocate(blocks)
            deallocate(groups)
            deallocate(group)
            free_index(&self.index, &self.used_bytes)
            raise MemoryError
        blocks[0], groups[0] = self.single, group
        self.blocks, self.block_room, self.groups, self.group_room = blocks, 4, groups, 4
        self.used_bytes += self._list_bytes()
        self.group_count = group.count = 1
        group.total, group.sizes[0], group.numbers[0] = self.size, <unsigned char>self.size, 0
        group.floors[0] = score_in(blocks[0].at, 0)
        for index in range(self.size):
            self._rename(0, index, 0, 1)
        return 0

    cdef int64_t _list_bytes(self) noexcept:
        """Return the memory allocated by `_list_blocks`, excluding the index."""
        return (allocated(self.block_room * sizeof(RankedBlock)) + allocated(sizeof(BlockGroup))
                + allocated(self.group_room * sizeof(BlockGroup *)))

    cdef void _rename(self, uint32_t number, int index, uint32_t old, uint32_t new) noexcept:
        """Change a member's block number in the index. An `old` of 0 adds it; a `new` of 0 removes
        it.
        """
        cdef Word text = text_in(self.blocks[number].at, index)
        cdef uint64_t word = word_for(&text, member_hash(&text))
        cdef MemberTable *table = table_for(&self.index, word)
        if not old:
            add_word(table, word | new)
        elif new:
            find_word(table, word | old)[0] = word | new
        else:
            remove_word(table, word | old)

    cdef int _split(self, MemberPlace *spot) except -1:
        """Split a full block before a member is inserted at `spot`."""
        cdef uint32_t number
        cdef int count = count_in(self.blocks[spot.number].at), start = count // 2, stop = count
        cdef int index, after = 1
        cdef const char *block
        if not self.group_count:
            self._own()
            self._list_blocks()
        if (spot.index == count and spot.group == self.group_count - 1
                and spot.slot == self.groups[spot.group].count - 1):
            # Split unevenly so that ascending or descending inserts leave full blocks behind.
            start = count - 1
        elif spot.index == 0:
            start, stop, after = 0, 1, 0
        self._make_slot(spot)
        number = self._new_number()
        block = self.blocks[spot.number].at
        try:
            self._fill(number, block, start, stop, stop - start,
                       place_in(block, stop) - place_in(block, start))
        except MemoryError:
            self._free_number(number)
            raise
        for index in range(stop - start):
            self._rename(number, index, spot.number + 1, number + 1)
        remove_members(self.blocks[spot.number].at, start, stop)
        self._add_slot(self.groups[spot.group], spot.slot + after, number)
        spot.slot += 1 - after
        self.groups[spot.group].sizes[spot.slot] = count - (stop - start)
        self._note_floor(spot)
        self._give_back(spot.number)
        return 0

    cdef bint _take(self, Word *text) except -1:
        """Remove a member and return whether it existed."""
        cdef uint64_t hash = member_hash(text), word
        cdef Edge edge
        cdef MemberPlace spot
        spot.group = spot.slot = 0
        spot.index = self._find(text, hash, &spot.number)
        if spot.index < 0:
            return False
        self._own()
        if self.group_count:
            word = word_for(text, hash)
            remove_word(table_for(&self.index, word), word | spot.number + 1)
            edge.score, edge.text, edge.is_after, edge.ignores_scores = (
                self._score(&spot), text, False, False)
            spot = self._locate(&edge, spot.index)
        if self.long_count:
            self._free_texts(self.blocks[spot.number].at, spot.index, spot.index + 1)
        self._erase(&spot, 1)
        return True

    cdef int remove(self, int64_t start, int64_t stop) except -1:
        """Remove the members in a range of ranks."""
        cdef MemberPlace spot
        cdef int count, index
        if start < stop:
            self._own()
        while start < stop:
            spot = self._spot_at(start)
            count = min(stop - start, count_in(self.blocks[spot.number].at) - spot.index)
            if self.group_count:
                for index in range(spot.index, spot.index + count):
                    self._rename(spot.number, index, spot.number + 1, 0)
            if self.long_count:
                self._free_texts(self.blocks[spot.number].at, spot.index, spot.index + count)
            self._erase(&spot, count)
            stop -= count
        return 0

    cdef void _erase(self, MemberPlace *spot, int count) noexcept:
        """Remove members from a block. Their index words and long strings must be removed first."""
        cdef BlockGroup *group
        remove_members(self.blocks[spot.number].at, spot.index, spot.index + count)
        self.size -= count
        if not self.size:
            self._free_all()
        elif not self.group_count:
            self._give_back(0)
        else:
            group = self.groups[spot.group]
            group.total -= count
            group.sizes[spot.slot] -= count
            if group.sizes[spot.slot]:
                self._note_floor(spot)
                self._join(spot)
            else:
                self._drop_slot(spot.group, spot.slot)
            if self.size <= SINGLE_MAX and self.group_count == self.groups[0].count == 1:
                self._unlist_blocks()

    cdef void _join(self, MemberPlace *spot) noexcept:
        """Merge a small block with a neighbor."""
        cdef BlockGroup *group = self.groups[spot.group]
        cdef int32_t slot = spot.slot, size = group.sizes[slot]
        if size < BLOCK_MIN:
            if slot + 1 < group.count and size + group.sizes[slot + 1] <= JOINED_MAX:
                self._absorb(spot.group, slot)
                return
            if slot and size + group.sizes[slot - 1] <= JOINED_MAX:
                self._absorb(spot.group, slot - 1)
                return
        self._give_back(spot.number)

    cdef void _absorb(self, int32_t place, int32_t slot) noexcept:
        """Merge the group's next block into this one, unless allocation fails."""
        cdef BlockGroup *group = self.groups[place]
        cdef uint32_t number = group.numbers[slot], other = group.numbers[slot + 1]
        cdef const char *block = self.blocks[number].at
        cdef const char *more = self.blocks[other].at
        cdef int count = count_in(block), added = count_in(more), index
        try:
            self._fill(number, block, 0, count, count + added,
                       place_in(block, count) + place_in(more, added))
        except MemoryError:
            return
        for index in range(added):
            self._rename(other, index, other + 1, number + 1)
        append_members(self.blocks[number].at, more, 0, added)
        group.sizes[slot] += added
        self._drop_slot(place, slot + 1)

    cdef void _unlist_blocks(self) noexcept:
        """Convert a set with one remaining block back to the layout without an index."""
        self.single = self.blocks[self.groups[0].numbers[0]]
        self.used_bytes -= self._list_bytes()
        deallocate(self.groups[0])
        deallocate(self.groups)
        deallocate(self.blocks)
        free_index(&self.index, &self.used_bytes)
        self.groups, self.group_count, self.group_room = NULL, 0, 0
        self.blocks, self.block_count, self.block_room, self.free_number = &self.single, 1, 1, 0
