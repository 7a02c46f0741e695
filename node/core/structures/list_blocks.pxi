"""List storage: an array (the *row*) of blocks whose elements use Redis' listpack encoding.

With this encoding, a string has two bytes of overhead, integers take less space, and snapshots can
copy whole blocks. Both the row and each block have spare room at both ends. An element larger than
`BLOCK_BYTES` gets its own block.
"""

from ..errors import STRING_TOO_LONG

cdef enum:
    BLOCK_BYTES = 4096
    # A row of up to this many blocks is stored inline, which saves an allocation.
    INLINE_BLOCKS = 4
    # The size of the object itself.
    OBJECT_BYTES = 288

cdef struct Block:
    char *text
    # The elements occupy [start, end). If `capacity` is 0, `text` is borrowed.
    int64_t start, end, capacity, count

# The location of an element: its block, the list index of that block's first element, and its index
# and byte offset within the block.
cdef struct ElementLocation:
    int64_t number, first, element_index, offset

# Scratch buffer for the element being added or searched for.
cdef Buffer ELEMENT


cdef int64_t encode_list_element(Slice element) except -1:
    """Encode an element into `ELEMENT`, and return its size."""
    if element.size > 0xFFFFFFF0u:
        raise STRING_TOO_LONG
    if ELEMENT.capacity > RETAINED_BUFFER_BYTES:
        release(&ELEMENT)
    ELEMENT.size = 0
    add_element(&ELEMENT, element.at, element.size)
    return ELEMENT.size


cdef inline void move_within_block(
        Block *block, ElementLocation *location, int64_t target_index) noexcept:
    """Move to another element of the same block, starting from an end if that is nearer."""
    cdef const char *text = block.text + block.start
    cdef int64_t element_index = location.element_index
    cdef int64_t offset = location.offset
    if abs(target_index - element_index) > min(target_index, block.count - target_index):
        element_index = 0
        offset = 0
        if target_index > block.count // 2:
            element_index = block.count
            offset = block.end - block.start
    while element_index < target_index:
        offset += element_size_at(text + offset)
        element_index += 1
    while element_index > target_index:
        offset -= element_size_before(text + offset)
        element_index -= 1
    location.element_index = element_index
    location.offset = offset


cdef class Blocks(Collection):
    """A sequence of elements. Callers must ensure that indexes are within bounds."""

    cdef Block inline_blocks[INLINE_BLOCKS]
    cdef Block *blocks
    # The blocks occupy [head, tail) of an array with `row_capacity` entries.
    cdef int64_t head, tail, row_capacity
    cdef readonly int64_t size
    cdef int64_t text_bytes
    # The result of the last lookup, from which the next one can resume. A method that moves
    # elements or blocks must either update it, or set its `number` to -1 to discard it.
    cdef ElementLocation last

    def __cinit__(self, *args, **options):
        self.blocks = self.inline_blocks
        self.row_capacity = INLINE_BLOCKS
        self.used_bytes = OBJECT_BYTES
        self.last.number = -1

    def __dealloc__(self):
        self._release()

    def __len__(self):
        return self.size

    def crumble(self, int64_t count):
        """Free about `count` elements of a discarded value, and return the number freed."""
        cdef int64_t before = self.size
        while self.size and before - self.size < count:
            self._free(self.tail - 1, self.tail)
        return before - self.size

    cdef bint should_delete_key(self) noexcept:
        return not self.size

    cdef int after_removal(self) noexcept:
        """Hook that is called after each removal."""
        return 0

    cdef int _release(self) noexcept:
        """Free all blocks."""
        self._free(self.head, self.tail)
        self._free_row()
        self.blocks = self.inline_blocks
        self.row_capacity = INLINE_BLOCKS
        self.head = 0
        self.tail = 0
        return 0

    cdef int _borrow(self, const char *text, int64_t size, int64_t count) except -1:
        """Borrow encoded elements without copying them. The list must be empty."""
        cdef Block *block = &self.blocks[0]
        block.text = <char *>text
        block.start = 0
        block.end = size
        block.capacity = 0
        self.head = 0
        self.tail = 1
        self.size = count
        block.count = count
        self.text_bytes = size
        return 0

    cdef int _copy(self, Blocks other) except -1:
        """Copy the elements of another list. This list must be empty."""
        cdef Block *block
        cdef Block *copied
        cdef int64_t number, size
        for number in range(other.head, other.tail):
            block = &other.blocks[number]
            size = block.end - block.start
            copied = self._new_block(number - other.head, size, at_head=False)
            memcpy(copied.text, block.text + block.start, size)
            copied.end = size
            copied.count = block.count
            self.size += block.count
            self.text_bytes += size
        return 0

    # --- blocks -----------------------------------------------------------------------------------

    cdef int _free(self, int64_t start, int64_t stop) noexcept:
        """Remove and free the blocks in [start, stop)."""
        cdef int64_t number
        cdef Block *block
        self.last.number = -1
        for number in range(start, stop):
            block = &self.blocks[number]
            self.size -= block.count
            self.text_bytes -= block.end - block.start
            if block.capacity:
                self.used_bytes -= allocation_size(block.capacity)
                deallocate(block.text)
        if start - self.head < self.tail - stop:
            memmove(&self.blocks[self.head + stop - start], &self.blocks[self.head],
                    (start - self.head) * sizeof(Block))
            self.head += stop - start
        else:
            memmove(&self.blocks[start], &self.blocks[stop], (self.tail - stop) * sizeof(Block))
            self.tail -= stop - start
        return 0

    cdef int64_t _insert_row_gap(self, int64_t before) except -1:
        """Open a gap in the row after `before` blocks, and return its index."""
        cdef int64_t count = self.tail - self.head
        cdef int64_t row_capacity = self.row_capacity
        cdef int64_t start
        cdef bint is_near_head = 2 * before < count
        cdef Block *blocks = self.blocks
        if self.head == 0 if is_near_head else self.tail == row_capacity:
            if 2 * count + 2 > row_capacity:
                row_capacity *= 2
                blocks = <Block *>allocate(row_capacity * sizeof(Block))
                if blocks == NULL:
                    raise MemoryError
            start = (row_capacity - count) // 2
            memmove(&blocks[start], &self.blocks[self.head], count * sizeof(Block))
            if blocks != self.blocks:
                self._free_row()
                self.used_bytes += allocation_size(row_capacity * sizeof(Block))
            self.blocks = blocks
            self.row_capacity = row_capacity
            self.head = start
            self.tail = start + count
        if is_near_head:
            memmove(&blocks[self.head - 1], &blocks[self.head], before * sizeof(Block))
            self.head -= 1
        else:
            memmove(&blocks[self.head + before + 1], &blocks[self.head + before],
                    (count - before) * sizeof(Block))
            self.tail += 1
        return self.head + before

    cdef int _free_row(self) noexcept:
        if self.blocks != self.inline_blocks:
            self.used_bytes -= allocation_size(self.row_capacity * sizeof(Block))
            deallocate(self.blocks)
        return 0

    cdef Block *_new_block(self, int64_t before, int64_t capacity, bint at_head) except NULL:
        """Insert an empty block after `before` blocks, to be filled from one end."""
        cdef char *text = <char *>allocate(capacity)
        cdef Block *block
        if text == NULL:
            raise MemoryError
        try:
            block = &self.blocks[self._insert_row_gap(before)]
        except MemoryError:
            deallocate(text)
            raise
        block.text = text
        block.capacity = capacity
        block.count = 0
        block.start = capacity if at_head else 0
        block.end = block.start
        self.used_bytes += allocation_size(capacity)
        self.last.number = -1
        return block

    cdef int move_blocks(self, DefragCursor *cursor) except -1:
        cdef int64_t number
        if self.row_capacity == INLINE_BLOCKS:
            self.blocks = self.inline_blocks
        else:
            self.blocks = <Block *>relocated(self.blocks, cursor)
        for number in range(self.head + resume_index(cursor, self.tail - self.head), self.tail):
            if not may_visit(cursor):
                break
            self.blocks[number].text = <char *>relocated(self.blocks[number].text, cursor)
        return 0

    cdef int64_t _capacity_for(self, int64_t size) noexcept:
        """Return the capacity for a block of `size` bytes. Longer lists get more spare room."""
        return allocation_size(max(size, min(BLOCK_BYTES, size + max(64, self.text_bytes // 8))))

    cdef int _widen(self, Block *block, int64_t more, bint at_head) except -1:
        """Make room at one end of a block, copying its data if it is borrowed."""
        cdef int64_t used = block.end - block.start
        cdef int64_t capacity = self._capacity_for(used + more)
        cdef int64_t start
        cdef char *text = block.text
        if used + more > block.capacity - block.capacity // 8:
            text = <char *>allocate(capacity)
            if text == NULL:
                raise MemoryError
        else:
            capacity = block.capacity
        start = capacity - used if at_head else 0
        memmove(text + start, block.text + block.start, used)
        if text != block.text:
            self.used_bytes += allocation_size(capacity)
            if block.capacity:
                self.used_bytes -= allocation_size(block.capacity)
                deallocate(block.text)
        block.text = text
        block.capacity = capacity
        block.start = start
        block.end = start + used
        return 0

    cdef int _split(self, int64_t number) except -1:
        """Split a block of several elements in two."""
        cdef Block *left = &self.blocks[number]
        cdef Block *right
        cdef int64_t at = left.start
        cdef int64_t half = (left.start + left.end) // 2
        cdef int64_t element_index = 0
        while not element_index or (at < half and element_index < left.count - 1):
            at += element_size_at(left.text + at)
            element_index += 1
        right = self._new_block(
            number + 1 - self.head, max(BLOCK_BYTES, left.end - at), at_head=False)
        left = right - 1
        right.end = left.end - at
        right.count = left.count - element_index
        memcpy(right.text, left.text + at, right.end)
        left.end = at
        left.count = element_index
        return 0

    cdef int _join(self, int64_t number) noexcept:
        """Merge a block with the next one if both are small. `self.last` remains valid."""
        cdef Block *left = &self.blocks[number]
        cdef Block *right = left + 1
        cdef int64_t used = left.end - left.start
        cdef int64_t more = right.end - right.start
        cdef int64_t head = self.head
        cdef ElementLocation last = self.last
        if used + more > min(left.capacity, BLOCK_BYTES // 2):
            return 0
        memmove(left.text, left.text + left.start, used)
        memcpy(left.text + used, right.text + right.start, more)
        if last.number == number + 1:
            last.number = number
            last.first -= left.count
            last.offset += used
            last.element_index += left.count
        left.start = 0
        left.end = used + more
        left.count += right.count
        self.size += right.count
        self.text_bytes += more
        self._free(number + 1, number + 2)
        last.number += self.head - head
        self.last = last
        return 0

    # --- elements ---------------------------------------------------------------------------------

    @cython.final
    cdef ElementLocation *_find(self, int64_t index) noexcept:
        """Locate an element, starting from the last lookup or the nearer end of the list."""
        cdef ElementLocation *location = &self.last
        cdef int64_t distance = abs(index - location.first - location.element_index)
        if location.number < 0 or distance > min(index, self.size - index):
            self._move_to_nearer_end(location, index)
        if not 0 <= index - location.first < self.blocks[location.number].count:
            self._move_to_block(location, index)
        move_within_block(&self.blocks[location.number], location, index - location.first)
        return location

    cdef inline void _move_to_nearer_end(self, ElementLocation *location, int64_t index) noexcept:
        """Move to the start of the first or the last block, whichever is nearer to an index."""
        if index <= self.size - index:
            location.number = self.head
            location.first = 0
        else:
            location.number = self.tail - 1
            location.first = self.size - self.blocks[self.tail - 1].count
        location.element_index = 0
        location.offset = 0

    cdef inline void _move_to_block(self, ElementLocation *location, int64_t index) noexcept:
        """Move to the start of the block that contains an index."""
        cdef Block *block = &self.blocks[location.number]
        cdef int64_t first = location.first
        while index < first:
            block -= 1
            first -= block.count
        while index >= first + block.count:
            first += block.count
            block += 1
        location.number = block - self.blocks
        location.first = first
        location.element_index = 0
        location.offset = 0

    @cython.final
    cdef inline char *_text_at(self, int64_t index) noexcept:
        cdef ElementLocation *location = self._find(index)
        cdef Block *block = &self.blocks[location.number]
        return block.text + block.start + location.offset

    cdef int _add(self, int64_t size, bint at_head) except -1:
        """Add the element in `ELEMENT` at the head or tail."""
        cdef int64_t count = self.tail - self.head
        cdef int64_t used
        cdef Block *block = &self.blocks[self.head if at_head else self.tail - 1]
        if not count:
            block = self._new_block(0, self._capacity_for(size), at_head)
        elif not block.capacity or size > (block.start if at_head else block.capacity - block.end):
            used = block.end - block.start + size
            if used <= (BLOCK_BYTES if block.capacity < BLOCK_BYTES else BLOCK_BYTES * 7 // 8):
                self._widen(block, size, at_head)
            else:
                block = self._new_block(0 if at_head else count, self._capacity_for(size), at_head)
        if at_head:
            block.start -= size
            memcpy(block.text + block.start, ELEMENT.at, size)
        else:
            memcpy(block.text + block.end, ELEMENT.at, size)
            block.end += size
        block.count += 1
        self.size += 1
        self.text_bytes += size
        self.last.number = -1
        return 0

    cdef int _insert(self, int64_t index, int64_t size) except -1:
        """Insert the element in `ELEMENT` before `index`, which may equal the length."""
        cdef ElementLocation *location
        cdef Block *block
        cdef int64_t offset
        cdef char *at
        if not index or index == self.size:
            return self._add(size, not index)
        location = self._find(index - 1)
        block = &self.blocks[location.number]
        offset = location.offset + element_size_at(block.text + block.start + location.offset)
        if block.end - block.start + size > BLOCK_BYTES:
            if location.element_index + 1 < block.count:
                self._split(location.number)
                return self._insert(index, size)
            block = self._new_block(
                location.number + 1 - self.head, self._capacity_for(size), at_head=False)
            offset = 0
        elif size > block.capacity - block.end:
            self._widen(block, size, at_head=False)
        at = block.text + block.start + offset
        memmove(at + size, at, block.text + block.end - at)
        memcpy(at, ELEMENT.at, size)
        block.end += size
        block.count += 1
        self.size += 1
        self.text_bytes += size
        self.last.number = -1
        return 0

    cdef int remove_at(self, int64_t index) except -1:
        """Remove an element, leaving `self.last` at the next one."""
        cdef ElementLocation *location = self._find(index)
        cdef int64_t number = location.number
        cdef int64_t size
        cdef Block *block = &self.blocks[number]
        cdef char *at
        if block.count == 1:
            self._free(number, number + 1)
            return self.after_removal()
        if not block.capacity:
            self._widen(block, 0, at_head=False)
        at = block.text + block.start + location.offset
        size = element_size_at(at)
        memmove(at, at + size, block.text + block.end - at - size)
        block.end -= size
        block.count -= 1
        self.size -= 1
        self.text_bytes -= size
        if block.end - block.start < BLOCK_BYTES // 8:
            if number + 1 < self.tail:
                self._join(number)
            if self.last.number > self.head:
                self._join(self.last.number - 1)
        return self.after_removal()

    cdef int push(self, Slice element, bint at_head) except -1:
        """Add an element at the head or tail."""
        return self._add(encode_list_element(element), at_head)

    cdef int insert(self, int64_t index, Slice element) except -1:
        """Insert an element before `index`, which may equal the length."""
        return self._insert(index, encode_list_element(element))

    cdef int set_at(self, int64_t index, Slice element) except -1:
        """Replace an element."""
        cdef int64_t size = encode_list_element(element)
        cdef char *at = self._text_at(index)
        if element_size_at(at) == size and self.blocks[self.last.number].capacity:
            memcpy(at, ELEMENT.at, size)
            return self.after_removal()
        self._insert(index + 1, size)
        return self.remove_at(index)

    cdef int remove_head_or_tail(self, bint at_head) noexcept:
        """Remove the first or the last element."""
        cdef int64_t number = self.head if at_head else self.tail - 1
        cdef int64_t size
        cdef Block *block = &self.blocks[number]
        if block.count == 1:
            self._free(number, number + 1)
            return self.after_removal()
        if at_head:
            size = element_size_at(block.text + block.start)
            block.start += size
        else:
            size = element_size_before(block.text + block.end)
            block.end -= size
        block.count -= 1
        self.size -= 1
        self.text_bytes -= size
        self.last.number = -1
        return self.after_removal()

    cdef int trim(self, int64_t start, int64_t stop) noexcept:
        """Remove all elements outside [start, stop)."""
        cdef ElementLocation *location
        cdef Block *block
        cdef int64_t first_freed
        if start >= stop:
            self._free(self.head, self.tail)
            return self.after_removal()
        if stop < self.size:
            location = self._find(stop)
            block = &self.blocks[location.number]
            first_freed = location.number + 1 if location.element_index else location.number
            self._free(first_freed, self.tail)
            if location.element_index:
                self.size -= block.count - location.element_index
                self.text_bytes -= block.end - block.start - location.offset
                block.count = location.element_index
                block.end = block.start + location.offset
        if start > 0:
            location = self._find(start)
            block = &self.blocks[location.number]
            self.size -= location.element_index
            self.text_bytes -= location.offset
            block.count -= location.element_index
            block.start += location.offset
            self._free(self.head, location.number)
        return self.after_removal()

    @cython.final
    cdef Slice at(self, int64_t index) noexcept:
        """Return an element, valid until the list changes or another element is read."""
        return text_of(self._text_at(index))

    cdef int64_t find(
            self, Slice element, int64_t index, int64_t max_count, bint is_reversed) except -2:
        """Return the index of the first match starting at `index`, or -1 if there is none.

        At most `max_count` elements are compared, moving toward the head if `is_reversed` is set.
        """
        cdef int64_t size = encode_list_element(element)
        cdef int64_t step = 0
        cdef int64_t element_index
        cdef char last = ELEMENT.at[size - 2]
        cdef ElementLocation *location
        cdef Block *block
        cdef const char *start
        cdef const char *at
        while max_count > 0 and 0 <= index < self.size:
            location = self._find(index)
            block = &self.blocks[location.number]
            start = block.text + block.start
            at = start + location.offset
            element_index = location.element_index
            while True:
                step = element_size_at(at)
                if step == size and at[size - 2] == last and not memcmp(at, ELEMENT.at, size):
                    location.element_index = element_index
                    location.offset = at - start
                    return location.first + element_index
                max_count -= 1
                if not max_count or element_index == (0 if is_reversed else block.count - 1):
                    break
                if is_reversed:
                    at -= element_size_before(at)
                    element_index -= 1
                else:
                    at += step
                    element_index += 1
            index = location.first + element_index + (-1 if is_reversed else 1)
        return -1
